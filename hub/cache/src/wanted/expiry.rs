//! Removes the records whose requests are all fulfilled, or have not been repeated for a long time.

use super::record::{Record, close_list, lock_path};
use super::{ListedNames, Present, user_of};
use crate::cache::cluster::entries::if_found;
use crate::cache::cluster::store::Store;
use crate::cache::io::CacheIo;
use crate::cache::repo::Repo;
use hfcache_base::Result;
use hfcache_base::meta::{FileKind, SetAttr, SetTime};
use hfcache_layout::paths::WANTED;
use hfcache_layout::repo_id::RepoId;
use std::collections::HashMap;
use std::time::Duration;

/// A site that fetches a bundle every quarter may miss one.
const AGE_MAX: Duration = Duration::from_secs(200 * 86_400);

pub async fn expire(store: &Store, names: &ListedNames) -> Result<()> {
    if store.find(WANTED).await?.is_some() {
        close_list(store).await?;
    }
    for (directory, kind) in store.list(WANTED).await? {
        let Some(id) = RepoId::from_directory(directory.as_bytes()) else { continue };
        if kind == FileKind::Directory {
            let repo = store.repo(&names.stored_name(store, &id).await?);
            expire_repo(store, &id, &repo).await?;
        }
    }
    Ok(())
}

/// `id` is the name that users have asked for, and `repo` what it means.
async fn expire_repo(store: &Store, id: &RepoId, repo: &Repo) -> Result<()> {
    let directory = format!("{WANTED}/{}", id.directory());
    let Some(before) = store.find(&directory).await? else { return Ok(()) };
    let mut has_removed = false;
    for name in (store as &dyn CacheIo).names(&directory).await? {
        let path = format!("{directory}/{name}");
        let Some(file) = store.find(&path).await?.filter(|file| file.kind == FileKind::File) else {
            continue;
        };
        let is_old = store.age(file.mtime) > AGE_MAX;
        let _lock = match user_of(&name) {
            Some(uid) if is_old || is_fulfilled(store, id, repo, uid).await? => {
                let Some(lock) = store.lock_if_free(&lock_path(uid)).await? else { continue };
                Some(lock)
            }
            // A crash has left it.
            None if is_old => None,
            _ => continue,
        };
        // A new request replaces the file.
        if store.find(&path).await?.is_some_and(|now| now.ino == file.ino) {
            has_removed |= store.discard(&path).await?;
        }
    }
    if !store.discard(&directory).await? && has_removed {
        // The status page shows this as the time of the last request.
        let set = SetAttr { mtime: Some(SetTime::To(before.mtime)), ..SetAttr::default() };
        if_found(store.files.set_attr(before.ino, set).await)?;
    }
    Ok(())
}

async fn is_fulfilled(store: &Store, id: &RepoId, repo: &Repo, uid: u32) -> Result<bool> {
    if store.find(&repo.id.directory()).await?.is_none() {
        return Ok(false);
    }
    let mut revisions = HashMap::new();
    for wanted in Record::read(store, id, uid).await?.requests.into_keys() {
        if !revisions.contains_key(&wanted.revision) {
            // A repository that cannot be read must not hold up the others.
            let present = Present::of(repo, &wanted.revision).await.unwrap_or(None);
            revisions.insert(wanted.revision.clone(), present);
        }
        if !revisions[&wanted.revision].as_ref().is_some_and(|present| present.serves(id, &wanted)) {
            return Ok(false);
        }
    }
    Ok(true)
}
