//! Decides how far into a directory small files are fetched ahead of their readers.

use hfcache_base::InodeId;
use hfcache_base::seam::MonotonicTime;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::Semaphore;

/// A single miss says nothing about the others.
const MISSES_FREE: usize = 1;
/// Each further one allows this many files, so that a few reads do not fetch a huge directory.
const FILES_PER_MISS: usize = 128;
const CONCURRENCY: usize = 4;
const DIRECTORIES_MAX: usize = 65_536;
/// How long a directory is left alone after its end, and all are after a failure, which may mean that the
/// cache is full.
const PAUSE: Duration = Duration::from_secs(30);

/// The files that were missed last. Their readers fetch them.
type RecentMisses = [Option<InodeId>; 4];

#[derive(Default)]
struct Walk {
    misses: usize,
    asked: RecentMisses,
    /// Entries so far, and where the listing continues.
    listed: usize,
    cookie: u64,
    is_running: bool,
    ended: Option<MonotonicTime>,
}

impl Walk {
    const fn may_go_on(&self) -> bool {
        self.ended.is_none() && self.listed < self.misses.saturating_sub(MISSES_FREE) * FILES_PER_MISS
    }
}

pub(crate) struct Walks {
    by_directory: Mutex<BTreeMap<InodeId, Walk>>,
    failed: Mutex<Option<MonotonicTime>>,
    pub(super) places: Semaphore,
}

impl Default for Walks {
    fn default() -> Self {
        Self { by_directory: Mutex::default(), failed: Mutex::default(), places: Semaphore::new(CONCURRENCY) }
    }
}

impl Walks {
    pub(super) fn pause(&self, now: MonotonicTime) {
        *self.failed.lock() = Some(now);
    }

    fn is_paused(&self, now: MonotonicTime) -> bool {
        self.failed.lock().is_some_and(|failed| now.since(failed) < PAUSE)
    }

    /// Returns whether to start a walk.
    pub(super) fn missed(&self, dir: InodeId, ino: InodeId, now: MonotonicTime) -> bool {
        if self.is_paused(now) {
            return false;
        }
        let mut walks = self.by_directory.lock();
        if walks.len() >= DIRECTORIES_MAX {
            walks.retain(|_, walk| walk.is_running);
        }
        let may_wait = walks.len() < DIRECTORIES_MAX / 2;
        let walk = walks.entry(dir).or_default();
        if walk.ended.is_some_and(|ended| now.since(ended) >= PAUSE) {
            *walk = Walk::default();
        }
        walk.misses += 1;
        walk.asked.rotate_right(1);
        walk.asked[0] = Some(ino);
        let starts =
            !walk.is_running && walk.may_go_on() && (may_wait || self.places.available_permits() > 0);
        walk.is_running |= starts;
        starts
    }

    /// Where the walk goes on, and what it leaves out. `None` ends it.
    pub(super) fn next(&self, dir: InodeId, now: MonotonicTime) -> Option<(u64, RecentMisses)> {
        let mut walks = self.by_directory.lock();
        let walk = walks.get_mut(&dir)?;
        walk.is_running = walk.may_go_on() && !self.is_paused(now);
        walk.is_running.then_some((walk.cookie, walk.asked))
    }

    /// `cookie` is `None` at the end of the directory.
    pub(super) fn listed(&self, dir: InodeId, entries: usize, cookie: Option<u64>, now: MonotonicTime) {
        self.by_directory.lock().entry(dir).and_modify(|walk| match cookie {
            Some(cookie) => {
                walk.cookie = cookie;
                walk.listed += entries;
            }
            None => walk.ended = Some(now),
        });
    }
}
