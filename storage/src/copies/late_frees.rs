//! XFS and btrfs free the space of a deleted file up to half a minute later. Judged by the free space alone,
//! eviction would seem to have no effect, and go on until all copies are gone. Pure.

use hfcache_base::seam::MonotonicTime;
use std::collections::VecDeque;
use std::time::Duration;

const DELAY_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct LateFrees {
    /// The bytes of recent evictions, the oldest first.
    evicted: VecDeque<(MonotonicTime, u64)>,
    /// The bytes of all copies plus the free space. Neither a new copy nor an eviction changes that sum.
    room: u64,
}

impl LateFrees {
    pub fn add(&mut self, bytes: u64, now: MonotonicTime) {
        self.evicted.push_back((now, bytes));
    }

    /// What will be free once the disk has caught up, if `measured` is free beside so many bytes of `copies`.
    pub fn free(&mut self, measured: u64, copies: u64, now: MonotonicTime) -> u64 {
        while self.evicted.pop_front_if(|(at, _)| now.since(*at) >= DELAY_MAX).is_some() {}
        let coming: u64 = self.evicted.iter().map(|(_, bytes)| bytes).sum();
        let seen = measured.saturating_add(copies);
        self.room = self.room.clamp(seen, seen.saturating_add(coming));
        self.room - copies
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicted_bytes_count_once_and_only_for_a_while() {
        let at = |seconds| MonotonicTime(Duration::from_secs(seconds));
        let mut late = LateFrees::default();
        assert_eq!(late.free(100, 900, at(0)), 100);
        late.add(300, at(0));
        assert_eq!([late.free(100, 600, at(1)), late.free(400, 600, at(30))], [400, 400]);
        // Another program fills the disk.
        assert_eq!([late.free(0, 600, at(31)), late.free(0, 600, at(60))], [300, 0]);
    }
}
