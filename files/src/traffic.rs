//! Counts bytes that are read and written, by directory and by user. Names are only looked up when somebody asks, and what
//! was used least recently is dropped, so that this costs little time and memory.

use hfcache_base::InodeId;
use hfcache_base::seam::Meta;
use metrics::counter;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Most directories, and most users, to count separately.
const TALLIES_MAX: usize = 4_096;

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
    /// By user ID in the cluster. Without what was fetched.
    pub users: HashMap<u32, Traffic>,
}

#[derive(Default)]
pub(crate) struct Tally {
    read: AtomicU64,
    from_disk: AtomicU64,
    from_nodes: AtomicU64,
    written: AtomicU64,
    /// When somebody last opened something that counts here.
    used: AtomicU64,
}

impl Tally {
    fn sum(&self) -> Traffic {
        Traffic {
            read: self.read.load(Ordering::Relaxed),
            from_disk: self.from_disk.load(Ordering::Relaxed),
            from_nodes: self.from_nodes.load(Ordering::Relaxed),
            written: self.written.load(Ordering::Relaxed),
        }
    }
}

/// Tallies by key, without those used least recently.
struct Tallies<K>(Mutex<HashMap<K, Arc<Tally>>>);

impl<K: Copy + Eq + Hash> Tallies<K> {
    fn get(&self, key: K, now: u64) -> Arc<Tally> {
        let mut all = self.0.lock();
        if all.len() >= TALLIES_MAX && !all.contains_key(&key) {
            let mut used: Vec<u64> = all.values().map(|tally| tally.used.load(Ordering::Relaxed)).collect();
            // Half of them at once, so that this is rare.
            let (_, middle, _) = used.select_nth_unstable(TALLIES_MAX / 2);
            let middle = *middle;
            all.retain(|_, tally| tally.used.load(Ordering::Relaxed) > middle);
        }
        let tally = all.entry(key).or_default();
        tally.used.store(now, Ordering::Relaxed);
        Arc::clone(tally)
    }

    fn sums(&self) -> HashMap<K, Traffic> {
        self.0.lock().iter().map(|(key, tally)| (*key, tally.sum())).collect()
    }
}

impl<K> Default for Tallies<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

/// All tallies of this node.
pub(crate) struct Counting {
    meta: Arc<dyn Meta>,
    directories: Tallies<InodeId>,
    users: Tallies<u32>,
    clock: AtomicU64,
}

/// Where the bytes of one handle count.
pub(crate) struct HandleTraffic {
    directory: Option<Arc<Tally>>,
    user: Arc<Tally>,
}

impl Counting {
    pub(crate) fn new(meta: Arc<dyn Meta>) -> Self {
        let directories = Tallies::default();
        let users = Tallies::default();
        Self { meta, directories, users, clock: AtomicU64::new(0) }
    }

    /// `None` if the file was deleted for good.
    fn directory(&self, ino: InodeId) -> Option<Arc<Tally>> {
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
        if let Some(tally) = self.directory(ino) {
            tally.from_disk.fetch_add(from_disk, Ordering::Relaxed);
            tally.from_nodes.fetch_add(from_nodes, Ordering::Relaxed);
        }
    }

    pub(crate) fn report(&self) -> TrafficReport {
        TrafficReport { directories: self.directories.sums(), users: self.users.sums() }
    }
}

impl HandleTraffic {
    pub(crate) fn read(&self, bytes: u64) {
        counter!("hfcache_read_bytes_total").increment(bytes);
        for tally in self.directory.iter().chain([&self.user]) {
            tally.read.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    pub(crate) fn written(&self, bytes: u64) {
        counter!("hfcache_written_bytes_total").increment(bytes);
        for tally in self.directory.iter().chain([&self.user]) {
            tally.written.fetch_add(bytes, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_bounded_and_what_is_in_use_is_kept() {
        let tallies = Tallies::default();
        let mut now = 0;
        let mut touch = |key: u64| {
            now += 1;
            tallies.get(key, now).read.fetch_add(1, Ordering::Relaxed);
        };
        for key in 1..20_000 {
            touch(key);
            touch(0);
        }
        let sums = tallies.sums();
        assert!(sums.len() <= TALLIES_MAX && sums.len() >= TALLIES_MAX / 2 - 1, "{}", sums.len());
        assert_eq!(sums[&0].read, 19_999);
        assert!(sums.contains_key(&19_999) && !sums.contains_key(&1));
    }
}
