//! Passes a contended `flock` directly from node to node, without waiting for Raft.
//!
//! The first waiter in the replicated queue gets the lock no matter how its holder releases it: nobody can
//! overtake it. So the waiter's node asks the holder's node to report the release, and acts on that at once.
//! Then the holder proposes the unlock. Until that is applied here, the lock is held *early*: its owner has
//! it, while everyone else still sees the previous holder, which makes no difference for exclusive locks. It
//! cannot be released before the state has granted it.
//!
//! Nothing depends on the reply: if it is lost, late or negative, the grant arrives through the state as
//! usual.

use super::Inner;
use super::table::LockTable;
use super::transit::{Waiter, owner};
use async_trait::async_trait;
use hfcache_base::meta::{Lock, LockHolder, Op, Reply};
use hfcache_base::{InodeId, Result};
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a waiter waits before asking the holder's node: most locks are granted sooner.
const ASK_AFTER: Duration = Duration::from_millis(1);
/// Delay between requests for the same waiter.
const ASK_INTERVAL: Duration = Duration::from_millis(200);
/// How long the unlock waits after a lock was passed on. Otherwise its messages compete with the one that the
/// waiter needs.
const HEAD_START: Duration = Duration::from_micros(300);
/// Most requests of other nodes waiting for a release here.
const REQUESTS_MAX: usize = 4_096;

/// The connection to other nodes' lock tables.
#[async_trait]
pub trait Neighbours: Send + Sync + 'static {
    /// Asks the node of `holder` to reply when it releases the lock that `next` waits for. Returns `true` if
    /// the lock was released after the request arrived and will not be used again. Fails with a transient
    /// error if that takes too long.
    async fn until_given_up(&self, ino: InodeId, holder: LockHolder, next: LockHolder) -> Result<bool>;
}

/// Removes the request when its caller gives up.
struct RequestGuard<'a> {
    inner: &'a Inner,
    number: u64,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        self.inner.table.lock().transit.requests.remove(&self.number);
    }
}

impl Inner {
    pub(super) async fn until_given_up(&self, ino: InodeId, holder: LockHolder) -> bool {
        let (tell, outcome) = oneshot::channel();
        let number = {
            let mut table = self.table.lock();
            if table.session != Some(holder.session) || table.transit.requests.len() >= REQUESTS_MAX {
                return false;
            }
            let number = table.number();
            table.transit.requests.insert(number, Waiter { of: owner(ino, &holder.lock), tell });
            number
        };
        let _guard = RequestGuard { inner: self, number };
        outcome.await.is_ok()
    }

    /// Waits until the lock of request `id` is held early.
    pub(super) async fn early(&self, id: u64, ino: InodeId, lock: Lock) {
        self.clock.sleep(ASK_AFTER).await;
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            let (session, oldest) = {
                let table = self.table.lock();
                (table.session, table.oldest_wait(ino) == Some(id))
            };
            let Some(session) = session else { return std::future::pending().await };
            let me = LockHolder { session, lock };
            // Only one of the waiters here can be first in the queue, most likely the oldest.
            let record = if oldest { self.replica.locks(ino).ok() } else { None };
            let first = record.and_then(|record| record.hand_over());
            let Some((holder, _)) = first.filter(|(_, next)| *next == me) else {
                changed.await;
                continue;
            };
            match self.neighbours.until_given_up(ino, holder, me).await {
                Ok(true) if self.take_early(id, ino, holder, me) => return,
                Ok(_) => {}
                Err(error) => tracing::debug!(%ino, %error, "cannot ask the holder of a lock"),
            }
            self.clock.sleep(ASK_INTERVAL).await;
        }
    }

    /// The holder released its lock for request `id`. Returns whether this node may act on that.
    fn take_early(&self, id: u64, ino: InodeId, holder: LockHolder, me: LockHolder) -> bool {
        // With a read lease, everything the holder did before is applied here.
        if !self.replica.leased() {
            return false;
        }
        let Ok(record) = self.replica.locks(ino) else { return false };
        let mut table = self.table.lock();
        // An unlock of the same owner could remove its place in the queue.
        let stands = table.session == Some(me.session)
            && record.hand_over() == Some((holder, me))
            && !table.transit.is_leaving(ino, &me.lock)
            && !table.transit.any_early(ino);
        // The grant may have arrived in the meantime: then the request is already gone.
        let early = stands && table.requests.remove(&id).is_some();
        if early {
            table.transit.early.insert(ino, me.lock);
            table.note(ino);
        }
        early
    }

    /// Releases a lock, or leaves the queue, in the state. A lock held early first waits for its grant: until
    /// then, this session only has its place in the queue.
    pub(super) async fn give_up(&self, ino: InodeId, lock: Lock) -> Result<Reply> {
        if self.table.lock().transit.is_passed(ino, &lock) {
            self.clock.sleep(HEAD_START).await;
        }
        let number = loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            {
                let mut table = self.table.lock();
                if !table.transit.is_early(ino, lock.kind, lock.owner) {
                    let number = table.number();
                    table.transit.leaving.insert(number, owner(ino, &lock));
                    break number;
                }
            }
            changed.await;
        };
        let done = self.propose(Op::Unlock { ino, lock }).await;
        {
            let mut table = self.table.lock();
            table.transit.leaving.remove(&number);
            table.transit.passed.remove(&owner(ino, &lock));
        }
        self.changed.notify_waiters();
        done
    }

    /// Compares locks held early with a state from a snapshot.
    pub(super) fn reconcile_early(&self, table: &mut LockTable) {
        let Some(session) = table.session else { return };
        for (ino, lock) in table.transit.all_early() {
            let me = LockHolder { session, lock };
            match self.replica.locks(ino) {
                Ok(record) if record.queue.waiting.contains(&me) => {}
                Ok(record) => {
                    table.transit.granted(ino, &lock);
                    if record.delegated == Some(session) {
                        table.adopt(ino).queue.held.set(me);
                    }
                    table.note(ino);
                }
                Err(e) => tracing::error!(op = "reconcile locks", %ino, error = %e, "cannot read state"),
            }
        }
    }
}
