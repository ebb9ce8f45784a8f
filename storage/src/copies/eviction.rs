//! Deletes copies to free space. [`victims`] decides which ones may go, and in which order.

use super::cache_dir::CacheDir;
use super::victims::{Candidate, SpaceUse, victims};
use super::{CopyStore, EvictionUnit};
use hfcache_base::InodeId;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// How long not to look for copies to evict after finding none. A search takes time in proportion to their number.
const EVICTION_BACKOFF: Duration = Duration::from_secs(1);

/// A large copy, or a pack of small ones.
pub(super) struct StoredUnit {
    pub unit: EvictionUnit,
    /// The number in its file name. Older units have smaller ones.
    number: u64,
    /// One of its files, whose priority counts for the whole unit.
    ino: InodeId,
    /// The time since its last use.
    idle: Duration,
}

impl CopyStore {
    /// Makes space for shards on the disk with this directory. Returns `false` if there was nothing to evict.
    pub fn evict(&self, root: &Path, bytes: u64) -> bool {
        self.cache_dirs_in(root).any(|cache_dir| self.evict_for(cache_dir, SpaceUse::Data, bytes))
    }

    /// Bytes in unused copies below this directory.
    pub fn evictable(&self, root: &Path) -> u64 {
        let large = self.large.lock();
        let in_use: u64 = (large.open.keys())
            .filter(|key| large.is_used(key))
            .filter_map(|key| large.copies.get(key))
            .filter(|copy| copy.sparse.cache_dir.dir.path.starts_with(root))
            .map(|copy| copy.sparse.bytes())
            .sum();
        let all: u64 = self.cache_dirs_in(root).map(|cache_dir| cache_dir.bytes.load(Relaxed)).sum();
        all.saturating_sub(in_use)
    }

    /// Whether local files are below this directory, so that they use the same disk.
    pub fn is_below(&self, root: &Path) -> bool {
        self.cache_dirs_in(root).next().is_some()
    }

    fn cache_dirs_in(&self, root: &Path) -> impl Iterator<Item = &Arc<CacheDir>> {
        self.cache_dirs.iter().filter(move |cache_dir| cache_dir.dir.path.starts_with(root))
    }

    /// The large copies and the packs in a cache directory, the oldest first.
    pub(super) fn units_in(&self, cache_dir: &Arc<CacheDir>) -> Vec<StoredUnit> {
        let now = self.clock.now();
        let mut units = Vec::new();
        for (key, copy) in &self.large.lock().copies {
            if Arc::ptr_eq(&copy.sparse.cache_dir, cache_dir) {
                let unit = EvictionUnit::Large(*key);
                units.push(StoredUnit {
                    unit,
                    number: copy.sparse.number,
                    ino: key.ino,
                    idle: now.since(copy.used),
                });
            }
        }
        for (&number, pack) in &self.packs.index.lock().packs {
            if Arc::ptr_eq(&pack.cache_dir, cache_dir) {
                let unit = EvictionUnit::Pack(number);
                units.push(StoredUnit { unit, number, ino: pack.sample, idle: now.since(pack.used) });
            }
        }
        units.sort_unstable_by_key(|stored| stored.number);
        units
    }

    /// Evicts unused copies until `bytes` are free. Returns whether there were any.
    pub(super) fn evict_for(&self, cache_dir: &Arc<CacheDir>, need: SpaceUse, bytes: u64) -> bool {
        // Bytes that would be lost otherwise are worth every search.
        let SpaceUse::Copy(priority) = need else { return self.evict_victims(cache_dir, need, bytes) };
        let now = self.clock.now();
        let search = (cache_dir.dir.path.clone(), priority);
        let last_failure = self.failed_evictions.lock().get(&search).copied();
        if last_failure.is_some_and(|at| now.since(at) < EVICTION_BACKOFF) {
            return false;
        }
        let has_evicted = self.evict_victims(cache_dir, need, bytes);
        if !has_evicted {
            self.failed_evictions.lock().insert(search, now);
        }
        has_evicted
    }

    fn evict_victims(&self, cache_dir: &Arc<CacheDir>, need: SpaceUse, bytes: u64) -> bool {
        let now = self.clock.now();
        let candidates = self.units_in(cache_dir).into_iter().map(|stored| Candidate {
            what: stored.unit,
            priority: self.eviction_info(stored.ino).priority,
            idle: stored.idle,
        });
        let mut freed = 0;
        for unit in victims(candidates.collect(), need) {
            if freed >= bytes {
                break;
            }
            freed += self.remove(unit, false);
        }
        if freed > 0 {
            cache_dir.late_frees.lock().add(freed, now);
            tracing::debug!(dir = %cache_dir.dir.path.display(), ?need, bytes, freed, "evicted local copies");
        }
        freed > 0
    }

    /// Removes a large copy or a pack. Returns how many bytes this frees.
    pub(super) fn remove(&self, unit: EvictionUnit, even_if_used: bool) -> u64 {
        match unit {
            EvictionUnit::Pack(number) => self.packs.remove(number),
            EvictionUnit::Large(key) => {
                let mut large = self.large.lock();
                if !even_if_used && large.is_used(&key) {
                    return 0;
                }
                let taken = large.take(&key);
                // Dropping the last owner deletes the files, which takes too long to keep the lock.
                drop(large);
                taken.map_or(0, |(bytes, _owners)| bytes)
            }
        }
    }
}
