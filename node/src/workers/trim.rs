//! Deletes the oldest files in the trash early when the cluster runs out of space, so that writes do not fail
//! while the disks are full of deleted files. One full disk is no reason as long as other nodes take the
//! writes, and in a managed cache, models give way before the last of the trash.

use super::{Next, Worker};
use crate::mount::paths::look_up;
use crate::units::{earlier, later};
use hfcache_base::limits::{CHUNK_TARGET, CLOCK_JUMP, GIB, INLINE_MAX, MIB, ORPHAN_GRACE, TRASH_SHARE};
use hfcache_base::meta::{TrashId, Trashed};
use hfcache_base::seam::{Chunks, Clock, Meta, Space};
use hfcache_base::{InodeId, NodeId, Result, Scheme};
use hfcache_cache::is_in_managed_cache;
use hfcache_storage::Store;
use metrics::counter;
use std::sync::Arc;
use std::time::Duration;

/// How often to check free disk space.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time until unused shards are deleted.
const DELETION_DELAY: Duration = Duration::from_secs(8);
/// Minimum space to keep free on each node, but at most half of the disks. Must be enough for writes until
/// deleting takes effect.
const FLOOR_MIN: u64 = 512 * MIB;
/// Maximum space to keep free on each node, however large the disks are.
const FLOOR_MAX: u64 = 64 * GIB;
/// In a managed cache, the last of the trash only goes if less than this part of the cluster is free, and less
/// than so many bytes. That is half of what transfers leave free, so eviction has had its turn.
const LAST_FLOOR_SHARE: u64 = 50;
const LAST_FLOOR_MAX: u64 = 8 * GIB;
/// A disk with less free space takes no new data. If deleting cannot free that much, it is in vain.
const USABLE_MIN: u64 = 128 * MIB;
/// About what an entry takes in the metadata without its content, and how much of that is worth deleting.
const ENTRY_BYTES: u64 = 256;
const METADATA_MIN: u64 = 16 * MIB;
/// Maximum number of entries to delete at once.
const ENTRIES_MAX: usize = 4_096;
/// Entries read per view.
const PAGE: usize = 512;

pub struct TrimTrash {
    me: NodeId,
    meta: Arc<dyn Meta>,
    store: Arc<Store>,
    clock: Arc<dyn Clock>,
    /// The directory that this node mounts.
    subdir: Vec<Vec<u8>>,
    /// The oldest entry that the last step has seen.
    oldest: Option<TrashId>,
}

/// What decides how much of the trash goes.
#[derive(Clone, Copy)]
struct Facts {
    /// The space for the shards of this node.
    local: Space,
    /// What is really free on its emptiest disk.
    disk_free: u64,
    /// Whether this node is a voter without space for metadata, so that the whole cluster refuses new files.
    stops_cluster: bool,
    /// The space of the cluster, in bytes of files like the rest.
    cluster: Space,
    nodes: usize,
    is_managed: bool,
    /// What the trash takes as stored, and in the metadata of each node.
    trash: u64,
    trash_metadata: u64,
}

/// What to delete.
#[derive(Debug, PartialEq, Eq)]
enum Wanted {
    Nothing,
    Bytes(u64),
    /// Entries that only take space in the metadata.
    SmallFiles,
}

impl Facts {
    fn wanted(&self) -> Wanted {
        let in_files = |bytes| file_bytes(bytes, self.nodes);
        let can_help = in_files(self.disk_free).saturating_add(self.trash) >= in_files(USABLE_MIN);
        if shortage(self.local, floor(self.local, 1)) == 0 || !can_help {
            let helps = self.stops_cluster && self.trash_metadata >= METADATA_MIN;
            return if helps { Wanted::SmallFiles } else { Wanted::Nothing };
        }
        let mut bytes = shortage(self.cluster, floor(self.cluster, self.nodes));
        if self.stops_cluster {
            bytes = bytes.max(in_files(FLOOR_MIN));
        } else if self.is_managed {
            let beyond_share = self.trash.saturating_sub(self.cluster.total / TRASH_SHARE);
            let last_floor = (self.cluster.total / LAST_FLOOR_SHARE).min(LAST_FLOOR_MAX);
            bytes = bytes.min(beyond_share).max(shortage(self.cluster, last_floor));
        }
        if bytes == 0 { Wanted::Nothing } else { Wanted::Bytes(bytes) }
    }
}

impl Worker for TrimTrash {
    const NAME: &str = "trim-trash";

    async fn step(&mut self) -> Result<Next> {
        let first = self.meta.read_stale().trash(None, 1)?.first().map(|entry| entry.id);
        let before = std::mem::replace(&mut self.oldest, first);
        if first.is_none() || !self.may_be_short().await? {
            return Ok(Next::After(CHECK_INTERVAL));
        }
        if before.is_some() && before != first {
            // Another node has just emptied part of the trash. That may free enough space here, too.
            self.oldest = None;
            return Ok(Next::After(DELETION_DELAY));
        }
        let wanted = self.facts().await?.wanted();
        let ids = match wanted {
            // It takes a look at the whole trash to find that out.
            Wanted::Nothing => return Ok(Next::After(DELETION_DELAY / 2)),
            Wanted::Bytes(stored) => self.find_oldest(self.uncompressed(stored)?, |_| true).await?,
            Wanted::SmallFiles => self.find_oldest(u64::MAX, is_small).await?,
        };
        if ids.is_empty() {
            return Ok(Next::After(CHECK_INTERVAL));
        }
        tracing::warn!(
            entries = ids.len(),
            ?wanted,
            "disk space is low: deleting the oldest files in the trash"
        );
        counter!("hfcache_trimmed_files_total").increment(ids.len() as u64);
        // So many entries must be small files. They are part of the metadata, and their space is free
        // immediately.
        let are_small = ids.len() >= ENTRIES_MAX;
        self.meta.empty_trash(ids).await?;
        self.oldest = None;
        Ok(Next::After(if are_small { CHECK_INTERVAL } else { DELETION_DELAY + CHECK_INTERVAL }))
    }
}

impl TrimTrash {
    pub fn new(
        me: NodeId,
        meta: Arc<dyn Meta>,
        store: Arc<Store>,
        clock: Arc<dyn Clock>,
        subdir: Vec<Vec<u8>>,
    ) -> Self {
        Self { me, meta, store, clock, subdir, oldest: None }
    }

    fn stops_cluster(&self) -> bool {
        let status = self.meta.status();
        status.disk_full && status.voters.contains(&self.me)
    }

    /// A cheap check, which only asks other nodes while this one is short of space.
    async fn may_be_short(&self) -> Result<bool> {
        if self.stops_cluster() {
            return Ok(true);
        }
        let local = self.store.capacity().await?;
        if shortage(local, floor(local, 1)) == 0 {
            return Ok(false);
        }
        self.store.refresh_space().await;
        let cluster = self.store.space();
        Ok(cluster.free < floor(cluster, self.meta.map().storage_nodes().count()))
    }

    async fn facts(&self) -> Result<Facts> {
        let mut trash = 0;
        let mut trash_metadata = 0;
        self.each_entry(|entry| {
            trash += entry.attr.allocated;
            trash_metadata += ENTRY_BYTES + if is_small(entry) { entry.attr.allocated } else { 0 };
            true
        })
        .await?;
        // Nothing is deleted because of figures that are old, or that lack a node which answers late.
        self.store.ask_space().await;
        let local = self.store.capacity().await?;
        let disks = self.store.disks().await?;
        let view = self.meta.read_stale();
        let totals = view.totals()?;
        let shown = look_up(view.as_ref(), &self.subdir).map_or(InodeId::ROOT, |dir| dir.ino);
        let has_cache = |root: InodeId| is_in_managed_cache(view.as_ref(), root, root, None);
        Ok(Facts {
            local,
            disk_free: disks.iter().map(|disk| disk.free).max().unwrap_or(0),
            stops_cluster: self.stops_cluster(),
            cluster: self.store.space(),
            nodes: self.meta.map().storage_nodes().count(),
            is_managed: has_cache(shown) || has_cache(InodeId::ROOT),
            trash: scaled(trash, totals.stored(), totals.bytes),
            trash_metadata,
        })
    }

    /// The size of files that take so many bytes as stored, on average.
    fn uncompressed(&self, stored: u64) -> Result<u64> {
        let totals = self.meta.read_stale().totals()?;
        Ok(scaled(stored, totals.bytes, totals.stored()))
    }

    /// Visits the entries, the oldest first, until `visit` returns `false`.
    async fn each_entry(&self, mut visit: impl FnMut(&Trashed) -> bool + Send) -> Result<()> {
        let mut after = None;
        loop {
            let page = self.meta.read_stale().trash(after, PAGE)?;
            if page.is_empty() || !page.iter().all(&mut visit) {
                return Ok(());
            }
            after = page.last().map(|entry| entry.id);
            tokio::task::yield_now().await;
        }
    }

    /// The oldest entries of a kind that together take up `wanted` bytes. Skips what was deleted just now,
    /// because its space cannot be freed yet anyway.
    async fn find_oldest(&self, wanted: u64, is_of_kind: fn(&Trashed) -> bool) -> Result<Vec<TrashId>> {
        let now = self.clock.wall();
        let is_ripe = |at| at <= earlier(now, ORPHAN_GRACE) || at > later(now, CLOCK_JUMP);
        let mut ids = Vec::new();
        let mut bytes: u64 = 0;
        self.each_entry(|entry| {
            let needs_more = bytes < wanted && ids.len() < ENTRIES_MAX && is_ripe(entry.id.at);
            if needs_more && is_of_kind(entry) {
                bytes += entry.attr.allocated;
                ids.push(entry.id);
            }
            needs_more
        })
        .await?;
        Ok(ids)
    }
}

const fn is_small(entry: &Trashed) -> bool {
    entry.attr.allocated <= INLINE_MAX as u64
}

fn scaled(bytes: u64, numerator: u64, denominator: u64) -> u64 {
    let scaled = (u128::from(bytes) * u128::from(numerator)).checked_div(denominator.into());
    scaled.map_or(bytes, |scaled| u64::try_from(scaled).unwrap_or(u64::MAX))
}

/// How much of the space of so many nodes to keep free: usually a tenth.
fn floor(space: Space, nodes: usize) -> u64 {
    (space.total / 10).clamp(file_bytes(FLOOR_MIN, nodes), file_bytes(FLOOR_MAX, nodes)).min(space.total / 2)
}

/// How many bytes to free if less than `floor` is free. Goes beyond that limit by half, so that it lasts for
/// a while.
const fn shortage(space: Space, floor: u64) -> u64 {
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
    use crate::running::workers::Workers;
    use crate::workers::run;
    use hfcache_base::meta::Op;
    use hfcache_files::{Caller, OpenMode, WriteFlags};
    use hfcache_sim::clock::SimClock;
    use hfcache_sim::world::{Running, World};

    #[test]
    fn a_disk_is_short_when_less_than_a_tenth_is_free() {
        let short_of = |total, free| shortage(Space { total, free }, floor(Space { total, free }, 1));
        assert_eq!((short_of(0, 0), short_of(100 * GIB, 10 * GIB)), (0, 0));
        assert_eq!(short_of(100 * GIB, 9 * GIB), 6 * GIB);
        assert_eq!((short_of(100_000 * GIB, 64 * GIB), short_of(100_000 * GIB, 63 * GIB)), (0, 33 * GIB));
        assert_eq!((short_of(2 * GIB, GIB / 2), short_of(2 * GIB, GIB / 4)), (0, GIB / 2));
        assert_eq!((short_of(GIB / 2, GIB / 4), short_of(GIB / 2, 0)), (0, 3 * GIB / 8));
    }

    /// One node of 100 GiB.
    const fn facts(free: u64, trash: u64) -> Facts {
        let space = Space { total: 100 * GIB, free };
        Facts {
            local: space,
            disk_free: free + USABLE_MIN,
            stops_cluster: false,
            cluster: space,
            nodes: 1,
            is_managed: false,
            trash,
            trash_metadata: 0,
        }
    }

    #[test]
    fn a_twentieth_of_a_managed_cache_stays_until_writes_are_about_to_fail() {
        let managed = |free, trash| Facts { is_managed: true, ..facts(free * GIB, trash * GIB) }.wanted();
        assert_eq!(facts(9 * GIB, 5 * GIB).wanted(), Wanted::Bytes(6 * GIB));
        assert_eq!((managed(9, 5), managed(2, 5)), (Wanted::Nothing, Wanted::Nothing));
        assert_eq!((managed(9, 7), managed(9, 30)), (Wanted::Bytes(2 * GIB), Wanted::Bytes(6 * GIB)));
        assert_eq!(managed(1, 5), Wanted::Bytes(2 * GIB));
    }

    #[test]
    fn nothing_is_deleted_that_cannot_end_the_shortage() {
        let full = |trash| Facts { disk_free: 0, stops_cluster: true, ..facts(0, trash) };
        assert_eq!(full(4 * MIB).wanted(), Wanted::Nothing);
        assert_eq!(full(GIB).wanted(), Wanted::Bytes(15 * GIB));
        // The metadata has a disk of its own.
        let apart = |trash_metadata| Facts { stops_cluster: true, trash_metadata, ..facts(50 * GIB, GIB) };
        assert_eq!((apart(MIB).wanted(), apart(GIB).wanted()), (Wanted::Nothing, Wanted::SmallFiles));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_full_cluster_costs_files_in_the_trash() {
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
        let worker = TrimTrash::new(machine.id, consensus.clone(), store, clock.clone(), Vec::new());
        let states = Workers::default();
        tokio::spawn(run(worker, clock.clone(), states.clone()));

        let entries_with = async |machines: usize, free: u64| {
            world.machines[..machines].iter().for_each(|machine| machine.disk().leave_free(free));
            clock.sleep(ORPHAN_GRACE * 2).await;
            consensus.read_stale().trash_entries().unwrap()
        };
        assert_eq!(entries_with(0, 0).await, 1);
        assert_eq!(entries_with(1, USABLE_MIN).await, 1, "the others take the writes");
        assert_eq!(entries_with(1, 0).await, 1, "another program has filled this disk");
        assert_eq!(entries_with(3, USABLE_MIN).await, 0);
        assert_eq!(states.statuses()[0].error, None);
    }

    #[test]
    fn shards_on_every_node_are_worth_the_data_in_them() {
        assert_eq!((file_bytes(100, 1), file_bytes(100, 3), file_bytes(60, 6)), (100, 200, 240));
    }
}
