//! The rules of read leases and session leases. Pure: the time is always passed in.
//!
//! A node with a read lease may read its local state. The leader acknowledges a write only after every node
//! whose lease may still be valid has applied it, so no lease holder can miss an acknowledged write. The
//! holder counts a lease from when it sent the request, by its own clock and a little shorter. The leader
//! counts from when it replied, so the lease never expires there first. A new leader does not know its
//! predecessor's leases, so it neither grants nor acknowledges anything until they must have expired.

pub(crate) mod settle;

use hfcache_base::limits::{
    CALL_TIMEOUT, CLOCK_DRIFT_PER_MILLE, IDLE_RENEW, LEASE_RENEW, ORPHAN_GRACE, READ_LEASE, SESSION_LEASE,
};
use hfcache_base::planted::{Bug, planted};
use hfcache_base::seam::MonotonicTime;
use hfcache_base::{NodeId, SessionId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Subtracts the maximum clock drift.
pub const fn shortened(d: Duration) -> Duration {
    Duration::from_micros(d.as_micros() as u64 / 1_000 * (1_000 - CLOCK_DRIFT_PER_MILLE as u64))
}

/// Adds the maximum clock drift.
pub const fn lengthened(d: Duration) -> Duration {
    Duration::from_micros(d.as_micros() as u64 / 1_000 * (1_000 + CLOCK_DRIFT_PER_MILLE as u64))
}

/// A leader only grants leases if a quorum confirmed it within this time.
pub const CONFIRMED_WITHIN: Duration = Duration::from_millis(300);

/// How long after its election a leader must assume that its predecessor's leases are valid. If the
/// predecessor was last confirmed at time C, it granted nothing after C + [`CONFIRMED_WITHIN`], and the
/// voters that confirmed it elected nobody else before C + `vote_lease`. (A leader that hands over waits for
/// its leases to expire first.)
pub fn quarantine(vote_lease: Duration) -> Duration {
    lengthened(READ_LEASE + CONFIRMED_WITHIN).saturating_sub(shortened(vote_lease))
}

/// Grants waiting for this node to catch up; more than can ever be valid at once.
const PENDING_MAX: usize = 8;

/// The leases held by this node.
#[derive(Debug, Default)]
pub struct HeldLeases {
    active: Option<MonotonicTime>,
    /// Expiry, and the index that must be applied first.
    pending: VecDeque<(MonotonicTime, u64)>,
}

impl HeldLeases {
    /// Records a grant that takes effect once `index` is applied here.
    pub fn granted(&mut self, asked: MonotonicTime, index: u64) {
        if self.pending.len() == PENDING_MAX {
            self.pending.pop_front();
        }
        self.pending.push_back((asked.after(shortened(READ_LEASE)), index));
    }

    /// Until when this node may read its state, given that it has applied `applied`.
    pub fn until(&mut self, applied: u64, now: MonotonicTime) -> Option<MonotonicTime> {
        let mut active = self.active;
        self.pending.retain(|(until, index)| {
            if *index <= applied {
                active = active.max(Some(*until));
            }
            *index > applied && *until > now
        });
        self.active = active.filter(|until| *until > now);
        self.active
    }

    /// Whether the leader may be waiting for this node.
    pub fn any(&self, now: MonotonicTime) -> bool {
        self.active.is_some_and(|until| until > now) || self.pending.iter().any(|(until, _)| *until > now)
    }

    /// Drops all leases.
    pub fn give_up(&mut self) {
        *self = Self::default();
    }
}

#[derive(Clone, Copy, Debug)]
struct Grant {
    until: MonotonicTime,
    applied: u64,
}

/// The leases granted by a leader.
#[derive(Debug)]
pub struct Grants {
    /// Leases of earlier leaders may be valid until then.
    quarantine: MonotonicTime,
    holders: BTreeMap<NodeId, Grant>,
    /// What each node must have applied by its next renewal. A node that does not keep up gets no new lease,
    /// so it cannot delay writes for longer than one lease.
    targets: BTreeMap<NodeId, u64>,
    /// All lease holders have applied this index.
    settled: u64,
    /// Whether this leader is about to hand over, and grants no more leases.
    closed: bool,
}

impl Grants {
    /// `quarantine`: until when leases of earlier leaders may be valid.
    pub fn new(quarantine: MonotonicTime) -> Self {
        Self { quarantine, holders: BTreeMap::new(), targets: BTreeMap::new(), settled: 0, closed: false }
    }

    /// Stops granting leases.
    pub fn close(&mut self) {
        self.closed = true;
    }

    /// Until when nothing is granted or acknowledged.
    pub fn quarantine(&self) -> MonotonicTime {
        self.quarantine
    }

    /// Handles a request for a lease while the leader's newest applied index is `index`. Returns whether it
    /// is granted; it takes effect once the node has applied `index`.
    pub fn renew(&mut self, node: NodeId, applied: u64, index: u64, now: MonotonicTime) -> bool {
        self.report(node, applied);
        let target = *self.targets.entry(node).or_insert(index);
        if applied < target || now < self.quarantine || self.closed {
            return false;
        }
        self.targets.insert(node, index);
        let grant = Grant { until: now.after(READ_LEASE), applied };
        self.holders
            .entry(node)
            .and_modify(|g| *g = Grant { until: grant.until.max(g.until), applied: applied.max(g.applied) })
            .or_insert(grant);
        true
    }

    /// A node has applied this index.
    pub fn report(&mut self, node: NodeId, applied: u64) {
        if let Some(grant) = self.holders.get_mut(&node) {
            grant.applied = grant.applied.max(applied);
        }
    }

    /// A node returned its lease.
    pub fn give_back(&mut self, node: NodeId) {
        self.holders.remove(&node);
        self.targets.remove(&node);
    }

    /// If a write at `index` cannot be acknowledged yet: the latest time at which it can.
    pub fn blocked_until(&mut self, index: u64, now: MonotonicTime) -> Option<MonotonicTime> {
        if now < self.quarantine {
            return Some(self.quarantine);
        }
        self.holders.retain(|_, grant| grant.until > now);
        self.holders.values().filter(|grant| grant.applied < index).map(|grant| grant.until).max()
    }

    /// The greatest index applied by the leader (`applied`) and all lease holders. Never decreases: leases
    /// granted later only take effect on nodes that have applied everything the leader had by then.
    pub fn settled(&mut self, applied: u64, now: MonotonicTime) -> u64 {
        if now >= self.quarantine {
            self.holders.retain(|_, grant| grant.until > now);
            let slowest = self.holders.values().map(|grant| grant.applied).fold(applied, u64::min);
            self.settled = self.settled.max(slowest);
        }
        self.settled
    }
}

/// A leader without a quorum for longer than this could not hear from anyone in that time.
const ISOLATED_AFTER: Duration = Duration::from_secs(1);

/// How long a leader has not heard from nodes or sessions. Does not count time in which it could not have
/// heard them because it was suspended or cut off itself.
#[derive(Debug)]
pub struct Silence<K> {
    heard: BTreeMap<K, MonotonicTime>,
    /// When a quorum last confirmed this leader.
    confirmed: Option<MonotonicTime>,
}

impl<K> Default for Silence<K> {
    fn default() -> Self {
        Self { heard: BTreeMap::new(), confirmed: None }
    }
}

impl<K: Copy + Ord> Silence<K> {
    /// A quorum has just confirmed this leader. Must be called before any other method at this time.
    pub fn confirmed(&mut self, now: MonotonicTime) {
        let deaf = self.confirmed.map_or(Duration::ZERO, |before| now.since(before));
        if deaf > ISOLATED_AFTER && !planted(Bug::UnfairLeader) {
            for heard in self.heard.values_mut() {
                *heard = heard.after(deaf);
            }
        }
        self.confirmed = Some(now);
    }

    /// Tracks exactly these. The timer of new ones starts now.
    pub fn reconcile(&mut self, live: &BTreeSet<K>, now: MonotonicTime) {
        self.heard.retain(|one, _| live.contains(one));
        for one in live {
            self.heard.entry(*one).or_insert(now);
        }
    }

    /// Resets the timer of one. Returns whether it is tracked.
    pub fn heard(&mut self, one: K, now: MonotonicTime) -> bool {
        let Some(heard) = self.heard.get_mut(&one) else { return false };
        *heard = now.max(*heard);
        true
    }

    /// The keys of all that have been silent for at least this long.
    pub fn silent(&self, at_least: Duration, now: MonotonicTime) -> impl Iterator<Item = K> {
        self.heard.iter().filter(move |(_, heard)| now.since(**heard) >= at_least).map(|(one, _)| *one)
    }
}

/// A session that is silent for longer than this is out of contact.
const CONTACT_GAP: Duration = IDLE_RENEW.saturating_add(Duration::from_secs(1));
/// How long a node in contact needs to report which deleted files it has open, after it has applied their
/// deletion. A report that was lost in a shorter gap has timed out by then.
const REACTION_TIME: Duration = Duration::from_secs(3);
const _: () = assert!(CONTACT_GAP.as_millis() + REACTION_TIME.as_millis() > CALL_TIMEOUT.as_millis());
// Idle nodes delay nothing.
const _: () = assert!(2 * IDLE_RENEW.as_millis() + REACTION_TIME.as_millis() < ORPHAN_GRACE.as_millis());

/// What a session has applied.
#[derive(Debug, Default)]
struct Progress {
    /// The session's renewals since it was last out of contact, as far as they are newer than
    /// [`REACTION_TIME`].
    recent: VecDeque<(MonotonicTime, u64)>,
    /// An index after applying which the session has stayed in contact for long enough.
    reacted: Option<u64>,
}

/// When a leader last heard from each session.
#[derive(Debug, Default)]
pub struct Sessions {
    silence: Silence<SessionId>,
    progress: BTreeMap<SessionId, Progress>,
    /// The sessions that are being closed, and cannot be renewed any more.
    closing: BTreeSet<SessionId>,
}

impl Sessions {
    pub fn confirmed(&mut self, now: MonotonicTime) {
        self.silence.confirmed(now);
    }

    /// Tracks the sessions that exist in the state. The timer of new ones starts now.
    pub fn reconcile(&mut self, live: &BTreeSet<SessionId>, now: MonotonicTime) {
        self.silence.reconcile(live, now);
        self.progress.retain(|session, _| live.contains(session));
        self.closing.retain(|session| live.contains(session));
    }

    /// Returns whether the session is alive; `None` if this leader does not know it.
    pub fn renew(&mut self, session: SessionId, now: MonotonicTime) -> Option<bool> {
        if self.closing.contains(&session) {
            return Some(false);
        }
        self.silence.heard(session, now).then_some(true)
    }

    /// A living session has applied this index.
    pub fn applied(&mut self, session: SessionId, index: u64, now: MonotonicTime) {
        let Progress { recent, reacted } = self.progress.entry(session).or_default();
        if recent.back().is_some_and(|(last, _)| now.since(*last) > CONTACT_GAP) {
            recent.clear();
        }
        while let Some((at, index)) = recent.front()
            && now.since(*at) >= REACTION_TIME
        {
            *reacted = Some(*index).max(*reacted);
            recent.pop_front();
        }
        // A node may renew much more often.
        if recent.back().is_none_or(|(last, _)| now.since(*last) >= LEASE_RENEW / 2) {
            recent.push_back((now, index));
        }
    }

    /// The index up to which a session had time to report which deleted files it has open.
    pub fn reacted(&self, session: SessionId) -> Option<u64> {
        self.progress.get(&session)?.reacted
    }

    /// Stops renewing a session, so that it expires. Returns whether that is news.
    pub fn dismiss(&mut self, session: SessionId) -> bool {
        self.closing.insert(session)
    }

    /// Returns sessions that have been silent for too long. They cannot be renewed any more.
    pub fn expire(&mut self, now: MonotonicTime) -> Vec<SessionId> {
        let silent: Vec<SessionId> = self.silence.silent(SESSION_LEASE, now).collect();
        self.closing.extend(&silent);
        silent
    }
}

/// Whether a node may still act for its session if its last successful renewal was sent at `asked`.
pub fn session_holds(asked: MonotonicTime, now: MonotonicTime) -> bool {
    now.since(asked) < shortened(SESSION_LEASE)
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn at(ms: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_millis(ms))
    }

    #[test]
    fn a_lease_is_used_only_after_catching_up_and_never_to_its_full_length() {
        let mut held = HeldLeases::default();
        held.granted(at(1_000), 7);
        assert_eq!(held.until(6, at(1_001)), None);
        assert!(held.any(at(1_001)));
        assert_eq!(held.until(7, at(1_002)), Some(at(1_792)));
        assert_eq!(held.until(7, at(1_792)), None);
        assert!(!held.any(at(1_792)));
    }

    #[test]
    fn a_renewal_that_is_ahead_does_not_take_the_old_lease_away() {
        let mut held = HeldLeases::default();
        held.granted(at(0), 5);
        assert!(held.until(5, at(1)).is_some());
        held.granted(at(200), 9);
        assert_eq!(held.until(5, at(300)), Some(at(792)));
        assert_eq!(held.until(9, at(300)), Some(at(992)));
        held.give_up();
        assert_eq!(held.until(9, at(301)), None);
    }

    #[test]
    fn a_write_waits_for_every_holder_or_the_end_of_its_lease() {
        let mut grants = Grants::new(at(0));
        assert!(grants.renew(A, 5, 5, at(10)));
        assert!(grants.renew(B, 5, 5, at(20)));
        assert_eq!(grants.blocked_until(5, at(30)), None);
        assert_eq!(grants.blocked_until(6, at(30)), Some(at(820)));
        grants.report(B, 6);
        assert_eq!(grants.blocked_until(6, at(30)), Some(at(810)));
        assert_eq!(grants.blocked_until(6, at(810)), None, "A's lease has run out");
        assert_eq!(grants.blocked_until(7, at(815)), Some(at(820)));
        grants.give_back(B);
        assert_eq!(grants.blocked_until(7, at(815)), None);
    }

    #[test]
    fn the_leaders_count_of_a_lease_ends_after_the_holders_even_with_drift() {
        // The holder sent its request at 0 on its clock, which is 1 % slow; the leader replied at once.
        let holder_until = MonotonicTime(Duration::ZERO).after(shortened(READ_LEASE));
        let real = holder_until.0.as_micros() * 1_010 / 1_000;
        assert!(real <= READ_LEASE.as_micros());
    }

    #[test]
    fn a_new_leader_grants_and_answers_nothing_until_old_leases_have_ended() {
        let mut grants = Grants::new(at(5_400));
        assert!(!grants.renew(A, 9, 9, at(5_100)));
        assert_eq!(grants.blocked_until(1, at(5_100)), Some(grants.quarantine()));
        assert!(grants.renew(A, 9, 9, grants.quarantine()));
    }

    #[test]
    fn no_lease_outlives_the_quarantine_of_the_next_leader() {
        let vote_lease = Duration::from_millis(750);
        // Last confirmed at 0; a lease granted as late as possible, on the slowest clock; the next leader
        // elected on the fastest.
        let lease_ends = lengthened(CONFIRMED_WITHIN) + lengthened(READ_LEASE);
        let free = shortened(vote_lease) + quarantine(vote_lease);
        assert!(lease_ends <= free, "{lease_ends:?} > {free:?}");
    }

    #[test]
    fn a_leader_that_hands_over_grants_nothing_more() {
        let mut grants = Grants::new(at(0));
        assert!(grants.renew(A, 5, 5, at(0)));
        grants.close();
        assert!(!grants.renew(A, 5, 5, at(200)));
        assert_eq!(grants.blocked_until(6, at(799)), Some(at(800)));
        assert_eq!(grants.blocked_until(6, at(800)), None);
    }

    #[test]
    fn settled_is_what_every_holder_and_the_leader_have_applied() {
        let mut grants = Grants::new(at(0));
        assert_eq!(grants.settled(4, at(0)), 4, "no lease holders");
        assert!(grants.renew(A, 5, 5, at(10)));
        assert!(grants.renew(B, 5, 5, at(20)));
        grants.report(A, 9);
        assert_eq!(grants.settled(9, at(30)), 5);
        grants.report(B, 7);
        assert_eq!(grants.settled(9, at(30)), 7);
        assert_eq!(grants.blocked_until(7, at(30)), None);
        assert!(grants.blocked_until(8, at(30)).is_some());
        grants.report(B, 12);
        assert_eq!(grants.settled(8, at(30)), 8, "the leader must have applied it too");
        assert_eq!(grants.settled(12, at(810)), 12, "A's lease has run out");
    }

    #[test]
    fn settled_stays_settled_when_a_node_comes_back_from_far_behind() {
        let mut grants = Grants::new(at(0));
        assert_eq!(grants.settled(50, at(0)), 50);
        assert!(!grants.renew(A, 3, 50, at(1)));
        assert!(grants.renew(A, 50, 60, at(2)), "takes effect once 60 is applied there");
        assert_eq!(grants.settled(60, at(3)), 50);
        assert!(grants.renew(B, 60, 60, at(3)));
        assert_eq!(grants.settled(60, at(4)), 50);
        grants.give_back(A);
        assert_eq!(grants.settled(60, at(5)), 60);
    }

    #[test]
    fn a_new_leader_settles_nothing_until_old_leases_have_ended() {
        let mut grants = Grants::new(at(400));
        assert_eq!(grants.settled(9, at(399)), 0);
        assert_eq!(grants.settled(9, at(400)), 9);
    }

    #[test]
    fn a_node_that_does_not_keep_up_loses_its_lease() {
        let mut grants = Grants::new(at(0));
        assert!(!grants.renew(A, 1, 100, at(0)), "must catch up first");
        assert!(grants.renew(A, 100, 150, at(200)));
        assert!(!grants.renew(A, 120, 300, at(400)), "did not reach 150");
        assert_eq!(grants.blocked_until(300, at(999)), Some(at(1_000)));
        assert_eq!(grants.blocked_until(300, at(1_000)), None);
        assert!(grants.renew(A, 150, 300, at(1_000)));
    }

    #[test]
    fn sessions_expire_when_silent_and_cannot_come_back() {
        let one = SessionId(1);
        let two = SessionId(2);
        let mut sessions = Sessions::default();
        assert_eq!(sessions.renew(one, at(0)), None);
        sessions.reconcile(&[one, two].into(), at(0));
        assert_eq!(sessions.renew(one, at(9_000)), Some(true));
        assert_eq!(sessions.expire(at(9_999)), []);
        assert_eq!(sessions.expire(at(10_000)), [two]);
        assert_eq!(sessions.renew(two, at(10_001)), Some(false));
        sessions.reconcile(&[one].into(), at(10_002));
        assert_eq!(sessions.renew(two, at(10_003)), None);
    }

    #[test]
    fn a_session_needs_time_to_catch_up_after_a_silence() {
        let session = SessionId(1);
        let mut sessions = Sessions::default();
        sessions.reconcile(&[session].into(), at(0));
        assert_eq!(sessions.reacted(session), None, "a new leader has not heard of it");
        let renewals = [(1_000, 5, None), (3_000, 6, None), (5_000, 7, Some(5)), (7_000, 8, Some(6))];
        let after_a_silence = [(13_000, 9, Some(6)), (15_000, 9, Some(6)), (17_000, 9, Some(9))];
        for (ms, applied, expected) in renewals.into_iter().chain(after_a_silence) {
            sessions.applied(session, applied, at(ms));
            assert_eq!(sessions.reacted(session), expected, "at {ms}");
        }
    }

    #[test]
    fn a_node_fences_itself_before_its_leader_gives_up_on_it() {
        assert!(session_holds(at(0), at(9_899)));
        assert!(!session_holds(at(0), at(9_900)));
    }
}
