//! Fetches the card, the licence and similar files of a model, which no loader asks for by name. The catalogue shows
//! them, and a program that takes all small files must find them during an outage. `generation_config.json` comes with them,
//! because the weights are refused without it.

use super::GatewayService;
use crate::gateway::error::DownloadError;
use crate::gateway::message::WantedFile;
use crate::gateway::pieces::Source;
use crate::gateway::upstream::Upstream;
use hfcache_layout::card::{README, README_MAX};
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::weights::roles::GENERATION_CONFIG;
use std::sync::Arc;

/// Most snapshots to remember.
pub(super) const ASKED_MAX: usize = 100_000;
/// Most such files of a commit, besides its card.
const PAPERS_MAX: usize = 8;

fn is_paper(path: &str) -> bool {
    let name = path.to_ascii_uppercase();
    let is_legal = ["LICENSE", "LICENCE", "NOTICE", "COPYING"].iter().any(|start| name.starts_with(start));
    !path.contains('/') && path != README && (is_legal || name.ends_with(".MD") || path == ".gitattributes")
}

impl GatewayService {
    /// Fetches the model card in the background. Call this when a file of the commit is stored: offline
    /// clients would take a snapshot with nothing but the card for the model.
    pub(super) fn fetch_card(&self, upstream: &Upstream, id: RepoId, commit: String) {
        if !matches!(id.kind, RepoKind::Model | RepoKind::Dataset) {
            return;
        }
        let Some(me) = self.me.upgrade() else { return };
        // It counts for the share of no user.
        let upstream = Arc::new(upstream.for_user(None, upstream.user_token.clone()));
        tokio::spawn(self.store.files.pending().track(async move {
            if let Err(error) = me.start_card(upstream, &id, &commit).await {
                tracing::debug!(repo = %id, error = error.message, "fetch a model card");
            }
        }));
    }

    async fn start_card(
        &self,
        upstream: Arc<Upstream>,
        id: &RepoId,
        commit: &str,
    ) -> Result<(), DownloadError> {
        let repo = self.store.repo(id);
        let Some(snapshot) = self.store.find(&id.snapshot_path(commit)).await? else { return Ok(()) };
        if self.cards.lock().insert(snapshot.ino, ()).is_some() {
            return Ok(());
        }
        let tree = repo.tree(commit).await?.unwrap_or_default();
        let papers = tree.files.iter().filter(|file| is_paper(&file.path)).take(PAPERS_MAX);
        let mut result = Ok(());
        // Loaders of a dataset begin with its card.
        let first: &[&str] = if id.kind == RepoKind::Model { &[GENERATION_CONFIG, README] } else { &[] };
        for file in first
            .iter()
            .filter_map(|path| tree.file(path))
            .chain(papers)
            .filter(|file| file.size <= README_MAX)
        {
            if !repo.has_file(commit, &file.path).await? {
                let file = WantedFile::new(id, commit, file);
                let source =
                    Source { upstream: Arc::clone(&upstream), repo: id.clone(), file, is_background: true };
                // A rule of the site may only forbid this one.
                result = result.and(self.join(&source).await.map(drop));
            }
        }
        result
    }
}
