//! The locks that only this node knows about: plain data behind one mutex, which never waits.

use super::local_log::LocalLockLog;
use super::transit::Transit;
use crate::state::lock_rules::{Queue, Verdict, normal, same_owner};
use hfcache_base::meta::{Lock, LockHolder, LockKind};
use hfcache_base::seam::MonotonicTime;
use hfcache_base::{InodeId, Kind, SessionId};
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// Most inodes delegated to this node. Beyond that, the least recently used are returned.
pub(crate) const DELEGATIONS_MAX: usize = 4_096;
/// How many to return at a time.
const RETURN_BATCH: usize = 64;

/// The outcome of a waiting request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockOutcome {
    Granted,
    /// Unknown: try again.
    Retry,
    Fenced,
}

#[derive(Default)]
pub(crate) struct Entry {
    pub queue: Queue,
    /// Being recalled: grants no new locks, but unlocks are still local.
    pub recalled: bool,
    /// The time until which a recall has no effect as long as locks are taken.
    pub turn: MonotonicTime,
    /// No lock may be reported before this index is settled; 0 once it is.
    pub since: u64,
    /// Being returned, under this number. Nothing is decided locally until that is applied.
    pub returning: Option<u64>,
    /// Changes whenever a lock is requested.
    pub used: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    Local,
    /// Proposed, without a reply yet.
    Proposed,
    /// In the replicated queue.
    State,
}

pub(crate) struct Request {
    pub ino: InodeId,
    pub lock: Lock,
    pub place: Place,
    tell: oneshot::Sender<LockOutcome>,
}

pub(crate) enum Attempt {
    Granted,
    Conflict,
    Refused(Kind),
    /// Queued here.
    Waits(u64, oneshot::Receiver<LockOutcome>),
    /// Something is in progress: retry when the table changes.
    Busy,
    /// The replicated state decides.
    Ask,
}

#[derive(Default)]
pub(crate) struct LockTable {
    pub session: Option<SessionId>,
    pub entries: BTreeMap<InodeId, Entry>,
    pub requests: BTreeMap<u64, Request>,
    /// Cancelled requests that are being undone. The owner's next request has to wait for that.
    pub undoing: BTreeMap<u64, (InodeId, LockKind, u64)>,
    pub transit: Transit,
    pub handover: LocalLockLog,
    next: u64,
}

impl LockTable {
    pub fn new(handover: LocalLockLog) -> Self {
        Self { handover, ..Self::default() }
    }

    pub fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// Clears the table.
    pub fn reset(&mut self, session: Option<SessionId>) {
        self.session = session;
        self.entries.clear();
        self.transit.reset();
        for (_, request) in std::mem::take(&mut self.requests) {
            let _ = request.tell.send(LockOutcome::Fenced);
        }
    }

    /// Records the locks of an inode that are only known here, for the next process. Call this after they may
    /// have changed.
    pub fn note(&self, ino: InodeId) {
        let held = self.entries.get(&ino).map(|entry| &entry.queue.held);
        self.handover.note(ino, held, self.transit.early.get(&ino));
    }

    pub fn is_undoing(&self, ino: InodeId, lock: &Lock) -> bool {
        self.undoing.values().any(|u| *u == (ino, lock.kind, lock.owner))
    }

    /// Tries to take a lock without leaving this node.
    pub fn attempt(&mut self, ino: InodeId, lock: Lock, wait: bool) -> Attempt {
        let Some(session) = self.session else { return Attempt::Refused(Kind::Fenced) };
        let lock = match normal(lock) {
            Ok(lock) => lock,
            Err(kind) => return Attempt::Refused(kind),
        };
        if self.is_undoing(ino, &lock)
            || self.transit.is_early(ino, lock.kind, lock.owner)
            || self.transit.is_leaving(ino, &lock)
        {
            return Attempt::Busy;
        }
        let used = self.number();
        let Some(entry) = self.entries.get_mut(&ino) else {
            let taken = self.transit.any_early(ino) && lock.kind == LockKind::Flock && !wait;
            return if taken { Attempt::Conflict } else { Attempt::Ask };
        };
        if entry.recalled || entry.returning.is_some() {
            return Attempt::Busy;
        }
        entry.used = used;
        let ask = LockHolder { session, lock };
        let mut granted = Vec::new();
        let verdict = entry.queue.ask(ask, wait, &mut granted);
        self.note(ino);
        self.grant(ino, &granted);
        match verdict {
            Ok(Verdict::Granted) => Attempt::Granted,
            Ok(Verdict::Conflict(_)) => Attempt::Conflict,
            Ok(Verdict::Queued(_)) => {
                let (id, outcome) = self.register(ino, lock, Place::Local);
                Attempt::Waits(id, outcome)
            }
            Err(kind) => Attempt::Refused(kind),
        }
    }

    pub fn register(
        &mut self,
        ino: InodeId,
        lock: Lock,
        place: Place,
    ) -> (u64, oneshot::Receiver<LockOutcome>) {
        let id = self.number();
        let (tell, outcome) = oneshot::channel();
        self.requests.insert(id, Request { ino, lock, place, tell });
        (id, outcome)
    }

    /// Notifies waiters of a local queue that their locks are granted.
    fn grant(&mut self, ino: InodeId, granted: &[LockHolder]) {
        for holder in granted {
            self.notify_first(ino, &holder.lock, |place| place == Place::Local, LockOutcome::Granted);
        }
    }

    /// Notifies the oldest request for exactly this lock; `false` if there is none.
    fn notify_first(
        &mut self,
        ino: InodeId,
        lock: &Lock,
        at: impl Fn(Place) -> bool,
        outcome: LockOutcome,
    ) -> bool {
        let mut of_inode = self.requests.iter();
        let found = of_inode.find(|(_, r)| r.ino == ino && r.lock == *lock && at(r.place)).map(|(id, _)| *id);
        found.is_some_and(|id| self.notify(id, outcome))
    }

    /// Notifies a request to the state for exactly this lock; `false` if there is none.
    pub fn notify_granted(&mut self, ino: InodeId, lock: &Lock, outcome: LockOutcome) -> bool {
        self.notify_first(ino, lock, |place| place == Place::State, outcome)
            || self.notify_first(ino, lock, |place| place == Place::Proposed, outcome)
    }

    pub fn notify(&mut self, id: u64, outcome: LockOutcome) -> bool {
        // If the receiver is gone, its task notices that the request is gone and undoes it.
        self.requests.remove(&id).map(|r| r.tell.send(outcome)).is_some()
    }

    /// Releases a range under a delegation. `None` if the state decides or something is in progress.
    pub fn unlock(&mut self, ino: InodeId, lock: Lock) -> Option<Result<(), Kind>> {
        let Some(session) = self.session else { return Some(Ok(())) };
        let lock = match normal(lock) {
            Ok(lock) => lock,
            Err(kind) => return Some(Err(kind)),
        };
        if self.is_undoing(ino, &lock) {
            return None;
        }
        let entry = self.entries.get_mut(&ino).filter(|e| e.returning.is_none())?;
        let mut granted = Vec::new();
        entry.queue.unlock(&LockHolder { session, lock }, &mut granted);
        self.note(ino);
        self.grant(ino, &granted);
        Some(Ok(()))
    }

    /// Removes a request from a local queue; `false` if it already got a reply.
    pub fn withdraw(&mut self, id: u64) -> bool {
        let Some(request) = self.requests.remove(&id) else { return false };
        if let (Some(session), Some(entry)) = (self.session, self.entries.get_mut(&request.ino)) {
            let mut granted = Vec::new();
            entry.queue.withdraw(&LockHolder { session, lock: request.lock }, &mut granted);
            self.note(request.ino);
            self.grant(request.ino, &granted);
        }
        true
    }

    /// Adds an inode that is now delegated to this node.
    pub fn adopt(&mut self, ino: InodeId) -> &mut Entry {
        let used = self.number();
        self.entries.entry(ino).or_insert(Entry { used, ..Entry::default() })
    }

    /// Closes a delegated inode and returns its held locks; `None` if it is already closed.
    pub fn start_return(&mut self, ino: InodeId) -> Option<(u64, Vec<Lock>)> {
        let number = self.number();
        let entry = self.entries.get_mut(&ino).filter(|e| e.returning.is_none())?;
        entry.returning = Some(number);
        entry.queue.waiting.clear();
        let held = entry.queue.held.iter().map(|h| h.lock).collect();
        self.retry_local(ino);
        Some((number, held))
    }

    /// Removes an inode that is no longer delegated to this node.
    pub fn forget(&mut self, ino: InodeId) {
        self.entries.remove(&ino);
        self.note(ino);
        self.retry_local(ino);
    }

    fn retry_local(&mut self, ino: InodeId) {
        let local = |r: &Request| r.ino == ino && r.place == Place::Local;
        let ids: Vec<u64> = self.requests.iter().filter(|(_, r)| local(r)).map(|(id, _)| *id).collect();
        for id in ids {
            self.notify(id, LockOutcome::Retry);
        }
    }

    /// Delegations to return because there are too many: unused ones, oldest first.
    pub fn surplus(&self) -> Vec<InodeId> {
        if self.entries.len() <= DELEGATIONS_MAX {
            return Vec::new();
        }
        let idle =
            self.entries.iter().filter(|(_, e)| e.queue.is_empty() && !e.recalled && e.returning.is_none());
        let mut idle: Vec<(u64, InodeId)> = idle.map(|(ino, e)| (e.used, *ino)).collect();
        idle.sort_unstable();
        idle.into_iter().take(RETURN_BATCH).map(|(_, ino)| ino).collect()
    }

    /// Requests of this owner waiting in the state that overlap this range; `true` if the range is identical.
    pub fn waits_in(&self, ino: InodeId, lock: &Lock) -> Vec<(u64, bool)> {
        let me = LockHolder { session: SessionId(0), lock: *lock };
        let mine = self.requests.iter().filter(|(_, r)| {
            let other = LockHolder { session: SessionId(0), lock: r.lock };
            r.ino == ino && r.place == Place::State && same_owner(&me, &other)
        });
        let mine = mine.filter(|(_, r)| r.lock.start <= lock.end && lock.start <= r.lock.end);
        mine.map(|(id, r)| (*id, (r.lock.start, r.lock.end) == (lock.start, lock.end))).collect()
    }

    /// The oldest request waiting in the replicated queue.
    pub fn oldest_wait(&self, ino: InodeId) -> Option<u64> {
        self.requests.iter().find(|(_, r)| r.ino == ino && r.place == Place::State).map(|(id, _)| *id)
    }

    /// Whether this owner has a pending request to the state.
    pub fn asks(&self, ino: InodeId, kind: LockKind, owner: u64) -> bool {
        self.requests.values().any(|r| (r.ino, r.lock.kind, r.lock.owner) == (ino, kind, owner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_delegations_go_back_oldest_first() {
        let mut table = LockTable { session: Some(SessionId(1)), ..LockTable::default() };
        for n in 1..=DELEGATIONS_MAX as u64 {
            table.adopt(InodeId(n));
        }
        assert!(table.surplus().is_empty());
        let lock = Lock { kind: LockKind::Flock, owner: 1, exclusive: true, start: 0, end: u64::MAX, pid: 1 };
        // One is held, one was just used.
        assert!(matches!(table.attempt(InodeId(1), lock, false), Attempt::Granted));
        assert!(matches!(table.attempt(InodeId(2), lock, false), Attempt::Granted));
        assert_eq!(table.unlock(InodeId(2), lock), Some(Ok(())));
        table.adopt(InodeId(99_999));
        let surplus = table.surplus();
        assert_eq!(surplus.first(), Some(&InodeId(3)));
        assert_eq!(surplus.len(), RETURN_BATCH);
    }
}
