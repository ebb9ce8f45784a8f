//! How long the log is, and which entries it need not keep any more. openraft can only count entries, and a
//! hundred thousand of them may take gigabytes.

use hfcache_base::limits::{LOG_KEEP, LOG_KEEP_BYTES};
use std::collections::VecDeque;

/// Each limit is divided into this many parts. The log is purged one part at a time.
const PARTS: u64 = 16;

/// How much of the log to keep for nodes that fall behind, whichever limit is reached first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRetention {
    pub entries: u64,
    pub bytes: u64,
}

impl Default for LogRetention {
    fn default() -> Self {
        Self { entries: LOG_KEEP, bytes: LOG_KEEP_BYTES }
    }
}

/// A range of consecutive entries.
#[derive(Debug)]
struct Part {
    last: u64,
    entries: u64,
    bytes: u64,
}

impl Part {
    /// Shortens this part, assuming that all its entries have the same size.
    fn resize(&mut self, entries: u64) {
        self.bytes = self.bytes / self.entries.max(1) * entries;
        self.entries = entries;
    }
}

/// Sizes of the log's entries, by range.
#[derive(Debug)]
pub struct LogSizes {
    keep: LogRetention,
    /// A temporary lower limit, while disk space is short.
    most: u64,
    parts: VecDeque<Part>,
}

impl LogSizes {
    /// Starts counting for a log that already contains entries.
    pub fn new(keep: LogRetention, last: u64, entries: u64, bytes: u64) -> Self {
        let there = (entries > 0).then_some(Part { last, entries, bytes });
        Self { keep, most: u64::MAX, parts: there.into_iter().collect() }
    }

    pub fn keep_at_most(&mut self, bytes: u64) {
        self.most = bytes;
    }

    fn keep_bytes(&self) -> u64 {
        self.keep.bytes.min(self.most)
    }

    pub fn push(&mut self, index: u64, bytes: u64) {
        let keep_bytes = self.keep_bytes();
        match self.parts.back_mut() {
            Some(part) if part.entries < self.keep.entries / PARTS && part.bytes < keep_bytes / PARTS => {
                part.last = index;
                part.entries += 1;
                part.bytes += bytes;
            }
            _ => self.parts.push_back(Part { last: index, entries: 1, bytes }),
        }
    }

    /// Removes entries from `from` on.
    pub fn truncate(&mut self, from: u64) {
        while let Some(part) = self.parts.back_mut().filter(|part| part.last >= from) {
            let gone = part.last + 1 - from;
            if gone < part.entries {
                part.resize(part.entries - gone);
                part.last = from - 1;
            } else {
                self.parts.pop_back();
            }
        }
    }

    /// Removes entries up to `upto`.
    pub fn purge(&mut self, upto: u64) {
        while self.parts.front().is_some_and(|part| part.last <= upto) {
            self.parts.pop_front();
        }
        if let Some(part) = self.parts.front_mut() {
            part.resize(part.entries.min(part.last - upto));
        }
    }

    pub fn bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.bytes).sum()
    }

    /// The last entry that need not be kept. A part that is too large to split, as after a restart, is
    /// removed once the log is twice as long as it should be.
    pub fn surplus(&self) -> Option<u64> {
        let mut entries: u64 = self.parts.iter().map(|part| part.entries).sum();
        let mut bytes = self.bytes();
        let keep_bytes = self.keep_bytes();
        let mut upto = None;
        for part in &self.parts {
            let too_long = entries / 2 > self.keep.entries || bytes / 2 > keep_bytes;
            entries -= part.entries;
            bytes -= part.bytes;
            if entries < self.keep.entries && bytes < keep_bytes && !too_long {
                break;
            }
            upto = Some(part.last);
        }
        upto
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEEP: LogRetention = LogRetention { entries: 1_000, bytes: 1_600_000 };

    fn log(entries: std::ops::Range<u64>, bytes: u64) -> LogSizes {
        let mut sizes = LogSizes::new(KEEP, 0, 0, 0);
        for index in entries {
            sizes.push(index, bytes);
        }
        sizes
    }

    #[test]
    fn the_newest_stay_by_count_and_by_bytes() {
        assert_eq!(log(0..1_000, 100).surplus(), None);
        let small = log(0..3_000, 100).surplus().unwrap();
        assert!((1_900..2_000).contains(&small), "{small}");
        assert_eq!(log(0..16, 100_000).surplus(), None);
        let large = log(0..100, 100_000).surplus().unwrap();
        assert!((80..84).contains(&large), "{large}");
        // A single entry may exceed the limit.
        assert_eq!(log(0..3, 2_000_000).surplus(), Some(1));
    }

    #[test]
    fn what_was_there_at_the_start_is_one_part_that_goes_in_the_end() {
        let mut sizes = LogSizes::new(KEEP, 999, 1_000, 1_500_000);
        for index in 1_000..1_900 {
            sizes.push(index, 1_000);
        }
        assert_eq!(sizes.surplus(), None);
        for index in 1_900..2_100 {
            sizes.push(index, 1_000);
        }
        let upto = sizes.surplus().unwrap();
        assert!((999..1_100).contains(&upto), "{upto}");
        // A node that always stops before it has written enough new entries.
        assert_eq!(LogSizes::new(KEEP, 2_999, 3_000, 100).surplus(), Some(2_999));
    }

    #[test]
    fn both_ends_can_be_cut_anywhere() {
        let mut sizes = log(0..2_000, 1_000);
        assert_eq!(sizes.bytes(), 2_000_000);
        sizes.purge(999);
        assert_eq!(sizes.bytes(), 1_000_000);
        sizes.truncate(1_500);
        assert_eq!(sizes.bytes(), 500_000);
        sizes.push(1_500, 1_000);
        assert_eq!(sizes.bytes(), 501_000);
        sizes.truncate(1_000);
        assert_eq!((sizes.bytes(), sizes.surplus()), (0, None));
        sizes.purge(5_000);
        sizes.push(5_001, 7);
        assert_eq!(sizes.bytes(), 7);
    }
}
