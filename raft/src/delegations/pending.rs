//! The rows of the decisions of this node that its copy of the state does not have yet. Pure.

use crate::kv::overlay::{Overlay, Rows};
use hfcache_base::meta::{Applied, Change};
use hfcache_base::{InodeId, SessionId};
use std::borrow::Cow;
use std::sync::Arc;

/// A state with the decisions of this node on top.
pub type WithDecisions<R> = Overlay<Overlay<R, Arc<Rows>>, Arc<Rows>>;

/// A point in the decisions of a session.
#[derive(Clone, Copy)]
pub(crate) struct JournalEnd {
    pub session: SessionId,
    /// The number of the next decision.
    pub next: u64,
    /// How many numbers of inodes are used.
    pub created: u32,
}

impl JournalEnd {
    /// Whether only a later decision can create this inode.
    pub fn is_before(self, ino: InodeId) -> bool {
        ino.is_of_session(self.session) && ino >= InodeId::of_session(self.session, self.created)
    }
}

/// The rows of decisions that the state does not have yet. They must change in one step with the state below
/// them, so that each decision is always in one of the two.
#[derive(Clone, Default)]
pub(crate) struct PendingRows {
    /// The rows of the journal that is being recorded. `open` has those of newer decisions.
    recording: Arc<Rows>,
    open: Arc<Rows>,
    /// The end of the last journal that was closed, and of the last one that the state has.
    closed: Option<JournalEnd>,
    recorded: Option<JournalEnd>,
}

impl PendingRows {
    /// The state has all decisions so far.
    pub fn after(end: JournalEnd) -> Self {
        Self { recorded: Some(end), ..Self::default() }
    }

    pub fn over<R>(&self, state: R) -> WithDecisions<R> {
        Overlay { under: Overlay { under: state, rows: self.recording.clone() }, rows: self.open.clone() }
    }

    pub fn add(&mut self, rows: Rows) {
        Arc::make_mut(&mut self.open).extend(rows);
    }

    /// All decisions so far are about to be recorded. The state has the journal before them.
    pub fn close(&mut self, end: JournalEnd) {
        self.recording = std::mem::take(&mut self.open);
        self.closed = Some(end);
    }

    /// The end of the last journal that the state has; `None` until this process may decide.
    pub fn recorded(&self) -> Option<JournalEnd> {
        self.recorded
    }

    /// The decisions of a session before `next` are part of the state.
    pub fn advance(&mut self, session: SessionId, next: u64) {
        if self.closed.is_some_and(|end| end.session == session && end.next <= next) {
            self.recording = Arc::default();
            self.recorded = self.closed;
        }
    }

    pub fn apply(&mut self, applied: &[Applied]) {
        for change in applied.iter().flat_map(|one| &one.changes) {
            if let Change::Journaled { session, next, .. } = change {
                self.advance(*session, *next);
            }
        }
    }

    /// Leaves out what the sinks were told when this node decided it.
    pub fn unnotified<'a>(&self, all: &'a [Applied]) -> Cow<'a, [Applied]> {
        let mut applied = Cow::Borrowed(all);
        let Some(end) = self.closed else { return applied };
        let is_own = |change: &Change| match change {
            Change::Journaled { session, refused: 0, .. } => *session == end.session,
            _ => false,
        };
        for at in (0..all.len()).filter(|at| all[*at].changes.iter().any(is_own)) {
            applied.to_mut()[at].changes.retain(|change| !change.is_of_namespace());
        }
        applied
    }
}
