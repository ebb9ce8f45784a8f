//! Decides which copies make room, and in which order. Pure.

use std::cmp::Reverse;
use std::time::Duration;

/// A copy that was used this recently is part of what some job reads.
const ACTIVE: Duration = Duration::from_secs(600);
/// After this, nobody is expected to come back for it soon.
const FORGOTTEN: Duration = Duration::from_secs(86_400);
const FORGOTTEN_MODEL: Duration = Duration::from_secs(7 * 86_400);

/// How much the copy of a file matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Worth {
    Deleted,
    Ordinary,
    Model,
    Pinned,
}

/// What space is needed for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// Bytes that can be fetched again.
    Copy(Worth),
    /// Bytes that would be lost otherwise.
    Data,
}

impl Need {
    /// To get back within the limits.
    pub(super) const LIMITS: Self = Self::Copy(Worth::Pinned);
}

pub(super) struct Candidate<T> {
    pub what: T,
    pub worth: Worth,
    pub idle: Duration,
}

/// The copies that may go, the first to go first.
///
/// If a dataset is larger than the cache, evicting what was used least recently would always evict what the next epoch needs
/// soonest. So ordinary files leave active ones alone, and otherwise replace the most recently used.
pub(super) fn victims<T>(mut all: Vec<Candidate<T>>, need: Need) -> impl Iterator<Item = T> {
    let is_forgotten = |copy: &Candidate<T>| match copy.worth {
        Worth::Deleted => true,
        Worth::Ordinary => copy.idle >= FORGOTTEN,
        Worth::Model => copy.idle >= FORGOTTEN_MODEL,
        Worth::Pinned => false,
    };
    let is_ordinary = matches!(need, Need::Copy(worth) if worth <= Worth::Ordinary);
    all.retain(|copy| match need {
        _ if is_ordinary => is_forgotten(copy) || copy.worth == Worth::Ordinary && copy.idle >= ACTIVE,
        Need::Copy(_) => copy.worth != Worth::Pinned,
        Need::Data => true,
    });
    all.sort_by_key(|copy| {
        let is_known = !is_forgotten(copy);
        (is_known, copy.worth, (is_ordinary && is_known).then_some(copy.idle), Reverse(copy.idle))
    });
    all.into_iter().map(|copy| copy.what)
}

#[cfg(test)]
mod tests {
    use super::*;
    use Worth::{Deleted, Model, Ordinary, Pinned};

    fn order(need: Need) -> String {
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
        let all =
            all.map(|(what, worth, minutes)| Candidate { what, worth, idle: Duration::from_mins(minutes) });
        victims(all.into(), need).collect()
    }

    #[test]
    fn datasets_leave_models_and_their_own_next_epoch_alone() {
        assert_eq!(order(Need::Copy(Ordinary)), "xdnbc");
        assert_eq!(order(Need::Copy(Model)), "xdncbam");
        assert_eq!(order(Need::Data), "xdncbamp");
    }
}
