//! Marks the files whose data is lost as absent, so that whatever brings an absent file also repairs them. They keep
//! their chunks until then, because a disk may come back.

use super::FileLoader;
use super::absent::Requester;
use crate::gateway::retry::Retried;
use hfcache_base::access::User;
use hfcache_base::meta::{Attr, Presence, Timestamp};
use hfcache_base::{InodeId, Kind, Result};
use hfcache_cache::cache::cluster::entries::if_found;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::io::{CacheIo, Locked};
use hfcache_files::Entry;
use hfcache_layout::etag::is_etag;
use hfcache_layout::paths::{BLOBS, LOST, LOST_LOCK, TREES, split_last};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The attribute on the lock file that says when the last complete search for lost files began.
const SEARCHED: &[u8] = b"trusted.hfcache.searched";

/// The lost files of the cache.
pub struct LostFiles {
    loader: Arc<FileLoader>,
    store: Store,
}

/// The right to search the cluster for lost files.
pub struct LostSearch {
    _lock: Locked,
    began: Timestamp,
}

impl LostFiles {
    pub fn new(loader: &Arc<FileLoader>) -> Self {
        Self { loader: Arc::clone(loader), store: loader.store.clone() }
    }

    /// Waits for its turn. `None` if another node has searched since a loss was noticed.
    pub async fn begin_search(&self, noticed: Timestamp) -> Result<Option<LostSearch>> {
        let lock = self.store.lock(LOST_LOCK, true).await?;
        let file = self.store.find(LOST_LOCK).await?.ok_or(Kind::NotFound)?;
        let began = self.store.now();
        let last: Option<Timestamp> = self.store.attribute(file.ino, SEARCHED).await?;
        Ok(last
            .is_none_or(|last| last < noticed || last > began)
            .then_some(LostSearch { _lock: lock, began }))
    }

    pub async fn end_search(&self, search: LostSearch) -> Result<()> {
        let file = self.store.find(LOST_LOCK).await?.ok_or(Kind::NotFound)?;
        self.store.put_attribute(file.ino, SEARCHED, &search.began).await
    }

    /// Whether any file is known to be lost.
    pub async fn exist(&self) -> Result<bool> {
        // The size of a directory is the number of its entries.
        Ok(self.store.find(LOST).await?.is_some_and(|dir| dir.size > 0))
    }

    /// Marks the blobs and lists among these files as lost, and the others as present if they can be read again.
    pub async fn set(&self, unreadable: &[InodeId]) -> Result<()> {
        let store = &self.store;
        let unreadable: BTreeSet<InodeId> = unreadable.iter().copied().collect();
        for file in self.marked().await? {
            if !unreadable.contains(&file.ino) && store.blobs().has_all_shards(&file).await {
                store.files.set_presence(vec![file.ino], Presence::Present).await?;
            }
        }
        for ino in unreadable {
            let Some(Entry { attr: file, .. }) = if_found(store.files.attr(ino).await)? else { continue };
            let Some((id, path)) = store.place_of(&file).await? else { continue };
            let is_published = match split_last(&path) {
                (BLOBS, name) => is_etag(name),
                (dir, _) => dir == TREES,
            };
            if is_published {
                store.files.set_presence(vec![ino], Presence::Lost).await?;
                store.mark(&format!("{LOST}/{}", ino.0)).await?;
            }
            if is_published && !file.is_absent() {
                tracing::warn!(repo = %id, path, "the data of a file is lost; it counts as absent now");
            }
        }
        Ok(())
    }

    /// The files that are still lost. Removes the marks of the others.
    async fn marked(&self) -> Result<Vec<Attr>> {
        let store = &self.store;
        let mut lost = Vec::new();
        for name in <dyn CacheIo>::names(store, LOST).await? {
            let Ok(ino) = name.parse().map(InodeId) else { continue };
            match if_found(store.files.attr(ino).await)?.map(|entry| entry.attr) {
                Some(file) if file.presence() == Presence::Lost && file.nlink > 0 => lost.push(file),
                _ => drop(store.discard(&format!("{LOST}/{name}")).await?),
            }
        }
        Ok(lost)
    }

    /// Replaces what the cluster still has elsewhere, and if it `may_download`, what a gateway can get.
    pub async fn mend_all(&self, may_download: bool) -> Result<()> {
        for file in self.marked().await? {
            match self.mend(&file, may_download).await {
                Err(error) if error.kind().is_transient() => return Err(error),
                Err(error) => tracing::debug!(ino = %file.ino, %error, "replace a lost file"),
                Ok(()) => {}
            }
        }
        self.marked().await.map(drop)
    }

    async fn mend(&self, file: &Attr, may_download: bool) -> Result<()> {
        let Self { loader, store } = self;
        let Some((id, place)) = store.place_of(file).await? else { return Ok(()) };
        let Some(repo) = store.existing(&id).await? else { return Ok(()) };
        if let (TREES, name) = split_last(&place) {
            // A gateway gets the list whenever somebody needs it.
            if repo.origin(name.trim_end_matches(".json")).await?.is_none_or(|origin| origin.is_download()) {
                store.discard(&id.path(&place)).await?;
            }
            return Ok(());
        }
        let Some((commit, path)) = loader.files_at(&repo, &place).await?.all().await?.pop() else {
            return store.remove(&id.path(&place)).await.map(drop);
        };
        if may_download {
            loader
                .get_inode(
                    Requester { user: &User::SUPERUSER, thread: 0, retried: Retried::Request },
                    file.ino,
                )
                .await
        } else {
            loader.recover(&store.access_policy().await?, &repo, &commit, &path).await.map(drop)
        }
    }
}
