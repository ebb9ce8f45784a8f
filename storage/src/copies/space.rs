//! Finds room for local files.
//!
//! Copies may only fill a cache directory up to its size, and must leave `keep_free` bytes of its disk free. Staging
//! files have bytes that exist nowhere else, so they may use the disk down to the node's reserve. If there is no room,
//! copies are [evicted](super::eviction).

use super::CopyStore;
use super::cache_dir::{CHECK_INTERVAL, CacheDir, is_overdue};
use super::victims::SpaceUse;
use hfcache_base::{Error, Kind, Result};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

impl CopyStore {
    /// Chooses the cache directory for a new copy of this size: the first one in which `make_space` succeeds.
    pub(super) fn choose_cache_dir(
        &self,
        len: u64,
        make_space: impl Fn(&Arc<CacheDir>) -> Result<()>,
    ) -> Result<&Arc<CacheDir>> {
        let mut first_error = None;
        for cache_dir in self.cache_dirs_by_preference(len) {
            let turn = self.turns.fetch_add(1, Relaxed) + 1;
            cache_dir.turn.store(turn, Relaxed);
            match make_space(cache_dir) {
                Ok(()) => return Ok(cache_dir),
                Err(e) => first_error = first_error.or(Some(e)),
            }
        }
        Err(first_error.unwrap_or_else(|| self.why_no_cache_dir_works()))
    }

    /// The working cache directories, the best one for a copy of this size first. Those with room come before those
    /// that have to evict. Equal ones take turns, so that the files of a model can be read from all disks at once.
    fn cache_dirs_by_preference(&self, len: u64) -> Vec<&Arc<CacheDir>> {
        let mut working: Vec<_> =
            self.cache_dirs_for_copies().filter(|cache_dir| cache_dir.broken().is_none()).collect();
        // Other threads change these values, so each is read only once.
        working.sort_by_cached_key(|cache_dir| {
            let must_evict = cache_dir.available() < len;
            let is_too_small = cache_dir.dir.size < len;
            (must_evict, is_too_small, cache_dir.turn.load(Relaxed))
        });
        working
    }

    fn cache_dirs_for_copies(&self) -> impl Iterator<Item = &Arc<CacheDir>> {
        self.cache_dirs.iter().filter(|cache_dir| cache_dir.dir.size > 0)
    }

    /// Reports a disk that does not respond, if there is one, because callers try again after such an error.
    fn why_no_cache_dir_works(&self) -> Error {
        let mut errors =
            self.cache_dirs_for_copies().filter_map(|cache_dir| cache_dir.require_working().err());
        errors
            .find(is_overdue)
            .unwrap_or_else(|| Error::new(Kind::NoSpace, "this node keeps no local copies"))
    }

    /// Like [`CopyStore::make_space`], but cheap enough for each write: it only measures the disk from time to time,
    /// or if a copy does not seem to fit.
    pub(super) fn make_space_for_write(
        &self,
        cache_dir: &Arc<CacheDir>,
        bytes: u64,
        need: SpaceUse,
    ) -> Result<()> {
        let is_copy = matches!(need, SpaceUse::Copy(_));
        if is_copy {
            cache_dir.require_working()?;
        }
        let seems_full = is_copy && cache_dir.available() < bytes;
        if cache_dir.is_check_due(bytes) || seems_full {
            self.make_space(cache_dir, bytes, need)?;
        }
        Ok(())
    }

    /// Evicts copies until so many more bytes fit into a cache directory. Fails if they still do not fit.
    pub(super) fn make_space(&self, cache_dir: &Arc<CacheDir>, bytes: u64, need: SpaceUse) -> Result<()> {
        let mut shortage = self.shortage(cache_dir, bytes, need).inspect_err(|e| cache_dir.note(e))?;
        // Freeing a little more saves the next writes an eviction of their own.
        let extra = CHECK_INTERVAL.min(cache_dir.dir.size / 32);
        if shortage > 0 && self.evict_for(cache_dir, need, shortage.saturating_add(extra)) {
            shortage = self.shortage(cache_dir, bytes, need)?;
        }
        let is_full = shortage > 0;
        if need == SpaceUse::Data {
            cache_dir.was_full.store(is_full, Relaxed);
            self.failed_writes.fetch_add(u64::from(is_full), Relaxed);
        }
        if is_full { Err(no_room(cache_dir, need)) } else { Ok(()) }
    }

    /// Measures the disk, and returns how many bytes must be freed before `bytes` more can be written.
    fn shortage(&self, cache_dir: &CacheDir, bytes: u64, need: SpaceUse) -> Result<u64> {
        let (free_now, free_soon) = cache_dir.measure(self.clock.now())?;
        if need == SpaceUse::Data {
            return Ok(self.reserve.saturating_sub(free_now));
        }
        let size_after = cache_dir.bytes.load(Relaxed).saturating_add(bytes);
        let above_size = size_after.saturating_sub(cache_dir.dir.size);
        let below_keep_free = cache_dir.dir.keep_free.saturating_add(bytes).saturating_sub(free_soon);
        Ok(above_size.max(below_keep_free))
    }
}

fn no_room(cache_dir: &CacheDir, need: SpaceUse) -> Error {
    let advice = match need {
        SpaceUse::Data => "free some space on that disk",
        SpaceUse::Copy(_) => "free some space on that disk, or change `copies.size` or `copies.keep_free`",
    };
    Error::new(Kind::NoSpace, format!("there is no room in {}: {advice}", cache_dir.dir.path.display()))
}
