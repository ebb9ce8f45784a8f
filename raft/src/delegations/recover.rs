//! Records what the last process of this node has decided and could not record any more.

use super::Delegations;
use super::at_risk::changed_by;
use super::journal_file::{JournalFile, Left};
use crate::state::{self, StateView};
use hfcache_base::limits::JOURNAL_MAX;
use hfcache_base::meta::{Journal, JournalEntry};
use hfcache_base::{Result, wire};

impl Delegations {
    /// What cannot be recorded is noted as lost.
    pub(super) async fn recover(&self) -> Result<()> {
        let left = JournalFile::left(&self.disk, &self.dir).unwrap_or_else(|e| {
            tracing::error!(error = %e, "cannot read the last changes of the previous run");
            None
        });
        // Otherwise no program is left that could be told.
        if let Some(left) = left.as_ref().filter(|_| self.notes.are_inherited()) {
            self.complete_notes(left)?;
        }
        let sessions = self.at_risk.sessions()?;
        for session in &sessions {
            if let Some(done) = state::journaled(&self.store.reader(), *session)? {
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

    /// Notes what the decisions in a journal concern, unless the last process has. Earlier versions do not.
    fn complete_notes(&self, left: &Left) -> Result<()> {
        let state = self.store.reader();
        let view = StateView::new(self.store.reader());
        let done = state::journaled(&state, left.session)?.unwrap_or_default();
        for (number, decision) in (left.first..=u64::MAX).zip(&left.decisions) {
            if number >= done
                && self.at_risk.is_unknown(left.session, number)?
                && let Ok(decision) = wire::decode::<JournalEntry>(decision)
            {
                let dirs = state::directories_of(&state, &decision.op)?;
                self.at_risk.add(left.session, number, changed_by(&view, &decision).into_iter().chain(dirs));
            }
        }
        Ok(())
    }

    async fn record_left(&self, left: Left) -> Result<()> {
        let Left { session, first, mut decisions } = left;
        let Some(done) = state::journaled(&self.store.reader(), session)? else {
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
        let returned = self.store.delegated().of(session);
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
