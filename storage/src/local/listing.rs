//! Finds the shards that the disks have. That takes minutes if they are millions, so a node does not wait for
//! it when it starts.
//!
//! Partitions are listed one by one in the background. Whoever needs a shard earlier lists its partition
//! first, and whoever needs all of them waits. So the index is never asked or changed where it is incomplete.

use super::files::{Scan, ShardFiles};
use super::index::{Entry, Index};
use super::{DRAIN_PAUSE, LocalShards, abandoned};
use crate::format::shard::ShardKey;
use hfcache_base::limits::PARTITIONS;
use hfcache_base::seam::MonotonicTime;
use hfcache_base::{ChunkId, ClusterMap, Error, Kind, Partition, Result};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{OnceCell, SetOnce};

/// How long questions about all shards wait. Less than the timeout of a call.
const TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Listing {
    partitions: Vec<OnceCell<()>>,
    all: SetOnce<()>,
    strangers: AtomicU64,
}

impl Default for Listing {
    fn default() -> Self {
        let partitions = vec![OnceCell::new(); PARTITIONS.into()];
        Self { partitions, all: SetOnce::new(), strangers: AtomicU64::new(0) }
    }
}

/// Adds shards that were found on disks. With `is_back`, it was their disk that made them count as damaged.
/// Returns second copies.
pub(super) fn add_found(
    index: &Index,
    mut scan: Scan,
    since: MonotonicTime,
    is_back: bool,
) -> Vec<(ShardKey, usize)> {
    // The index is fastest at its end.
    scan.shards.sort_unstable();
    let mut extra = Vec::new();
    for (key, disk) in scan.shards {
        match index.get(key) {
            Some(old) if old.disk == disk && !(old.damaged && is_back) => {}
            // A crash while it was moved, or a disk that is back after its shards were rebuilt.
            Some(old) if !old.damaged => extra.push((key, disk)),
            old => {
                index.insert(key, Entry { disk, len: old.map_or(0, |old| old.len), since, damaged: false });
                extra.extend(old.filter(|old| old.disk != disk).map(|old| (key, old.disk)));
            }
        }
    }
    extra
}

/// Removes second copies, unless they have become the ones in use.
pub(super) fn remove_extra(files: &ShardFiles, index: &Index, extra: Vec<(ShardKey, usize)>) {
    for (key, disk) in extra {
        if index.get(key).is_none_or(|entry| entry.disk != disk)
            && let Err(e) = files.remove(disk, key)
        {
            tracing::debug!(shard = %key, "cannot remove a second copy: {e}");
        }
    }
}

impl LocalShards {
    /// Lists all partitions. Must be called once after the start.
    pub async fn list_all(&self) {
        for partition in (0..PARTITIONS).map(Partition) {
            while let Err(e) = self.list_partition(partition).await {
                tracing::warn!("cannot list shards: {e}");
                self.clock.sleep(DRAIN_PAUSE).await;
            }
            tokio::task::yield_now().await;
        }
        let files = self.files.clone();
        let unknown_files = self.look(move || Ok(files.unknown_files())).await;
        self.listing.strangers.fetch_add(unknown_files.unwrap_or(0), Ordering::Relaxed);
        if self.unknown_files() > 0 {
            tracing::warn!(files = self.unknown_files(), "found unknown files in the shard directories");
        }
        let _again = self.listing.all.set(());
    }

    /// Unknown files in the shard directories.
    pub fn unknown_files(&self) -> u64 {
        self.listing.strangers.load(Ordering::Relaxed)
    }

    /// Whether the index knows the shards of this chunk.
    pub fn knows(&self, chunk: ChunkId) -> bool {
        self.listing.partitions[usize::from(ClusterMap::partition(chunk).0)].initialized()
    }

    /// Makes sure that it does.
    pub async fn list(&self, chunks: impl IntoIterator<Item = ChunkId>) -> Result<()> {
        for chunk in chunks {
            if !self.knows(chunk) {
                // Rare, and too large to be part of every read.
                Box::pin(self.list_partition(ClusterMap::partition(chunk))).await?;
            }
        }
        Ok(())
    }

    /// Waits until the index is complete.
    pub async fn until_listed(&self) {
        self.listing.all.wait().await;
    }

    /// Like [`Self::until_listed`], for callers that cannot wait long.
    pub async fn listed_soon(&self) -> Result<()> {
        tokio::select! {
            biased;
            () = self.until_listed() => Ok(()),
            () = self.clock.sleep(TIMEOUT) => self.require_listed(),
        }
    }

    pub(super) fn require_listed(&self) -> Result<()> {
        let reason = "the node has just started and is still listing its shards; try again later";
        self.listing.all.get().copied().ok_or_else(|| Error::new(Kind::Unavailable, reason))
    }

    async fn list_partition(&self, partition: Partition) -> Result<()> {
        let list = async || {
            let files = self.files.clone();
            let index = self.index.clone();
            let scan = self.look(move || files.scan_partition(partition)).await?;
            // Not in the job, which goes on if its caller gives up: it could add shards that were removed
            // since.
            scan.failed.iter().for_each(|disk| index.fail_disk(*disk));
            let unknown_files = scan.strangers;
            let extra = add_found(&index, scan, self.clock.now(), false);
            if !extra.is_empty() {
                let files = self.files.clone();
                let remove = move || {
                    remove_extra(&files, &index, extra);
                    Ok(())
                };
                self.change(remove).await?;
            }
            self.listing.strangers.fetch_add(unknown_files, Ordering::Relaxed);
            Ok(())
        };
        self.listing.partitions[usize::from(partition.0)].get_or_try_init(list).await.copied()
    }

    /// Runs a job that reads all disks. Fails if one of them hangs, which the next job then leaves out.
    async fn look<T: Send + 'static>(&self, job: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
        tokio::select! {
            biased;
            () = self.hang.notified() => Err(abandoned()),
            done = self.readers.run(job) => done,
        }
    }
}
