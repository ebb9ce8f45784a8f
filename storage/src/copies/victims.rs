//! Decides which copies make space, and in which order. Pure.

use std::cmp::Reverse;
use std::time::Duration;

/// A copy that was used this recently is part of what some job reads.
const ACTIVE: Duration = Duration::from_secs(600);
/// The idle time after which nobody is expected to come back for a copy soon.
const FORGOTTEN: Duration = Duration::from_secs(86_400);
const FORGOTTEN_MODEL: Duration = Duration::from_secs(7 * 86_400);

/// How much the copy of a file matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EvictionPriority {
    Deleted,
    Ordinary,
    Model,
    Pinned,
}

/// What space is needed for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SpaceUse {
    /// Bytes that can be fetched again.
    Copy(EvictionPriority),
    /// Bytes that would be lost otherwise.
    Data,
}

impl SpaceUse {
    /// The use that makes space to get back within the limits.
    pub(super) const LIMITS: Self = Self::Copy(EvictionPriority::Pinned);
}

pub(super) struct Candidate<T> {
    pub what: T,
    pub priority: EvictionPriority,
    pub idle: Duration,
}

/// The copies that may go, the first to go first.
///
/// If a dataset is larger than the cache, evicting what was used least recently would always evict what the
/// next epoch needs soonest. So ordinary files leave active ones alone, and otherwise replace the most
/// recently used.
pub(super) fn victims<T>(mut all: Vec<Candidate<T>>, need: SpaceUse) -> impl Iterator<Item = T> {
    let is_forgotten = |copy: &Candidate<T>| match copy.priority {
        EvictionPriority::Deleted => true,
        EvictionPriority::Ordinary => copy.idle >= FORGOTTEN,
        EvictionPriority::Model => copy.idle >= FORGOTTEN_MODEL,
        EvictionPriority::Pinned => false,
    };
    let is_ordinary = matches!(need, SpaceUse::Copy(priority) if priority <= EvictionPriority::Ordinary);
    all.retain(|copy| match need {
        _ if is_ordinary => {
            is_forgotten(copy) || copy.priority == EvictionPriority::Ordinary && copy.idle >= ACTIVE
        }
        SpaceUse::Copy(_) => copy.priority != EvictionPriority::Pinned,
        SpaceUse::Data => true,
    });
    all.sort_by_key(|copy| {
        let is_known = !is_forgotten(copy);
        (is_known, copy.priority, (is_ordinary && is_known).then_some(copy.idle), Reverse(copy.idle))
    });
    all.into_iter().map(|copy| copy.what)
}

#[cfg(test)]
mod tests {
    use super::*;
    use EvictionPriority::{Deleted, Model, Ordinary, Pinned};

    fn order(need: SpaceUse) -> String {
        let all = [
            ('a', Ordinary, 1),
            ('b', Ordinary, 20),
            ('c', Ordinary, 60),
            ('d', Ordinary, 2_000),
            ('m', Model, 2_000),
            ('n', Model, 20_000),
            ('p', Pinned, 90_000),
            ('x', Deleted, 0),
        ];
        let all = all.map(|(what, priority, minutes)| Candidate {
            what,
            priority,
            idle: Duration::from_mins(minutes),
        });
        victims(all.into(), need).collect()
    }

    #[test]
    fn datasets_leave_models_and_their_own_next_epoch_alone() {
        assert_eq!(order(SpaceUse::Copy(Ordinary)), "xdnbc");
        assert_eq!(order(SpaceUse::Copy(Model)), "xdncbam");
        assert_eq!(order(SpaceUse::Data), "xdncbamp");
    }
}
