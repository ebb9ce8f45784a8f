//! Stores blobs. In a managed cache, equal content is stored once, whichever repositories contain it: each
//! has a file with permissions of its own, and all of them refer to the same data.

use super::draft::Draft;
use super::store::Store;
use crate::layout::paths::BLOBS;
use crate::layout::repo_id::RepoId;
use futures::future::try_join_all;
use hfcache_base::Result;
use hfcache_base::meta::Attr;

/// Smaller content is not worth a look into all repositories if it has arrived anyway.
const SHARED_MIN: u64 = 64 << 10;

impl Store {
    /// Makes a draft, whose hash the caller has checked, a blob of a repository.
    pub(crate) async fn keep_blob(&self, draft: Draft, repo: &RepoId, etag: &str) -> Result<()> {
        // Whoever has the content learns nothing from a repository that they may not read.
        if draft.len() >= SHARED_MIN && self.copy_duplicate(&self.as_root(), repo, etag).await? {
            draft.remove();
            return Ok(());
        }
        self.publish_blob(draft, repo, etag).await
    }

    pub(crate) async fn publish_blob(&self, draft: Draft, repo: &RepoId, etag: &str) -> Result<()> {
        draft.save().await?;
        let content = draft.content();
        self.charge(repo, content.ino(), draft.len()).await?;
        self.files.record_hash(&self.files.attr(content.ino()).await?.attr, etag).await;
        draft.rename(self.dir(&repo.path(BLOBS)).await?.ino, etag).await
    }

    /// Stores blobs, whose hashes the caller has checked, unless the repository has them.
    pub(crate) async fn put_blobs(&self, repo: &RepoId, blobs: &[(String, Vec<u8>)]) -> Result<()> {
        try_join_all(blobs.iter().map(|(etag, content)| self.put_blob(repo, etag, content))).await.map(drop)
    }

    async fn put_blob(&self, repo: &RepoId, etag: &str, content: &[u8]) -> Result<()> {
        if self.repo(repo).blob(etag).await?.is_some() {
            return Ok(());
        }
        let mut draft = self.draft(&self.dir(&repo.path(BLOBS)).await?, etag).await?;
        draft.append(content).await?;
        self.keep_blob(draft, repo, etag).await
    }

    /// Takes a blob from another repository that `reader` may read. Returns whether there was one.
    pub(crate) async fn copy_duplicate(&self, reader: &Self, repo: &RepoId, etag: &str) -> Result<bool> {
        if !self.policy().await?.deduplicates() {
            return Ok(false);
        }
        for (_, dir) in reader.repos(None).await? {
            // Others may be removed meanwhile, or be restricted further down.
            let Ok(Some(duplicate)) = reader.duplicate_in(&dir, etag).await else { continue };
            let Ok(content) = reader.open(&duplicate).await else { continue };
            if self.files.has_hash(&duplicate, etag).await.is_ok_and(|is_right| is_right) {
                let copy = self.copy(&content, duplicate.size, repo, etag).await?;
                return self.publish_blob(copy, repo, etag).await.map(|()| true);
            }
        }
        Ok(false)
    }

    async fn duplicate_in(&self, repo: &Attr, etag: &str) -> Result<Option<Attr>> {
        match self.find_in(repo, BLOBS).await? {
            Some(blobs) => self.find_in(&blobs, etag).await,
            None => Ok(None),
        }
    }
}
