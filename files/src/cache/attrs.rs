//! Which attributes may be cached.
//!
//! The order of steps matters: whoever returns attributes first records them, then checks the change counter;
//! whoever reports a change first increments the counter, then checks the records. So one of them always sees
//! the other.

use hfcache_base::InodeId;
use parking_lot::Mutex;
use std::collections::HashMap;

/// Most inodes whose attributes may be cached.
const INODES_MAX: usize = 1 << 18;
const SWEEP_INTERVAL_MS: u64 = 1_000;

/// All times are in milliseconds.
#[derive(Default)]
pub(super) struct CachedAttrs(Mutex<Expiries>);

#[derive(Default)]
struct Expiries {
    until: HashMap<InodeId, u64>,
    next_sweep: u64,
}

impl CachedAttrs {
    /// Returns whether they may be cached.
    pub(super) fn add(&self, ino: InodeId, until: u64, now: u64) -> bool {
        let mut all = self.0.lock();
        if now >= all.next_sweep {
            all.until.retain(|_, until| *until >= now);
            all.next_sweep = now + SWEEP_INTERVAL_MS;
        }
        if all.until.len() >= INODES_MAX {
            return false;
        }
        let known = all.until.entry(ino).or_default();
        *known = until.max(*known);
        true
    }

    pub(super) fn has(&self, ino: InodeId, now: u64) -> bool {
        self.0.lock().until.get(&ino).is_some_and(|until| *until >= now)
    }

    pub(super) fn all(&self, now: u64) -> Vec<InodeId> {
        self.0.lock().until.iter().filter(|(_, until)| **until >= now).map(|(ino, _)| *ino).collect()
    }
}
