//! Keeps local files within their limits.

use super::cache_dir::{CHECK_INTERVAL, CacheDir, is_overdue};
use super::victims::{Candidate, SpaceUse, victims};
use super::{CopyStore, EvictionUnit};
use hfcache_base::{Error, InodeId, Kind, Result};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// How long not to look for copies to evict after finding none. That takes time in proportion to their
/// number.
const EVICTION_BACKOFF: Duration = Duration::from_secs(1);

impl CopyStore {
    /// The cache directory for a new copy of this size. Those with room take turns, so that the files of a model
    /// can be read from all disks at once. If none has room, all take turns, except those in which `make_space`
    /// fails.
    pub(super) fn cache_dir_for(
        &self,
        len: u64,
        make_space: impl Fn(&Arc<CacheDir>) -> Result<()>,
    ) -> Result<&Arc<CacheDir>> {
        let all = || self.cache_dirs.iter().filter(|cache_dir| cache_dir.dir.size > 0);
        let mut working: Vec<_> = all().filter(|cache_dir| cache_dir.broken().is_none()).collect();
        // Other threads change these values, so each is read only once.
        working.sort_by_cached_key(|cache_dir| {
            (cache_dir.available() < len, cache_dir.dir.size < len, cache_dir.turn.load(Relaxed))
        });
        let mut refusal = None;
        for cache_dir in working {
            cache_dir.turn.store(self.turns.fetch_add(1, Relaxed) + 1, Relaxed);
            match make_space(cache_dir) {
                Ok(()) => return Ok(cache_dir),
                Err(e) => refusal = refusal.or(Some(e)),
            }
        }
        let overdue = || all().filter_map(|cache_dir| cache_dir.require_working().err()).find(is_overdue);
        let no_copies = || Error::new(Kind::NoSpace, "this node keeps no local copies");
        Err(refusal.or_else(overdue).unwrap_or_else(no_copies))
    }

    /// Makes space for bytes that are about to be written.
    pub(super) fn charge(&self, cache_dir: &Arc<CacheDir>, bytes: u64, need: SpaceUse) -> Result<()> {
        let is_copy = matches!(need, SpaceUse::Copy(_));
        if is_copy {
            cache_dir.require_working()?;
        }
        let is_due = cache_dir.is_check_due(bytes) || is_copy && cache_dir.available() < bytes;
        if is_due { self.make_space(cache_dir, bytes, need) } else { Ok(()) }
    }

    pub(super) fn make_space(&self, cache_dir: &Arc<CacheDir>, bytes: u64, need: SpaceUse) -> Result<()> {
        let lacking = || -> Result<u64> {
            let (free, free_soon) = cache_dir.measure(self.clock.now())?;
            let over = cache_dir.bytes.load(Relaxed).saturating_add(bytes).saturating_sub(cache_dir.dir.size);
            Ok(match need {
                SpaceUse::Data => self.reserve.saturating_sub(free),
                SpaceUse::Copy(_) => {
                    over.max(cache_dir.dir.keep_free.saturating_add(bytes).saturating_sub(free_soon))
                }
            })
        };
        let mut lack = lacking().inspect_err(|e| cache_dir.note(e))?;
        if lack > 0
            && self.evict_for(
                cache_dir,
                need,
                lack.saturating_add(CHECK_INTERVAL.min(cache_dir.dir.size / 32)),
            )
        {
            lack = lacking()?;
        }
        if need == SpaceUse::Data {
            cache_dir.was_full.store(lack > 0, Relaxed);
            self.failed_writes.fetch_add(u64::from(lack > 0), Relaxed);
        }
        if lack == 0 {
            return Ok(());
        }
        let or = if need == SpaceUse::Data { "" } else { ", or change `copies.size` or `copies.keep_free`" };
        let dir = cache_dir.dir.path.display();
        Err(Error::new(Kind::NoSpace, format!("there is no room in {dir}: free some space on that disk{or}")))
    }

    /// Makes space for shards on the disk with this directory. Returns `false` if there was nothing to evict.
    pub fn evict(&self, root: &Path, bytes: u64) -> bool {
        self.cache_dirs_in(root).any(|cache_dir| self.evict_for(cache_dir, SpaceUse::Data, bytes))
    }

    /// Bytes in unused copies below this directory.
    pub fn evictable(&self, root: &Path) -> u64 {
        let large = self.large.lock();
        let used = large.open.keys().filter_map(|key| large.copies.get(key).filter(|_| large.is_used(key)));
        let used = used
            .filter(|copy| copy.sparse.cache_dir.dir.path.starts_with(root))
            .map(|copy| copy.sparse.bytes());
        self.cache_dirs_in(root)
            .map(|cache_dir| cache_dir.bytes.load(Relaxed))
            .sum::<u64>()
            .saturating_sub(used.sum())
    }

    /// Whether local files are below this directory, so that they use the same disk.
    pub fn is_below(&self, root: &Path) -> bool {
        self.cache_dirs_in(root).next().is_some()
    }

    fn cache_dirs_in(&self, root: &Path) -> impl Iterator<Item = &Arc<CacheDir>> {
        self.cache_dirs.iter().filter(move |cache_dir| cache_dir.dir.path.starts_with(root))
    }

    /// The copies in a cache directory, each with one of its files and the time since its last use. The
    /// oldest first.
    pub(super) fn places(&self, cache_dir: &Arc<CacheDir>) -> Vec<(EvictionUnit, InodeId, Duration)> {
        let now = self.clock.now();
        let mut found = Vec::new();
        for (key, copy) in
            self.large.lock().copies.iter().filter(|(_, copy)| Arc::ptr_eq(&copy.sparse.cache_dir, cache_dir))
        {
            found.push((copy.sparse.number, (EvictionUnit::Large(*key), key.ino, now.since(copy.used))));
        }
        for (number, pack) in
            self.packs.index.lock().packs.iter().filter(|(_, pack)| Arc::ptr_eq(&pack.cache_dir, cache_dir))
        {
            found.push((*number, (EvictionUnit::Pack(*number), pack.sample, now.since(pack.used))));
        }
        found.sort_unstable_by_key(|(number, _)| *number);
        found.into_iter().map(|(_, place)| place).collect()
    }

    /// Evicts unused copies until `bytes` are free. Returns whether there were any.
    pub(super) fn evict_for(&self, cache_dir: &Arc<CacheDir>, need: SpaceUse, bytes: u64) -> bool {
        let now = self.clock.now();
        let refusal = if let SpaceUse::Copy(priority) = need {
            Some((cache_dir.dir.path.clone(), priority))
        } else {
            None
        };
        if refusal.as_ref().is_some_and(|what| {
            self.refused.lock().get(what).is_some_and(|at| now.since(*at) < EVICTION_BACKOFF)
        }) {
            return false;
        }
        let candidate =
            |(what, ino, idle)| Candidate { what, priority: self.eviction_info(ino).priority, idle };
        let mut order = victims(self.places(cache_dir).into_iter().map(candidate).collect(), need);
        let mut freed = 0;
        while freed < bytes
            && let Some(place) = order.next()
        {
            freed += self.remove(place, false);
        }
        if freed > 0 {
            cache_dir.late_frees.lock().add(freed, now);
            tracing::debug!(dir = %cache_dir.dir.path.display(), ?need, bytes, freed, "evicted local copies");
        } else {
            self.refused.lock().extend(refusal.map(|what| (what, now)));
        }
        freed > 0
    }

    /// Returns how many bytes this frees. A copy that is in use stays, unless `always`.
    pub(super) fn remove(&self, place: EvictionUnit, always: bool) -> u64 {
        match place {
            EvictionUnit::Pack(number) => self.packs.remove(number),
            EvictionUnit::Large(key) => {
                let mut large = self.large.lock();
                let taken = (always || !large.is_used(&key)).then(|| large.take(&key)).flatten();
                // The last owner removes the files, which takes time.
                drop(large);
                taken.map_or(0, |(bytes, _owners)| bytes)
            }
        }
    }
}
