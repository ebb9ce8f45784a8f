//! Tells a slow disk for copies from a busy processor. Readers wait for the second, so that the copy has no
//! gaps.

use hfcache_base::seam::MonotonicTime;
use std::collections::VecDeque;
use std::time::Duration;

/// A disk is slow if it needs longer than `WINDOW` for so many cells: about 100 MB/s.
const CELLS: usize = 48;
const WINDOW: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct WriteThrottle {
    running: usize,
    /// When the disk got work after it had none, and when the writes since then have ended. Only the last
    /// ones.
    marks: VecDeque<MonotonicTime>,
}

impl WriteThrottle {
    pub(super) fn begin(&mut self, now: MonotonicTime) {
        if self.running == 0 {
            self.marks = [now].into();
        }
        self.running += 1;
    }

    pub(super) fn end(&mut self, now: MonotonicTime) {
        self.running -= 1;
        self.marks.push_back(now);
        if self.marks.len() > CELLS {
            self.marks.pop_front();
        }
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
                throttle.end(now);
            }
            throttle.is_slow(now)
        };
        assert!(!is_slow_after(200, 5));
        assert!(!is_slow_after(1, 200), "a short stall");
        assert!(is_slow_after(200, 20));
        assert!(!is_slow_after(CELLS, 5));
    }
}
