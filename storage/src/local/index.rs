//! The shards on this node. Kept in memory and rebuilt from directory listings at every start.

use crate::format::shard::ShardKey;
use hfcache_base::seam::Moment;
use hfcache_base::{ChunkId, ShardIndex};
use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// What is known about a shard without opening its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    pub disk: usize,
    /// 0 until known.
    pub len: u32,
    /// When this process first saw it.
    pub since: Moment,
    /// Damaged, so it counts as missing, but its intact cells can still be used.
    pub damaged: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub shards: u64,
    /// Only of shards whose length is known.
    pub bytes: u64,
    pub damaged: u64,
}

#[derive(Default)]
struct State {
    shards: BTreeMap<ShardKey, Entry>,
    counts: Counts,
    /// Shards and their bytes.
    by_disk: BTreeMap<usize, (u64, u64)>,
    /// Disks on which every shard is damaged.
    failed: BTreeSet<usize>,
}

impl State {
    fn count(&mut self, entry: Entry, sign: i64) {
        self.counts.shards = self.counts.shards.wrapping_add_signed(sign);
        self.counts.bytes = self.counts.bytes.wrapping_add_signed(sign * i64::from(entry.len));
        self.counts.damaged = self.counts.damaged.wrapping_add_signed(sign * i64::from(entry.damaged));
        let (shards, bytes) = self.by_disk.entry(entry.disk).or_default();
        *shards = shards.wrapping_add_signed(sign);
        *bytes = bytes.wrapping_add_signed(sign * i64::from(entry.len));
    }
}

#[derive(Default)]
pub struct Index(RwLock<State>);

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
        let old = state.shards.insert(key, entry);
        if let Some(old) = old {
            state.count(old, -1);
        }
        state.count(entry, 1);
        old
    }

    pub fn remove(&self, key: ShardKey) -> Option<Entry> {
        let mut state = self.0.write();
        let old = state.shards.remove(&key);
        if let Some(old) = old {
            state.count(old, -1);
        }
        old
    }

    pub fn get(&self, key: ShardKey) -> Option<Entry> {
        self.0.read().shards.get(&key).copied()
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
        if let Some(mut entry) = state.shards.get(&key).copied() {
            state.count(entry, -1);
            change(&mut entry);
            state.count(entry, 1);
            state.shards.insert(key, entry);
        }
    }

    pub fn of_chunk(&self, chunk: ChunkId) -> Vec<(ShardKey, Entry)> {
        self.0.read().shards.range(first_of(chunk)..=last_of(chunk)).map(|(k, h)| (*k, *h)).collect()
    }

    /// Up to `limit` intact shards after `after`, of chunks up to and including `upto`, in order.
    pub fn page(&self, after: Option<ShardKey>, upto: ChunkId, limit: usize) -> Vec<(ShardKey, Entry)> {
        let (from, to) = (after.unwrap_or(first_of(ChunkId(0))), last_of(upto));
        if from >= to {
            return Vec::new();
        }
        let state = self.0.read();
        let shards = state.shards.range((Bound::Excluded(from), Bound::Included(to)));
        shards.filter(|(_, entry)| !entry.damaged).take(limit).map(|(key, entry)| (*key, *entry)).collect()
    }

    /// All shards of chunks after `after`, up to and including `upto`.
    pub fn between(&self, after: ChunkId, upto: ChunkId) -> Vec<(ShardKey, Entry)> {
        if upto <= after {
            return Vec::new();
        }
        let range = (Bound::Excluded(last_of(after)), Bound::Included(last_of(upto)));
        self.0.read().shards.range(range).map(|(k, h)| (*k, *h)).collect()
    }

    /// Up to `limit` shards on a disk after `after`, in order.
    pub fn on_disk(&self, disk: usize, after: Option<ShardKey>, limit: usize) -> Vec<ShardKey> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let state = self.0.read();
        let limit = limit.min(state.by_disk.get(&disk).map_or(0, |(shards, _)| *shards as usize));
        let here = state.shards.range((from, Bound::Unbounded)).filter(|(_, entry)| entry.disk == disk);
        here.take(limit).map(|(key, _)| *key).collect()
    }

    /// Shards and their bytes, by disk.
    pub fn by_disk(&self) -> BTreeMap<usize, (u64, u64)> {
        self.0.read().by_disk.clone()
    }

    /// Marks all shards on a disk as damaged, also those that are still being written.
    pub fn fail_disk(&self, disk: usize) {
        let State { shards, counts, failed, .. } = &mut *self.0.write();
        failed.insert(disk);
        for entry in shards.values_mut().filter(|entry| entry.disk == disk && !entry.damaged) {
            entry.damaged = true;
            counts.damaged += 1;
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
        Entry { disk: 0, len, since: Moment::default(), damaged: false }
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
