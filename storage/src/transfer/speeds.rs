//! Remembers which holders are much slower than the others, so that reads do without them. Pure.

use hfcache_base::NodeId;
use hfcache_base::limits::HEDGE_AFTER;
use hfcache_base::seam::MonotonicTime;
use std::collections::BTreeMap;
use std::time::Duration;

/// A holder is slow if a request has taken this long, and so many times as long as a later one to another holder.
const WAIT_MIN: Duration = Duration::from_secs(1);
const FACTOR: u32 = 10;
/// A holder also counts as slow if this many reads in a row have asked others instead, and these were faster.
const LOST_RACES_MAX: u32 = 2;
/// Reads pass it over for this long, and as much longer each time that it is still slow, up to a limit.
const AVOIDED_FOR: Duration = Duration::from_secs(10);
const STEPS_MAX: u32 = 6;
/// A holder is reported if it was slow this often in a row, and not long ago.
const REPORTED_FROM: u32 = 3;
const REPORTED_FOR: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
struct Holder {
    /// When its last answered request began, and how long that took.
    answered: Option<(MonotonicTime, Duration)>,
    lost_races: u32,
    /// How often in a row it was found slow.
    times_slow: u32,
    avoided_until: MonotonicTime,
}

#[derive(Debug, Default)]
pub struct Speeds(BTreeMap<NodeId, Holder>);

impl Holder {
    fn avoid(&mut self, now: MonotonicTime) {
        self.lost_races = 0;
        self.times_slow = self.times_slow.saturating_add(1);
        self.avoided_until = now.after(AVOIDED_FOR * self.times_slow.min(STEPS_MAX));
    }
}

impl Speeds {
    pub fn land(&mut self, node: NodeId, began: MonotonicTime, now: MonotonicTime) {
        let holder = self.0.entry(node).or_default();
        holder.answered = Some((began, now.since(began)));
        if now.since(began) < HEDGE_AFTER && began >= holder.avoided_until {
            (holder.lost_races, holder.times_slow) = (0, 0);
        }
    }

    /// A read has ended without the answer of this holder, for which it had waited in vain.
    pub fn overtake(&mut self, node: NodeId, now: MonotonicTime) {
        let holder = self.0.entry(node).or_default();
        holder.lost_races += u32::from(now >= holder.avoided_until);
        if holder.lost_races >= LOST_RACES_MAX {
            holder.avoid(now);
        }
    }

    pub fn is_avoided(&self, node: NodeId, now: MonotonicTime) -> bool {
        self.0.get(&node).is_some_and(|holder| now < holder.avoided_until)
    }

    /// Whether a holder is slow, in view of a request that it has not answered yet.
    pub fn judge(&mut self, node: NodeId, began: MonotonicTime, now: MonotonicTime) -> bool {
        let waited = now.since(began);
        let mut others =
            self.0.iter().filter(|(other, _)| **other != node).filter_map(|(_, other)| other.answered);
        if waited >= WAIT_MIN
            && !self.is_avoided(node, now)
            && others.any(|(asked, took)| asked >= began && took * FACTOR <= waited)
        {
            self.0.entry(node).or_default().avoid(now);
        }
        self.is_avoided(node, now)
    }

    pub fn reported(&self, now: MonotonicTime) -> Vec<NodeId> {
        let is_reported = |holder: &Holder| {
            holder.times_slow >= REPORTED_FROM && now < holder.avoided_until.after(REPORTED_FOR)
        };
        self.0.iter().filter(|(_, holder)| is_reported(holder)).map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: NodeId = NodeId(1);
    const SLOW: NodeId = NodeId(2);

    const fn at(ms: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_millis(ms))
    }

    #[test]
    fn only_a_holder_that_others_overtake_by_far_is_slow() {
        let mut speeds = Speeds::default();
        speeds.land(FAST, at(0), at(10));
        assert!(!speeds.judge(SLOW, at(5), at(9_000)), "all may be busy by now");
        speeds.land(FAST, at(5), at(2_000));
        assert!(!speeds.judge(SLOW, at(5), at(9_000)), "all are busy");
        speeds.land(FAST, at(10_000), at(10_020));
        assert!(!speeds.judge(SLOW, at(10_000), at(10_900)) && speeds.judge(SLOW, at(10_000), at(11_000)));
        assert!(speeds.is_avoided(SLOW, at(20_000)) && !speeds.is_avoided(SLOW, at(21_000)));
    }

    #[test]
    fn a_holder_that_stays_slow_is_reported_until_it_is_fast_again() {
        let mut speeds = Speeds::default();
        for (now, reported) in [(0, vec![]), (11_000, vec![]), (32_000, vec![SLOW])] {
            speeds.overtake(SLOW, at(now));
            assert!(!speeds.is_avoided(SLOW, at(now)));
            (0..9).for_each(|_| speeds.overtake(SLOW, at(now)));
            assert!(speeds.is_avoided(SLOW, at(now + 9_000)));
            assert_eq!(speeds.reported(at(now)), reported);
        }
        speeds.land(SLOW, at(70_000), at(70_020));
        assert_eq!(speeds.reported(at(70_020)), []);
    }
}
