//! The repositories to which an import is writing. Each takes an open file, and a bundle may have thousands.

use hfcache_base::Result;
use hfcache_base::error::Context;
use hfcache_cache::cache::directory::PlainCache;
use hfcache_cache::cache::directory::import_session::ImportSession;
use hfcache_cache::cache::records::Claims;
use hfcache_layout::repo_id::RepoId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// How many stay open although no thread uses them.
pub(crate) const OPEN_MAX: usize = 8;

pub(crate) struct Sessions<'a> {
    cache: &'a PlainCache,
    /// By the name that the repository has in the cache.
    pub(crate) claims: BTreeMap<RepoId, Claims>,
    /// The oldest first.
    open: Mutex<Vec<(RepoId, Arc<ImportSession>)>>,
}

impl<'a> Sessions<'a> {
    pub(crate) const fn new(cache: &'a PlainCache, claims: BTreeMap<RepoId, Claims>) -> Self {
        Self { cache, claims, open: Mutex::new(Vec::new()) }
    }

    /// A session that was closed continues like an interrupted import.
    pub(crate) fn of(&self, id: &RepoId) -> Result<Arc<ImportSession>> {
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

    pub(crate) fn close_all(&self) {
        self.open.lock().clear();
    }
}
