//! Describes a repository for people who look for a model.

use super::store::Store;
use crate::access::User;
use crate::cache::io::CacheIo;
use crate::cache::scan::CachedRepo;
use crate::layout::repo_id::RepoId;
use crate::upload::card;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::Files;

/// How much of a model card to show.
const CARD_MAX: u64 = 256 << 10;

pub struct CatalogueEntry {
    pub repo: CachedRepo,
    pub directory: InodeId,
    pub aliases: Vec<RepoId>,
    /// The README of `main`, or else of another revision.
    pub card: Option<String>,
    pub license: Option<String>,
}

/// `None` if the cache has no such repository that this user may read.
pub async fn catalogue_entry(
    files: &Files,
    root: InodeId,
    user: Option<&User>,
    name: &RepoId,
) -> Result<Option<CatalogueEntry>> {
    match describe(&Store::new(files, root).as_user(user), name).await {
        Err(e) if e.kind() == Kind::AccessDenied => Ok(None),
        described => described,
    }
}

async fn describe(store: &Store, name: &RepoId) -> Result<Option<CatalogueEntry>> {
    let Some(held) = store.held(&store.stored_name(name).await?).await? else { return Ok(None) };
    let repo = held.scan().await?;
    let (mut text, mut license) = (None, None);
    let commit =
        held.commit("main").await?.or_else(|| repo.revisions.first().map(|first| first.commit.clone()));
    if let Some(commit) = commit {
        if let Some(blob) = held.file(&commit, "README.md").await? {
            let start = store.open(&blob.attr).await?.read_exact(0, blob.attr.size.min(CARD_MAX)).await?;
            text = Some(String::from_utf8_lossy(&start).into_owned());
        }
        let described = held.tree(&commit).await?.map(|tree| tree.about["info"].clone());
        let infos = described.into_iter().chain(text.as_deref().map(card::info));
        license = infos.into_iter().find_map(|info| card::license(&info).map(str::to_owned));
    }
    let aliases = <dyn CacheIo>::aliases(store).await?.into_iter().filter(|(_, of)| *of == held.id);
    let aliases = aliases.map(|(alias, _)| alias).collect();
    Ok(Some(CatalogueEntry { repo, directory: held.dir().ino, aliases, card: text, license }))
}
