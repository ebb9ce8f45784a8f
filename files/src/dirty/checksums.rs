//! The checksums of the bytes in a staging file. Pure.

use hfcache_base::crc;
use hfcache_base::limits::{CELL, FILE_SIZE_MAX, KIB};
use std::collections::BTreeMap;
use std::ops::Range;

/// No run crosses a multiple of this. Reading or overwriting a part of a run means checking all of it, and
/// shorter runs take more memory: these take about 25 MB for 100 GB.
pub(super) const RUN_MAX: u64 = 128 * KIB;
/// Bytes of a run in the handover log.
const ENCODED_LEN: usize = 16;

/// Consecutive bytes that share a checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) start: u64,
    pub(super) len: u32,
    pub(super) crc: u32,
}

impl Run {
    pub(super) fn of(bytes: &[u8], start: u64) -> Self {
        Self { start, len: bytes.len() as u32, crc: crc32c::crc32c(bytes) }
    }

    pub(super) const fn end(&self) -> u64 {
        self.start + self.len as u64
    }

    pub(super) const fn range(&self) -> Range<u64> {
        self.start..self.end()
    }

    /// Joins this run with the one that follows it.
    pub(super) fn join(self, next: Self) -> Self {
        let crc = crc::combine(self.crc, next.crc, next.len.into());
        Self { start: self.start, len: self.len + next.len, crc }
    }
}

/// Splits a range at the multiples of `step`.
pub(crate) fn split_at_multiples(range: Range<u64>, step: u64) -> impl Iterator<Item = Range<u64>> {
    let starts = (range.start - range.start % step..range.end).step_by(step as usize);
    starts.map(move |start| start.max(range.start)..range.end.min(start + step))
}

/// Whether these runs, which are in order, have all bytes of a range.
pub(super) fn covers(runs: &[Run], range: &Range<u64>) -> bool {
    runs.first().is_some_and(|first| first.start <= range.start)
        && runs.last().is_some_and(|last| last.end() >= range.end)
        && runs.is_sorted_by(|run, next| run.end() == next.start)
}

/// The checksum of each MiB that has some of these runs, by its offset. The runs are in order, and the rest of
/// the file's `size` bytes are zeros.
pub(super) fn by_cell(runs: &[Run], size: u64) -> BTreeMap<u64, u32> {
    let cell = u64::from(CELL);
    let mut cells = BTreeMap::new();
    for runs in runs.chunk_by(|run, next| run.start / cell == next.start / cell) {
        let start = runs[0].start - runs[0].start % cell;
        let mut checksum = 0;
        let mut end = start;
        for run in runs {
            checksum = crc::combine(crc::append_zeros(checksum, run.start - end), run.crc, run.len.into());
            end = run.end();
        }
        cells.insert(start, crc::append_zeros(checksum, size.min(start + cell) - end));
    }
    cells
}

pub(super) fn encode(runs: &[Run]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(runs.len() * ENCODED_LEN);
    for run in runs {
        bytes.extend_from_slice(&run.start.to_le_bytes());
        bytes.extend_from_slice(&run.len.to_le_bytes());
        bytes.extend_from_slice(&run.crc.to_le_bytes());
    }
    bytes
}

/// Decodes runs; `None` if the bytes are malformed.
pub(super) fn decode(bytes: &[u8]) -> Option<Vec<Run>> {
    let (entries, []) = bytes.as_chunks::<ENCODED_LEN>() else { return None };
    let mut runs = Vec::with_capacity(entries.len());
    for entry in entries {
        let fields = u128::from_le_bytes(*entry);
        let run = Run { start: fields as u64, len: (fields >> 64) as u32, crc: (fields >> 96) as u32 };
        if run.len == 0 || run.start >= FILE_SIZE_MAX || run.start % RUN_MAX + u64::from(run.len) > RUN_MAX {
            return None;
        }
        runs.push(run);
    }
    Some(runs)
}

/// Runs that do not overlap: their lengths and checksums, by their starts.
#[derive(Default)]
pub(super) struct Checksums(BTreeMap<u64, (u32, u32)>);

impl Checksums {
    /// The runs that have bytes of a range, in order.
    pub(super) fn overlapping(&self, range: &Range<u64>) -> Vec<Run> {
        let before_end = self.0.range(..range.end).rev().map(|(&start, &(len, crc))| Run { start, len, crc });
        let mut runs: Vec<Run> = before_end.take_while(|run| run.end() > range.start).collect();
        runs.reverse();
        runs
    }

    /// Removes each run that has bytes of a range.
    pub(super) fn remove(&mut self, range: &Range<u64>) {
        for run in self.overlapping(range) {
            self.0.remove(&run.start);
        }
    }

    /// Adds a run in place of those that it overlaps.
    pub(super) fn insert(&mut self, run: Run) {
        self.remove(&run.range());
        self.0.insert(run.start, (run.len, run.crc));
    }

    /// Takes the checksums of bytes, in place of the runs that they overlap.
    pub(super) fn add(&mut self, bytes: &[u8], offset: u64) {
        let end = offset + bytes.len() as u64;
        for part in split_at_multiples(offset..end, RUN_MAX) {
            let bytes = &bytes[(part.start - offset) as usize..(part.end - offset) as usize];
            self.insert(Run::of(bytes, part.start));
        }
        self.join_at(offset);
        self.join_at(end);
    }

    /// Joins the runs that meet at an offset, so that their number does not grow with that of the writes.
    fn join_at(&mut self, at: u64) {
        if !at.is_multiple_of(RUN_MAX)
            && let [before, after] = self.overlapping(&(at - 1..at + 1))[..]
        {
            self.insert(before.join(after));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_writes_in_any_order_leave_few_runs() {
        let bytes: Vec<u8> = (0..300_000).map(|at| (at % 251) as u8).collect();
        let mut checksums = Checksums::default();
        for step in 0..300 {
            let at = step * 7 % 300 * 1_000;
            checksums.add(&bytes[at..at + 1_000], at as u64);
        }
        let runs = checksums.overlapping(&(0..u64::MAX));
        let parts = bytes.chunks(RUN_MAX as usize).zip(0..);
        assert_eq!(runs, parts.map(|(part, n)| Run::of(part, n * RUN_MAX)).collect::<Vec<_>>());
        assert_eq!(decode(&encode(&runs)), Some(runs));
    }

    #[test]
    fn the_checksum_of_a_cell_includes_its_holes() {
        let cell = CELL as usize;
        let mut bytes = vec![0; 2 * cell + 100];
        let mut runs = Vec::new();
        for range in [5..9, 9..20, 700..800, 2 * cell + 1..2 * cell + 50] {
            bytes[range.clone()].fill(7);
            runs.push(Run::of(&bytes[range.clone()], range.start as u64));
        }
        let expected = [(0, crc32c::crc32c(&bytes[..cell])), (2 << 20, crc32c::crc32c(&bytes[2 * cell..]))];
        assert_eq!(by_cell(&runs, bytes.len() as u64), expected.into());
    }

    #[test]
    fn runs_are_written_as_ever_and_impossible_ones_are_refused() {
        let encoded = |start, len| encode(&[Run { start, len, crc: 3 }]);
        assert_eq!(encoded(1, 2), [1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0]);
        assert_eq!(decode(&encoded(1, 2)[1..]), None);
        for (start, len) in [(0, 0), (RUN_MAX - 1, 2), (u64::MAX, 1)] {
            assert_eq!(decode(&encoded(start, len)), None);
        }
    }
}
