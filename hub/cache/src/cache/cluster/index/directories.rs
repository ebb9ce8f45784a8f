//! The directories outside of `hub` that eviction may take, with their last uses. So it never has to search for them.

use super::repo_view::entries;
use crate::cache::cluster::store::Store;
use crate::cache::io::CacheIo;
use hfcache_base::meta::{Attr, NewNode, Timestamp};
use hfcache_base::{InodeId, Result};
use hfcache_layout::paths::{DIRECTORY_USES, NOTES};
use std::time::Duration;

pub(crate) struct DirectoryUses {
    store: Store,
}

impl Store {
    pub(crate) fn directory_uses(&self) -> DirectoryUses {
        DirectoryUses { store: self.as_root() }
    }
}

fn index_path() -> String {
    format!("{NOTES}/{DIRECTORY_USES}")
}

fn record_path(dir: InodeId) -> String {
    format!("{}/{}", index_path(), dir.0)
}

impl DirectoryUses {
    /// `None` if the index lacks this directory.
    pub(crate) async fn last(&self, dir: InodeId) -> Result<Option<Timestamp>> {
        Ok(self.store.find(&record_path(dir)).await?.map(|record| record.mtime))
    }

    pub(crate) async fn is_due(&self, dir: InodeId, renewal: Duration) -> Result<bool> {
        Ok(self.last(dir).await?.is_none_or(|used| self.store.age(used) >= renewal))
    }

    pub(crate) async fn record(&self, dir: InodeId) -> Result<()> {
        let store = &self.store;
        if self.last(dir).await?.is_some() {
            return store.touch(&record_path(dir)).await;
        }
        store.make_notes().await?;
        store.make(&store.dir(&index_path()).await?, &dir.0.to_string(), NewNode::File, 0o600).await.map(drop)
    }

    pub(crate) async fn all(&self) -> Result<Vec<(InodeId, Timestamp)>> {
        let Some(index) = self.store.find(&index_path()).await? else { return Ok(Vec::new()) };
        let records = self.store.files.view(move |view| entries(view, index.ino, usize::MAX)).await?;
        let parse = |(name, record): (String, Attr)| Some((InodeId(name.parse().ok()?), record.mtime));
        Ok(records.into_iter().filter_map(parse).collect())
    }

    /// Returns whether the index had this directory.
    pub(crate) async fn forget(&self, dir: InodeId) -> Result<bool> {
        self.store.discard(&record_path(dir)).await
    }
}
