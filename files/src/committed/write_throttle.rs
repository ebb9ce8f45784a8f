//! Finds out whether the page cache speeds up the writes to local copies. In a virtual machine, fresh pages can
//! be slower than the disk. Pure.

use hfcache_base::seam::MonotonicTime;
use std::time::Duration;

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
    /// When the last write ended, or the disk got work after it had none.
    last: MonotonicTime,
    /// Moving averages of the time for a cell.
    buffered: Duration,
    direct: Duration,
}

impl WriteThrottle {
    pub(super) fn begin(&mut self, now: MonotonicTime) {
        if self.running == 0 {
            self.last = now;
        }
        self.running += 1;
    }

    pub(super) fn end(&mut self, now: MonotonicTime, mode: WriteMode) {
        let took = now.since(self.last).min(SAMPLE_MAX);
        let (used, unused) = match mode {
            WriteMode::Buffered => (&mut self.buffered, &mut self.direct),
            WriteMode::Direct => (&mut self.direct, &mut self.buffered),
        };
        *used = (*used * 7 + took) / 8;
        *unused -= *unused / DECAY;
        self.running -= 1;
        self.last = now;
    }

    /// Direct, unless more than `backlog` cells wait and the page cache is twice as fast.
    pub(super) fn choose(&self, backlog: usize) -> WriteMode {
        let needs_buffer = self.running > backlog && self.buffered * 2 <= self.direct;
        if needs_buffer { WriteMode::Buffered } else { WriteMode::Direct }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
