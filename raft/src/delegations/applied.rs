//! Which directories are delegated, as applied on this node.

use crate::kv::Read;
use crate::state;
use hfcache_base::meta::{Applied, Change};
use hfcache_base::{InodeId, Result, SessionId};
use std::collections::HashMap;

#[derive(Clone, Debug, Default)]
pub struct Delegated {
    sessions: HashMap<InodeId, SessionId>,
    /// How many directories each session has.
    counts: HashMap<SessionId, usize>,
}

impl Delegated {
    pub fn read(state: &dyn Read) -> Result<Self> {
        let mut all = Self::default();
        state::delegations(state)?.into_iter().for_each(|(dir, session)| all.add(dir, session));
        Ok(all)
    }

    /// Whether these changes affect it.
    pub fn is_changed_by(applied: &[Applied]) -> bool {
        let mut changes = applied.iter().flat_map(|one| &one.changes);
        changes.any(|c| matches!(c, Change::DirectoryDelegated { .. } | Change::DirectoryReturned(_)))
    }

    pub fn apply(&mut self, applied: &[Applied]) {
        for change in applied.iter().flat_map(|one| &one.changes) {
            match change {
                Change::DirectoryDelegated { session, dir, .. } => self.add(*dir, *session),
                Change::DirectoryReturned(dir) => self.remove(*dir),
                _ => {}
            }
        }
    }

    fn add(&mut self, dir: InodeId, session: SessionId) {
        self.remove(dir);
        self.sessions.insert(dir, session);
        *self.counts.entry(session).or_default() += 1;
    }

    fn remove(&mut self, dir: InodeId) {
        let Some(session) = self.sessions.remove(&dir) else { return };
        if let Some(count) = self.counts.get_mut(&session) {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&session);
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    pub fn session_of(&self, dir: InodeId) -> Option<SessionId> {
        self.sessions.get(&dir).copied()
    }

    /// The sessions that have directories.
    pub fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.counts.keys().copied()
    }

    /// Whether any directory is delegated to another session than this.
    pub fn any_but(&self, session: Option<SessionId>) -> bool {
        let own = session.and_then(|session| self.counts.get(&session)).copied().unwrap_or_default();
        self.sessions.len() > own
    }
}
