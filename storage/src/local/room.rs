//! Whether this node has room for new data: for shards, and for the staging files of its own writers.

use super::LocalShards;
use super::pool::IoPool;
use crate::hot::Hot;
use hfcache_base::Result;
use hfcache_base::limits::{CHUNK_TARGET, GIB};
use hfcache_base::seam::{Clock, Disk, MonotonicTime, Space};
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// How long a nearly full disk counts as full after it has refused a write.
const REMEMBER: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Room {
    /// For shards; zero if this node stores none.
    pub shards: Space,
    /// Its disks work, but are too full for new shards.
    pub shards_full: bool,
    /// It should store shards, but none of its disks takes any, however much space they have.
    pub no_disk: bool,
    /// Programs on this node cannot write files.
    pub staging_full: bool,
}

/// A write that fails gives back the space that it has taken, so the free space alone would hide that writes fail.
#[derive(Default)]
pub(crate) struct Shortage {
    refusals: u64,
    since: Option<MonotonicTime>,
}

impl Shortage {
    /// `refusals` counts writes that found no space. They are forgotten after a while, or once there is plenty.
    fn lasts(&mut self, refusals: u64, space: Space, now: MonotonicTime) -> bool {
        if refusals > self.refusals {
            self.refusals = refusals;
            self.since = Some(now);
        }
        if space.free >= (space.total / 10).min(GIB) {
            self.since = None;
        }
        is_full(space.free) || self.since.is_some_and(|since| now.since(since) < REMEMBER)
    }
}

/// Whether so many free bytes are too few for new chunks.
pub(crate) fn is_full(free: u64) -> bool {
    free < u64::from(CHUNK_TARGET)
}

pub(crate) struct RoomMeter {
    pub local: Option<Arc<LocalShards>>,
    pub hot: Arc<Hot>,
    pub disk: Arc<dyn Disk>,
    /// The directory of the staging files, and the bytes that they leave free.
    pub staging: (PathBuf, u64),
    pub pool: Arc<IoPool>,
    pub clock: Arc<dyn Clock>,
    /// For shards, and for staging files.
    pub shortages: Mutex<[Shortage; 2]>,
}

impl RoomMeter {
    pub async fn measure(&self) -> Result<Room> {
        let disk = self.disk.clone();
        let hot = self.hot.clone();
        let (dir, floor) = self.staging.clone();
        let staging = self.pool.run(move || {
            let Space { total, free } = disk.space(&dir)?;
            Ok(Space { total, free: free.saturating_add(hot.evictable(&dir)).saturating_sub(floor) })
        });
        let staging = staging.await?;
        let mut room = Room::default();
        if let Some(local) = &self.local {
            room.shards = local.space().await?;
            room.no_disk = !local.files.has_writable();
        }
        let [of_shards, of_staging] = &mut *self.shortages.lock();
        let now = self.clock.now();
        let local = self.local.as_ref().filter(|_| !room.no_disk);
        room.shards_full =
            local.is_some_and(|local| of_shards.lasts(local.files.refusals(), room.shards, now));
        room.staging_full = of_staging.lasts(self.hot.refusals(), staging, now);
        Ok(room)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::limits::MIB;

    #[test]
    fn a_refused_write_counts_for_a_while_unless_there_is_plenty_of_space() {
        let mut shortage = Shortage::default();
        let mut lasts = |refusals, free, seconds| {
            let space = Space { total: 4 * GIB, free: free * MIB };
            shortage.lasts(refusals, space, MonotonicTime(Duration::from_secs(seconds)))
        };
        assert!(lasts(0, 1, 0) && !lasts(0, 100, 1));
        assert!(lasts(1, 100, 2) && lasts(1, 100, 61) && !lasts(1, 100, 62));
        assert!(lasts(2, 100, 70) && !lasts(2, 500, 71) && !lasts(2, 100, 72));
    }
}
