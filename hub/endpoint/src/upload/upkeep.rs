//! Removes what was never finished, such as parts of files and imports, and what would only grow: requests,
//! lock files, and links to repositories that are gone.

use super::xorbs::purge_all;
use hfcache_base::Result;
use hfcache_base::meta::{FileKind, Timestamp};
use hfcache_cache::cache::cluster::entries::if_found;
use hfcache_cache::cache::cluster::node_cache::ClusterCache;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::io::CacheIo;
use hfcache_cache::wanted::{ListedNames, expiry};
use hfcache_gateway::http::signed_url::{DAY, today};
use hfcache_layout::paths::{
    BLOBS, GATEWAY_LOCKS, INBOXES, LOCKS, REDIRECT, REMOVED_PREFIX, STAGED_PREFIX, UNFINISHED, WANTED,
};
use hfcache_layout::repo_id::RepoId;
use std::time::Duration;

/// How long an interrupted import can be continued, in days.
const IMPORT_DAYS: u32 = 7;
/// How long an automatic link outlives its repository, in days.
const LINK_DAYS: u32 = 90;
/// The attribute on an automatic link that says when its repository was first found to be gone.
const DANGLING: &[u8] = b"trusted.hfcache.dangling";

/// The periodic work on the whole cache. One node does it for the cluster.
pub struct CacheUpkeep {
    store: Store,
}

impl CacheUpkeep {
    pub fn new(cache: &ClusterCache) -> Self {
        Self { store: cache.upkeep.clone() }
    }

    /// Removes what nobody has used for some time. A part that fails does not hold up the others.
    pub async fn clean_up(&self) -> Result<()> {
        let store = &self.store;
        let names = ListedNames::read(store).await?;
        let results = [
            remove_unfinished(store).await,
            expiry::expire(store, &names).await,
            remove_dangling_links(store, &names).await,
            remove_locks(store, GATEWAY_LOCKS).await,
            remove_locks(store, WANTED).await,
            remove_lock_directories(store).await,
        ];
        results.into_iter().collect()
    }
}

async fn remove_unfinished(store: &Store) -> Result<()> {
    let io: &dyn CacheIo = store;
    for name in io.names("").await? {
        if name.starts_with(REMOVED_PREFIX)
            || name.starts_with(STAGED_PREFIX) && is_older(store, &name, DAY).await?
        {
            io.remove_all(&name).await?;
        } else if let Some(id) = RepoId::from_directory(name.as_bytes()) {
            for day in io.names(&id.path(UNFINISHED)).await? {
                // Clients only get the address of a day on that day, but may use it for as long as an upload
                // takes.
                let path = id.path(&format!("{UNFINISHED}/{day}"));
                if day.parse::<u64>().ok().is_none_or(|day| day.saturating_add(1) < today())
                    && is_older(store, &path, DAY).await?
                {
                    if let Some(dir) = store.find(&path).await?.filter(|dir| dir.kind == FileKind::Directory)
                    {
                        purge_all(store, &dir).await?;
                    }
                    io.remove_all(&path).await?;
                }
            }
        }
    }
    for user in io.names(INBOXES).await? {
        for name in io.names(&format!("{INBOXES}/{user}")).await?.iter().filter(|name| !name.starts_with('.'))
        {
            let path = format!("{INBOXES}/{user}/{name}");
            let age = IMPORT_DAYS * DAY;
            if is_older(store, &path, age).await? && is_older(store, &format!("{path}/{BLOBS}"), age).await? {
                io.remove_all(&path).await?;
            }
        }
    }
    Ok(())
}

/// Removes links whose repository has been gone for long, unless a person has made them.
async fn remove_dangling_links(store: &Store, names: &ListedNames) -> Result<()> {
    for (alias, target) in (store as &dyn CacheIo).aliases().await? {
        let path = alias.directory();
        let Some(link) = store.find(&path).await? else { continue };
        let is_spelling = path.eq_ignore_ascii_case(&target.directory());
        if !is_spelling && if_found(store.files.xattr(link.ino, REDIRECT).await)?.flatten().is_none() {
            continue;
        }
        let target = names.stored_name(store, &target).await?;
        let is_gone =
            store.find(&target.directory()).await?.is_none_or(|dir| dir.kind != FileKind::Directory);
        let changed = match (is_gone, store.attribute::<Timestamp>(link.ino, DANGLING).await?) {
            (true, None) => store.put_attribute(link.ino, DANGLING, &store.now()).await,
            (true, Some(since)) if store.age(since) > LINK_DAYS * DAY => store.discard(&path).await.map(drop),
            (false, Some(_)) => store.files.remove_xattr(link.ino, DANGLING).await,
            _ => Ok(()),
        };
        if_found(changed)?;
    }
    Ok(())
}

/// Removes the locks of repositories and aliases that are gone. Clients do not notice if a lock file is
/// removed, but they create their repository before they open one.
async fn remove_lock_directories(store: &Store) -> Result<()> {
    for (name, kind) in store.list(LOCKS).await? {
        let path = format!("{LOCKS}/{name}");
        if kind != FileKind::Directory
            || RepoId::from_directory(name.as_bytes()).is_none()
            || store.find(&name).await?.is_some()
            || !is_older(store, &path, DAY).await?
        {
            continue;
        }
        remove_locks(store, &path).await?;
        if store.discard(&path).await? && store.find(&name).await?.is_some() {
            // It has just come back, and clients of version 0 fail without this directory.
            store.make_dir(&path).await?;
        }
    }
    Ok(())
}

/// Removes the old lock files in a directory that nobody holds.
async fn remove_locks(store: &Store, dir: &str) -> Result<()> {
    for (name, kind) in store.list(dir).await? {
        let path = format!("{dir}/{name}");
        if kind != FileKind::File || !name.ends_with(".lock") || !is_older(store, &path, DAY).await? {
            continue;
        }
        // Only its holder may remove one. Whoever has opened it meanwhile gets the lock afterwards, sees that
        // the name is gone, and begins again.
        let Some(_lock) = store.lock_if_free(&path).await? else { continue };
        store.discard(&path).await?;
    }
    Ok(())
}

/// Whether nothing has changed at a path for this long.
async fn is_older(store: &Store, path: &str, age: Duration) -> Result<bool> {
    Ok(store.age(store.stat(path).await?.map(|stat| stat.modified).unwrap_or_default()) > age)
}
