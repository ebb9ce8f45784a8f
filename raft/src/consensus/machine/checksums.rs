//! A checksum of the whole state at its latest positions.
//!
//! It is the sum over all pairs ([`Reader::checksum`](crate::kv::on_disk::Reader::checksum)), so keeping it
//! up to date costs little. It is not stored: a new process computes it once from all pairs, which also finds
//! damage on disk.

use hfcache_base::versioned;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

/// Positions that a node remembers. The leader may be ahead by this many transactions.
const HISTORY_MAX: usize = 4_096;
/// Positions that a node sends. The leader may have applied some of them together with later ones.
const SENT: usize = 64;

/// The checksum of the state after a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateChecksum {
    pub index: u64,
    pub sum: u64,
}

/// The reply to `MetaCall::Compare`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Comparison {
    /// The leader does not know its checksum at any of these positions.
    Unknown,
    Same,
    /// The checksums differ at this index.
    Different(u64),
}

versioned!(6: Comparison);

/// Checksums of the state at its latest positions.
#[derive(Default)]
pub(crate) struct Checksums {
    /// When the state was opened or replaced. Computed on demand.
    first: Arc<OnceLock<u64>>,
    /// The change since then.
    change: u64,
    /// Newest last, also as changes.
    latest: VecDeque<StateChecksum>,
}

impl Checksums {
    /// The state has changed; `index` if it contains more log entries now.
    pub fn changed(&mut self, change: u64, index: Option<u64>) {
        self.change = self.change.wrapping_add(change);
        if let Some(index) = index {
            if self.latest.len() == HISTORY_MAX {
                self.latest.pop_front();
            }
            self.latest.push_back(StateChecksum { index, sum: self.change });
        }
    }

    /// The change so far, and where to store the checksum from before, if it is not known yet.
    pub fn unknown(&self) -> Option<(u64, Arc<OnceLock<u64>>)> {
        self.first.get().is_none().then(|| (self.change, self.first.clone()))
    }

    fn all(&self) -> impl DoubleEndedIterator<Item = StateChecksum> {
        let known = self.first.get().map(|first| {
            self.latest.iter().map(|at| StateChecksum { sum: first.wrapping_add(at.sum), ..*at })
        });
        known.into_iter().flatten()
    }

    pub fn newest(&self) -> Vec<StateChecksum> {
        self.all().rev().take(SENT).collect()
    }

    /// Compares the newest position that both nodes know.
    pub fn compare(&self, theirs: &[StateChecksum]) -> Comparison {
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

    fn checksums(first: u64, changes: &[(u64, u64)]) -> Checksums {
        let mut checksums = Checksums::default();
        checksums.first.set(first).expect("it is new");
        changes.iter().for_each(|(index, change)| checksums.changed(*change, Some(*index)));
        checksums
    }

    #[test]
    fn states_are_compared_at_the_newest_common_position() {
        let leader = checksums(10, &[(1, 5), (2, u64::MAX), (3, 7), (5, 1)]);
        assert_eq!(leader.newest()[0], StateChecksum { index: 5, sum: 22 });
        // Another node has applied 1 and 2 together, before it started.
        let same = checksums(14, &[(3, 7)]);
        assert_eq!(leader.compare(&same.newest()), Comparison::Same);
        let other = checksums(14, &[(3, 8), (4, 1)]);
        assert_eq!(leader.compare(&other.newest()), Comparison::Different(3));
        assert_eq!(leader.compare(&checksums(0, &[(4, 1), (9, 1)]).newest()), Comparison::Unknown);
    }

    #[test]
    fn nothing_is_compared_before_the_first_checksum_is_known() {
        let mut new = Checksums::default();
        new.changed(4, Some(1));
        assert!(new.newest().is_empty());
        let (change, first) = new.unknown().expect("unknown");
        new.changed(1, None);
        new.changed(1, Some(2));
        // The state was read after the first change.
        first.set(100 - change).expect("it is new");
        assert_eq!(
            new.newest(),
            [StateChecksum { index: 2, sum: 102 }, StateChecksum { index: 1, sum: 100 }]
        );
        assert!(new.unknown().is_none());
    }

    #[test]
    fn old_positions_are_forgotten() {
        let many: Vec<(u64, u64)> = (0..HISTORY_MAX as u64 + 9).map(|index| (index, 1)).collect();
        let checksums = checksums(0, &many);
        assert_eq!((checksums.latest.len(), checksums.newest().len()), (HISTORY_MAX, SENT));
    }
}
