//! Records what the last process of this node has decided and could not record any more.

use super::Delegations;
use super::at_risk::changed_by;
use super::host::DecidedState;
use super::journal_file::{JournalFile, Recovered};
use crate::kv::Memory;
use crate::member::query::Query;
use crate::state::{self, StateView};
use hfcache_base::limits::JOURNAL_MAX;
use hfcache_base::meta::{Journal, JournalEntry};
use hfcache_base::{Result, SessionId, wire};

impl Delegations {
    /// The answer to [`Query::Delegated`]. Like a node that opens its session, it waits for the cluster.
    async fn rows_of(&self, session: SessionId) -> Result<Memory> {
        let mut tries = 0;
        loop {
            match self.route.session().unless_lost(self.route.query(Query::Delegated(session))).await {
                Err(e) if e.kind().is_transient() => self.route.pause(tries).await,
                rows => return rows,
            }
            tries += 1;
        }
    }

    /// See [`state::journaled`].
    pub(super) async fn journaled(&self, session: SessionId) -> Result<Option<u64>> {
        state::journaled(&self.rows_of(session).await?, session)
    }

    /// What cannot be recorded is marked as lost.
    pub(super) async fn recover(&self) -> Result<()> {
        let left = JournalFile::left(&self.disk, &self.dir).unwrap_or_else(|e| {
            tracing::error!(error = %e, "cannot read the last changes of the previous run");
            None
        });
        // Otherwise no program is left that could be told.
        if let Some(left) = left.as_ref().filter(|_| self.handover.are_inherited()) {
            self.complete_records(left).await?;
        }
        let sessions = self.at_risk.sessions()?;
        for session in &sessions {
            if let Some(done) = self.journaled(*session).await? {
                self.at_risk.recorded(*session, done)?;
            }
        }
        if let Some(left) = left {
            self.record_left(left).await?;
        }
        for session in sessions {
            if let count @ 1.. = self.at_risk.lost(session, ..)? {
                tracing::error!(%session, "up to {count} changes are lost; open files that they concern fail");
            }
        }
        Ok(())
    }

    /// Records what the decisions in a journal concern, unless the last process has.
    async fn complete_records(&self, left: &Recovered) -> Result<()> {
        let done = self.journaled(left.session).await?.unwrap_or_default();
        for (number, decision) in (left.first..=u64::MAX).zip(&left.decisions) {
            if number >= done
                && self.at_risk.is_unknown(left.session, number)?
                && let Ok(decision) = wire::decode::<JournalEntry>(decision)
            {
                let concerned = |state: &dyn DecidedState| {
                    let dirs = state::directories_of(state, &decision.op)?;
                    Ok(changed_by(&StateView::new(state), &decision).into_iter().chain(dirs))
                };
                self.at_risk.add(left.session, number, self.host.read(concerned).await?);
            }
        }
        Ok(())
    }

    async fn record_left(&self, left: Recovered) -> Result<()> {
        let Recovered { session, first, mut decisions } = left;
        let rows = self.rows_of(session).await?;
        let Some(done) = state::journaled(&rows, session)? else {
            if !decisions.is_empty() {
                // Recorded before, or another node needed the directories while this one was away.
                tracing::warn!(%session, "the last changes of the previous run may be lost");
            }
            return Ok(());
        };
        decisions.drain(..decisions.len().min(done.saturating_sub(first) as usize));
        let count = decisions.len();
        let mut first = first.max(done);
        let mut journals: Vec<Journal> = Vec::new();
        for part in decisions.chunks(JOURNAL_MAX) {
            journals.push(Journal { session, first, decisions: part.to_vec(), returned: Vec::new() });
            first += part.len() as u64;
        }
        // Nobody else can use them before that.
        let returned = state::delegated_to(&rows, session)?;
        journals.push(Journal { session, first, decisions: Vec::new(), returned });
        for journal in journals {
            match self.record(journal).await {
                Ok(_) => {}
                Err(e) if count == 0 => {
                    tracing::debug!(%session, error = %e, "nothing is delegated to the previous run")
                }
                // Another node has just taken the directories.
                Err(e) => {
                    tracing::warn!(%session, error = %e, "the last {count} changes of the previous run may be lost");
                    return Ok(());
                }
            }
        }
        if count > 0 {
            tracing::info!(%session, "recorded the last {count} changes of the previous run");
        }
        Ok(())
    }
}
