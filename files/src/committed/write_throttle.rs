//! Measures the writes to local copies. Pure.
//!
//! It tells a slow disk from a busy processor: readers wait for the second, so that the copy has no gaps. And
//! it finds out whether the page cache helps. In a virtual machine, fresh pages can be slower than the disk.

use hfcache_base::seam::MonotonicTime;
use std::collections::VecDeque;
use std::time::Duration;

/// A disk is slow if it needs longer than `WINDOW` for so many cells: about 100 MB/s.
const CELLS: usize = 48;
const WINDOW: Duration = Duration::from_millis(500);
/// A stall counts no more than a write to a slow disk.
const SAMPLE_MAX: Duration = Duration::from_millis(10);
/// An estimate shrinks by one in so many parts with each write of the other mode, so that it is tried again.
const DECAY: u32 = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteMode {
    Buffered,
    Direct,
}

#[derive(Default)]
pub(crate) struct WriteThrottle {
    running: usize,
    /// When the disk got work after it had none, and when the writes since then have ended. Only the last
    /// ones.
    marks: VecDeque<MonotonicTime>,
    /// Moving averages of the time for a cell.
    buffered: Duration,
    direct: Duration,
}

impl WriteThrottle {
    pub(super) fn begin(&mut self, now: MonotonicTime) {
        if self.running == 0 {
            self.marks = [now].into();
        }
        self.running += 1;
    }

    pub(super) fn end(&mut self, now: MonotonicTime, mode: WriteMode) {
        let took = self.marks.back().map_or(Duration::ZERO, |last| now.since(*last)).min(SAMPLE_MAX);
        let (used, unused) = match mode {
            WriteMode::Buffered => (&mut self.buffered, &mut self.direct),
            WriteMode::Direct => (&mut self.direct, &mut self.buffered),
        };
        *used = (*used * 7 + took) / 8;
        *unused -= *unused / DECAY;
        self.running -= 1;
        self.marks.push_back(now);
        if self.marks.len() > CELLS {
            self.marks.pop_front();
        }
    }

    /// Direct, unless more than `backlog` cells wait and the page cache is twice as fast.
    pub(super) fn choose(&self, backlog: usize) -> WriteMode {
        let needs_buffer = self.running > backlog && self.buffered * 2 <= self.direct;
        if needs_buffer { WriteMode::Buffered } else { WriteMode::Direct }
    }

    pub(super) fn is_slow(&self, now: MonotonicTime) -> bool {
        self.running > 0 && self.marks.front().is_some_and(|first| now.since(*first) > WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_slow_until_it_has_caught_up() {
        let mut throttle = WriteThrottle::default();
        let mut now = MonotonicTime(Duration::from_secs(100));
        throttle.begin(now);
        let mut is_slow_after = |cells, millis| {
            for _ in 0..cells {
                throttle.begin(now);
                now = now.after(Duration::from_millis(millis));
                throttle.end(now, WriteMode::Direct);
            }
            throttle.is_slow(now)
        };
        assert!(!is_slow_after(200, 5));
        assert!(!is_slow_after(1, 200), "a short stall");
        assert!(is_slow_after(200, 20));
        assert!(!is_slow_after(CELLS, 5));
    }

    #[test]
    fn a_backlog_goes_to_the_page_cache_only_while_that_is_faster() {
        let mut throttle = WriteThrottle::default();
        let mut now = MonotonicTime(Duration::from_secs(100));
        let mut percent_buffered = |backlog, direct_micros, buffered_micros| {
            let mut buffered = 0;
            for _ in 0..10_000 {
                throttle.begin(now);
                let mode = throttle.choose(backlog);
                let micros = if mode == WriteMode::Direct { direct_micros } else { buffered_micros };
                now = now.after(Duration::from_micros(micros));
                throttle.end(now, mode);
                buffered += usize::from(mode == WriteMode::Buffered);
            }
            buffered / 100
        };
        assert_eq!(percent_buffered(1, 2_500, 300), 0, "the disk keeps up");
        assert!(percent_buffered(0, 2_500, 300) > 95, "a SATA disk");
        assert!(percent_buffered(0, 400, 1_700) < 5, "fresh pages are slow");
        assert!(percent_buffered(0, 2_500, 300) > 95, "and back");
    }
}
