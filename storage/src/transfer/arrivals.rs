//! Tells slow nodes from a busy network, by what arrives in the meantime. Pure.

use hfcache_base::limits::{CELL, HEDGE_AFTER};
use hfcache_base::seam::MonotonicTime;
use std::time::Duration;

/// Something is late if this many cells more than expected have arrived before it.
const TOLERANCE: u64 = 32;
/// For how long the time that cells have taken says something about the next ones.
const MEMORY: Duration = Duration::from_secs(10);

/// How many bytes have arrived from other nodes, and when that last changed.
#[derive(Debug, Default)]
pub struct Arrivals {
    bytes: u64,
    changed: MonotonicTime,
    /// How long cells have taken lately, and when the last one arrived.
    usual: Duration,
    fetched: MonotonicTime,
}

/// The moment when a cell was requested.
#[derive(Clone, Copy, Debug)]
pub struct RequestStart {
    pub since: MonotonicTime,
    bytes: u64,
    /// How many cells were on their way already.
    ahead: u64,
}

impl Arrivals {
    /// `bytes` is the number of all bytes that have arrived so far.
    pub fn note(&mut self, bytes: u64, now: MonotonicTime) {
        if bytes != self.bytes {
            self.bytes = bytes;
            self.changed = now;
        }
    }

    pub fn land(&mut self, cell: RequestStart, now: MonotonicTime) {
        self.usual = (self.usual(now) * 3 + now.since(cell.since)) / 4;
        self.fetched = now;
    }

    /// A cell that takes about this long has no slow holder: all are. To ask more of them would make it
    /// worse.
    pub fn usual(&self, now: MonotonicTime) -> Duration {
        if now.since(self.fetched) < MEMORY { self.usual } else { Duration::ZERO }
    }

    pub fn start_request(&self, now: MonotonicTime, ahead: usize) -> RequestStart {
        RequestStart { since: now, bytes: self.bytes, ahead: ahead as u64 }
    }

    /// Whether much that was requested later has arrived before this, or nothing arrives any more.
    pub fn is_late(&self, cell: RequestStart, now: MonotonicTime) -> bool {
        let expected = (cell.ahead * 2 + TOLERANCE) * u64::from(CELL);
        self.bytes - cell.bytes > expected || now.since(self.changed.max(cell.since)) >= HEDGE_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(ms: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_millis(ms))
    }

    #[test]
    fn a_cell_is_late_if_many_overtake_it_or_nothing_arrives() {
        let mut arrivals = Arrivals::default();
        let cell = arrivals.start_request(at(0), 60);
        // They arrive in parallel, so none is complete for seconds.
        for n in 1..=152 {
            arrivals.note(n * u64::from(CELL), at(n * 40));
            assert!(!arrivals.is_late(cell, at(n * 40 + 30)), "{n}");
        }
        assert!(arrivals.is_late(cell, at(152 * 40 + 400)), "a standstill");
        arrivals.note(153 * u64::from(CELL), at(7_000));
        assert!(arrivals.is_late(cell, at(7_000)), "overtaken");
    }
}
