//! This node's lock table. Locks of inodes delegated to its session are decided here, in memory; all others
//! go through Raft.
//!
//! # Wiring
//!
//! The consensus code creates one [`LocalLocks`], forwards the lock methods of
//! [`Meta`](hfcache_base::seam::Meta) to the methods of the same name, and calls
//!
//! - [`LocalLocks::set_session`] when the node's session was opened, and with `None` as soon as the node
//!   fences itself;
//! - [`LocalLocks::on_applied`] with every applied batch, in order, after the new state is readable through
//!   [`Replica::locks`] and **before** any [`Propose::propose`] of that batch returns;
//! - [`LocalLocks::on_replaced`] after a snapshot replaced the state.
//!
//! None of these may be called while holding a mutex that [`Replica::locks`] needs.
//!
//! # Races
//!
//! - *A grant arrives before the reply to its request*: requests are registered before they are proposed.
//! - *A recall arrives before the reply that mentions the delegation*: delegations are only learned from
//!   changes, which arrive in order, never from replies.
//! - *A request is cancelled while it is granted*: each request that has to wait has its own task. The task
//!   outlives the caller, learns the outcome and undoes it. Until then the owner's next request waits.
//! - *The session is lost*: the table is cleared and every waiter gets [`Kind::Fenced`].

mod hand_over;
mod local_log;
mod request;
mod table;
mod transit;

pub use hand_over::Neighbours;
pub(crate) use local_log::LocalLockRecord;

use crate::state::LockRecord;
use crate::state::lock_rules::normal;
use async_trait::async_trait;
use hfcache_base::meta::{Applied, Change, Lock, LockHolder, LockKind, Op, Reply};
use hfcache_base::seam::{Clock, MonotonicTime, Unlocked};
use hfcache_base::{Error, HandoverLog, InodeId, Kind, Result, SessionId};
use local_log::LocalLockLog;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use table::{Attempt, LockOutcome, LockTable, Place};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};

/// How long a recalled delegation with held locks waits for them to be released. If nothing is held, the next
/// session can get the delegation instead of individual lock records.
const RECALL_GRACE: Duration = Duration::from_millis(2);
/// When several nodes compete for a lock, each takes it many times in a row instead of passing it on after
/// every single use: it may keep the delegation for so long, several times as long as it takes to pass it on.
const TURN: Duration = Duration::from_millis(20);
/// A turn ends early if nothing is held and nobody has taken a lock for this long.
const PAUSE: Duration = Duration::from_millis(1);
/// How long a non-blocking request waits for another session to return its delegation. If it takes longer,
/// that node is in trouble, and its locks count as held until its session ends.
const RECALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay between attempts to return a delegation while Raft is unavailable.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Lock owner of requests that only recall a delegation. The kernel's lock owners are hashed pointers; in
/// case of a collision, a lock test misses one lock.
const PROBE: u64 = u64::MAX;

#[async_trait]
pub trait Propose: Send + Sync + 'static {
    /// Proposes an operation of this node's session, waits until it is applied here, and returns its reply.
    /// Must retry *the same command* (session and sequence) until there is a reply or the session is lost:
    /// otherwise a lock operation with unknown outcome could take effect later, when it no longer applies.
    async fn propose(&self, op: Op) -> Result<Reply>;
}

/// This node's copy of the replicated state.
#[async_trait]
pub trait Replica: Send + Sync + 'static {
    /// The locks of an inode, as applied here.
    fn locks(&self, ino: InodeId) -> Result<LockRecord>;
    /// Whether this node holds a read lease, so that its state is up to date.
    fn leased(&self) -> bool;
    /// Waits until every operation that had finished anywhere before this call is applied here.
    async fn catch_up(&self) -> Result<()>;
    /// Waits until the session was renewed a moment ago, so that its locks last for nearly a whole session
    /// lease. [`Kind::Fenced`].
    async fn renewed(&self) -> Result<()> {
        Ok(())
    }
    /// The newest index applied here that is not known to be settled; 0 if there is none. See
    /// [`hfcache_base::seam::Meta::settled`].
    fn newest(&self) -> u64 {
        0
    }
    fn is_settled(&self, _index: u64) -> bool {
        true
    }
    async fn settled(&self, _index: u64) -> Result<()> {
        Ok(())
    }
}

/// Cheap to clone.
#[derive(Clone)]
pub struct LocalLocks(Arc<Inner>);

struct Inner {
    propose: Arc<dyn Propose>,
    replica: Arc<dyn Replica>,
    neighbours: Arc<dyn Neighbours>,
    clock: Arc<dyn Clock>,
    runtime: Handle,
    table: Mutex<LockTable>,
    /// Signalled when the table or a delegation in the state changes.
    changed: Notify,
    /// How often the state was replaced.
    replacements: AtomicU64,
}

impl LocalLocks {
    /// Starts without a session. Background tasks run on `runtime`.
    pub fn new(
        propose: Arc<dyn Propose>,
        replica: Arc<dyn Replica>,
        neighbours: Arc<dyn Neighbours>,
        clock: Arc<dyn Clock>,
        runtime: Handle,
        handover: Arc<HandoverLog>,
    ) -> Self {
        let table = LockTable::new(LocalLockLog::new(handover));
        let table = Mutex::new(table);
        let changed = Notify::new();
        let replacements = AtomicU64::new(0);
        Self(Arc::new(Inner { propose, replica, neighbours, clock, runtime, table, changed, replacements }))
    }

    /// Sets this node's session. Clears the table if it changed.
    pub fn set_session(&self, session: Option<SessionId>) {
        let mut table = self.0.table.lock();
        if table.session != session {
            table.reset(session);
            drop(table);
            self.0.changed.notify_waiters();
        }
    }

    /// Continues the session of the last process, with its locks. `known`: what the state knows about them.
    /// The kernel repeats the requests that waited there.
    pub async fn resume(&self, session: SessionId, known: Vec<(InodeId, LockRecord)>) -> Result<()> {
        let early = {
            let mut table = self.0.table.lock();
            let found = table.handover.all()?;
            table.reset(Some(session));
            // Also those without a lock: nobody else hears that they were recalled before the last process
            // ended.
            for (ino, _) in known.iter().filter(|(_, record)| record.delegated == Some(session)) {
                table.adopt(*ino);
            }
            for (ino, LocalLockRecord { held, early }) in found {
                held.into_iter().for_each(|lock| {
                    table.adopt(ino).queue.held.set(LockHolder { session, lock });
                });
                table.transit.early.extend(early.map(|lock| (ino, lock)));
            }
            table.transit.early.clone()
        };
        self.0.reconcile();
        for (ino, record) in known {
            for waiting in record.queue.waiting.iter().filter(|waiting| waiting.session == session) {
                if early.get(&ino) != Some(&waiting.lock) {
                    self.0.give_up(ino, waiting.lock).await?;
                }
            }
        }
        Ok(())
    }

    /// See [`hfcache_base::seam::FileLocks::lock_local`]. In memory only. `Some(Err(WouldBlock))` is a
    /// conflict between processes of this node; to wait for the lock, continue with [`LocalLocks::lock`].
    pub fn lock_local(&self, ino: InodeId, lock: Lock) -> Option<Result<()>> {
        if !self.0.replica.leased() {
            return None;
        }
        let mut table = self.0.table.lock();
        if let Some(entry) = table.entries.get_mut(&ino).filter(|e| e.since > 0) {
            if !self.0.replica.is_settled(entry.since) {
                // Other nodes may not know about the delegation yet.
                return None;
            }
            entry.since = 0;
            // Only now can this node take locks by itself.
            entry.turn = self.0.clock.now().after(TURN);
        }
        match table.attempt(ino, lock, false) {
            Attempt::Granted => Some(Ok(())),
            Attempt::Conflict => Some(Err(Kind::WouldBlock.into())),
            Attempt::Refused(kind) => Some(Err(kind.into())),
            Attempt::Waits(..) | Attempt::Busy | Attempt::Ask => None,
        }
    }

    /// See [`hfcache_base::seam::FileLocks::lock`]. [`Kind::WouldBlock`] on a conflict without `wait`;
    /// [`Kind::Deadlock`].
    pub async fn lock(&self, ino: InodeId, lock: Lock, wait: bool) -> Result<()> {
        let lock = normal(lock)?;
        if !self.0.replica.leased() {
            // A node that is cut off would soon lose the lock without noticing.
            self.0.replica.catch_up().await?;
        }
        match self.lock_local(ino, lock) {
            Some(Err(e)) if wait && e.kind() == Kind::WouldBlock => {}
            Some(done) => return done,
            None => {}
        }
        let (answer, outcome) = oneshot::channel();
        let id = self.0.table.lock().number();
        let asked = Pending { inner: self.0.clone(), id, ino, lock, outcome: Some(outcome) };
        let inner = self.0.clone();
        self.0.runtime.spawn(async move { inner.drive(id, ino, lock, wait, answer).await });
        asked.answer().await
    }

    /// See [`hfcache_base::seam::FileLocks::unlock_local`]. Returns `Here` if there was nothing to release,
    /// too.
    pub fn unlock_local(&self, ino: InodeId, lock: Lock) -> Unlocked {
        // `unlock` will report the error.
        normal(lock).and_then(|lock| self.0.unlock_here(ino, lock)).unwrap_or(Unlocked::Ask)
    }

    /// See [`hfcache_base::seam::FileLocks::unlock`]. Continues even if the caller drops the future.
    pub async fn unlock(&self, ino: InodeId, lock: Lock) -> Result<()> {
        let lock = normal(lock)?;
        if self.0.unlock_here(ino, lock)? == Unlocked::Here {
            return Ok(());
        }
        let inner = self.0.clone();
        let task = self.0.runtime.spawn(async move { inner.unlock(ino, lock, false).await });
        task.await.map_err(|e| Error::new(Kind::Canceled, "unlock").with_source(e))?
    }

    /// Handles a request of another node that waits for a lock of this node's session. Returns `true` once
    /// the lock is released, `false` if this node cannot tell.
    pub async fn until_given_up(&self, ino: InodeId, holder: LockHolder) -> bool {
        self.0.until_given_up(ino, holder).await
    }

    /// See [`hfcache_base::seam::FileLocks::lock_test`].
    pub async fn lock_test(&self, ino: InodeId, lock: Lock) -> Result<Option<LockHolder>> {
        let holder = self.0.test(ino, normal(lock)?).await?;
        self.0.settle().await?;
        Ok(holder)
    }

    /// See [`hfcache_base::seam::FileLocks::lock_held`]. Returns true when in doubt.
    pub fn lock_held(&self, ino: InodeId, kind: LockKind, owner: u64) -> bool {
        let table = self.0.table.lock();
        let Some(session) = table.session else { return false };
        if table.transit.is_early(ino, kind, owner)
            || table.asks(ino, kind, owner)
            || table.undoing.values().any(|u| *u == (ino, kind, owner))
        {
            return true;
        }
        let in_state =
            || self.0.replica.locks(ino).map_or(true, |r| r.queue.held.holds(session, kind, owner));
        match table.entries.get(&ino) {
            // While an entry is being returned, it may turn out that the delegation was not ours, see
            // `Inner::know`.
            Some(entry) => {
                entry.queue.held.holds(session, kind, owner) || entry.returning.is_some() && in_state()
            }
            None => in_state(),
        }
    }

    /// All locks of this node on an inode.
    pub fn held(&self, ino: InodeId) -> Vec<Lock> {
        let table = self.0.table.lock();
        let early = table.transit.early.get(&ino).copied();
        let held = match table.entries.get(&ino) {
            Some(entry) => entry.queue.held.clone(),
            None => self.0.replica.locks(ino).unwrap_or_default().queue.held,
        };
        let own =
            held.iter().filter(|holder| Some(holder.session) == table.session).map(|holder| holder.lock);
        own.chain(early).collect()
    }

    /// The inodes whose locks this node decides about, or waits for.
    pub fn inodes(&self) -> Vec<InodeId> {
        let table = self.0.table.lock();
        table.entries.keys().copied().chain(table.requests.values().map(|request| request.ino)).collect()
    }

    /// Updates the table with commands that were applied here, see the module documentation. Does not block.
    pub fn on_applied(&self, batch: &[Applied]) {
        let mut any = false;
        for applied in batch {
            for change in &applied.changes {
                any |= self.0.apply(applied.session, change);
            }
        }
        if any {
            self.0.changed.notify_waiters();
        }
    }

    /// A snapshot replaced the state: compare everything with it, because changes in between were not
    /// reported.
    pub fn on_replaced(&self) {
        self.0.replacements.fetch_add(1, Ordering::SeqCst);
        self.0.reconcile();
        self.0.changed.notify_waiters();
    }
}

/// A caller waiting for the task of its request. If dropped early, the request is undone.
struct Pending {
    inner: Arc<Inner>,
    id: u64,
    ino: InodeId,
    lock: Lock,
    outcome: Option<oneshot::Receiver<Result<()>>>,
}

impl Pending {
    async fn answer(mut self) -> Result<()> {
        let Some(outcome) = self.outcome.as_mut() else { return Err(Kind::Internal.into()) };
        let answer = outcome.await;
        self.outcome = None;
        answer.unwrap_or_else(|_| Err(Kind::Canceled.into()))
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        let Some(mut outcome) = self.outcome.take() else { return };
        let id = self.id;
        let ino = self.ino;
        let lock = self.lock;
        self.inner.table.lock().undoing.insert(id, (ino, lock.kind, lock.owner));
        outcome.close();
        match outcome.try_recv() {
            Ok(Ok(())) => {
                let inner = self.inner.clone();
                self.inner.runtime.spawn(async move { inner.undo(id, ino, lock).await });
            }
            Ok(Err(_)) => self.inner.undone(id),
            // We closed the channel before there was a reply: the task will notice and undo the request.
            Err(_) => {}
        }
    }
}

impl Inner {
    /// Handles one change of the state. Returns whether anyone might be waiting for it.
    fn apply(self: &Arc<Self>, by: SessionId, change: &Change) -> bool {
        let mut table = self.table.lock();
        let me = table.session;
        match change {
            Change::LockGranted { session, ino, lock, delegated } if Some(*session) == me => {
                let early = table.transit.granted(*ino, lock);
                if early {
                    table.note(*ino);
                }
                if !*delegated {
                    if !early && !table.notify_granted(*ino, lock, LockOutcome::Granted) {
                        let inner = self.clone();
                        let ino = *ino;
                        let lock = *lock;
                        self.runtime.spawn(async move { inner.give_up(ino, lock).await });
                    }
                } else if table.entries.contains_key(ino) {
                    // The delegation is already being returned along with its locks: the request must start
                    // over.
                    table.notify_granted(*ino, lock, LockOutcome::Retry);
                } else {
                    let known = early || table.notify_granted(*ino, lock, LockOutcome::Granted);
                    let holder = LockHolder { session: *session, lock: *lock };
                    let turn = self.clock.now().after(TURN);
                    let since = self.replica.newest();
                    let entry = table.adopt(*ino);
                    entry.turn = turn;
                    entry.since = since;
                    if known {
                        entry.queue.held.set(holder);
                        table.note(*ino);
                    }
                    for surplus in table.surplus() {
                        self.start_return(&mut table, surplus);
                    }
                }
            }
            Change::Recall { session, ino } if Some(*session) == me => self.recall(&mut table, *ino),
            // Our return was applied. From now on, new grants of the state count again.
            Change::LocksReturned(ino) if Some(by) == me => table.forget(*ino),
            Change::LocksReturned(_) => {}
            Change::Reaped(ino) => table.forget(*ino),
            Change::SessionClosed(session) if Some(*session) == me => table.reset(None),
            Change::SessionClosed(_) => {}
            _ => return false,
        }
        true
    }

    fn recall(self: &Arc<Self>, table: &mut LockTable, ino: InodeId) {
        // If it is unknown here, it was granted in a snapshot.
        let entry = table.adopt(ino);
        if entry.recalled || entry.returning.is_some() {
            return;
        }
        let left = entry.turn.since(self.clock.now());
        if !left.is_zero() {
            let inner = self.clone();
            let used = entry.used;
            self.runtime.spawn(async move {
                inner.clock.sleep(left.min(PAUSE)).await;
                let mut table = inner.table.lock();
                // It may have been returned in the meantime.
                if let Some(entry) = table.entries.get_mut(&ino) {
                    if entry.used == used && entry.queue.held.is_empty() {
                        entry.turn = MonotonicTime::default();
                    }
                    inner.recall(&mut table, ino);
                }
            });
            return;
        }
        entry.recalled = true;
        if entry.queue.held.is_empty() {
            return self.start_return(table, ino);
        }
        let inner = self.clone();
        self.runtime.spawn(async move {
            inner.clock.sleep(RECALL_GRACE).await;
            let mut table = inner.table.lock();
            // It may have been returned and granted again in the meantime.
            if table.entries.get(&ino).is_some_and(|e| e.recalled) {
                inner.start_return(&mut table, ino);
            }
        });
    }

    fn return_if_idle(self: &Arc<Self>, table: &mut LockTable, ino: InodeId) {
        if table.entries.get(&ino).is_some_and(|e| e.recalled && e.queue.held.is_empty()) {
            self.start_return(table, ino);
        }
    }

    /// Returns a delegation. Its entry stays, closed, until that is applied: a second attempt with other
    /// locks could hit a later delegation.
    fn start_return(self: &Arc<Self>, table: &mut LockTable, ino: InodeId) {
        let Some((number, held)) = table.start_return(ino) else { return };
        let inner = self.clone();
        self.runtime.spawn(async move {
            let still =
                |table: &LockTable| table.entries.get(&ino).is_some_and(|e| e.returning == Some(number));
            while still(&inner.table.lock()) {
                let op = Op::ReturnDelegation { ino, held: held.clone() };
                match inner.propose(op).await {
                    Ok(_) => {
                        // Still there if the state did not know of the delegation.
                        let mut table = inner.table.lock();
                        if still(&table) {
                            table.forget(ino);
                        }
                        break;
                    }
                    Err(e) if e.kind() == Kind::Fenced => break,
                    Err(e) => tracing::warn!(op = "return delegation", %ino, error = %e, "retrying"),
                }
                inner.clock.sleep(RETRY_INTERVAL).await;
            }
            inner.changed.notify_waiters();
        });
    }

    /// Compares the table with the state.
    fn reconcile(self: &Arc<Self>) {
        let mut table = self.table.lock();
        let Some(me) = table.session else { return };
        self.reconcile_early(&mut table);
        let inodes: Vec<InodeId> = table.entries.keys().copied().collect();
        for ino in inodes {
            match self.replica.locks(ino) {
                // A return in progress completes by itself.
                Ok(_) if table.entries.get(&ino).is_some_and(|e| e.returning.is_some()) => {}
                Ok(record) if record.delegated != Some(me) => table.forget(ino),
                Ok(record) if record.recalled => self.recall(&mut table, ino),
                Ok(_) => {}
                Err(e) => tracing::error!(op = "reconcile locks", %ino, error = %e, "cannot read state"),
            }
        }
        let waits: Vec<(u64, InodeId, Lock)> = {
            let in_state = table.requests.iter().filter(|(_, r)| r.place == Place::State);
            in_state.map(|(id, r)| (*id, r.ino, r.lock)).collect()
        };
        for (id, ino, lock) in waits {
            let holder = LockHolder { session: me, lock };
            let Ok(record) = self.replica.locks(ino) else { continue };
            if record.queue.waiting.contains(&holder) {
                continue;
            }
            // Whether it was granted or not: if the lock is already held, the retry succeeds immediately.
            table.notify(id, LockOutcome::Retry);
        }
    }
}
