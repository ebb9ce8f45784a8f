//! The lock rules of one inode: pure data, independent of the store. Nodes decide delegated locks with the
//! same [`Queue`].
//!
//! The locks of an inode are in one of two modes. **Delegated**: one session decides alone, in memory, and
//! the state only knows which. **Recorded**: `held` and `waiting` are in the state. A request from another
//! session recalls the delegation and waits until it is returned along with the held locks. An inode is only
//! delegated while nobody else holds or waits for a lock, so nodes in contention keep using records.
//!
//! Waiters are served in order. A request cannot overtake a waiter it conflicts with, unless that waiter is
//! itself waiting for the requester: then neither could ever proceed.

use hfcache_base::limits::CALL_HEAD_MAX;
use hfcache_base::meta::{Lock, LockHolder, LockKind, LockReply};
use hfcache_base::planted::{Bug, planted};
use hfcache_base::{Kind, SessionId, versioned};
use serde::{Deserialize, Serialize};

/// Most locks, and most waiters, of one inode. Requests beyond that fail with [`Kind::NoSpace`].
pub const LOCKS_MAX: usize = 4_096;
const _: () = assert!(LOCKS_MAX * 64 < CALL_HEAD_MAX);

/// Normalizes the range of a request: `flock` always covers the whole file. [`Kind::Invalid`] if the range
/// ends before it starts.
pub fn normal(lock: Lock) -> Result<Lock, Kind> {
    match lock.kind {
        LockKind::Flock => Ok(Lock { start: 0, end: u64::MAX, ..lock }),
        LockKind::Posix if lock.start <= lock.end => Ok(lock),
        LockKind::Posix => Err(Kind::Invalid),
    }
}

/// Whether two locks are of the same kind and overlap.
pub fn overlap(a: &Lock, b: &Lock) -> bool {
    a.kind == b.kind && a.start <= b.end && b.start <= a.end
}

pub fn same_owner(a: &LockHolder, b: &LockHolder) -> bool {
    a.session == b.session && a.lock.kind == b.lock.kind && a.lock.owner == b.lock.owner
}

/// Whether `a` and `b` cannot both be held.
pub fn conflict(a: &LockHolder, b: &LockHolder) -> bool {
    !same_owner(a, b) && overlap(&a.lock, &b.lock) && (a.lock.exclusive || b.lock.exclusive)
}

/// The held locks, sorted. Locks of one owner never overlap, and adjacent ones are merged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct HeldLocks(Vec<LockHolder>);

impl HeldLocks {
    pub fn iter(&self) -> impl Iterator<Item = &LockHolder> {
        self.0.iter()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// The first lock that conflicts with a request.
    pub fn conflict(&self, ask: &LockHolder) -> Option<LockHolder> {
        self.0.iter().find(|held| conflict(held, ask) && !planted(Bug::SharedLock)).copied()
    }

    pub fn holds(&self, session: SessionId, kind: LockKind, owner: u64) -> bool {
        self.0.iter().any(|h| h.session == session && h.lock.kind == kind && h.lock.owner == owner)
    }

    /// Adds a lock, replacing what its owner held in this range.
    pub fn set(&mut self, mut new: LockHolder) {
        self.clear(&new);
        self.0.retain(|old| {
            let touches = old.lock.end.checked_add(1) == Some(new.lock.start)
                || new.lock.end.checked_add(1) == Some(old.lock.start);
            let joins = touches && same_owner(old, &new) && old.lock.exclusive == new.lock.exclusive;
            if joins {
                new.lock.start = new.lock.start.min(old.lock.start);
                new.lock.end = new.lock.end.max(old.lock.end);
            }
            !joins
        });
        self.insert(new);
    }

    /// Removes a range from an owner's locks, splitting them if necessary.
    pub fn clear(&mut self, range: &LockHolder) {
        let mut rest = Vec::new();
        self.0.retain(|old| {
            if !same_owner(old, range) || !overlap(&old.lock, &range.lock) {
                return true;
            }
            if old.lock.start < range.lock.start {
                rest.push(LockHolder { lock: Lock { end: range.lock.start - 1, ..old.lock }, ..*old });
            }
            if old.lock.end > range.lock.end {
                rest.push(LockHolder { lock: Lock { start: range.lock.end + 1, ..old.lock }, ..*old });
            }
            false
        });
        for part in rest {
            self.insert(part);
        }
    }

    pub fn drop_session(&mut self, session: SessionId) {
        self.0.retain(|h| h.session != session);
    }

    fn insert(&mut self, new: LockHolder) {
        let order = |h: &LockHolder| (h.lock.kind, h.lock.start, h.session, h.lock.owner);
        let at = self.0.partition_point(|h| order(h) < order(&new));
        self.0.insert(at, new);
    }
}

/// Held locks and waiters. Used by both the replicated state and a node's own table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queue {
    pub held: HeldLocks,
    /// The waiters, in order of arrival.
    pub waiting: Vec<LockHolder>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Granted,
    /// Conflicts with this lock; the request does not wait.
    Conflict(LockHolder),
    /// Conflicts with this lock; the request waits.
    Queued(LockHolder),
}

impl Queue {
    pub fn is_empty(&self) -> bool {
        self.held.is_empty() && self.waiting.is_empty()
    }

    /// The lock or waiter that blocks a new request.
    pub fn blocker(&self, ask: &LockHolder) -> Option<LockHolder> {
        self.blocker_behind(ask, self.waiting.len())
    }

    /// Same for the waiter at position `place`.
    fn blocker_behind(&self, ask: &LockHolder, place: usize) -> Option<LockHolder> {
        self.held.conflict(ask).or_else(|| {
            let mut ahead = self.waiting.iter().take(place);
            ahead.find(|w| conflict(w, ask) && !self.waits_for(w, ask)).copied()
        })
    }

    /// Whether `waiter` can only proceed after the owner of `me` releases something.
    fn waits_for(&self, waiter: &LockHolder, me: &LockHolder) -> bool {
        if !self.held.holds(me.session, me.lock.kind, me.lock.owner) {
            return false;
        }
        let mut seen: Vec<LockHolder> = Vec::new();
        let mut open = vec![*waiter];
        while let Some(w) = open.pop() {
            for held in self.held.iter().filter(|h| conflict(h, &w)) {
                if same_owner(held, me) {
                    return true;
                }
                if !seen.iter().any(|s| same_owner(s, held)) {
                    seen.push(*held);
                    open.extend(self.waiting.iter().filter(|next| same_owner(next, held)));
                }
            }
        }
        false
    }

    fn deadlocks(&self, ask: &LockHolder) -> bool {
        let mut in_the_way = self.held.iter().filter(|h| conflict(h, ask));
        in_the_way.any(|h| self.waiting.iter().any(|w| same_owner(w, h) && self.waits_for(w, ask)))
    }

    /// Requests a lock. Adds waiters that can proceed as a result to `granted`. Fails without any change:
    /// [`Kind::Deadlock`] if it would wait for itself, [`Kind::NoSpace`] beyond [`LOCKS_MAX`].
    pub fn ask(
        &mut self,
        ask: LockHolder,
        wait: bool,
        granted: &mut Vec<LockHolder>,
    ) -> Result<Verdict, Kind> {
        if self.held.len().max(self.waiting.len()) >= LOCKS_MAX {
            return Err(Kind::NoSpace);
        }
        let Some(holder) = self.blocker(&ask) else {
            self.held.set(ask);
            // This may have replaced a stronger lock.
            self.serve(granted);
            return Ok(Verdict::Granted);
        };
        match ask.lock.kind {
            LockKind::Posix if wait && self.deadlocks(&ask) => return Err(Kind::Deadlock),
            LockKind::Posix => {}
            // flock(2): a conversion first releases the old lock, even if it does not get the new one.
            LockKind::Flock => {
                self.held.clear(&ask);
                self.serve(granted);
            }
        }
        // It may now conflict with a waiter that was just granted its lock.
        let holder = self.blocker(&ask).unwrap_or(holder);
        if !wait {
            return Ok(Verdict::Conflict(holder));
        }
        self.waiting.push(ask);
        Ok(Verdict::Queued(holder))
    }

    /// Removes a waiter.
    pub fn withdraw(&mut self, waiter: &LockHolder, granted: &mut Vec<LockHolder>) {
        if let Some(at) = self.waiting.iter().position(|w| w == waiter) {
            self.waiting.remove(at);
            self.serve(granted);
        }
    }

    pub fn unlock(&mut self, range: &LockHolder, granted: &mut Vec<LockHolder>) {
        self.held.clear(range);
        self.serve(granted);
    }

    /// Grants everything possible, in order.
    fn serve(&mut self, granted: &mut Vec<LockHolder>) {
        let mut place = 0;
        while let Some(ask) = self.waiting.get(place).copied() {
            if self.held.len() < LOCKS_MAX && self.blocker_behind(&ask, place).is_none() {
                self.waiting.remove(place);
                self.held.set(ask);
                granted.push(ask);
                // A grant can replace a stronger lock of the same owner, which may unblock earlier waiters.
                place = 0;
            } else {
                place += 1;
            }
        }
    }
}

/// Something to report to sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Recall(SessionId),
    /// A lock was granted; as a delegation if `true` (then also to requests that do not wait).
    Granted(LockHolder, bool),
    /// The delegation was returned.
    Returned,
}

versioned!(3: LockRecord);

/// The locks of one inode in the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRecord {
    /// The session that decides alone. Then `queue.held` is empty.
    pub delegated: Option<SessionId>,
    pub recalled: bool,
    pub queue: Queue,
}

impl LockRecord {
    pub fn is_empty(&self) -> bool {
        self.delegated.is_none() && self.queue.is_empty()
    }

    /// All sessions with locks, waiters or the delegation.
    pub fn sessions(&self) -> std::collections::BTreeSet<SessionId> {
        let holders = self.queue.held.iter().chain(&self.queue.waiting).map(|h| h.session);
        holders.chain(self.delegated).collect()
    }

    /// The only holder and the first waiter, if that waiter is certain to get the lock next and nobody can
    /// tell which of the two holds it: both locks must be exclusive `flock`s.
    pub fn hand_over(&self) -> Option<(LockHolder, LockHolder)> {
        let whole = |h: &&LockHolder| h.lock.kind == LockKind::Flock && h.lock.exclusive;
        let next = self.queue.waiting.first().filter(whole)?;
        let mut held = self.queue.held.iter();
        let holder = held.next().filter(whole).filter(|h| !same_owner(h, next))?;
        (self.delegated.is_none() && held.next().is_none()).then_some((*holder, *next))
    }

    /// Requests a lock. Fails like [`Queue::ask`].
    pub fn request(
        &mut self,
        ask: LockHolder,
        wait: bool,
        events: &mut Vec<Event>,
    ) -> Result<LockReply, Kind> {
        if let Some(session) = self.delegated {
            if session == ask.session && !self.recalled {
                return Ok(LockReply::Delegated);
            }
            if wait && self.queue.waiting.len() >= LOCKS_MAX {
                return Err(Kind::NoSpace);
            }
            if !self.recalled {
                self.recalled = true;
                events.push(Event::Recall(session));
            }
            if !wait {
                return Ok(LockReply::Recalling);
            }
            self.queue.waiting.push(ask);
            // Only that session knows the conflicting lock.
            return Ok(LockReply::Queued(LockHolder { session, lock: ask.lock }));
        }
        if self.queue.is_empty() {
            // Also reported as an event, so that the session sees delegations, recalls and returns in order.
            self.delegated = Some(ask.session);
            events.push(Event::Granted(ask, true));
            return Ok(LockReply::Delegated);
        }
        let mut granted = Vec::new();
        let verdict = self.queue.ask(ask, wait, &mut granted)?;
        recorded(granted, events);
        Ok(match verdict {
            Verdict::Granted => LockReply::Granted,
            Verdict::Conflict(holder) => LockReply::Conflict(holder),
            Verdict::Queued(holder) => LockReply::Queued(holder),
        })
    }

    /// Releases a range and cancels waiters in it. If the range is exactly that of a waiter, only that wait
    /// is cancelled, so that an interrupted lock upgrade keeps the old lock.
    pub fn release(&mut self, range: LockHolder, events: &mut Vec<Event>) {
        let mut withdrawn = false;
        self.queue.waiting.retain(|w| {
            let gone = same_owner(w, &range) && overlap(&w.lock, &range.lock);
            withdrawn |= gone && (w.lock.start, w.lock.end) == (range.lock.start, range.lock.end);
            !gone
        });
        if !withdrawn {
            self.queue.held.clear(&range);
        }
        self.serve(events);
    }

    /// Returns a delegation along with its held locks. Does nothing if the session does not have it (any
    /// more). [`Kind::Invalid`] for conflicting locks; [`Kind::NoSpace`] beyond [`LOCKS_MAX`].
    pub fn give_back(
        &mut self,
        session: SessionId,
        held: &[Lock],
        events: &mut Vec<Event>,
    ) -> Result<(), Kind> {
        if self.delegated != Some(session) {
            return Ok(());
        }
        if held.len() > LOCKS_MAX {
            return Err(Kind::NoSpace);
        }
        let mut records = HeldLocks::default();
        for lock in held {
            let holder = LockHolder { session, lock: normal(*lock)? };
            if records.conflict(&holder).is_some() {
                return Err(Kind::Invalid);
            }
            records.set(holder);
        }
        self.queue.held = records;
        self.returned(events);
        Ok(())
    }

    /// Removes everything of a closed session.
    pub fn close(&mut self, session: SessionId, events: &mut Vec<Event>) {
        self.queue.held.drop_session(session);
        self.queue.waiting.retain(|w| w.session != session);
        if self.delegated == Some(session) {
            self.returned(events);
        } else {
            self.serve(events);
        }
    }

    fn returned(&mut self, events: &mut Vec<Event>) {
        self.delegated = None;
        self.recalled = false;
        events.push(Event::Returned);
        self.serve(events);
    }

    /// Grants everything possible. A single remaining waiter gets a delegation if nothing is held.
    fn serve(&mut self, events: &mut Vec<Event>) {
        if self.delegated.is_some() {
            return;
        }
        if let ([only], true) = (self.queue.waiting.as_slice(), self.queue.held.is_empty()) {
            events.push(Event::Granted(*only, true));
            self.delegated = Some(only.session);
            self.queue.waiting.clear();
            return;
        }
        let mut granted = Vec::new();
        self.queue.serve(&mut granted);
        recorded(granted, events);
    }
}

fn recorded(granted: Vec<LockHolder>, events: &mut Vec<Event>) {
    events.extend(granted.into_iter().map(|holder| Event::Granted(holder, false)));
}
