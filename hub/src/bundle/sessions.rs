//! The repositories to which an import is writing. Each takes an open file, and a bundle may have thousands.

use crate::cache::directory::PlainCache;
use crate::cache::directory::import_session::ImportSession;
use crate::cache::records::Claims;
use crate::layout::repo_id::RepoId;
use hfcache_base::Result;
use hfcache_base::error::Context;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// How many stay open although no thread uses them.
pub(super) const OPEN_MAX: usize = 8;

pub(super) struct Sessions<'a> {
    cache: &'a PlainCache,
    /// By the name that the repository has in the cache.
    pub(super) claims: BTreeMap<RepoId, Claims>,
    /// The oldest first.
    open: Mutex<Vec<(RepoId, Arc<ImportSession>)>>,
}

impl<'a> Sessions<'a> {
    pub(super) const fn new(cache: &'a PlainCache, claims: BTreeMap<RepoId, Claims>) -> Self {
        Self { cache, claims, open: Mutex::new(Vec::new()) }
    }

    /// A session that was closed continues like an interrupted import.
    pub(super) fn of(&self, id: &RepoId) -> Result<Arc<ImportSession>> {
        let mut open = self.open.lock();
        if let Some((_, session)) = open.iter().find(|(other, _)| other == id) {
            return Ok(Arc::clone(session));
        }
        while open.len() >= OPEN_MAX
            && let Some(idle) = open.iter().position(|(_, session)| Arc::strong_count(session) == 1)
        {
            open.remove(idle);
        }
        let restriction = self.claims.get(id).and_then(|claims| claims.restriction.as_ref());
        let session = Arc::new(
            ImportSession::begin(&self.cache.repo(id.clone()), restriction).doing(|| id.to_string())?,
        );
        open.push((id.clone(), Arc::clone(&session)));
        Ok(session)
    }

    pub(super) fn close_all(&self) {
        self.open.lock().clear();
    }
}
