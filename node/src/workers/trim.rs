//! Deletes the oldest files in the trash early when a disk of this node runs low, so that writes do not fail
//! while the disks are full of deleted files.

use super::{Next, Worker};
use crate::units::earlier;
use hfcache_base::limits::{CHUNK_TARGET, GIB, MIB, ORPHAN_GRACE};
use hfcache_base::meta::TrashId;
use hfcache_base::seam::Space;
use hfcache_base::seam::{Clock, Meta};
use hfcache_base::{Result, Scheme};
use hfcache_storage::Store;
use metrics::counter;
use std::sync::Arc;
use std::time::Duration;

/// How often to check free disk space.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time until unused shards are deleted, also on nodes of earlier releases.
const DELETION_DELAY: Duration = Duration::from_secs(8);
/// Minimum space to keep free, but at most half of the disks. Must be enough for writes until deleting takes
/// effect.
const FLOOR_MIN: u64 = 512 * MIB;
/// Maximum space to keep free, however large the disks are.
const FLOOR_MAX: u64 = 64 * GIB;
/// Maximum number of entries to delete at once.
const ENTRIES_MAX: usize = 4_096;
/// Entries read per view.
const PAGE: usize = 512;

pub struct TrimTrash {
    meta: Arc<dyn Meta>,
    store: Arc<Store>,
    clock: Arc<dyn Clock>,
    /// The oldest entry that the last step has seen.
    oldest: Option<TrashId>,
}

impl Worker for TrimTrash {
    const NAME: &str = "trim-trash";

    async fn step(&mut self) -> Result<Next> {
        let first = self.meta.read_stale().trash(None, 1)?.first().map(|entry| entry.id);
        let before = std::mem::replace(&mut self.oldest, first);
        let wanted = if first.is_some() { self.wanted_bytes().await? } else { 0 };
        if wanted > 0 && before.is_some() && before != first {
            // Another node has just emptied part of the trash. That may free enough space here, too.
            self.oldest = None;
            return Ok(Next::After(DELETION_DELAY));
        }
        let ids = self.find_oldest(file_bytes(wanted, self.meta.map().storage_nodes().count()))?;
        if ids.is_empty() {
            return Ok(Next::After(CHECK_INTERVAL));
        }
        tracing::warn!(
            entries = ids.len(),
            wanted,
            "disk space is low: deleting the oldest files in the trash"
        );
        counter!("hfcache_trimmed_files_total").increment(ids.len() as u64);
        // So many entries must be small files. They are part of the metadata, and their space is free
        // immediately.
        let are_small = ids.len() == ENTRIES_MAX;
        self.meta.empty_trash(ids).await?;
        self.oldest = None;
        Ok(Next::After(if are_small { CHECK_INTERVAL } else { DELETION_DELAY + CHECK_INTERVAL }))
    }
}

impl TrimTrash {
    pub fn new(meta: Arc<dyn Meta>, store: Arc<Store>, clock: Arc<dyn Clock>) -> Self {
        Self { meta, store, clock, oldest: None }
    }

    /// How many bytes to free on this node.
    async fn wanted_bytes(&self) -> Result<u64> {
        let least = if self.meta.status().disk_full { FLOOR_MIN } else { 0 };
        Ok(shortage(self.store.capacity().await?).max(least))
    }

    /// The oldest entries that together take up `wanted` bytes. Skips what was deleted just now, because its
    /// space cannot be freed yet anyway.
    fn find_oldest(&self, wanted: u64) -> Result<Vec<TrashId>> {
        let ripe = earlier(self.clock.wall(), ORPHAN_GRACE);
        let mut ids: Vec<TrashId> = Vec::new();
        let mut bytes: u64 = 0;
        let view = self.meta.read_stale();
        while bytes < wanted && ids.len() < ENTRIES_MAX {
            let page = view.trash(ids.last().copied(), PAGE)?;
            if page.is_empty() {
                break;
            }
            for entry in page {
                if bytes >= wanted || entry.id.at > ripe {
                    return Ok(ids);
                }
                bytes += entry.attr.allocated;
                ids.push(entry.id);
            }
        }
        Ok(ids)
    }
}

/// How many bytes to free if less than a tenth is free. Goes beyond that limit by half, so that it lasts for
/// a while.
fn shortage(space: Space) -> u64 {
    let floor = (space.total / 10).clamp(FLOOR_MIN, FLOOR_MAX).min(space.total / 2);
    if space.free >= floor { 0 } else { floor + floor / 2 - space.free }
}

/// Converts bytes of shards on each node to bytes of files.
fn file_bytes(shard_bytes: u64, nodes: usize) -> u64 {
    let scheme = Scheme::choose(nodes, CHUNK_TARGET);
    shard_bytes.saturating_mul(nodes as u64) / u64::from(scheme.total()) * u64::from(scheme.data)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::running::node_info::WorkerStates;
    use crate::workers::run;
    use hfcache_base::InodeId;
    use hfcache_base::meta::Op;
    use hfcache_files::{Caller, OpenMode, WriteFlags};
    use hfcache_sim::clock::SimClock;
    use hfcache_sim::world::{Running, World};

    #[test]
    fn a_disk_is_short_when_less_than_a_tenth_is_free() {
        let short_of = |total, free| shortage(Space { total, free });
        assert_eq!((short_of(0, 0), short_of(100 * GIB, 10 * GIB)), (0, 0));
        assert_eq!(short_of(100 * GIB, 9 * GIB), 6 * GIB);
        assert_eq!((short_of(100_000 * GIB, 64 * GIB), short_of(100_000 * GIB, 63 * GIB)), (0, 33 * GIB));
        assert_eq!((short_of(2 * GIB, GIB / 2), short_of(2 * GIB, GIB / 4)), (0, GIB / 2));
        assert_eq!((short_of(GIB / 2, GIB / 4), short_of(GIB / 2, 0)), (0, 3 * GIB / 8));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_full_disk_costs_files_in_the_trash() {
        let world = World::found(1, (3, 0), false).await.unwrap();
        let machine = &world.machines[0];
        let clock = SimClock::exact();
        let Running { meta: consensus, store, files, .. } = machine.running().unwrap();
        consensus.commit(Op::SetTrash { retention: 86_400 }).await.unwrap();
        let write = OpenMode { write: true, ..OpenMode::default() };
        let (_, opened) =
            files.create(Caller::default(), InodeId::ROOT, b"old", 0o644, write, true).await.unwrap();
        files.write(&opened.handle, 0, &vec![1; 1 << 20], WriteFlags::default()).await.unwrap();
        files.fsync(&opened.handle).await.unwrap();
        files.unlink(Caller::default(), InodeId::ROOT, b"old").await.unwrap();
        let worker = TrimTrash::new(consensus.clone(), store, clock.clone());
        let states = WorkerStates::default();
        tokio::spawn(run(worker, clock.clone(), states.clone()));

        clock.sleep(ORPHAN_GRACE * 2).await;
        assert_eq!(consensus.read_stale().trash_entries().unwrap(), 1);
        machine.disk().leave_free(100 * MIB);
        clock.sleep(CHECK_INTERVAL * 5).await;
        assert_eq!(consensus.read_stale().trash_entries().unwrap(), 0);
        assert_eq!(states.lock()["trim-trash"].error, None);
    }

    #[test]
    fn shards_on_every_node_are_worth_the_data_in_them() {
        assert_eq!((file_bytes(100, 1), file_bytes(100, 3), file_bytes(60, 6)), (100, 200, 240));
    }
}
