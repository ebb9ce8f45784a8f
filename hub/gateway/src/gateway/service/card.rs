//! Fetches the card of a model for the catalogue, because no job asks for it.

use super::GatewayService;
use crate::gateway::error::DownloadError;
use crate::gateway::message::WantedFile;
use crate::gateway::pieces::Source;
use crate::gateway::upstream::Upstream;
use hfcache_base::InodeId;
use hfcache_layout::card::{README, README_MAX};
use hfcache_layout::repo_id::{RepoId, RepoKind};
use std::sync::Arc;

/// Most snapshots to remember.
const ASKED_MAX: usize = 100_000;

impl GatewayService {
    /// Call this when a file of the commit is stored: offline clients would take a snapshot with nothing but
    /// the card for the model. Nobody waits for it.
    pub(super) fn fetch_card(&self, upstream: &Upstream, id: RepoId, commit: String) {
        let Some(me) = self.me.upgrade().filter(|_| id.kind == RepoKind::Model) else { return };
        // It counts for the share of no user.
        let upstream = Arc::new(upstream.for_user(None, upstream.user_token.clone()));
        tokio::spawn(self.store.files.pending().track(async move {
            if let Err(error) = me.start_card(upstream, &id, &commit).await {
                tracing::debug!(repo = %id, error = error.message, "fetch a model card");
            }
        }));
    }

    fn is_first_attempt(&self, snapshot: InodeId) -> bool {
        let mut asked = self.cards.lock();
        if asked.len() >= ASKED_MAX {
            asked.clear();
        }
        asked.insert(snapshot)
    }

    async fn start_card(
        &self,
        upstream: Arc<Upstream>,
        id: &RepoId,
        commit: &str,
    ) -> Result<(), DownloadError> {
        let repo = self.store.repo(id);
        let tree = repo.tree(commit).await?.unwrap_or_default();
        let Some(card) = tree.file(README).filter(|card| card.size <= README_MAX) else { return Ok(()) };
        let Some(snapshot) = self.store.find(&id.snapshot_path(commit)).await? else { return Ok(()) };
        if self.is_first_attempt(snapshot.ino) && !repo.has_file(commit, README).await? {
            let file = WantedFile::new(id, commit, card);
            self.join(&Source { upstream, repo: id.clone(), file, is_background: true }).await?;
        }
        Ok(())
    }
}
