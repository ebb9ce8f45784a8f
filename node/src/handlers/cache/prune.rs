//! Prunes the history of a repository in a managed cache.

use crate::handlers::prelude::*;
use hfcache_cache::{PruneRule, Pruned};
use hfcache_layout::RepoId;

#[derive(Serialize, Deserialize)]
pub struct Prune {
    pub repo: RepoId,
    pub rule: PruneRule,
    pub dry_run: bool,
    #[serde(skip)]
    pub user: Option<User>,
}

impl AdminRequest for Prune {
    const OP: &str = "managed-prune";
    const TAKES_LONG: bool = true;
    type Reply = Pruned;

    /// The cache decides what they may do.
    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()), ..self })
    }

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Pruned> {
        let Self { repo, rule, dry_run, user } = self;
        let user = user.unwrap_or(User::SUPERUSER);
        let managed_writer = node.authorized_writer()?;
        let pruned = progress.during(managed_writer.prune(&user, &repo, rule, dry_run)).await?;
        if !dry_run {
            tracing::info!(target: "hfcache_audit", uid = user.uid, %repo, commits = ?pruned.commits, "pruned");
        }
        Ok(pruned)
    }
}
