//! Removes commits from a managed cache, and tells which entries of the trash that has made.

use super::{ManagedWriter, rights};
use crate::cache::cluster::entries::if_found;
use crate::cache::remove::RemovalMode;
use crate::cache::scan::CachedRepo;
use crate::layout::paths::DAMAGED;
use crate::layout::repo_id::RepoId;
use hfcache_base::access::User;
use hfcache_base::meta::FileKind;
use hfcache_base::{InodeId, Result};
use std::collections::{BTreeSet, HashSet};

/// Commits that have gone to the trash.
pub struct RemovedCommits {
    /// What the repository had before.
    pub before: CachedRepo,
    pub commits: BTreeSet<String>,
    /// The files, links and directories that have gone, except those of `.damaged`, which no Hub has.
    pub inodes: HashSet<InodeId>,
}

impl ManagedWriter {
    /// Removes commits for a user, or with `None` for the cluster, which has no pins of its own.
    pub async fn remove(
        &self,
        user: Option<&User>,
        id: &RepoId,
        commits: &BTreeSet<String>,
    ) -> Result<RemovedCommits> {
        if let Some(user) = user {
            self.authorize(user, id).await?;
        }
        let repo = self.store.repo(id);
        let lock = repo.lock_to_remove().await?;
        let before = repo.scan().await?;
        // Only these are safe as paths.
        let commits: BTreeSet<String> = repo.commits().await?.intersection(commits).cloned().collect();
        let pins = commits.iter().flat_map(|commit| before.pins.on(commit)).collect();
        rights::require_unpinned(&self.accounts, user, id, pins).await?;
        let inodes = self.inodes(id).await?;
        repo.remove(&lock, &commits, RemovalMode::InPlace).await?;
        Ok(RemovedCommits { before, commits, inodes: &inodes - &self.inodes(id).await? })
    }

    async fn inodes(&self, id: &RepoId) -> Result<HashSet<InodeId>> {
        let damaged = self.store.find(&id.path(DAMAGED)).await?.map(|dir| dir.ino);
        let mut found = HashSet::new();
        let mut todo = Vec::from_iter(self.store.find(&id.directory()).await?);
        while let Some(next) = todo.pop() {
            found.insert(next.ino);
            if next.kind == FileKind::Directory && Some(next.ino) != damaged {
                let entries = if_found(self.store.entries(&next).await)?.unwrap_or_default();
                todo.extend(entries.into_iter().map(|(_, attr)| attr));
            }
        }
        Ok(found)
    }
}
