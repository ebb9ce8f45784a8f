//! Tells the views of the mount what is published in the cache.

use super::node_cache::ClusterCache;
use super::store::Store;
use super::stored::is_in_managed_cache;
use crate::layout::paths::link_target;
use crate::layout::repo_id::{RepoId, is_commit};
use async_trait::async_trait;
use hfcache_base::seam::View;
use hfcache_base::seam::views::{Listed, Published};
use hfcache_base::{InodeId, Result};

pub struct PublishedCache {
    store: Store,
}

impl PublishedCache {
    pub fn new(cache: &ClusterCache) -> Self {
        Self { store: cache.requests.clone() }
    }
}

#[async_trait]
impl Published for PublishedCache {
    async fn listed(&self, repo: &str, commit: &str, path: &str) -> Result<Listed> {
        let Some(id) = RepoId::from_directory(repo.as_bytes()).filter(|_| is_commit(commit)) else {
            return Ok(Listed::Nothing);
        };
        let Some(tree) = self.store.repo(&id).tree(commit).await? else { return Ok(Listed::Nothing) };
        if let Some(file) = tree.file(path) {
            return Ok(Listed::File(link_target(path, file.etag()).into_bytes()));
        }
        let below = format!("{path}/");
        let next = tree.files.get(tree.files.partition_point(|file| file.path < below));
        let is_directory = next.is_some_and(|file| file.path.starts_with(&below));
        Ok(if is_directory { Listed::Directory } else { Listed::Nothing })
    }

    async fn is_shown(&self, repo: &str, commit: Option<&str>, uid: u32) -> Result<bool> {
        let id = RepoId::from_directory(repo.as_bytes()).filter(|_| commit.is_none_or(is_commit));
        let Some(id) = id else { return Ok(true) };
        // Without a majority, nothing could be downloaded instead.
        self.store.files.unless_outage(self.store.is_shown(&id, commit, uid)).await.unwrap_or(Ok(true))
    }

    fn is_managed(&self, view: &dyn View, ino: InodeId) -> bool {
        is_in_managed_cache(view, self.store.root, ino, None)
    }
}
