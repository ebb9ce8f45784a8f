//! Whether this node has space for new data: for shards, and for the staging files of its own writers.

use super::LocalShards;
use super::pool::IoPool;
use crate::copies::CopyStore;
use hfcache_base::Result;
use hfcache_base::limits::{CHUNK_TARGET, GIB};
use hfcache_base::seam::{Clock, Disk, MonotonicTime, Space};
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// How long a nearly full disk counts as full after it has refused a write.
const FULL_TTL: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpaceStatus {
    /// The space for shards; zero if this node stores none.
    pub shards: Space,
    /// Whether the node's disks work, but are too full for new shards.
    pub shards_full: bool,
    /// Whether the node should store shards, but none of its disks takes any, however much space they have.
    pub no_disk: bool,
    /// Programs on this node cannot write files.
    pub staging_full: bool,
}

/// A write that fails gives back the space that it has taken, so the free space alone would hide that writes
/// fail.
#[derive(Default)]
pub(crate) struct Shortage {
    failed_writes: u64,
    since: Option<MonotonicTime>,
}

impl Shortage {
    /// `failed_writes` counts writes that found no space. They are forgotten after a while, or once there is
    /// plenty.
    fn lasts(&mut self, failed_writes: u64, space: Space, now: MonotonicTime) -> bool {
        if failed_writes > self.failed_writes {
            self.failed_writes = failed_writes;
            self.since = Some(now);
        }
        if space.free >= (space.total / 10).min(GIB) {
            self.since = None;
        }
        is_full(space.free) || self.since.is_some_and(|since| now.since(since) < FULL_TTL)
    }
}

/// Whether so many free bytes are too few for new chunks.
pub(crate) fn is_full(free: u64) -> bool {
    free < u64::from(CHUNK_TARGET)
}

pub(crate) struct SpaceMonitor {
    pub local: Option<Arc<LocalShards>>,
    pub copy_store: Arc<CopyStore>,
    pub disk: Arc<dyn Disk>,
    /// The directory of the staging files, and the bytes that they leave free.
    pub staging: (PathBuf, u64),
    pub pool: Arc<IoPool>,
    pub clock: Arc<dyn Clock>,
    /// The shortages of space for shards, and for staging files.
    pub shortages: Mutex<[Shortage; 2]>,
}

impl SpaceMonitor {
    pub async fn measure(&self) -> Result<SpaceStatus> {
        let disk = self.disk.clone();
        let copy_store = self.copy_store.clone();
        let (dir, floor) = self.staging.clone();
        let staging = self.pool.run(move || {
            let Space { total, free } = disk.space(&dir)?;
            Ok(Space { total, free: free.saturating_add(copy_store.evictable(&dir)).saturating_sub(floor) })
        });
        let staging = staging.await?;
        let mut space_status = SpaceStatus::default();
        if let Some(local) = &self.local {
            space_status.shards = local.space().await?;
            space_status.no_disk = !local.files.has_writable();
        }
        let [of_shards, of_staging] = &mut *self.shortages.lock();
        let now = self.clock.now();
        let local = self.local.as_ref().filter(|_| !space_status.no_disk);
        space_status.shards_full =
            local.is_some_and(|local| of_shards.lasts(local.files.failed_writes(), space_status.shards, now));
        space_status.staging_full = of_staging.lasts(self.copy_store.failed_writes(), staging, now);
        Ok(space_status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::limits::MIB;

    #[test]
    fn a_refused_write_counts_for_a_while_unless_there_is_plenty_of_space() {
        let mut shortage = Shortage::default();
        let mut lasts = |failed_writes, free, seconds| {
            let space = Space { total: 4 * GIB, free: free * MIB };
            shortage.lasts(failed_writes, space, MonotonicTime(Duration::from_secs(seconds)))
        };
        assert!(lasts(0, 1, 0) && !lasts(0, 100, 1));
        assert!(lasts(1, 100, 2) && lasts(1, 100, 61) && !lasts(1, 100, 62));
        assert!(lasts(2, 100, 70) && !lasts(2, 500, 71) && !lasts(2, 100, 72));
    }
}
