//! The shards on this node. Kept in memory, and filled from directory listings after every start.

use crate::format::shard::ShardKey;
use hfcache_base::limits::PARTITIONS;
use hfcache_base::seam::MonotonicTime;
use hfcache_base::{ChunkId, ClusterMap, ShardIndex};
use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// What is known about a shard without opening its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    pub disk: usize,
    /// 0 until known.
    pub len: u32,
    /// When this process first saw it.
    pub since: MonotonicTime,
    /// Damaged, so it counts as missing, but its intact cells can still be used.
    pub damaged: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub shards: u64,
    /// The size of the shards whose length is known.
    pub bytes: u64,
    pub damaged: u64,
}

/// A key and its entry without padding: a node may have millions.
#[derive(Clone, Copy)]
struct Slot {
    chunk: ChunkId,
    /// Nanoseconds, and the damage in the lowest bit.
    since: u64,
    len: u32,
    disk: u16,
    data: u8,
    index: ShardIndex,
}

impl Slot {
    fn new(ShardKey { chunk, data, index }: ShardKey, entry: Entry) -> Self {
        let since = (entry.since.0.as_nanos() as u64) << 1 | u64::from(entry.damaged);
        Self { chunk, since, len: entry.len, disk: entry.disk as u16, data, index }
    }

    fn key(&self) -> ShardKey {
        ShardKey { chunk: self.chunk, data: self.data, index: self.index }
    }

    fn entry(&self) -> Entry {
        let since = MonotonicTime(Duration::from_nanos(self.since >> 1));
        Entry { disk: self.disk.into(), len: self.len, since, damaged: self.since & 1 == 1 }
    }

    fn pair(&self) -> (ShardKey, Entry) {
        (self.key(), self.entry())
    }
}

/// The slots after one key, up to and including the other.
fn within(slots: &[Slot], after: ShardKey, upto: ShardKey) -> &[Slot] {
    let slots = &slots[slots.partition_point(|slot| slot.key() <= after)..];
    &slots[..slots.partition_point(|slot| slot.key() <= upto)]
}

fn partition_of(chunk: ChunkId) -> usize {
    ClusterMap::partition(chunk).0.into()
}

#[derive(Default)]
struct State {
    /// The shards of each partition, in order. New chunks have the highest ids, so most are appended.
    partitions: Vec<Vec<Slot>>,
    counts: Counts,
    /// Shards and their bytes.
    by_disk: BTreeMap<usize, (u64, u64)>,
    /// Disks on which every shard is damaged.
    failed: BTreeSet<usize>,
}

impl State {
    /// The partition of a shard, and where in it the shard is or belongs.
    fn find(&self, key: ShardKey) -> (usize, Result<usize, usize>) {
        let partition = partition_of(key.chunk);
        (partition, self.partitions[partition].binary_search_by_key(&key, Slot::key))
    }

    /// Returns the previous entry.
    fn set(&mut self, key: ShardKey, entry: Entry) -> Option<Entry> {
        let (partition, found) = self.find(key);
        let slot = Slot::new(key, entry);
        self.count(entry, 1);
        let slots = &mut self.partitions[partition];
        match found {
            Ok(at) => {
                let old = std::mem::replace(&mut slots[at], slot).entry();
                self.count(old, -1);
                Some(old)
            }
            Err(at) => {
                if slots.len() == slots.capacity() {
                    // Doubling would waste up to half of the memory.
                    slots.reserve_exact(slots.len() / 8 + 1);
                }
                slots.insert(at, slot);
                None
            }
        }
    }

    fn get(&self, key: ShardKey) -> Option<Entry> {
        let (partition, found) = self.find(key);
        Some(self.partitions[partition][found.ok()?].entry())
    }

    fn count(&mut self, entry: Entry, sign: i64) {
        self.counts.shards = self.counts.shards.wrapping_add_signed(sign);
        self.counts.bytes = self.counts.bytes.wrapping_add_signed(sign * i64::from(entry.len));
        self.counts.damaged = self.counts.damaged.wrapping_add_signed(sign * i64::from(entry.damaged));
        let (shards, bytes) = self.by_disk.entry(entry.disk).or_default();
        *shards = shards.wrapping_add_signed(sign);
        *bytes = bytes.wrapping_add_signed(sign * i64::from(entry.len));
    }
}

pub struct Index(RwLock<State>);

impl Default for Index {
    fn default() -> Self {
        Self(RwLock::new(State { partitions: vec![Vec::new(); PARTITIONS.into()], ..State::default() }))
    }
}

/// Less than all shards of this chunk.
pub(crate) fn first_of(chunk: ChunkId) -> ShardKey {
    ShardKey { chunk, data: 0, index: ShardIndex(0) }
}

/// Greater than all shards of this chunk.
pub(crate) fn last_of(chunk: ChunkId) -> ShardKey {
    ShardKey { chunk, data: u8::MAX, index: ShardIndex(u8::MAX) }
}

impl Index {
    /// Returns the previous entry.
    pub fn insert(&self, key: ShardKey, mut entry: Entry) -> Option<Entry> {
        let mut state = self.0.write();
        entry.damaged |= state.failed.contains(&entry.disk);
        state.set(key, entry)
    }

    pub fn remove(&self, key: ShardKey) -> Option<Entry> {
        let mut state = self.0.write();
        let (partition, found) = state.find(key);
        let slots = &mut state.partitions[partition];
        let old = slots.remove(found.ok()?).entry();
        if slots.len() < slots.capacity() / 2 {
            slots.shrink_to_fit();
        }
        state.count(old, -1);
        Some(old)
    }

    pub fn get(&self, key: ShardKey) -> Option<Entry> {
        self.0.read().get(key)
    }

    /// Whether a shard is here and not known to be damaged.
    pub fn has(&self, key: ShardKey) -> bool {
        self.get(key).is_some_and(|entry| !entry.damaged)
    }

    pub fn is_damaged(&self, key: ShardKey) -> bool {
        self.get(key).is_some_and(|entry| entry.damaged)
    }

    /// Updates an entry if it exists.
    pub fn update(&self, key: ShardKey, change: impl FnOnce(&mut Entry)) {
        let mut state = self.0.write();
        if let Some(mut entry) = state.get(key) {
            change(&mut entry);
            state.set(key, entry);
        }
    }

    pub fn of_chunk(&self, chunk: ChunkId) -> Vec<(ShardKey, Entry)> {
        let slots = &self.0.read().partitions[partition_of(chunk)];
        within(slots, first_of(chunk), last_of(chunk)).iter().map(Slot::pair).collect()
    }

    /// Up to `limit` intact shards after `after`, of chunks up to and including `upto`, in order.
    pub fn page(&self, after: Option<ShardKey>, upto: ChunkId, limit: usize) -> Vec<(ShardKey, Entry)> {
        let after = after.unwrap_or(first_of(ChunkId(0)));
        let state = self.0.read();
        let intact = |slots| {
            within(slots, after, last_of(upto)).iter().map(Slot::pair).filter(|(_, entry)| !entry.damaged)
        };
        // The next shard of each partition, with those that follow it.
        let mut next = BTreeMap::new();
        for mut rest in state.partitions.iter().map(Vec::as_slice).map(intact) {
            next.extend(rest.next().map(|(key, entry)| (key, (entry, rest))));
        }
        let merged = std::iter::from_fn(|| {
            let (key, (entry, mut rest)) = next.pop_first()?;
            next.extend(rest.next().map(|(key, entry)| (key, (entry, rest))));
            Some((key, entry))
        });
        merged.take(limit).collect()
    }

    /// All shards of chunks after `after`, up to and including `upto`, in any order.
    pub fn between(&self, after: ChunkId, upto: ChunkId) -> Vec<ShardKey> {
        let state = self.0.read();
        let slots = state.partitions.iter().flat_map(|slots| within(slots, last_of(after), last_of(upto)));
        slots.map(Slot::key).collect()
    }

    /// Up to `limit` shards on a disk after `after`, in order of their partitions.
    pub fn on_disk(&self, disk: usize, after: Option<ShardKey>, limit: usize) -> Vec<ShardKey> {
        let state = self.0.read();
        let limit = limit.min(state.by_disk.get(&disk).map_or(0, |(shards, _)| *shards as usize));
        let (partition, found) = after.map_or((0, Err(0)), |key| state.find(key));
        let first = &state.partitions[partition][found.map_or_else(|at| at, |at| at + 1)..];
        let slots = first.iter().chain(state.partitions[partition + 1..].iter().flatten());
        slots.filter(|slot| usize::from(slot.disk) == disk).take(limit).map(Slot::key).collect()
    }

    /// Shards and their bytes, by disk.
    pub fn by_disk(&self) -> BTreeMap<usize, (u64, u64)> {
        self.0.read().by_disk.clone()
    }

    /// Marks all shards on a disk as damaged, also those that are still being written.
    pub fn fail_disk(&self, disk: usize) {
        let State { partitions, counts, failed, .. } = &mut *self.0.write();
        failed.insert(disk);
        for slot in partitions.iter_mut().flatten().filter(|slot| usize::from(slot.disk) == disk) {
            let entry = slot.entry();
            counts.damaged += u64::from(!entry.damaged);
            *slot = Slot::new(slot.key(), Entry { damaged: true, ..entry });
        }
    }

    /// Shards that are inserted for this disk are intact again. Returns whether it had failed.
    pub fn trust_disk(&self, disk: usize) -> bool {
        self.0.write().failed.remove(&disk)
    }

    /// Forgets all shards on a disk.
    pub fn forget_disk(&self, disk: usize) {
        self.trust_disk(disk);
        for key in self.on_disk(disk, None, usize::MAX) {
            self.remove(key);
        }
    }

    pub fn counts(&self) -> Counts {
        self.0.read().counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(chunk: u64, index: u8) -> ShardKey {
        ShardKey { chunk: ChunkId(chunk), data: 2, index: ShardIndex(index) }
    }

    fn entry(len: u32) -> Entry {
        Entry { disk: 0, len, since: MonotonicTime::default(), damaged: false }
    }

    #[test]
    fn counts_follow_every_change() {
        let index = Index::default();
        index.insert(key(1, 0), entry(10));
        index.insert(key(1, 1), entry(5));
        index.insert(key(1, 1), entry(6));
        index.insert(key(2, 0), entry(0));
        index.update(key(2, 0), |h| h.len = 4);
        index.update(key(2, 0), |h| h.damaged = true);
        assert_eq!(index.counts(), Counts { shards: 3, bytes: 20, damaged: 1 });
        assert!(!index.has(key(2, 0)) && index.has(key(1, 0)));
        index.remove(key(1, 0));
        index.remove(key(1, 0));
        index.remove(key(2, 0));
        assert_eq!(index.counts(), Counts { shards: 1, bytes: 6, damaged: 0 });
    }

    #[test]
    fn a_shard_takes_less_than_30_bytes_and_all_are_found_in_order() {
        let index = Index::default();
        let count = 20_000;
        for chunk in (1..=count).rev() {
            index.insert(key(chunk, 0), Entry { disk: chunk as usize % 2, ..entry(1) });
        }
        let slots: usize = index.0.read().partitions.iter().map(Vec::capacity).sum();
        assert!(slots * size_of::<Slot>() < 30 * count as usize, "{slots}");
        let page = index.page(Some(key(99, 0)), ChunkId(count), 3_000);
        assert!(page.into_iter().map(|(key, _)| key.chunk.0).eq(100..3_100));
        let mut on_disk: Vec<ShardKey> = Vec::new();
        while let [next] = index.on_disk(1, on_disk.last().copied(), 1)[..] {
            on_disk.push(next);
        }
        on_disk.sort();
        assert!(on_disk.into_iter().map(|key| key.chunk.0).eq((1..count).step_by(2)));
    }

    #[test]
    fn ranges_are_by_chunk() {
        let index = Index::default();
        for (c, i) in [(1, 0), (2, 1), (2, 2), (5, 0)] {
            index.insert(key(c, i), entry(1));
        }
        assert_eq!(index.of_chunk(ChunkId(2)).len(), 2);
        assert_eq!(index.between(ChunkId(1), ChunkId(2)).len(), 2);
        assert_eq!(index.between(ChunkId(2), ChunkId(u64::MAX)).len(), 1);
        assert_eq!(index.between(ChunkId(5), ChunkId(5)).len(), 0);
        let page = |after, upto| index.page(after, ChunkId(upto), 1).first().map(|(key, _)| *key);
        assert_eq!((page(None, 9), page(Some(key(2, 1)), 9)), (Some(key(1, 0)), Some(key(2, 2))));
        assert_eq!((page(Some(key(2, 2)), 4), page(Some(key(9, 0)), 4)), (None, None));
        index.update(key(5, 0), |entry| entry.damaged = true);
        assert_eq!(page(Some(key(2, 2)), 9), None);
    }
}
