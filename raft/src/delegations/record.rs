//! Records decisions in the log.

use super::Delegations;
use super::own::{Open, Recording};
use crate::member::session::session_ended;
use hfcache_base::limits::{JOURNAL_AFTER, OPERATION_TIMEOUT};
use hfcache_base::meta::{Journal, Op, Reply};
use hfcache_base::{Error, Kind, Result};
use metrics::{counter, gauge};
use std::sync::Arc;
use std::time::Duration;

/// How often idle directories are looked for.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Which decisions of a journal have taken effect.
pub(super) enum Accepted {
    All,
    /// The log does not say which it has refused, so all count as lost.
    NotAll,
}

impl Delegations {
    /// Records decisions, forever.
    pub async fn run(self: Arc<Self>) {
        loop {
            self.due().await;
            let Some(journal) = self.close_journal() else { continue };
            let session = journal.session;
            let count = journal.decisions.len() as u64;
            let recorded = self.record(journal).await.inspect_err(|e| match count {
                0 => tracing::info!(%session, error = %e, "cannot return delegated directories"),
                _ => tracing::error!(%session, error = %e, "the last {count} changes are not in the log"),
            });
            if !matches!(recorded, Ok(Accepted::All)) {
                // This node shows what the log does not have. The next process records what it can, and
                // reports the rest.
                self.route.session().lost();
                return;
            }
            counter!("hfcache_decisions_total").increment(count);
            let mut own = self.own.lock();
            let is_idle = own.held.is_empty();
            if own.open.decisions.is_empty()
                && let Some(file) = &mut own.file
            {
                file.reset();
                if is_idle {
                    file.shrink();
                }
            }
            gauge!("hfcache_delegated_directories").set(own.held.len() as f64);
            own.recording = Recording::default();
            let closed = own.closed;
            own.late.retain(|_, number| *number > closed);
            drop(own);
            self.recorded.send_replace(closed);
        }
    }

    /// Waits until the open journal should be recorded, or directories may be idle.
    pub(super) async fn due(&self) {
        loop {
            let now = self.clock.now();
            let wait = {
                let own = self.own.lock();
                let open = &own.open;
                if open.is_due() {
                    return;
                }
                match open.since {
                    Some(since) => Some(JOURNAL_AFTER.saturating_sub(now.since(since))),
                    None => (!own.held.is_empty()).then_some(POLL_INTERVAL),
                }
            };
            let Some(wait) = wait else {
                self.changed.notified().await;
                continue;
            };
            if wait.is_zero() {
                return;
            }
            if self.store_packed().await {
                continue;
            }
            tokio::select! {
                () = self.changed.notified() => {}
                () = self.clock.sleep(wait) => return,
            }
        }
    }

    /// Stores the full chunks of the open journal, so that a recall has less to wait for. Returns whether
    /// there were any.
    async fn store_packed(&self) -> bool {
        let (packed, mut decisions) = {
            let open = &mut self.own.lock().open;
            let packed = open.packed.clone();
            open.packed.start = packed.end;
            (packed.clone(), open.decisions[packed].to_vec())
        };
        if packed.is_empty() {
            return false;
        }
        if let Err(e) = self.small_files.store(&mut decisions).await {
            tracing::debug!(error = %e, "cannot store small files yet");
        }
        // It is the same journal: only this task closes it.
        self.own.lock().open.decisions[packed].swap_with_slice(&mut decisions);
        true
    }

    pub(super) fn close_journal(&self) -> Option<Journal> {
        let mut own = self.own.lock();
        own.give_back_idle(self.clock.now());
        own.open.wanted = false;
        let session = own.session.filter(|_| !own.open.is_empty())?;
        let Open { decisions, returned, since, .. } = std::mem::take(&mut own.open);
        own.closed += 1;
        own.recording = Recording { since, returned: returned.clone() };
        let end = own.end(session);
        self.host.change_pending(Box::new(move |pending| pending.close(end)));
        Some(Journal { session, first: own.next - decisions.len() as u64, decisions, returned })
    }

    /// Stores the bytes of small files and records the journal. Retries until there is an answer, or the
    /// session is lost. [`Kind::Fenced`] if the directories were taken away.
    pub(super) async fn record(&self, mut journal: Journal) -> Result<Accepted> {
        let numbers = journal.first..journal.first + journal.decisions.len() as u64;
        let mut session = self.route.session().watch();
        let is_own = session.borrow().id == Some(journal.session);
        let mut tries = 0;
        loop {
            let once = async {
                // A node that is cut off gets no chunk IDs, but its session may still go on.
                self.small_files.store(&mut journal.decisions).await.map_err(|e| match e.kind() {
                    Kind::Fenced => Error::new(Kind::Unavailable, "store small files").with_source(e),
                    _ => e,
                })?;
                let op = Op::Journal(journal.clone());
                // Without a sequence number, a late copy could return a directory that was delegated again
                // meanwhile.
                if is_own {
                    self.proposer.commit_until_known(op).await
                } else {
                    self.proposer.commit_for_cluster(op).await
                }
            };
            let answer = tokio::select! {
                answer = once => answer,
                _ = session.wait_for(|s| s.lost) => return Err(Kind::Fenced.into()),
            };
            match answer {
                Ok(Reply::Count(0)) => {
                    self.at_risk.recorded(journal.session, numbers.end)?;
                    return Ok(Accepted::All);
                }
                Ok(Reply::Count(refused)) => {
                    // Both are executed by the same code, so this is a defect, unless this node has just lost
                    // rights.
                    tracing::error!(refused, "the log has refused decisions of this node");
                    counter!("hfcache_decisions_refused_total").increment(refused);
                    self.at_risk.lost(journal.session, numbers.clone())?;
                    self.at_risk.recorded(journal.session, numbers.end)?;
                    self.host.forget_caches().await;
                    return Ok(Accepted::NotAll);
                }
                Ok(other) => {
                    return Err(Error::new(
                        Kind::Internal,
                        format!("unexpected reply to a journal: {other:?}"),
                    ));
                }
                Err(e) if e.kind().is_transient() || e.kind().is_full() => {
                    tracing::debug!(error = %e, tries, "cannot record decisions yet");
                    self.route.pause(tries).await;
                    tries += 1;
                }
                Err(e) => return Err(e),
            }
        }
    }

    /// Records the open journal as soon as possible.
    pub(super) fn want(&self) {
        self.own.lock().open.wanted = true;
        self.changed.notify_one();
    }

    /// Waits until everything decided so far is in the log. [`Kind::TimedOut`] without a quorum;
    /// [`Kind::Fenced`].
    pub async fn recorded(&self) -> Result<()> {
        let upto = {
            let mut own = self.own.lock();
            let is_open = !own.open.is_empty();
            own.open.wanted |= is_open;
            own.closed + u64::from(is_open)
        };
        let mut recorded = self.recorded.subscribe();
        if *recorded.borrow() >= upto {
            return Ok(());
        }
        self.changed.notify_one();
        let mut session = self.route.session().watch();
        tokio::select! {
            // The sender lives as long as `self`.
            _ = recorded.wait_for(|n| *n >= upto) => Ok(()),
            _ = session.wait_for(|s| s.lost) => Err(session_ended()),
            () = self.clock.sleep(OPERATION_TIMEOUT) => Err(Error::new(Kind::TimedOut, "no quorum")),
        }
    }
}
