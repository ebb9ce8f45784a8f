//! A checksum of the whole state at its latest positions.
//!
//! It is the sum over all pairs ([`Reader::checksum`](crate::kv::on_disk::Reader::checksum)), so keeping it up to date costs little. It is
//! not stored: a new process computes it once from all pairs, which also finds damage on disk.

use hfcache_base::versioned;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

/// Positions that a node remembers. The leader may be ahead by this many transactions.
const REMEMBERED: usize = 4_096;
/// Positions that a node sends. The leader may have applied some of them together with later ones.
const SENT: usize = 64;

/// The checksum of the state after a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateSum {
    pub index: u64,
    pub sum: u64,
}

/// The reply to `MetaCall::Compare`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Comparison {
    /// The leader does not know its checksum at any of these positions.
    Unknown,
    Same,
    /// At this index.
    Different(u64),
}

versioned!(6: Comparison);

/// Checksums of the state at its latest positions.
#[derive(Default)]
pub(crate) struct Sums {
    /// When the state was opened or replaced. Computed on demand.
    first: Arc<OnceLock<u64>>,
    /// The change since then.
    change: u64,
    /// Newest last, also as changes.
    latest: VecDeque<StateSum>,
}

impl Sums {
    /// The state has changed; `index` if it contains more log entries now.
    pub fn changed(&mut self, change: u64, index: Option<u64>) {
        self.change = self.change.wrapping_add(change);
        if let Some(index) = index {
            if self.latest.len() == REMEMBERED {
                self.latest.pop_front();
            }
            self.latest.push_back(StateSum { index, sum: self.change });
        }
    }

    /// The change so far, and where to store the checksum from before, if it is not known yet.
    pub fn unknown(&self) -> Option<(u64, Arc<OnceLock<u64>>)> {
        self.first.get().is_none().then(|| (self.change, self.first.clone()))
    }

    fn all(&self) -> impl DoubleEndedIterator<Item = StateSum> {
        let known = self
            .first
            .get()
            .map(|first| self.latest.iter().map(|at| StateSum { sum: first.wrapping_add(at.sum), ..*at }));
        known.into_iter().flatten()
    }

    pub fn newest(&self) -> Vec<StateSum> {
        self.all().rev().take(SENT).collect()
    }

    /// Compares the newest position that both nodes know.
    pub fn compare(&self, theirs: &[StateSum]) -> Comparison {
        let known =
            self.all().rev().find_map(|own| Some((own, theirs.iter().find(|at| at.index == own.index)?)));
        match known {
            None => Comparison::Unknown,
            Some((own, other)) if own == *other => Comparison::Same,
            Some((own, _)) => Comparison::Different(own.index),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sums(first: u64, changes: &[(u64, u64)]) -> Sums {
        let mut sums = Sums::default();
        sums.first.set(first).expect("it is new");
        changes.iter().for_each(|(index, change)| sums.changed(*change, Some(*index)));
        sums
    }

    #[test]
    fn states_are_compared_at_the_newest_common_position() {
        let leader = sums(10, &[(1, 5), (2, u64::MAX), (3, 7), (5, 1)]);
        assert_eq!(leader.newest()[0], StateSum { index: 5, sum: 22 });
        // Another node has applied 1 and 2 together, before it started.
        let same = sums(14, &[(3, 7)]);
        assert_eq!(leader.compare(&same.newest()), Comparison::Same);
        let other = sums(14, &[(3, 8), (4, 1)]);
        assert_eq!(leader.compare(&other.newest()), Comparison::Different(3));
        assert_eq!(leader.compare(&sums(0, &[(4, 1), (9, 1)]).newest()), Comparison::Unknown);
    }

    #[test]
    fn nothing_is_compared_before_the_first_checksum_is_known() {
        let mut new = Sums::default();
        new.changed(4, Some(1));
        assert!(new.newest().is_empty());
        let (change, first) = new.unknown().expect("unknown");
        new.changed(1, None);
        new.changed(1, Some(2));
        // The state was read after the first change.
        first.set(100 - change).expect("it is new");
        assert_eq!(new.newest(), [StateSum { index: 2, sum: 102 }, StateSum { index: 1, sum: 100 }]);
        assert!(new.unknown().is_none());
    }

    #[test]
    fn old_positions_are_forgotten() {
        let many: Vec<(u64, u64)> = (0..REMEMBERED as u64 + 9).map(|index| (index, 1)).collect();
        let sums = sums(0, &many);
        assert_eq!((sums.latest.len(), sums.newest().len()), (REMEMBERED, SENT));
    }
}
