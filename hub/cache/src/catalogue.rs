//! Describes a repository for people who look for a model.

pub mod parameters;

use crate::cache::cluster::index::aliases_of;
use crate::cache::cluster::index::repo_view::RepoView;
use crate::cache::cluster::node_cache::ClusterCache;
use crate::cache::cluster::store::Store;
use crate::cache::cluster::stored::StoredRepo;
use crate::cache::cluster::{ExistingRepo, VISITED_FILES_MAX, is_only_rule};
use crate::cache::scan::CachedRepo;
use crate::cache::summary::RepoSummary;
use crate::threads::parse_in_place;
use futures::future::{BoxFuture, join_all};
use hfcache_base::access::{READ, SEARCH, User, is_private};
use hfcache_base::{InodeId, Kind, Result};
use hfcache_layout::card::{self, README};
use hfcache_layout::record::word;
use hfcache_layout::repo_id::{RepoId, RepoKind, is_commit, split_path};
use hfcache_layout::rules::entry::Forbidden;
use hfcache_layout::tree::RepoFile;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet, HashSet};

/// Most files to name of those that a revision lacks.
const UNCACHED_MAX: usize = 1_000;
/// Most names to look at in a commit with very many files.
const SAMPLE: usize = 200;
/// How much of a file a preview shows.
const PREVIEW_MAX: u32 = 1 << 20;

pub struct CatalogueEntry {
    pub repo: CachedRepo,
    pub directory: InodeId,
    /// Whether only some users may read it.
    pub is_private: bool,
    pub aliases: Vec<RepoId>,
    pub summary: RepoSummary,
    pub card: Option<String>,
    /// The class in `transformers`, or the task of an adapter in `peft`.
    pub architecture: Option<String>,
    /// A quantisation that the names of the files do not tell, such as `awq`.
    pub quantisation: Option<String>,
    pub base_model: Option<String>,
    /// The commit that its path below `.by-name` shows.
    pub commit_by_name: Option<String>,
    /// The files of each commit that are not in the cache.
    pub uncached: BTreeMap<String, Vec<RepoFile>>,
    /// What users are told if it is withdrawn.
    pub withdrawn: Option<String>,
}

/// The cache as one user sees it.
pub struct CatalogueReader(Store);

impl CatalogueReader {
    pub fn new(cache: &ClusterCache, user: Option<&User>) -> Self {
        Self(cache.requests.as_user(user))
    }

    /// The repositories that this user may read and whose names follow `after`, in the order of their IDs. Absent
    /// ones are among them, unless they are withdrawn.
    pub async fn repos(&self, after: Option<&RepoId>) -> Result<Vec<StoredRepo>> {
        let mut repos = match self.0.repo_dirs(None).await {
            Err(e) if e.kind() == Kind::AccessDenied => Vec::new(),
            repos => repos?,
        };
        repos.retain(|(id, dir)| !is_only_rule(dir) && after.is_none_or(|after| id > after));
        if repos.iter().any(|(_, dir)| dir.is_absent()) {
            let withdrawn = self.0.withdrawals().all().await?;
            repos.retain(|(id, dir)| !dir.is_absent() || withdrawn.of_repo(id).is_none());
        }
        repos.sort_by(|(a, _), (b, _)| a.cmp(b));
        Ok(repos.into_iter().map(StoredRepo::new).collect())
    }

    /// Whether this user may read a repository, even if all of it was evicted.
    pub async fn may_read(&self, id: &RepoId) -> bool {
        let Ok(Some(repo)) = self.0.existing(id).await else { return false };
        self.0.require(repo.dir(), READ | SEARCH).await.is_ok()
    }

    /// Summarises these repositories. A light member asks about all of them at once, so pass a few dozen.
    pub fn summaries<'a>(&'a self, repos: &'a [StoredRepo]) -> BoxFuture<'a, Vec<Result<RepoSummary>>> {
        Box::pin(async move {
            let records_use = self.0.policy().await.is_ok_and(|policy| policy.records_use());
            let one = |repo: &'a StoredRepo| async move {
                let mut summary = self.0.summary(&repo.id, repo.directory, records_use).await?;
                if repo.is_private {
                    let dir = self.0.files.attr(repo.directory).await?.attr;
                    summary.readers = Box::pin(self.0.permissions().readers(&dir)).await?.list();
                }
                Ok(summary)
            };
            join_all(repos.iter().map(one).collect::<Vec<_>>()).await
        })
    }

    /// The branches and tags that mean these commits.
    pub async fn refs_of(&self, id: &RepoId, commits: &BTreeSet<String>) -> Result<Vec<(String, String)>> {
        let mut refs = self.0.existing(id).await?.ok_or(Kind::NotFound)?.refs().await?;
        refs.retain(|(_, commit)| commits.contains(commit));
        Ok(refs)
    }

    /// The name under which a repository is or would be stored.
    pub async fn stored_name(&self, id: &RepoId) -> Result<RepoId> {
        self.0.stored_name(id).await
    }

    /// What users are told if a repository is withdrawn, or else this blob of it.
    pub async fn withdrawal(&self, id: &RepoId, blob: Option<&str>) -> Result<Option<String>> {
        let refusal = self.0.access_policy().await?.let_out(id, "this file", blob.unwrap_or_default()).err();
        Ok(refusal.map(|reason| reason.0))
    }

    /// The stored name of a repository, if this user may read it, and the Hub has published this commit of it.
    pub async fn published_as(&self, name: &RepoId, commit: &str) -> Result<Option<RepoId>> {
        let Some(repo) = self.0.existing(&self.0.stored_name(name).await?).await? else { return Ok(None) };
        let record = repo.records().of(commit).await?;
        Ok((record.is_download() || record.has_hub_list()).then(|| repo.id.clone()))
    }

    /// The start of a stored file, or why this user does not get it. That counts as no load, and as no use for
    /// eviction.
    pub async fn preview(&self, id: &RepoId, commit: &str, path: &str) -> Result<Result<Vec<u8>, Forbidden>> {
        if !is_commit(commit) || split_path(path).is_none() {
            return Err(Kind::Invalid.into());
        }
        let held = self.0.existing(id).await?.ok_or(Kind::NotFound)?;
        let blob = held.file(commit, path).await?.ok_or(Kind::NotFound)?;
        let access_policy = self.0.access_policy().await?;
        if let Err(reason) = self.0.let_file_out(&access_policy, &held.id, path, &blob).await? {
            return Ok(Err(reason));
        }
        self.0.first_bytes(&blob.attr, PREVIEW_MAX).await.map(Ok)
    }

    /// Describes a repository; `None` if the cache has no such repository that this user may read.
    pub async fn entry(&self, name: &RepoId) -> Result<Option<CatalogueEntry>> {
        match describe(&self.0, name).await {
            Err(e) if e.kind() == Kind::AccessDenied => Ok(None),
            described => described,
        }
    }
}

async fn text(held: &ExistingRepo, commit: Option<&str>, path: &str) -> Result<Option<String>> {
    let Some(commit) = commit else { return Ok(None) };
    let Some(blob) = held.file(commit, path).await? else { return Ok(None) };
    held.store.start_of(&blob.attr).await.map(Some)
}

/// Reads a JSON file of a commit; `null` if it is missing or damaged.
async fn configuration(held: &ExistingRepo, commit: Option<&str>, path: &str) -> Result<Value> {
    Ok(text(held, commit, path).await?.and_then(|json| serde_json::from_str(&json).ok()).unwrap_or_default())
}

/// Adds the task and the library to the description of a model that lacks them, from its card and configuration.
pub async fn add_task(held: &ExistingRepo, commit: &str, info: &mut Value) -> Result<()> {
    let readme = text(held, Some(commit), README).await?.unwrap_or_default();
    let card = parse_in_place(readme, |readme| card::info(&readme));
    let config = configuration(held, Some(commit), "config.json").await?;
    let class = config["architectures"][0].as_str();
    let task = card["pipeline_tag"].as_str().or_else(|| card::task_of_class(class?));
    let library = card["library_name"].as_str().or(class.map(|_| "transformers"));
    for (name, found) in [("pipeline_tag", task), ("library_name", library)] {
        if let Some(found) = found
            && info.get(name).is_none_or(Value::is_null)
        {
            info[name] = found.into();
        }
    }
    Ok(())
}

/// Some paths of each commit that has too many files for a page. A model needs all, to tell which weights are here.
async fn samples(held: &ExistingRepo, commits: &BTreeSet<String>) -> Result<BTreeMap<String, Vec<String>>> {
    let mut samples = BTreeMap::new();
    for commit in commits {
        if held.id.kind != RepoKind::Model
            && held.store.file_count(&held.id, commit).await? > VISITED_FILES_MAX
        {
            let name = commit.clone();
            let read = move |repo: &RepoView<'_>| Ok(repo.files_of(&name, SAMPLE)?.0);
            let names = held.store.view_repo(&held.id, read).await?.unwrap_or_default();
            let paths: BTreeSet<_> = names.into_iter().map(|(path, _)| path).collect();
            samples.insert(commit.clone(), paths.into_iter().collect());
        }
    }
    Ok(samples)
}

async fn describe(store: &Store, name: &RepoId) -> Result<Option<CatalogueEntry>> {
    let Some(held) = store.existing(&store.stored_name(name).await?).await? else { return Ok(None) };
    let summary = store.summary(&held.id, held.dir().ino, store.policy().await?.records_use()).await?;
    let mut commits = held.stored_commits().await?;
    // A repository that is not stored loads all the same.
    commits.extend(summary.commit.clone());
    let samples = samples(&held, &commits).await?;
    let repo = held.scanner().with_samples(&samples).scan_some(commits, &held.refs().await?).await?;
    let mut uncached = BTreeMap::new();
    for revision in
        repo.revisions.iter().filter(|revision| revision.missing != Some(0) && !revision.is_sample)
    {
        let tree = held.tree(&revision.commit).await?.unwrap_or_default();
        let cached: HashSet<&String> = revision.files.iter().map(|file| &file.path).collect();
        let others = tree.files.iter().filter(|file| !cached.contains(&file.path));
        uncached.insert(revision.commit.clone(), others.take(UNCACHED_MAX).cloned().collect());
    }
    let commit = repo.shown().map(|revision| revision.commit.clone());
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
    let aliases = aliases_of(store, &held.id).await?;
    Ok(Some(CatalogueEntry {
        repo,
        directory: held.dir().ino,
        is_private: is_private(held.dir()),
        aliases,
        summary,
        card,
        architecture: word(config["architectures"][0].as_str().or(adapter["task_type"].as_str())),
        quantisation: word(config["quantization_config"]["quant_method"].as_str()),
        base_model: word(adapter["base_model_name_or_path"].as_str()),
        commit_by_name: store.as_root().commit_by_name(&held.id).await?,
        uncached,
        withdrawn: CatalogueReader(store.clone()).withdrawal(&held.id, None).await?,
    }))
}
