//! Keeps a node of release 0.4.0 or earlier from removing what is open here. Such a node asks nobody. It waits for a
//! moment after it has marked the commits, and gives up if the mark has been taken away.

use super::uses::UseTracker;
use crate::cache::cluster::removal::open::open_here;
use hfcache_base::{Feature, InodeId, Result};
use hfcache_layout::managed::ManagedSettings;
use hfcache_layout::repo_id::RepoId;

impl UseTracker {
    pub(super) async fn object_to_removals(&self, settings: &ManagedSettings) -> Result<()> {
        let now = self.clock.now();
        // The node looks for mappings more often than this.
        self.uses.lock().watched.retain(|_, used| now.since(*used) < settings.protection() / 2);
        if self.meta.map().has(Feature::AskedRemovals) {
            self.uses.lock().watched.clear();
        }
        let dirs: Vec<InodeId> = self.uses.lock().watched.keys().copied().collect();
        for dir in dirs {
            if self.store.removals().is_marked(dir).await?
                && let Some(repo) = self.repo_in(dir).await?
            {
                let marked = self.store.removals().marked(&repo).await?;
                let open = repo.commits_with_files(&marked, &open_here(&self.store, dir).await?).await?;
                if let Some(commit) = open.first() {
                    self.keep_open(&repo.id, commit).await?;
                }
            }
        }
        Ok(())
    }

    /// Stops the removal of a commit, because a program has one of its files open.
    pub async fn keep_open(&self, id: &RepoId, commit: &str) -> Result<()> {
        if self.host.may_change() {
            self.store.removals().object(id, commit).await
        } else {
            self.record_use_elsewhere(id, commit, true).await
        }
    }
}
