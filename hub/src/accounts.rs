//! Names of users and groups.

use crate::access::User;
use crate::layout::repo_id::{RepoId, RepoKind};
use std::sync::Arc;

/// Who has no name that can be part of a repository's.
const UNNAMED: &str = "hfcache";

/// What this machine knows about the users and groups of the cluster. All calls may block.
pub trait AccountNames: Send + Sync {
    fn user_name(&self, uid: u32) -> Option<String>;

    fn group(&self, name: &str) -> Option<u32>;
}

/// Knows nobody.
pub(crate) struct Unknown;

impl AccountNames for Unknown {
    fn user_name(&self, _: u32) -> Option<String> {
        None
    }

    fn group(&self, _: &str) -> Option<u32> {
        None
    }
}

/// `None` if it cannot be part of a repository's.
async fn valid_name(accounts: &Arc<dyn AccountNames>, uid: u32) -> Option<String> {
    let accounts = Arc::clone(accounts);
    let name = tokio::task::spawn_blocking(move || accounts.user_name(uid)).await.ok().flatten();
    name.filter(|name| !name.contains('/') && RepoId::new(RepoKind::Model, name).is_some())
}

/// The name of a user in a managed cache, where it belongs to nobody else.
pub(crate) async fn namespace(accounts: &Arc<dyn AccountNames>, uid: u32) -> String {
    valid_name(accounts, uid).await.unwrap_or_else(|| format!("uid-{uid}"))
}

/// The name of a user, below which clients create repositories.
pub(crate) async fn name(accounts: &Arc<dyn AccountNames>, user: Option<&User>, is_managed: bool) -> String {
    match user {
        Some(user) if is_managed => namespace(accounts, user.uid).await,
        Some(user) => valid_name(accounts, user.uid).await.unwrap_or_else(|| UNNAMED.to_owned()),
        None => UNNAMED.to_owned(),
    }
}

/// The group of a namespace if this user is a member.
pub(crate) async fn own_group(accounts: &Arc<dyn AccountNames>, user: &User, namespace: &str) -> Option<u32> {
    let (accounts, name) = (Arc::clone(accounts), namespace.to_owned());
    let group = tokio::task::spawn_blocking(move || accounts.group(&name)).await.ok().flatten();
    group.filter(|group| user.gids.contains(group))
}
