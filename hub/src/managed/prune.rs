//! Prunes the history of a repository for a user.

use super::ManagedWriter;
use crate::cache::history::{PruneRule, Pruned};
use crate::layout::repo_id::RepoId;
use hfcache_base::Result;
use hfcache_base::access::User;
use hfcache_base::meta::Timestamp;

impl ManagedWriter {
    pub async fn prune(
        &self,
        user: &User,
        id: &RepoId,
        rule: PruneRule,
        now: Timestamp,
        dry_run: bool,
    ) -> Result<Pruned> {
        self.authorize(user, id).await?;
        let in_use = self.store.commits_in_use(id, now).await?;
        self.store.repo(id).prune(rule, &in_use, now, dry_run).await
    }
}
