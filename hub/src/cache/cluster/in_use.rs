//! Tells commits that jobs use from those that have only just been stored. Eviction spares both, but pruning
//! only the former.

use super::store::Store;
use crate::layout::repo_id::RepoId;
use hfcache_base::Result;
use hfcache_base::meta::Timestamp;
use std::collections::BTreeSet;

impl Store {
    /// Recording a use sets both times of the origin, whereas a new one got its name after it was written.
    pub(crate) async fn is_never_used(&self, id: &RepoId, commit: &str) -> Result<bool> {
        Ok(self.find(&id.origin_path(commit)).await?.is_some_and(|origin| origin.mtime != origin.ctime))
    }

    /// Empty unless the cache is managed.
    pub(crate) async fn commits_in_use(&self, id: &RepoId, now: Timestamp) -> Result<BTreeSet<String>> {
        let mut in_use = BTreeSet::new();
        let Some(settings) = self.policy().await?.settings() else { return Ok(in_use) };
        let lease = i64::try_from(settings.lease().as_nanos()).unwrap_or(i64::MAX);
        let repo = self.repo(id);
        for commit in repo.commits().await? {
            let is_recent =
                repo.last_use(&commit).await?.is_some_and(|used| now.0.saturating_sub(used.0) < lease);
            if is_recent && !self.is_never_used(id, &commit).await? {
                in_use.insert(commit);
            }
        }
        Ok(in_use)
    }
}
