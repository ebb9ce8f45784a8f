//! Counts bytes that are read and written, by directory and by user. Names are only looked up when somebody
//! asks, and what was used least recently is dropped, so that this costs little time and memory.

use hfcache_base::InodeId;
use hfcache_base::seam::Meta;
use metrics::counter;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Most directories, and most users, to count separately.
const COUNTERS_MAX: usize = 4_096;

/// Bytes since the start of the node, or in some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Returned to readers.
    pub read: u64,
    /// Fetched for them from shards on this node.
    pub from_disk: u64,
    /// Fetched for them from other nodes.
    pub from_nodes: u64,
    pub written: u64,
}

/// Everything that was counted since the start. Totals are in the metrics.
#[derive(Clone, Debug, Default)]
pub struct TrafficReport {
    pub directories: HashMap<InodeId, Traffic>,
    /// The traffic by user ID in the cluster, without what was fetched.
    pub users: HashMap<u32, Traffic>,
}

#[derive(Default)]
pub(crate) struct Counter {
    read: AtomicU64,
    from_disk: AtomicU64,
    from_nodes: AtomicU64,
    written: AtomicU64,
    /// When somebody last opened something that counts here.
    used: AtomicU64,
}

impl Counter {
    fn sum(&self) -> Traffic {
        Traffic {
            read: self.read.load(Ordering::Relaxed),
            from_disk: self.from_disk.load(Ordering::Relaxed),
            from_nodes: self.from_nodes.load(Ordering::Relaxed),
            written: self.written.load(Ordering::Relaxed),
        }
    }
}

/// Counters by key, without those used least recently.
struct CounterMap<K>(Mutex<HashMap<K, Arc<Counter>>>);

impl<K: Copy + Eq + Hash> CounterMap<K> {
    fn get(&self, key: K, now: u64) -> Arc<Counter> {
        let mut all = self.0.lock();
        if all.len() >= COUNTERS_MAX && !all.contains_key(&key) {
            let mut used: Vec<u64> =
                all.values().map(|counter| counter.used.load(Ordering::Relaxed)).collect();
            // Half of them at once, so that this is rare.
            let (_, middle, _) = used.select_nth_unstable(COUNTERS_MAX / 2);
            let middle = *middle;
            all.retain(|_, counter| counter.used.load(Ordering::Relaxed) > middle);
        }
        let counter = all.entry(key).or_default();
        counter.used.store(now, Ordering::Relaxed);
        Arc::clone(counter)
    }

    fn sums(&self) -> HashMap<K, Traffic> {
        self.0.lock().iter().map(|(key, counter)| (*key, counter.sum())).collect()
    }
}

impl<K> Default for CounterMap<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

/// All counters of this node.
pub(crate) struct TrafficCounters {
    meta: Arc<dyn Meta>,
    directories: CounterMap<InodeId>,
    users: CounterMap<u32>,
    clock: AtomicU64,
}

/// Where the bytes of one handle count.
pub(crate) struct HandleTraffic {
    directory: Option<Arc<Counter>>,
    user: Arc<Counter>,
}

impl TrafficCounters {
    pub(crate) fn new(meta: Arc<dyn Meta>) -> Self {
        let directories = CounterMap::default();
        let users = CounterMap::default();
        Self { meta, directories, users, clock: AtomicU64::new(0) }
    }

    /// The counter of a file's directory; `None` if the file was deleted for good.
    fn directory(&self, ino: InodeId) -> Option<Arc<Counter>> {
        let directory = self.meta.read_stale().directory_of(ino).ok()?;
        Some(self.directories.get(directory, self.clock.fetch_add(1, Ordering::Relaxed)))
    }

    pub(crate) fn of_handle(&self, ino: InodeId, uid: u32) -> HandleTraffic {
        let user = self.users.get(uid, self.clock.fetch_add(1, Ordering::Relaxed));
        HandleTraffic { directory: self.directory(ino), user }
    }

    /// Counts what was fetched for readers of a file: bytes from this node's disks, and all others.
    pub(crate) fn fetched(&self, ino: InodeId, from_disk: u64, from_nodes: u64) {
        counter!("hfcache_read_from_disk_bytes_total").increment(from_disk);
        counter!("hfcache_read_from_nodes_bytes_total").increment(from_nodes);
        if let Some(counter) = self.directory(ino) {
            counter.from_disk.fetch_add(from_disk, Ordering::Relaxed);
            counter.from_nodes.fetch_add(from_nodes, Ordering::Relaxed);
        }
    }

    pub(crate) fn report(&self) -> TrafficReport {
        TrafficReport { directories: self.directories.sums(), users: self.users.sums() }
    }
}

impl HandleTraffic {
    pub(crate) fn read(&self, bytes: u64) {
        counter!("hfcache_read_bytes_total").increment(bytes);
        for counter in self.directory.iter().chain([&self.user]) {
            counter.read.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    pub(crate) fn written(&self, bytes: u64) {
        counter!("hfcache_written_bytes_total").increment(bytes);
        for counter in self.directory.iter().chain([&self.user]) {
            counter.written.fetch_add(bytes, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_bounded_and_what_is_in_use_is_kept() {
        let counters = CounterMap::default();
        let mut now = 0;
        let mut touch = |key: u64| {
            now += 1;
            counters.get(key, now).read.fetch_add(1, Ordering::Relaxed);
        };
        for key in 1..20_000 {
            touch(key);
            touch(0);
        }
        let sums = counters.sums();
        assert!(sums.len() <= COUNTERS_MAX && sums.len() >= COUNTERS_MAX / 2 - 1, "{}", sums.len());
        assert_eq!(sums[&0].read, 19_999);
        assert!(sums.contains_key(&19_999) && !sums.contains_key(&1));
    }
}
