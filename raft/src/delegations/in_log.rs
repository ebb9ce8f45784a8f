//! Operations that only the log can decide.

use super::own::OwnDelegations;
use super::{Delegations, Executed};
use crate::locks::Propose;
use crate::state;
use async_trait::async_trait;
use hfcache_base::limits::OPERATION_TIMEOUT;
use hfcache_base::meta::{Op, Reply};
use hfcache_base::{Error, InodeId, Kind, Result};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Delegations {
    /// Proposes an operation, after everything that this node has decided before. For `request` see
    /// [`hfcache_base::seam::Meta::commit_for`].
    pub async fn commit_in_log(self: &Arc<Self>, request: u64, mut op: Op) -> Result<Reply> {
        self.small_files.store_one(&mut op).await?;
        let end = self.clock.now().after(OPERATION_TIMEOUT);
        let mut refusals = 0;
        while self.clock.now() < end {
            let needed = self.host.read(|state| state::directories_of(state, &op)).await?;
            self.recall(&needed).await?;
            let mut in_log = InLog::new(self, &needed);
            if matches!(op, Op::Rmdir { .. } | Op::Rename { .. }) {
                // It may remove a directory, and so end reservations.
                self.own.lock().allowances.end(|dir| needed.contains(&dir));
            }
            self.recorded().await?;
            if !self.host.read(|state| state::directories_of(state, &op)).await?.is_subset(&needed) {
                // This node has just decided something that concerns it.
                continue;
            }
            // As long as nobody knows it: the caller may give up.
            in_log.outcome_unknown = true;
            let done = self.proposer.commit_for(request, op.clone()).await;
            in_log.outcome_unknown = done.as_ref().is_err_and(|e| e.kind().leaves_outcome_unknown());
            drop(in_log);
            match done {
                // Delegated since then, or it has recalled the reservations of a quota.
                Err(e) if e.kind() == Kind::Delegated => {
                    self.route.pause(refusals).await;
                    refusals += 1;
                }
                done => {
                    if done.is_ok() {
                        self.record_changes(&needed);
                    }
                    return done;
                }
            }
        }
        Err(Error::new(Kind::TimedOut, "another node does not return a directory"))
    }

    /// Reserves parts of the quotas that an operation lacks, for those that follow it.
    pub(super) fn reserve_for(self: &Arc<Self>, own: &mut OwnDelegations, executed: &Executed) {
        let Some(&dir) = executed.needed.first() else { return };
        for &(subject, growth) in &executed.growth {
            let op = Op::ReserveQuota { subject, dir };
            if !own.allowances.request(subject, growth, dir, self.clock.now()) {
                continue;
            }
            let this = self.clone();
            tokio::spawn(async move {
                // This first records what has used the old reservation.
                let slices = match this.propose(op).await {
                    Ok(Reply::Count(slices)) => slices,
                    reply => {
                        tracing::debug!(?subject, ?reply, "cannot reserve a part of a quota");
                        0
                    }
                };
                this.own.lock().allowances.granted(subject, slices, this.clock.now());
            });
        }
    }

    pub(super) async fn give_back(&self, dirs: &[InodeId]) -> Result<()> {
        {
            let mut own = self.own.lock();
            dirs.iter().for_each(|dir| own.give_back(*dir));
        }
        self.recorded().await
    }
}

#[async_trait]
impl Propose for Delegations {
    async fn propose(&self, op: Op) -> Result<Reply> {
        // Whoever gets the lock next must see what was changed under it.
        while let Err(e) = self.recorded().await {
            if !e.kind().is_transient() {
                return Err(e);
            }
        }
        self.proposer.commit_until_known(op).await
    }
}

/// A command in flight. Meanwhile, this node decides nothing about the directories that it needs.
struct InLog<'a> {
    delegations: &'a Delegations,
    dirs: &'a BTreeSet<InodeId>,
    /// Whether the command may take effect later.
    outcome_unknown: bool,
}

impl<'a> InLog<'a> {
    pub(super) fn new(delegations: &'a Delegations, dirs: &'a BTreeSet<InodeId>) -> Self {
        let mut own = delegations.own.lock();
        // Also those that this node does not have: it may get them meanwhile.
        dirs.iter().for_each(|dir| *own.in_log.entry(*dir).or_default() += 1);
        Self { delegations, dirs, outcome_unknown: false }
    }
}

impl Drop for InLog<'_> {
    fn drop(&mut self) {
        let mut own = self.delegations.own.lock();
        for dir in self.dirs {
            if let Some(count @ 2..) = own.in_log.remove(dir) {
                own.in_log.insert(*dir, count - 1);
            }
            if self.outcome_unknown && own.held.contains_key(dir) {
                own.give_back(*dir);
                self.delegations.changed.notify_one();
            }
        }
    }
}
