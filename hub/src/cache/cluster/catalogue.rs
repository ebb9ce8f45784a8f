//! Describes a repository for people who look for a model.

use super::ExistingRepo;
use super::node_cache::ClusterCache;
use super::store::Store;
use crate::cache::io::CacheIo;
use crate::cache::scan::{CachedFile, CachedRepo, weights};
use crate::layout::card::{self, README};
use crate::layout::repo_id::{RepoId, RepoKind};
use crate::layout::tree::RepoFile;
use crate::layout::weights::WeightSet;
use crate::threads::parse_in_place;
use hfcache_base::access::User;
use hfcache_base::meta::Timestamp;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::Caller;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet, HashSet};

/// How much of a card or configuration to read.
const TEXT_MAX: u32 = 256 << 10;
/// Most characters of a task, licence or other word from such a file.
const WORD_MAX: usize = 200;
/// Most files to name of those that a revision lacks.
const UNCACHED_MAX: usize = 1_000;

/// What people filter and sort by. Task, licence and formats are those of `main`, or else of another
/// revision.
#[derive(Clone, Default)]
pub struct CatalogueSummary {
    pub task: Option<String>,
    pub license: Option<String>,
    pub formats: BTreeSet<String>,
    pub used: Option<Timestamp>,
}

pub struct CatalogueEntry {
    pub repo: CachedRepo,
    pub directory: InodeId,
    pub aliases: Vec<RepoId>,
    pub summary: CatalogueSummary,
    pub card: Option<String>,
    /// The class in `transformers`, or the task of an adapter in `peft`.
    pub architecture: Option<String>,
    /// Such as `awq`, which the names of the files do not tell.
    pub quantisation: Option<String>,
    pub base_model: Option<String>,
    /// By commit, files that are not in the cache.
    pub uncached: BTreeMap<String, Vec<RepoFile>>,
}

/// The cache as one user sees it.
pub struct CatalogueReader(Store);

impl CatalogueReader {
    pub fn new(cache: &ClusterCache, user: Option<&User>) -> Self {
        Self(cache.requests.as_user(user))
    }

    pub async fn summary(&self, id: &RepoId) -> Result<CatalogueSummary> {
        let held = self.0.existing(id).await?.ok_or(Kind::NotFound)?;
        summarize(&held, shown_commit(&held).await?.as_deref()).await
    }

    /// `None` if the cache has no such repository that this user may read.
    pub async fn entry(&self, name: &RepoId) -> Result<Option<CatalogueEntry>> {
        match describe(&self.0, name).await {
            Err(e) if e.kind() == Kind::AccessDenied => Ok(None),
            described => described,
        }
    }
}

async fn shown_commit(held: &ExistingRepo) -> Result<Option<String>> {
    match held.commit("main").await? {
        None => Ok(held.commits().await?.pop_first()),
        main => Ok(main),
    }
}

/// The start of a file. It is read from the shards, which does not count as a use for eviction.
async fn text(held: &ExistingRepo, commit: Option<&str>, path: &str) -> Result<Option<String>> {
    let Some(commit) = commit else { return Ok(None) };
    let Some(blob) = held.file(commit, path).await? else { return Ok(None) };
    let file = held.store.files.open(Caller::default(), blob.attr.ino).await?;
    let start = held.store.files.read_stored(&file, 0, TEXT_MAX).await?;
    Ok(Some(String::from_utf8_lossy(&start.bytes).into_owned()))
}

/// `null` if the file is missing or damaged.
async fn configuration(held: &ExistingRepo, commit: Option<&str>, path: &str) -> Result<Value> {
    Ok(text(held, commit, path).await?.and_then(|json| serde_json::from_str(&json).ok()).unwrap_or_default())
}

fn word(text: Option<&str>) -> Option<String> {
    text.map(|text| text.chars().take(WORD_MAX).collect())
}

async fn summarize(held: &ExistingRepo, commit: Option<&str>) -> Result<CatalogueSummary> {
    let Some(commit) = commit else { return Ok(CatalogueSummary::default()) };
    let tree = held.tree(commit).await?;
    let mut info = tree.as_ref().map(|tree| tree.about["info"].clone()).unwrap_or_default();
    if card::license(&info).is_none()
        && card::task(&info).is_none()
        && let Some(readme) = text(held, Some(commit), README).await?
    {
        info = parse_in_place(readme.as_str(), card::info);
    }
    let mut formats = BTreeSet::new();
    if held.id.kind == RepoKind::Model {
        let files = Vec::from_iter(held.snapshot(commit).await?.into_iter().filter_map(CachedFile::of));
        formats = WeightSet::cached_formats(&weights(tree.as_deref(), &files));
    }
    let mut used = held.blob_attrs().await?.values().map(|blob| blob.atime).max();
    if held.store.policy().await?.records_use() {
        for commit in held.commits().await? {
            used = used.max(held.last_use(&commit).await?);
        }
    }
    Ok(CatalogueSummary { task: word(card::task(&info)), license: word(card::license(&info)), formats, used })
}

async fn describe(store: &Store, name: &RepoId) -> Result<Option<CatalogueEntry>> {
    let Some(held) = store.existing(&store.stored_name(name).await?).await? else { return Ok(None) };
    let repo = held.scan().await?;
    let mut uncached = BTreeMap::new();
    for revision in repo.revisions.iter().filter(|revision| revision.missing != Some(0)) {
        let tree = held.tree(&revision.commit).await?.unwrap_or_default();
        let cached: HashSet<&String> = revision.files.iter().map(|file| &file.path).collect();
        let others = tree.files.iter().filter(|file| !cached.contains(&file.path));
        uncached.insert(revision.commit.clone(), others.take(UNCACHED_MAX).cloned().collect());
    }
    let commit = shown_commit(&held).await?;
    let commit = commit.as_deref();
    // A branch does not wait for its new card.
    let mut card = text(&held, commit, README).await?;
    for revision in &repo.revisions {
        if card.is_none() {
            card = text(&held, Some(&revision.commit), README).await?;
        }
    }
    let config = configuration(&held, commit, "config.json").await?;
    let adapter = configuration(&held, commit, "adapter_config.json").await?;
    let aliases = <dyn CacheIo>::aliases(store).await?.into_iter().filter(|(_, of)| *of == held.id);
    let aliases = aliases.map(|(alias, _)| alias).collect();
    Ok(Some(CatalogueEntry {
        repo,
        directory: held.dir().ino,
        aliases,
        summary: summarize(&held, commit).await?,
        card,
        architecture: word(config["architectures"][0].as_str().or(adapter["task_type"].as_str())),
        quantisation: word(config["quantization_config"]["quant_method"].as_str()),
        base_model: word(adapter["base_model_name_or_path"].as_str()),
        uncached,
    }))
}
