//! Tells the views of the mount what is published in the cache.

use super::node_cache::ClusterCache;
use super::store::Store;
use super::stored::is_in_managed_cache;
use crate::layout::etag::is_etag;
use crate::layout::paths::{BLOBS, HUB, TREES, link_target};
use crate::layout::repo_id::{RepoId, is_commit};
use async_trait::async_trait;
use hfcache_base::meta::FileKind;
use hfcache_base::seam::MetaView;
use hfcache_base::seam::views::{Listed, Published};
use hfcache_base::{InodeId, Result};

/// How far to look for the name of a file. One that is not found counts as published.
const NAMES_MAX: usize = 4_096;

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
        self.store
            .files
            .unless_outage(self.store.snapshot_askers().is_shown(&id, commit, uid))
            .await
            .unwrap_or(Ok(true))
    }

    async fn commit_of(&self, repo: &str, branch: &str) -> Result<Option<String>> {
        let Some(id) = RepoId::from_directory(repo.as_bytes()) else { return Ok(None) };
        self.store.repo(&id).read_ref(branch).await
    }

    fn is_managed(&self, view: &dyn MetaView, ino: InodeId) -> bool {
        is_in_managed_cache(view, self.store.root, ino, None)
    }

    fn is_content(&self, view: &dyn MetaView, ino: InodeId) -> bool {
        let is_in_place = || -> Result<bool> {
            let attr = view.attr(ino)?;
            if attr.kind != FileKind::File || !self.is_managed(view, ino) {
                return Ok(false);
            }
            // Only the files of folders have several names.
            if attr.nlink > 1 {
                return Ok(true);
            }
            let dir = view.directory_of(ino)?;
            let repo = view.parent(dir)?;
            let is_named =
                |name: &str| view.lookup(repo, name.as_bytes()).is_ok_and(|found| found.ino == dir);
            if view.parent(repo)? != view.lookup(self.store.root, HUB.as_bytes())?.ino
                || !(is_named(BLOBS) || is_named(TREES))
            {
                return Ok(false);
            }
            // Root's own clients have their temporary files there.
            let entry = view.readdir(dir, 0, NAMES_MAX)?.into_iter().find(|entry| entry.attr.ino == ino);
            Ok(entry
                .is_none_or(|entry| is_etag(String::from_utf8_lossy(&entry.name).trim_end_matches(".json"))))
        };
        is_in_place().unwrap_or(false)
    }
}
