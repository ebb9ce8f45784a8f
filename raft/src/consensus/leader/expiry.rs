//! Keeps a jump of the cluster time from emptying the trash. Pure.
//!
//! Entries are deleted as soon as they are due. So if one has been due for long, then either the cluster was
//! switched off, or the clocks are wrong. Nobody can tell which, so the trash stays as it is for a while.

use hfcache_base::Result;
use hfcache_base::limits::CLOCK_JUMP;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::MonotonicTime;
use std::time::Duration;

/// Long enough for somebody to notice wrong clocks in the morning.
const DELAY: Duration = Duration::from_hours(12);

#[derive(Default)]
pub(super) struct ExpiryDelay {
    /// The retention at the last call, and when that was.
    last: Option<(u64, MonotonicTime)>,
    /// From when the entries that are overdue may be deleted.
    until: Option<MonotonicTime>,
}

impl ExpiryDelay {
    /// Whether entries may expire now. `is_due_at` says whether one is due at a cluster time.
    pub(super) fn allows(
        &mut self,
        retention: u64,
        time: Timestamp,
        now: MonotonicTime,
        is_due_at: impl FnOnce(Timestamp) -> Result<bool>,
    ) -> Result<bool> {
        let (before, called) = self.last.replace((retention, now)).unwrap_or((retention, now));
        let explained = i64::try_from((CLOCK_JUMP + now.since(called)).as_nanos()).unwrap_or(i64::MAX);
        self.until = if !is_due_at(Timestamp(time.0.saturating_sub(explained)))? {
            None
        } else if retention != before || retention == 0 {
            // An administrator has asked for it.
            Some(now)
        } else {
            self.until.or_else(|| {
                tracing::warn!(?DELAY, "the time has jumped, so nothing expires from the trash for a while");
                Some(now.after(DELAY))
            })
        };
        Ok(self.until.is_none_or(|until| now >= until))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000_000_000;

    /// The oldest entry is due at hour 100.
    fn allows(delay: &mut ExpiryDelay, retention: u64, hour: i64, uptime: u64) -> bool {
        let now = MonotonicTime(Duration::from_hours(uptime));
        delay.allows(retention, Timestamp(hour * HOUR), now, |time| Ok(time.0 >= 100 * HOUR)).unwrap()
    }

    #[test]
    fn what_a_jump_makes_due_stays_for_half_a_day() {
        let delay = &mut ExpiryDelay::default();
        assert!(!allows(delay, 7, 9_000, 0) && !allows(delay, 7, 9_011, 11));
        assert!(allows(delay, 7, 9_012, 12) && allows(delay, 7, 9_012, 12));
        assert!(allows(delay, 7, 50, 13) && !allows(delay, 7, 9_000, 14), "each jump has its delay");
    }

    #[test]
    fn time_that_has_passed_and_a_new_retention_cause_no_delay() {
        let delay = &mut ExpiryDelay::default();
        assert!(allows(delay, 7, 50, 0) && allows(delay, 7, 150, 100));
        assert!(allows(delay, 1, 9_000, 100) && allows(delay, 1, 9_000, 100));
    }
}
