//! Recognises how a handle is read, and what to fetch before it is asked for. Pure.

use hfcache_base::limits::{CELL, MIB, READAHEAD};
use std::ops::Range;
use std::sync::{Arc, Weak};

/// Reads this close to the expected offset still count as sequential: the kernel reads in parallel, and requests
/// overtake each other.
const SLACK: u64 = 4 * MIB;
/// First read-ahead window of a sequential reader.
const WINDOW_FIRST: u64 = 2 * MIB;

/// Most cells that may overtake one while other nodes read along.
const SPREAD_MAX: u64 = 384;
/// It grows by this many cells with each one that is read.
const SPREAD_GROWTH: u64 = 4;

/// The access pattern of one handle.
#[derive(Default)]
pub struct Readahead {
    /// Where the reader began to read in order.
    start: u64,
    /// End of the furthest read.
    next: u64,
    /// Start of the last read.
    last: u64,
    /// Distance between the last two reads.
    stride: u64,
    /// Number of consecutive reads at this distance.
    strides: u32,
    /// Fetched or requested up to here.
    until: u64,
    /// How far to read ahead; 0 if not sequential.
    window: u64,
    /// Dropped at a jump.
    run: Option<Arc<()>>,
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

impl Readahead {
    /// Records a read. `is_shared`: other nodes read along. Each of them then fetches in another order, so that each is among the first
    /// for some cells. Otherwise the same few nodes would have to pass everything on, while the links of the last ones are idle.
    pub fn note(&mut self, offset: u64, end: u64, is_shared: bool) -> Option<Ahead> {
        let stride = offset.wrapping_sub(self.last);
        self.strides = if stride == self.stride { self.strides.saturating_add(1) } else { 0 };
        self.stride = stride;
        self.last = offset;
        let near = offset <= self.next.saturating_add(SLACK) && offset.saturating_add(SLACK) >= self.next;
        if near {
            self.window = if self.window == 0 { WINDOW_FIRST } else { (self.window * 2).min(READAHEAD) };
            self.next = self.next.max(end);
            self.until = self.until.max(self.next);
            let cells = (self.next - self.start) / u64::from(CELL);
            let spread = if is_shared { (cells * SPREAD_GROWTH).min(SPREAD_MAX) } else { 0 };
            let target = self.next.saturating_add(self.window + spread * u64::from(CELL));
            // In steps of a cell, so that not every small read starts a prefetch.
            let is_due = target >= self.until.saturating_add(u64::from(CELL));
            return is_due.then(|| self.ahead(self.until..target, spread));
        }
        (self.start, self.next, self.until) = (offset, end, end);
        (self.window, self.run) = (0, None);
        // A strided reader, of rows or tensors: prefetch one stride ahead.
        let is_strided = self.strides >= 2 && stride < u64::MAX / 2;
        is_strided.then(|| self.ahead(offset.saturating_add(stride)..end.saturating_add(stride), 0))
    }

    fn ahead(&mut self, range: Range<u64>, spread: u64) -> Ahead {
        Ahead { range, spread, run: Arc::downgrade(self.run.get_or_insert_default()) }
    }

    /// The last [`Ahead`] was requested up to here.
    pub fn reached(&mut self, offset: u64) {
        if self.window > 0 {
            self.until = offset;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sequential_reader_gets_a_growing_window() {
        let mut r = Readahead::default();
        let mut furthest = 0;
        for i in 0..64u64 {
            let at = i * 128 * 1024;
            if let Some(Ahead { range: ahead, spread: 0, .. }) = r.note(at, at + 128 * 1024, false) {
                assert!(ahead.start >= furthest, "nothing is asked for twice");
                assert!(ahead.end <= at + 128 * 1024 + READAHEAD);
                furthest = ahead.end;
                r.reached(ahead.end);
            }
        }
        assert!(furthest >= 63 * 128 * 1024 + READAHEAD - 2 * MIB);
    }

    #[test]
    fn a_reader_among_others_looks_further_ahead_until_it_jumps() {
        let mut r = Readahead::default();
        let mut read = |at: u64| r.note(at * MIB, (at + 1) * MIB, true);
        let last = (0..200).filter_map(&mut read).last().unwrap();
        assert_eq!((last.range.end, last.spread), ((200 + SPREAD_MAX) * MIB + READAHEAD, SPREAD_MAX));
        assert!(last.run.upgrade().is_some());
        assert!(read(5_000).is_none() && last.run.upgrade().is_none());
        assert_eq!(read(5_001).unwrap().spread, 2 * SPREAD_GROWTH);
    }

    #[test]
    fn a_random_reader_gets_nothing_and_a_strided_one_the_next_row() {
        let mut r = Readahead::default();
        for at in [900 * MIB, 20 * MIB, 500 * MIB, 70 * MIB, 333 * MIB] {
            assert!(r.note(at, at + 4096, false).is_none());
        }
        let mut r = Readahead::default();
        let mut last = None;
        for i in 1..8u64 {
            last = r.note(i * 64 * MIB, i * 64 * MIB + 4096, false).map(|ahead| ahead.range);
        }
        assert_eq!(last, Some(8 * 64 * MIB..8 * 64 * MIB + 4096));
    }
}
