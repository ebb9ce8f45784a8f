//! The life of one request: tried locally, proposed, cancelled, undone. Never holds the table's mutex across
//! an `await`.

use super::table::{Attempt, LockOutcome, Place};
use super::{Inner, PROBE, RECALL_TIMEOUT};
use hfcache_base::meta::{Lock, LockHolder, LockKind, LockReply, Op, Reply};
use hfcache_base::seam::Unlocked;
use hfcache_base::{Error, InodeId, Kind, Result};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::oneshot;

impl Inner {
    pub(super) async fn drive(
        self: Arc<Self>,
        id: u64,
        ino: InodeId,
        lock: Lock,
        wait: bool,
        mut answer: oneshot::Sender<Result<()>>,
    ) {
        let mut result = self.decide(ino, lock, wait, &mut answer).await;
        loop {
            // No need to wait for a lock held early: until it is settled, other nodes see its previous
            // holder.
            if result.is_ok() && self.table.lock().transit.is_early(ino, lock.kind, lock.owner) {
                break;
            }
            let is_granted = result.is_ok();
            let settles = async {
                self.settle().await?;
                // This node may have been suspended since the grant, and others may have the lock by now.
                if is_granted { self.replica.renewed().await } else { Ok(()) }
            };
            let settled = tokio::select! {
                settled = settles => settled,
                () = answer.closed() => break,
            };
            match settled {
                Ok(()) => break,
                // Keep a lock that is held.
                Err(e) if is_granted && e.kind() == Kind::Unavailable => {}
                Err(e) => {
                    result = Err(e);
                    break;
                }
            }
        }
        match answer.send(result) {
            Ok(()) => {}
            Err(Ok(())) => self.undo(id, ino, lock).await,
            Err(Err(_)) => self.undone(id),
        }
    }

    /// Waits until all changes of locks known here are known everywhere, so that results may be returned.
    pub(super) async fn settle(&self) -> Result<()> {
        match self.replica.newest() {
            0 => Ok(()),
            newest => self.replica.settled(newest).await,
        }
    }

    pub(super) async fn undo(self: &Arc<Self>, id: u64, ino: InodeId, lock: Lock) {
        // Only fails if the session is lost, and then there is nothing left to undo.
        let _ = self.unlock(ino, lock, true).await;
        self.undone(id);
    }

    pub(super) fn undone(&self, id: u64) {
        self.table.lock().undoing.remove(&id);
        self.changed.notify_waiters();
    }

    async fn decide(
        self: &Arc<Self>,
        ino: InodeId,
        lock: Lock,
        wait: bool,
        caller: &mut oneshot::Sender<Result<()>>,
    ) -> Result<()> {
        let since = self.clock.now();
        loop {
            if caller.is_closed() {
                return Err(Kind::Canceled.into());
            }
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            let attempt = self.table.lock().attempt(ino, lock, wait);
            match attempt {
                Attempt::Granted => return Ok(()),
                Attempt::Conflict => return Err(Kind::WouldBlock.into()),
                Attempt::Refused(kind) => return Err(kind.into()),
                Attempt::Busy => {
                    tokio::select! { () = &mut changed => {}, () = caller.closed() => {} }
                    continue;
                }
                Attempt::Waits(id, outcome) => {
                    if self.wait_here(id, outcome, caller).await? {
                        return Ok(());
                    }
                    continue;
                }
                Attempt::Ask => {}
            }
            if !wait && self.must_conflict(ino, &lock)? {
                return Err(Kind::WouldBlock.into());
            }
            let (session, id, mut outcome) = {
                let mut table = self.table.lock();
                let (id, outcome) = table.register(ino, lock, Place::Proposed);
                (table.session, id, outcome)
            };
            let replacements = self.replacements.load(Ordering::SeqCst);
            let reply = self.propose_lock(ino, lock, wait).await;
            {
                let mut table = self.table.lock();
                if table.session.is_none() || table.session != session {
                    return Err(Kind::Fenced.into());
                }
                let told_anyway = matches!(reply, Ok(LockReply::Queued(_) | LockReply::Delegated));
                if matches!(reply, Ok(LockReply::Delegated)) {
                    table.requests.remove(&id);
                } else if !told_anyway && table.requests.remove(&id).is_none() {
                    // It received the grant of an identical request.
                    table.notify_granted(ino, &lock, LockOutcome::Granted);
                }
            }
            match reply? {
                LockReply::Granted => return Ok(()),
                LockReply::Conflict(_) => return Err(Kind::WouldBlock.into()),
                LockReply::Delegated => {
                    if let Ok(outcome) = outcome.try_recv() {
                        if heard(Ok(outcome))? {
                            return Ok(());
                        }
                    } else {
                        self.know(ino);
                    }
                }
                LockReply::Queued(_) => {
                    if let Some(request) = self.table.lock().requests.get_mut(&id) {
                        request.place = Place::State;
                    }
                    // A state that has arrived before this reply may contain the grant, which nobody reports.
                    if self.replacements.load(Ordering::SeqCst) != replacements {
                        self.reconcile();
                    }
                    if self.wait_there(id, ino, lock, outcome, caller).await? {
                        return Ok(());
                    }
                }
                LockReply::Recalling => {
                    if self.clock.now().since(since) >= RECALL_TIMEOUT
                        || !self.await_return(ino, caller.closed()).await?
                    {
                        return Err(Kind::WouldBlock.into());
                    }
                }
            }
        }
    }

    /// Waits in a local queue; `false` means retry.
    async fn wait_here(
        &self,
        id: u64,
        mut outcome: oneshot::Receiver<LockOutcome>,
        caller: &mut oneshot::Sender<Result<()>>,
    ) -> Result<bool> {
        let answer = tokio::select! {
            biased;
            answer = &mut outcome => answer,
            () = caller.closed() => {
                if self.table.lock().withdraw(id) {
                    return Err(Kind::Canceled.into());
                }
                // Granted in the meantime. The caller is gone, so it will be undone.
                outcome.await
            }
        };
        heard(answer)
    }

    /// Waits in the replicated queue; `false` means retry.
    async fn wait_there(
        self: &Arc<Self>,
        id: u64,
        ino: InodeId,
        lock: Lock,
        mut outcome: oneshot::Receiver<LockOutcome>,
        caller: &mut oneshot::Sender<Result<()>>,
    ) -> Result<bool> {
        tokio::select! {
            biased;
            answer = &mut outcome => return heard(answer),
            () = self.early(id, ino, lock) => return Ok(true),
            () = caller.closed() => {}
        }
        // Leaves the queue, or releases the lock if it was granted in the meantime.
        let withdrawn = self.give_up(ino, lock).await;
        let waiting = self.table.lock().requests.remove(&id).is_some();
        withdrawn?;
        if waiting {
            return Err(Kind::Canceled.into());
        }
        // A lock granted with a delegation is held here, where an unlock in the state has no effect.
        heard(outcome.await)
    }

    /// Whether this node's state is up to date and has a conflicting lock. (Converting a `flock` drops the
    /// old lock even if the new one is refused, so that must go through the state.)
    fn must_conflict(&self, ino: InodeId, lock: &Lock) -> Result<bool> {
        let Some(session) = self.table.lock().session else { return Err(Kind::Fenced.into()) };
        if !self.replica.leased() {
            return Ok(false);
        }
        let record = self.replica.locks(ino)?;
        let converts = record.queue.held.holds(session, lock.kind, lock.owner);
        let ask = LockHolder { session, lock: *lock };
        let conflict = record.delegated.is_none() && record.queue.blocker(&ask).is_some();
        Ok(conflict && !(converts && lock.kind == LockKind::Flock))
    }

    async fn propose_lock(&self, ino: InodeId, lock: Lock, wait: bool) -> Result<LockReply> {
        match self.propose(Op::Lock { ino, lock, wait }).await? {
            Reply::Lock(reply) => Ok(reply),
            other => {
                Err(Error::new(Kind::Internal, format!("unexpected reply to a lock request: {other:?}")))
            }
        }
    }

    pub(super) async fn propose(&self, op: Op) -> Result<Reply> {
        if self.table.lock().session.is_none() {
            return Err(Kind::Fenced.into());
        }
        self.propose.propose(op).await
    }

    /// Waits until another session has returned its delegation; `false` on timeout or if the caller is gone.
    async fn await_return(&self, ino: InodeId, gone: impl Future<Output = ()>) -> Result<bool> {
        let timeout = self.clock.sleep(RECALL_TIMEOUT);
        tokio::pin!(timeout, gone);
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            let me = self.table.lock().session;
            if me.is_none() {
                return Err(Kind::Fenced.into());
            }
            let delegated = self.replica.locks(ino)?.delegated;
            if delegated.is_none() || delegated == me {
                return Ok(true);
            }
            tokio::select! {
                () = &mut changed => {}
                () = &mut timeout => return Ok(false),
                () = &mut gone => return Ok(false),
            }
        }
    }

    /// The state says that this inode is delegated to us. If it is unknown here, a snapshot skipped that
    /// change: return the delegation and start over.
    fn know(self: &Arc<Self>, ino: InodeId) {
        let mut table = self.table.lock();
        if table.session.is_some() && !table.entries.contains_key(&ino) {
            table.adopt(ino);
            self.start_return(&mut table, ino);
        }
    }

    pub(super) fn unlock_here(self: &Arc<Self>, ino: InodeId, lock: Lock) -> Result<Unlocked, Kind> {
        let mut table = self.table.lock();
        if let Some(done) = table.unlock(ino, lock) {
            self.return_if_idle(&mut table, ino);
            return done.map(|()| Unlocked::Here);
        }
        let Some(session) = table.session else { return Ok(Unlocked::Ask) };
        let busy = table.entries.contains_key(&ino)
            || table.is_undoing(ino, &lock)
            || table.asks(ino, lock.kind, lock.owner)
            || table.transit.is_early(ino, lock.kind, lock.owner);
        if busy || table.transit.is_passed(ino, &lock) {
            return Ok(Unlocked::Ask);
        }
        let asked = table.transit.pass(ino, &lock);
        if !asked.is_empty() {
            // Notify without holding the table, which the receivers need. If they are gone, the unlock in the
            // state is enough.
            drop(table);
            for tell in asked {
                let _ = tell.send(());
            }
            return Ok(Unlocked::Ask);
        }
        // All requests of this node are applied here, so if the state shows no lock, none is held.
        let free = self.replica.locks(ino).is_ok_and(|record| {
            record.delegated != Some(session) && !record.queue.held.holds(session, lock.kind, lock.owner)
        });
        Ok(if free { Unlocked::Here } else { Unlocked::Ask })
    }

    /// Releases a range. `undoing`: called to undo a request, so do not wait for others being undone.
    pub(super) async fn unlock(self: &Arc<Self>, ino: InodeId, lock: Lock, undoing: bool) -> Result<()> {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            let waits = {
                let mut table = self.table.lock();
                let hidden = if undoing { std::mem::take(&mut table.undoing) } else { Default::default() };
                let done = table.unlock(ino, lock);
                let busy = table.entries.contains_key(&ino)
                    || table.is_undoing(ino, &lock)
                    || table.transit.is_early(ino, lock.kind, lock.owner);
                if undoing {
                    table.undoing = hidden;
                }
                if let Some(done) = done {
                    self.return_if_idle(&mut table, ino);
                    return done.map_err(Error::from);
                }
                if busy { None } else { Some(table.waits_in(ino, &lock)) }
            };
            let Some(waits) = waits else {
                changed.await;
                continue;
            };
            self.give_up(ino, lock).await?;
            // That only cancelled another thread's wait for the same range, not the lock itself.
            if waits.iter().any(|(_, exactly)| *exactly) {
                self.give_up(ino, lock).await?;
            }
            let mut table = self.table.lock();
            for (id, _) in waits {
                table.notify(id, LockOutcome::Retry);
            }
            return Ok(());
        }
    }

    pub(super) async fn test(self: &Arc<Self>, ino: InodeId, lock: Lock) -> Result<Option<LockHolder>> {
        let since = self.clock.now();
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            let (me, returning) = {
                let table = self.table.lock();
                let me = table.session.ok_or(Kind::Fenced)?;
                match table.entries.get(&ino) {
                    Some(e) if e.returning.is_none() => {
                        return Ok(e.queue.held.conflict(&LockHolder { session: me, lock }));
                    }
                    entry => (me, entry.is_some()),
                }
            };
            if returning {
                changed.await;
                continue;
            }
            if !self.replica.leased() {
                self.replica.catch_up().await?;
            }
            let record = self.replica.locks(ino)?;
            let Some(other) = record.delegated else {
                return Ok(record.queue.held.conflict(&LockHolder { session: me, lock }));
            };
            if other == me {
                self.know(ino);
                continue;
            }
            if self.clock.now().since(since) >= RECALL_TIMEOUT {
                return Ok(Some(LockHolder { session: other, lock }));
            }
            // Only its session knows what is held. A non-blocking request for a shared lock recalls the
            // delegation.
            let probe = Lock { owner: PROBE, exclusive: false, pid: 0, ..lock };
            match self.propose_lock(ino, probe, false).await? {
                LockReply::Granted => self.give_up(ino, probe).await.map(drop)?,
                LockReply::Recalling => {
                    self.await_return(ino, std::future::pending()).await?;
                }
                LockReply::Delegated | LockReply::Conflict(_) | LockReply::Queued(_) => {}
            }
        }
    }
}

/// Result of a waiting request; `false` means retry.
fn heard(outcome: Result<LockOutcome, oneshot::error::RecvError>) -> Result<bool> {
    match outcome {
        Ok(LockOutcome::Granted) => Ok(true),
        Ok(LockOutcome::Retry) => Ok(false),
        Ok(LockOutcome::Fenced) | Err(_) => Err(Kind::Fenced.into()),
    }
}
