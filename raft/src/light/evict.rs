//! Drops parts of the cache, so that it stays small, and so that writes elsewhere no longer concern this
//! member.

use super::cache::{Cache, PartId};
use super::cached_state::CachedState;
use hfcache_base::InodeId;
use hfcache_base::seam::MonotonicTime;
use std::collections::BTreeSet;
use std::time::Duration;

/// What was used this recently stays, because the kernel may have it cached.
pub(super) const IDLE_MIN: Duration = Duration::from_secs(2);
/// What was not used for this long goes.
const UNUSED: Duration = Duration::from_secs(600);
/// How often all parts are looked at, and how often while the cache is too large.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
const SWEEP_FULL_INTERVAL: Duration = Duration::from_millis(250);
/// Most parts to drop at a time, so that the next renewal is not late.
const VICTIMS_MAX: usize = 8_192;

pub(super) struct Evictor {
    /// The size of the cache in bytes.
    pub capacity: usize,
    pub swept: MonotonicTime,
}

impl CachedState {
    /// The inodes that the sinks need, and their directories: the delegation of a directory concerns its
    /// files.
    pub(super) fn in_use(&self, cache: &Cache) -> BTreeSet<InodeId> {
        let sinks = self.sinks.read().clone();
        let used = sinks.iter().flat_map(|sink| sink.in_use());
        used.flat_map(|ino| [Some(ino), cache.inode(ino).map(|inode| inode.directory())]).flatten().collect()
    }
}

impl Evictor {
    /// Drops what has just been `changed` without being used, and what does not fit. Returns the inodes that
    /// are gone.
    pub fn evict(
        &mut self,
        cached_state: &CachedState,
        changed: impl Iterator<Item = InodeId>,
        round_trip: Duration,
    ) -> Vec<InodeId> {
        // A reader must still have one part when the next one arrives, or it would never finish.
        let kept_for = IDLE_MIN.max(round_trip * 3);
        let now = cached_state.clock.now();
        let before = cached_state.cache();
        let used = |id: PartId| before.parts_with(id).map(|(_, held)| held.used()).max();
        let is_old = |id: &PartId, age| used(*id).is_some_and(|used| now.since(used) >= age);
        let mut unwanted: Vec<PartId> =
            changed.map(|ino| (ino, 0)).filter(|id| is_old(id, kept_for)).collect();
        let mut spare: Vec<(MonotonicTime, PartId)> = Vec::new();
        let is_full = before.bytes() > self.capacity;
        if now.since(self.swept) >= if is_full { SWEEP_FULL_INTERVAL } else { SWEEP_INTERVAL } {
            self.swept = now;
            let age = if is_full { kept_for } else { UNUSED };
            spare.extend(
                before
                    .parts()
                    .map(|(id, held)| (held.used(), *id))
                    .filter(|(used, _)| now.since(*used) >= age),
            );
            spare.sort_unstable();
        }
        if unwanted.is_empty() && spare.is_empty() {
            return Vec::new();
        }
        let in_use = cached_state.in_use(&before);
        let mut after = before.clone();
        unwanted.retain(|id| !in_use.contains(&id.0));
        unwanted.iter().for_each(|id| after.remove(*id));
        for (_, id) in spare {
            if unwanted.len() >= VICTIMS_MAX || is_full && after.bytes() <= self.capacity / 8 * 7 {
                break;
            }
            if (id.1 > 0 || !in_use.contains(&id.0)) && is_old(&id, kept_for) {
                after.remove(id);
                unwanted.push(id);
            }
        }
        if unwanted.is_empty() {
            return Vec::new();
        }
        // A reader with an older snapshot may use a victim right now. Either it sees this change and keeps
        // nothing, or its use shows below.
        cached_state.known.lock().cache = after.clone();
        cached_state.sinks.read().clone().iter().for_each(|sink| sink.applied(&[]));
        let in_use = cached_state.in_use(&before);
        let is_needed = |id: &PartId| !is_old(id, kept_for) || id.1 == 0 && in_use.contains(&id.0);
        let (needed, gone): (Vec<PartId>, Vec<PartId>) = unwanted.into_iter().partition(is_needed);
        needed.into_iter().for_each(|id| after.restore(id, &before));
        cached_state.known.lock().cache = after;
        gone.into_iter().filter(|(_, last)| *last == 0).map(|(ino, _)| ino).collect()
    }
}
