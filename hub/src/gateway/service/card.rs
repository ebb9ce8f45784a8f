//! Fetches the card of a model for the catalogue, because no job asks for it.

use super::Gateway;
use crate::gateway::message::WantedFile;
use crate::gateway::pieces::Source;
use crate::gateway::upstream::Upstream;
use crate::http::refusal::Refusal;
use crate::layout::repo_id::{RepoId, RepoKind};
use crate::slots::Uid;
use crate::upload::card::{README, README_MAX};
use std::sync::Arc;

impl Gateway {
    /// Call this when a file of the commit is stored: offline clients would take a snapshot with nothing but
    /// the card for the model. Nobody waits for it.
    pub(super) fn fetch_card(&self, upstream: Arc<Upstream>, id: RepoId, commit: String, uid: Uid) {
        let Some(me) = self.me.upgrade().filter(|_| id.kind == RepoKind::Model) else { return };
        tokio::spawn(async move {
            if let Err(refusal) = me.start_card(upstream, &id, &commit, uid).await {
                tracing::debug!(repo = %id, error = refusal.message, "fetch a model card");
            }
        });
    }

    async fn start_card(
        &self,
        upstream: Arc<Upstream>,
        id: &RepoId,
        commit: &str,
        uid: Uid,
    ) -> Result<(), Refusal> {
        let repo = self.store.repo(id);
        let tree = repo.tree(commit).await?.unwrap_or_default();
        let Some(card) = tree.file(README).filter(|card| card.size <= README_MAX) else { return Ok(()) };
        if !repo.has_file(commit, README).await? {
            let file = WantedFile::new(id, commit, card);
            self.join(Source { upstream, repo: id.clone(), file, is_background: true }, uid).await?;
        }
        Ok(())
    }
}
