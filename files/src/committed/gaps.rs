//! Which copies readers have left with gaps, and when to fill them. Pure.

use hfcache_base::InodeId;
use hfcache_base::interval::IntervalSet;
use std::collections::BTreeMap;

/// Most files that wait. The next reader fills the gaps of others.
const FILES_MAX: usize = 1 << 16;

/// An inode and the version of its content.
pub(super) type Version = (InodeId, u64);

#[derive(Default)]
pub(crate) struct Gaps {
    /// The round in which each file is due, and what readers have had of it that was not written.
    files: BTreeMap<Version, (u64, IntervalSet)>,
    round: u64,
    has_worker: bool,
}

impl Gaps {
    /// Postpones a file by some rounds. Returns whether a worker has to be started.
    pub(super) fn record(&mut self, file: Version, skipped: &IntervalSet, rounds: u64) -> bool {
        if self.files.len() < FILES_MAX || self.files.contains_key(&file) {
            let (when, ranges) = self.files.entry(file).or_default();
            *when = self.round + rounds;
            skipped.iter().for_each(|range| ranges.insert(range));
        }
        !std::mem::replace(&mut self.has_worker, true)
    }

    /// Begins a round. `None` if nothing is left, and the worker has to end.
    pub(super) fn take_due(&mut self) -> Option<Vec<(Version, IntervalSet)>> {
        self.round += 1;
        self.has_worker = !self.files.is_empty();
        let due = self.files.extract_if(.., |_, (due, _)| *due <= self.round);
        self.has_worker.then(|| due.map(|(file, (_, skipped))| (file, skipped)).collect())
    }
}
