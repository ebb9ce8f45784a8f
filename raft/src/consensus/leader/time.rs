//! The cluster time, which the leader writes into each log entry. Pure: the time is always passed in.
//!
//! It follows the leader's clock, unless that is too far from the median of the voters' clocks: then it
//! follows the median, so a single wrong clock does no harm. It never stops, so that delays such as the grace
//! period of deleted files always last as long as they should. While it is a little ahead of the clocks, it
//! runs at half speed until they have caught up.
//!
//! All clocks may jump together, because they share a time server. Then the cluster time goes on as before,
//! and only follows them once the jump has lasted for [`CLOCK_JUMP_DELAY`].

use hfcache_base::NodeId;
use hfcache_base::limits::{CLOCK_JUMP, CLOCK_JUMP_DELAY};
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::MonotonicTime;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A clock this far from the median (in nanoseconds) is considered wrong. Below that, the leader's own clock
/// is more accurate, because reports of other clocks are old by the time they arrive.
const TOLERANCE: i128 = 1_000_000_000;
/// A clock is ignored after its node has been silent for this long.
const CLOCK_TTL: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
struct Clock {
    /// Wall clock minus the leader's monotonic clock when it was reported.
    offset: i128,
    heard: MonotonicTime,
}

#[derive(Debug)]
pub struct ClusterTime {
    me: NodeId,
    voters: BTreeSet<NodeId>,
    clocks: BTreeMap<NodeId, Clock>,
    /// The last time returned, and when.
    last: (Timestamp, MonotonicTime),
    /// Whether `last` was the cluster time at that moment. The newest log entry may be of any age.
    is_exact: bool,
    /// Since when the clocks have been far from the cluster time.
    jumped: Option<MonotonicTime>,
}

impl ClusterTime {
    /// Continues from `from`.
    pub fn new(me: NodeId, from: Timestamp, now: MonotonicTime) -> Self {
        Self {
            me,
            voters: BTreeSet::new(),
            clocks: BTreeMap::new(),
            last: (from, now),
            is_exact: false,
            jumped: None,
        }
    }

    /// Records that another leader has advanced the time to `to`.
    pub fn advance(&mut self, to: Timestamp, now: MonotonicTime) {
        if to > self.last.0 {
            self.last = (to, now);
        }
    }

    /// The leader has said that this is the cluster time now.
    pub fn hear(&mut self, time: Timestamp, now: MonotonicTime) {
        self.last = (time, now);
        self.is_exact = true;
        self.jumped = None;
    }

    /// Goes back to the clocks if they have been far behind for long enough. Returns the new time.
    pub fn go_back(&mut self, now: MonotonicTime) -> Option<Timestamp> {
        let ahead = self.stamp(now);
        let right = timestamp(self.right_time(now)?);
        (self.has_jump_lasted(now) && right < ahead).then(|| {
            self.hear(right, now);
            right
        })
    }

    fn has_jump_lasted(&self, now: MonotonicTime) -> bool {
        self.jumped.is_some_and(|since| now.since(since) >= CLOCK_JUMP_DELAY)
    }

    pub fn set_voters(&mut self, voters: BTreeSet<NodeId>) {
        self.voters = voters;
    }

    pub fn report(&mut self, node: NodeId, wall: Timestamp, now: MonotonicTime) {
        self.clocks.insert(node, Clock { offset: i128::from(wall.0) - nanos(now), heard: now });
    }

    /// The time for a new log entry.
    pub fn stamp(&mut self, now: MonotonicTime) -> Timestamp {
        let (last, at) = self.last;
        let passed = now.since(at).as_nanos() as i128;
        let last = i128::from(last.0);
        let right = self.right_time(now);
        if let Some(right) = right {
            let is_far = right.abs_diff(last + passed) > CLOCK_JUMP.as_nanos();
            let has_jumped = is_far && (self.is_exact || right < last);
            self.jumped = has_jumped.then(|| self.jumped.unwrap_or(now));
            self.is_exact = true;
        }
        let is_held = self.jumped.is_some() && !self.has_jump_lasted(now);
        let time = match right.filter(|_| !is_held) {
            Some(time) if time >= last + passed => {
                self.jumped = None;
                time
            }
            Some(time) => time.max(last + passed / 2),
            // The clocks have just jumped, or too few are known to detect a wrong one.
            None => last + passed,
        };
        let time = timestamp(time);
        self.last = (time, now.max(at));
        time
    }

    /// The time according to the clocks; `None` if too few are known.
    fn right_time(&self, now: MonotonicTime) -> Option<i128> {
        let median = self.median(now)?;
        let own = self.clocks.get(&self.me).map(|clock| clock.offset + nanos(now));
        own.filter(|own| own.abs_diff(median) < TOLERANCE.unsigned_abs()).or(Some(median))
    }

    /// The median of the voters' clocks. With an even number, the lower middle one, because being behind does
    /// less harm.
    fn median(&self, now: MonotonicTime) -> Option<i128> {
        let known = self.voters.iter().filter_map(|voter| self.clocks.get(voter));
        let mut offsets: Vec<i128> =
            known.filter(|clock| now.since(clock.heard) < CLOCK_TTL).map(|clock| clock.offset).collect();
        if offsets.len() <= self.voters.len() / 2 {
            return None;
        }
        offsets.sort_unstable();
        offsets.get((offsets.len() - 1) / 2).map(|offset| offset + nanos(now))
    }
}

fn timestamp(nanos: i128) -> Timestamp {
    Timestamp(nanos.clamp(i64::MIN.into(), i64::MAX.into()) as i64)
}

fn nanos(moment: MonotonicTime) -> i128 {
    moment.0.as_nanos() as i128
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;
    const HOUR: i64 = 3_600 * SECOND;

    fn at(seconds: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_secs(seconds))
    }

    /// A leader of `voters` voters that received these clock readings at second 100.
    fn after_reports(state: i64, voters: u64, clocks: &[i64]) -> ClusterTime {
        let mut time = ClusterTime::new(NodeId(1), Timestamp(state), at(100));
        time.set_voters((1..=voters).map(NodeId).collect());
        for (n, clock) in clocks.iter().enumerate() {
            time.report(NodeId(n as u64 + 1), Timestamp(*clock), at(100));
        }
        time
    }

    #[test]
    fn one_wrong_clock_of_three_does_not_matter() {
        for wrong in [0, 500 * HOUR, i64::MAX, i64::MIN] {
            for order in [[10 * HOUR, 10 * HOUR + 1, wrong], [wrong, 10 * HOUR, 10 * HOUR + 1]] {
                let stamp = after_reports(10 * HOUR - SECOND, 3, &order).stamp(at(100)).0;
                assert!((10 * HOUR..=10 * HOUR + 1).contains(&stamp), "{order:?}: {stamp}");
            }
        }
    }

    #[test]
    fn a_leader_that_has_not_heard_most_clocks_counts_on() {
        let mut time = after_reports(10 * HOUR, 3, &[90 * HOUR]);
        assert_eq!(time.stamp(at(103)).0, 10 * HOUR + 3 * SECOND);
        time.report(NodeId(2), Timestamp(11 * HOUR), at(104));
        assert_eq!(time.stamp(at(104)).0, 11 * HOUR, "of two clocks the lower one counts");
    }

    #[test]
    fn a_time_that_is_ahead_goes_on_at_half_speed_until_the_clocks_have_caught_up() {
        let mut time = after_reports(10 * HOUR + 20 * SECOND, 1, &[10 * HOUR]);
        assert_eq!(time.stamp(at(110)).0, 10 * HOUR + 25 * SECOND);
        assert_eq!(time.stamp(at(140)).0, 10 * HOUR + 40 * SECOND);
        assert_eq!(time.stamp(at(150)).0, 10 * HOUR + 50 * SECOND);
    }

    #[test]
    fn a_jump_of_all_clocks_is_only_followed_once_it_has_lasted() {
        let delay = CLOCK_JUMP_DELAY.as_secs();
        for jump in [9_000 * HOUR, -9_000 * HOUR] {
            let mut time = after_reports(10 * HOUR, 1, &[10 * HOUR]);
            // How far the cluster time is from the true one.
            let mut error_at = |second: u64, wrong_by: i64| {
                let truth = 10 * HOUR + (second as i64 - 100) * SECOND;
                time.report(NodeId(1), Timestamp(truth + wrong_by), at(second));
                time.go_back(at(second));
                time.stamp(at(second)).0 - truth
            };
            assert_eq!([error_at(100, 0), error_at(101, jump), error_at(100 + delay, jump)], [0; 3]);
            assert_eq!([error_at(1_100, 0), error_at(2_000, jump)], [0; 2]);
            assert_eq!([error_at(2_000 + delay, jump), error_at(3_000, 0)], [jump; 2]);
            assert_eq!(error_at(3_000 + delay, 0), 0);
        }
    }

    #[test]
    fn a_new_leader_knows_a_jump_from_a_pause_if_it_has_heard_the_time() {
        let mut time = after_reports(10 * HOUR, 1, &[90 * HOUR]);
        assert_eq!(time.stamp(at(100)).0, 90 * HOUR, "the cluster was switched off");
        let mut time = after_reports(0, 1, &[90 * HOUR]);
        time.hear(Timestamp(10 * HOUR), at(99));
        assert_eq!(time.stamp(at(100)).0, 10 * HOUR + SECOND);
    }

    #[test]
    fn it_never_runs_backwards() {
        let mut time = after_reports(0, 3, &[5 * HOUR, 5 * HOUR, 5 * HOUR]);
        let mut last = Timestamp(0);
        for second in 100..400 {
            time.report(NodeId(second % 3 + 1), Timestamp((second as i64 * 7_919) % 50 * HOUR), at(second));
            let stamp = time.stamp(at(second));
            assert!(stamp >= last);
            last = stamp;
        }
    }
}
