//! Turns the commits that release 0.4.0 has evicted into absent ones.
//!
//! That release has removed such a commit, and kept the record `.evicted/REPOSITORY/COMMIT`, also after the commit
//! had come back. A record has paths and sizes, but no hashes.

use super::make_durable;
use futures::FutureExt;
use hfcache_base::limits::READDIR_PAGE;
use hfcache_base::meta::{FileKind, Presence};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::io::{CacheIndex, CacheIo};
use hfcache_cache::threads::compute;
use hfcache_layout::branch::{BY_NAME, MAIN, needed};
use hfcache_layout::paths::{BLOBS, INCOMPLETE, NOTES, ORIGINS, RepoLock, TREE_MAX};
use hfcache_layout::record::{CommitRecord, RECORD};
use hfcache_layout::tree::FileSizes;
use hfcache_layout::{Readers, RepoId, is_commit, is_etag};
use serde::Deserialize;
use std::collections::BTreeSet;

/// On the directory with the records of a repository: its [`NamedCommit`].
const NAMED: &[u8] = b"trusted.hfcache.by-name";

/// The attribute [`RECORD`] of an empty file, or if it is large, the content of the file.
#[derive(Deserialize)]
struct EvictedCommit {
    record: CommitRecord,
    readers: Readers,
    files: FileSizes,
}

/// The commit that `.by-name` showed when it was evicted.
#[derive(Deserialize)]
struct NamedCommit {
    commit: String,
    /// Whether it was that of an imported folder, which does not follow `main`.
    is_kept: bool,
}

pub(super) fn exist(view: &dyn MetaView, hub: InodeId) -> Result<bool> {
    // Today's notes are few, so a full page has a repository.
    let entries = view.readdir(view.lookup(hub, NOTES.as_bytes())?.ino, 0, READDIR_PAGE)?;
    Ok(entries.iter().any(|entry| RepoId::from_directory(&entry.name).is_some()))
}

/// The names of the repositories that have records.
pub(super) async fn repos(store: &Store) -> Result<Vec<String>> {
    let mut names = <dyn CacheIo>::names(store, NOTES).await?;
    names.retain(|name| RepoId::from_directory(name.as_bytes()).is_some());
    Ok(names)
}

/// Converts the records of a repository, and then removes them.
pub(super) async fn convert(store: &Store, id: &RepoId) -> Result<()> {
    let records = format!("{NOTES}/{}", id.directory());
    let _lock = store.repo(id).lock(RepoLock::Commit).await?;
    let Some(dir) = store.find(&records).await? else { return Ok(()) };
    let named: Option<NamedCommit> = store.attribute(dir.ino, NAMED).await?;
    let names = <dyn CacheIo>::names(store, &records).await?;
    discard_drafts(store, id).await?;
    for commit in names.iter().filter(|name| is_commit(name)) {
        let Some(evicted) = read(store, &format!("{records}/{commit}")).await? else {
            tracing::warn!(repo = %id, commit, "the record of an evicted commit is damaged; its paths end");
            continue;
        };
        // No Hub has an upload, so only the trash or a backup brings it back.
        if !evicted.record.is_upload() && may_show(store, id, &evicted.readers).await? {
            let named = named.as_ref().filter(|named| named.commit == *commit);
            add_commit(store, id, commit, &evicted, named).await?;
        }
    }
    make_durable(store).await?;
    for name in names {
        store.discard(&format!("{records}/{name}")).await?;
    }
    store.discard(&records).await.map(drop)
}

/// Removes the temporary files of an interrupted attempt. Those of downloads begin with the name of their blob.
async fn discard_drafts(store: &Store, id: &RepoId) -> Result<()> {
    for part in [BLOBS, ORIGINS] {
        let Some(dir) = store.find(&id.path(part)).await? else { continue };
        for (name, file) in store.entries(&dir).await? {
            let name = String::from_utf8_lossy(&name);
            let is_download =
                part == BLOBS && !file.is_absent() && name.split('.').next().is_some_and(is_etag);
            if name.ends_with(INCOMPLETE) && !is_download {
                store.discard(&id.path(&format!("{part}/{name}"))).await?;
            }
        }
    }
    Ok(())
}

/// `None` if the record is damaged. One that cannot be read is an error, because its disks may come back.
async fn read(store: &Store, path: &str) -> Result<Option<EvictedCommit>> {
    let Some(file) = store.find(path).await? else { return Ok(None) };
    if file.size == 0 {
        return store.attribute(file.ino, RECORD).await;
    }
    let json = store.read(path, TREE_MAX).await?;
    compute(move || serde_json::from_slice(&json?).ok()).await
}

/// Whether everybody who can read the repository now may see a commit that had these readers.
async fn may_show(store: &Store, id: &RepoId, readers: &Readers) -> Result<bool> {
    Ok(match store.find(&id.directory()).await? {
        Some(dir) if dir.kind == FileKind::Directory => {
            store.permissions().readers(&dir).await?.is_within(readers)
        }
        // The repository has another name now, and that has the same records.
        Some(_) => false,
        // Eviction has left the directory of a restricted repository, so this name is open to all.
        None => *readers == Readers::Everybody,
    })
}

async fn add_commit(
    store: &Store,
    id: &RepoId,
    commit: &str,
    evicted: &EvictedCommit,
    named: Option<&NamedCommit>,
) -> Result<()> {
    let repo = store.repo(id);
    store.ensure_repo(id).await?;
    // First, so that the path of an imported folder never leads to `main`, even if the rest finds no space.
    if named.is_some_and(|named| named.is_kept) && repo.read_ref(BY_NAME).await?.is_none() {
        repo.branches().set_ref(BY_NAME, commit).await?;
    }
    if let Some(origin) = &evicted.record.origin {
        repo.writer().record_origin(commit, origin).await?;
    }
    store.add_left_out(id, commit, &evicted.files).await?;
    if let (Some(answer), None) = (evicted.record.answer, repo.records().of(commit).await?.answer) {
        repo.records().put_answer(commit, answer).await?;
    }
    add_folder(store, id, commit).await?;
    if named.is_none_or(|named| named.is_kept) {
        return Ok(());
    }
    // `.by-name` has shown this commit until `main` had the same files. Now it shows `main` at once.
    let Some(main) = repo.read_ref(MAIN).await? else { return repo.branches().set_ref(MAIN, commit).await };
    if main == commit {
        return Ok(());
    }
    let Some(tree) = repo.tree(&main).await? else { return Ok(()) };
    let paths = evicted.files.keys().cloned().collect();
    store.absence().add(id, &main, &needed(None, &paths, &tree, &BTreeSet::new())).await
}

/// Gives the commits whose files have no hashes yet their folders.
pub(super) async fn add_folders(store: &Store, id: &RepoId) -> Result<()> {
    for commit in store.absence().commits(id).await? {
        if store.find(&id.tree_path(&commit)).await?.is_none()
            && !store.absence().unhashed(id, &commit).await?.is_empty()
        {
            let _lock = store.repo(id).lock(RepoLock::Commit).await?;
            add_folder(store, id, &commit).await?;
        }
    }
    Ok(())
}

/// A record does not say whether its commit had a folder, so each gets one, which listings leave out.
async fn add_folder(store: &Store, id: &RepoId, commit: &str) -> Result<()> {
    let (folder, draft) = (id.folder_path(commit), id.folder_draft_path(commit));
    if store.find(&folder).await?.is_some() || store.find(&id.snapshot_path(commit)).await?.is_none() {
        return Ok(());
    }
    let repo = store.repo(id);
    let mut paths = repo.io.names_below(&id.snapshot_path(commit)).await?;
    paths.extend(store.absence().unhashed(id, commit).await?);
    let (repo, draft) = (&repo, &draft);
    let link = |path: String| async move {
        let in_folder = format!("{draft}/{path}");
        let entry = repo.entry(commit, path).await?;
        let place = entry.etag.map_or_else(|| id.file_path(commit, &entry.path), |etag| id.blob_path(&etag));
        match store.find(&place).await? {
            Some(file) if file.kind == FileKind::File => {
                store.folders().hard_link(&in_folder, file.ino).await
            }
            _ => Ok(()),
        }
    };
    store.make_dir(draft).await?;
    store.all(paths.into_iter().map(|path| link(path).boxed()).collect()).await?;
    store.absence().mark(draft, Presence::Dropped).await?;
    store.rename(draft, &folder).await
}
