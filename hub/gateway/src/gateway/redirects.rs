//! Keeps the links for old names right. The Hub redirects an old name until somebody uses it again.

use super::error::DownloadError;
use super::upstream::Upstream;
use super::upstream::repos::named_in;
use hfcache_base::Result;
use hfcache_base::meta::{Attr, FileKind};
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::io::CacheIo;
use hfcache_layout::paths::REDIRECT;
use hfcache_layout::repo_id::RepoId;

/// The links with this name in any letter case.
async fn links(store: &Store, name: &RepoId) -> Result<Vec<(String, Attr)>> {
    let mut found = Vec::new();
    for (spelled, _) in <dyn CacheIo>::spellings(store, &name.directory()).await? {
        let link = store.find(&spelled).await?.filter(|link| link.kind == FileKind::Symlink);
        found.extend(link.map(|link| (spelled, link)));
    }
    Ok(found)
}

/// Whether the Hub has redirected this name, so that it also decides what the name means in future.
pub(super) async fn is_redirect(store: &Store, name: &RepoId) -> Result<bool> {
    for (_, link) in links(store, name).await? {
        if store.files.xattr(link.ino, REDIRECT).await?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Lets an old name lead to a repository.
pub(super) async fn add(store: &Store, old: &RepoId, id: &RepoId) -> Result<()> {
    if store.repo(id).add_alias(old).await? {
        note(store, old).await?;
    }
    Ok(())
}

/// Records that the Hub redirects a name.
async fn note(store: &Store, name: &RepoId) -> Result<()> {
    for (_, link) in links(store, name).await? {
        store.files.set_xattr(link.ino, REDIRECT, b"1").await?;
    }
    Ok(())
}

/// Asks what a name means that leads to the repository `known` here. Removes its links if the Hub has given it
/// to another repository, and otherwise renews their time.
pub(super) async fn check(
    store: &Store,
    upstream: &Upstream,
    name: &RepoId,
    known: &RepoId,
) -> Result<(), DownloadError> {
    let links = links(store, name).await?;
    let is_redirect = is_redirect(store, name).await?;
    match meaning(upstream, name).await? {
        // The link has no attribute yet, for example after an import.
        Some(meant) if meant.name.eq_ignore_ascii_case(&known.name) && !is_redirect => {
            note(store, name).await?
        }
        Some(meant) if meant.name.eq_ignore_ascii_case(&known.name) => {}
        // If both lead to the same one, it has only been renamed once more.
        Some(meant) if is_redirect && meaning(upstream, known).await?.as_ref() != Some(&meant) => {
            for (spelled, _) in &links {
                store.remove(spelled).await?;
            }
            tracing::info!(target: "hfcache_audit", %name, was = %known, "the upstream Hub uses an old name again");
            return Ok(());
        }
        _ => {}
    }
    for (spelled, _) in &links {
        store.touch(spelled).await?;
    }
    Ok(())
}

/// What the Hub calls the repository to which a name leads; `None` if it shows none.
pub(super) async fn meaning(upstream: &Upstream, name: &RepoId) -> Result<Option<RepoId>, DownloadError> {
    match upstream.describe(name, "main").await {
        Ok(described) => Ok(Some(named_in(name, &described.about))),
        Err(error) if error.cause.is_no_answer() => Err(error),
        Err(_) => Ok(None),
    }
}
