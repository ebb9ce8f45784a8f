//! Downloads the files of a [batch](crate::gateway::batch) from the upstream Hub.

use super::GatewayService;
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::fetch::supplier::Supplier;
use crate::gateway::message::{WantedBatch, WantedFile};
use crate::gateway::pieces::Source;
use crate::gateway::upstream::Upstream;
use bytes::Bytes;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::RepoFile;
use std::sync::Arc;

/// Most requests of one batch at a time.
const REQUESTS_MAX: usize = 16;

impl GatewayService {
    pub(super) async fn fetch_batch(
        &self,
        upstream: &Upstream,
        batch: &WantedBatch,
    ) -> Result<(), DownloadError> {
        let policy = self.commits.access_policy().await?;
        let lacking =
            self.batches.lacking(batch, &policy, |key| self.fetches.lock().contains_key(key)).await?;
        let (id, commit) = (&lacking.repo.id.clone(), batch.commit.as_str());
        let mut upstream = upstream.clone();
        if let Some(first) = lacking.files.first() {
            self.commits.check_rules(&upstream, id, &WantedFile::new(id, commit, first)).await?;
            upstream = self.commits.access.for_files(&upstream, id, commit).await?;
            upstream.require_budget()?;
        }
        let upstream = &Arc::new(upstream);
        let read = |files: Vec<RepoFile>| {
            let reads = files.into_iter().map(|file| self.read_whole(upstream, id, commit, file));
            self.batches.gather(reads.collect(), REQUESTS_MAX)
        };
        self.batches.bring(upstream.uid, batch, lacking, read).await?;
        self.fetch_card(upstream, id.clone(), commit.to_owned());
        Ok(())
    }

    /// Returns nothing if the failure says nothing about the other files.
    async fn read_whole(
        &self,
        upstream: &Arc<Upstream>,
        id: &RepoId,
        commit: &str,
        listed: RepoFile,
    ) -> Result<Vec<(RepoFile, Bytes)>, DownloadError> {
        let file = WantedFile::new(id, commit, &listed);
        let source = Source { upstream: Arc::clone(upstream), repo: id.clone(), file, is_background: false };
        let _slot = self.small_slots.acquire(upstream.uid).await;
        match source.read(0..listed.size).await {
            Ok(bytes) => {
                source.count(&self.store, listed.size);
                Ok(vec![(listed, bytes)])
            }
            Err(error) if error.cause == Cause::NoFile => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }
}
