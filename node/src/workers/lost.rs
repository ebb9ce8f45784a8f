//! Tells the cache which of its files the storage has lost, and lets it replace them.

use super::upkeep::Caretaker;
use super::{Next, Worker};
use crate::running::RunningNode;
use hfcache_base::Result;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::MonotonicTime;
use hfcache_gateway::LostFiles;
use std::sync::Arc;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A search asks all nodes about all chunks, so it may only take this fraction of the time.
const SEARCH_SHARE: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_secs(10);
const DOWNLOAD_INTERVAL: Duration = Duration::from_secs(300);
/// A disk can come back to a node that has not counted anything as lost since its start.
const SEARCH_INTERVAL: Duration = Duration::from_secs(3_600);

pub struct MendLost {
    node: Arc<RunningNode>,
    caretaker: Arc<Caretaker>,
    /// The number of shards that this node could not rebuild at the last look.
    lost_shards: u64,
    /// When that has changed, unless somebody has searched since.
    noticed: Option<Timestamp>,
    next_search: MonotonicTime,
    next_mend: MonotonicTime,
    next_download: MonotonicTime,
}

impl MendLost {
    pub fn new(node: Arc<RunningNode>, caretaker: Arc<Caretaker>) -> Self {
        let now = node.clock.now();
        Self {
            node,
            caretaker,
            lost_shards: 0,
            noticed: None,
            next_search: now,
            next_mend: now,
            next_download: now,
        }
    }

    async fn search(&mut self, lost: &LostFiles, noticed: Timestamp) -> Result<()> {
        let RunningNode { meta, net, clock, .. } = self.node.as_ref();
        let Some(search) = lost.begin_search(noticed).await? else {
            self.noticed = None;
            return Ok(());
        };
        let began = clock.now();
        let found = hfcache_storage::fsck(net.as_ref(), &meta.map(), &|| meta.read_stale(), &|_| ()).await;
        self.next_search = clock.now().after(PAUSE_MIN.max(clock.now().since(began) * SEARCH_SHARE));
        let (findings, files) = found?;
        // The nodes that do not respond may have the data.
        if findings.unheard.is_empty() {
            lost.set(&files).await?;
            lost.end_search(search).await?;
            (self.noticed, self.next_mend, self.next_download) = (None, began, began);
        }
        Ok(())
    }
}

impl Worker for MendLost {
    const NAME: &str = "mend-lost";

    fn hurry(&mut self) {
        let now = self.node.clock.now();
        (self.next_search, self.next_mend, self.next_download) = (now, now, now);
    }

    async fn step(&mut self) -> Result<Next> {
        let node = Arc::clone(&self.node);
        let lost = LostFiles::new(node.loader()?);
        if !node.may_change_cache() {
            return Ok(Next::Every(CHECK_INTERVAL));
        }
        let count = node.store.lost_shards();
        let before = std::mem::replace(&mut self.lost_shards, count);
        let exist = lost.exist().await?;
        let is_due = exist && node.clock.now() >= self.next_search.after(SEARCH_INTERVAL);
        if count > before || count < before && exist || is_due {
            self.noticed = Some(node.clock.wall());
        }
        if let Some(noticed) = self.noticed
            && node.clock.now() >= self.next_search
        {
            self.next_search = node.clock.now().after(PAUSE_MIN);
            self.search(&lost, noticed).await?;
        }
        let now = node.clock.now();
        if exist && now >= self.next_mend {
            let may_download = now >= self.next_download && self.caretaker.is_me().await;
            self.next_mend = now.after(PAUSE_MIN);
            if may_download {
                self.next_download = now.after(DOWNLOAD_INTERVAL);
            }
            lost.mend_all(may_download).await?;
        } else if !exist {
            self.next_download = now;
        }
        Ok(Next::Every(CHECK_INTERVAL))
    }
}
