//! Recognises how a file is read, and what to fetch before it is asked for. Pure.
//!
//! The window grows with the bytes that were read in order. So a rank that reads a slice of each tensor gets
//! little more than its slices.

use hfcache_base::limits::{CELL, MIB, Tuning};
use std::ops::Range;
use std::sync::{Arc, Weak};

const CELL_BYTES: u64 = CELL as u64;
/// Reads this close to the expected offset still count as sequential: the kernel reads in parallel, and
/// requests overtake each other.
const SLACK: u64 = 4 * MIB;
const WINDOW_MIN: u64 = 2 * MIB;
/// A run of up to this length may be a slice, with what the kernel reads around it.
const SLICE: u64 = 32 * MIB;
/// The smallest window in a file that a loader was expected to read.
const WINDOW_EXPECTED: u64 = 32 * MIB;
/// Most places of a file where threads or processes read at once.
const RUNS_MAX: usize = 64;

/// Most cells that may overtake one while other nodes read along.
const SPREAD_MAX: u64 = 384;
/// The spread that keeps the links of a few nodes busy. A file that was expected begins with it.
const SPREAD_SMALL: u64 = 64;
/// The spread grows by this many cells with each one that is read, if the run began at the start of the file.
const SPREAD_GROWTH: u64 = 4;

/// The access pattern of a file. Handles share it, because each only asks for pages that no other has read.
#[derive(Default)]
pub struct Readahead {
    /// The most recent one last.
    runs: Vec<Run>,
    /// Start of the last read.
    last: u64,
    /// Distance between the last two reads.
    stride: u64,
    /// Number of consecutive reads at this distance.
    strides: u32,
}

/// Reads that follow each other.
#[derive(Default)]
struct Run {
    start: u64,
    /// End of the furthest read.
    next: u64,
    /// How many cells the reads have touched, and the last of them.
    cells: u64,
    last_cell: Option<u64>,
    /// Fetched or requested up to here.
    until: u64,
    /// Whether the reader has read the whole previous file, so that the window need not begin small.
    is_expected: bool,
    alive: Arc<()>,
}

/// What to fetch before it is asked for.
#[derive(Debug)]
pub struct Ahead {
    pub range: Range<u64>,
    /// How many later cells may overtake each of these.
    pub spread: u64,
    /// Gone once it is not needed any more.
    pub(crate) run: Weak<()>,
}

/// The widest spread in a file of this size, for a reader that may fetch `room` cells ahead. It cannot go on
/// until the last cells have come, and in a small file, little else is left to fetch by then.
fn widest_spread(size: u64, room: Option<u64>) -> u64 {
    let by_size = ((size / 4).saturating_sub(SLICE / 2) / CELL_BYTES).max(SPREAD_SMALL);
    by_size.min(room.map_or(u64::MAX, |room| room * 2 / 3))
}

impl Ahead {
    /// The spread in a file of this size. `room` is how many cells fit into memory, if no disk takes them.
    pub fn spread_in(&self, size: u64, room: Option<u64>) -> u64 {
        self.spread.min(widest_spread(size, room))
    }

    /// Whether to fetch whole chunks, each of which costs a holder only one call. A small spread has room for
    /// too few of them, so that all nodes would fetch in nearly the same order.
    pub fn is_by_chunk(&self, size: u64, room: Option<u64>) -> bool {
        self.spread > 0 && widest_spread(size, room) > SPREAD_SMALL
    }
}

impl Run {
    fn add(&mut self, offset: u64, end: u64) {
        let first = offset / CELL_BYTES;
        let last = end.saturating_sub(1).max(offset) / CELL_BYTES;
        self.cells += last - first + u64::from(self.last_cell != Some(first));
        self.last_cell = Some(last);
        self.next = self.next.max(end);
        self.until = self.until.max(self.next);
    }

    /// Whether its reader needs most of the cells that it passes.
    const fn is_dense(&self) -> bool {
        self.cells * 3 >= (self.next - self.start) / CELL_BYTES * 2
    }

    fn window(&self, is_shared: bool) -> Option<Ahead> {
        let len = self.next - self.start;
        let beyond_slice = len.saturating_sub(SLICE);
        let most = Tuning::get().in_flight as u64 * CELL_BYTES;
        let least = if self.is_expected { WINDOW_EXPECTED } else { WINDOW_MIN };
        let window = beyond_slice.max(len / 4).max(least).min(most);
        let cells = beyond_slice / CELL_BYTES;
        let grown = if self.start <= SLACK { cells * SPREAD_GROWTH } else { cells / 2 };
        let first = if self.is_expected { SPREAD_SMALL } else { 0 };
        let spread = if is_shared { grown.clamp(first, SPREAD_MAX) } else { 0 };
        // In steps of a cell, so that not every small read starts a prefetch.
        let target = ((self.next + window) / CELL_BYTES + spread) * CELL_BYTES;
        (target > self.until).then(|| self.ahead(self.until..target, spread))
    }

    fn ahead(&self, range: Range<u64>, spread: u64) -> Ahead {
        Ahead { range, spread, run: Arc::downgrade(&self.alive) }
    }
}

impl Readahead {
    /// Records a read. `is_shared`: other nodes read along. Each of them then fetches in another order, so
    /// that each is among the first for some cells. Otherwise the same few nodes would have to pass
    /// everything on, while the links of the last ones are idle.
    pub fn record(&mut self, offset: u64, end: u64, is_shared: bool) -> Option<Ahead> {
        let stride = offset.wrapping_sub(self.last);
        self.strides = if stride == self.stride { self.strides.saturating_add(1) } else { 0 };
        self.stride = stride;
        self.last = offset;
        let known = self.runs.iter().rposition(|run| run.next.abs_diff(offset) <= SLACK);
        let mut run = match known {
            Some(at) => self.runs.remove(at),
            None => Run { start: offset, ..Run::default() },
        };
        run.add(offset, end);
        let ahead = if (known.is_some() || offset == 0) && run.is_dense() {
            run.window(is_shared)
        } else {
            // A strided reader, of rows or tensors: prefetch one stride ahead.
            let is_strided = self.strides >= 2 && stride < u64::MAX / 2;
            is_strided.then(|| run.ahead(offset.saturating_add(stride)..end.saturating_add(stride), 0))
        };
        if self.runs.len() == RUNS_MAX {
            self.runs.remove(0);
        }
        self.runs.push(run);
        ahead
    }

    /// A loader is about to read this file from its start. `None` if somebody has begun already.
    pub fn expect(&mut self, is_shared: bool) -> Option<Ahead> {
        if !self.runs.is_empty() {
            return None;
        }
        self.runs.push(Run { is_expected: true, ..Run::default() });
        self.runs.last()?.window(is_shared)
    }

    /// The last [`Ahead`] was requested up to here.
    pub fn reached(&mut self, ahead: &Ahead, offset: u64) {
        if let Some(run) = self.runs.last_mut().filter(|run| run.until == ahead.range.start) {
            run.until = offset;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full_window() -> u64 {
        Tuning::get().in_flight as u64 * MIB
    }

    #[test]
    fn a_sequential_reader_gets_a_growing_window() {
        let mut r = Readahead::default();
        let mut furthest = 0;
        for at in (0..100 * MIB).step_by(128 << 10) {
            let end = at + (128 << 10);
            if let Some(ahead) = r.record(at, end, false) {
                assert!(ahead.range.start >= furthest, "nothing is asked for twice");
                assert!(ahead.range.end - end <= end.clamp(WINDOW_MIN, full_window()));
                furthest = ahead.range.end;
                r.reached(&ahead, furthest);
            }
        }
        assert_eq!(furthest, 100 * MIB + full_window());
    }

    #[test]
    fn a_reader_among_others_looks_further_ahead_until_its_run_is_forgotten() {
        let mut r = Readahead::default();
        let mut read = |at: u64| r.record(at * MIB, (at + 1) * MIB, true);
        let last = (0..200).filter_map(&mut read).last().unwrap();
        assert_eq!((last.range.end, last.spread), ((200 + SPREAD_MAX) * MIB + full_window(), SPREAD_MAX));
        for jump in 1..=RUNS_MAX as u64 {
            assert!(last.run.upgrade().is_some());
            assert!(read(5_000 * jump * jump).is_none());
        }
        assert!(last.run.upgrade().is_none());
    }

    #[test]
    fn an_expected_reader_begins_with_a_large_window() {
        let mut r = Readahead::default();
        let first = r.expect(false).unwrap();
        r.reached(&first, WINDOW_EXPECTED);
        assert_eq!(first.range, 0..WINDOW_EXPECTED);
        assert_eq!(r.record(0, MIB, false).unwrap().range, WINDOW_EXPECTED..WINDOW_EXPECTED + MIB);
        assert_eq!(Readahead::default().expect(true).unwrap().spread, SPREAD_SMALL);
        assert!(r.expect(false).is_none());
    }

    #[test]
    fn a_random_reader_gets_nothing_and_a_strided_one_the_next_row() {
        let mut r = Readahead::default();
        for at in [900 * MIB, 20 * MIB, 500 * MIB, 70 * MIB, 333 * MIB] {
            assert!(r.record(at, at + 4096, false).is_none());
        }
        let mut r = Readahead::default();
        let mut last = None;
        for i in 1..8u64 {
            last = r.record(i * 64 * MIB, i * 64 * MIB + 4096, false).map(|ahead| ahead.range);
        }
        assert_eq!(last, Some(8 * 64 * MIB..8 * 64 * MIB + 4096));
    }
}
