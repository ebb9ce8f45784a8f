//! Names of users and groups.

use crate::threads::compute;
use hfcache_base::access::{NOBODY, User};
use hfcache_base::{Error, Kind};
use hfcache_layout::repo_id::{RepoId, RepoKind};
use std::sync::Arc;

/// Who has no name that can be part of a repository's.
const UNNAMED: &str = "hfcache";
/// Stands for the `@` in names such as `alice@example.org`, which the Hub does not allow.
const AT: &str = "-at-";

/// How far the answers about a user can be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccountCertainty {
    /// The directory service has just given them.
    Current,
    /// The directory service has no such user, and never had. That is common with containers.
    Unlisted,
    /// The directory service does not answer, so these are its last answers.
    Remembered,
    /// The directory service does not answer, and this machine remembers nothing.
    Unknown,
}

/// What this machine knows about the users and groups of the cluster. All calls may block.
pub trait AccountNames: Send + Sync {
    fn user_name(&self, uid: u32) -> Option<String>;

    fn group(&self, name: &str) -> Option<u32>;

    fn user(&self, _name: &str) -> Option<u32> {
        None
    }

    /// The groups of a user, the primary one first. Empty if they are unknown.
    fn groups(&self, _uid: u32) -> Vec<u32> {
        Vec::new()
    }

    fn certainty(&self, _uid: u32) -> AccountCertainty {
        AccountCertainty::Current
    }

    /// Whether the question for a group has failed, so that nobody knows if it exists.
    fn is_group_unknown(&self, _name: &str) -> bool {
        false
    }
}

/// Knows nobody.
pub struct Unknown;

impl AccountNames for Unknown {
    fn user_name(&self, _: u32) -> Option<String> {
        None
    }

    fn group(&self, _: &str) -> Option<u32> {
        None
    }
}

/// The name of a user; `None` if it cannot be part of a repository's name.
async fn valid_name(accounts: &Arc<dyn AccountNames>, uid: u32) -> Option<String> {
    let accounts = Arc::clone(accounts);
    let name = move || accounts.user_name(uid).map(|name| name.replace('@', AT));
    let name = compute(name).await.ok().flatten();
    name.filter(|name| !name.contains('/') && RepoId::new(RepoKind::Model, name).is_some())
}

/// The name of a user in a managed cache, where it belongs to nobody else.
pub async fn namespace(accounts: &Arc<dyn AccountNames>, uid: u32) -> String {
    valid_name(accounts, uid).await.unwrap_or_else(|| numbered(uid))
}

/// The name that a user always has, also while the directory service does not answer.
pub fn numbered(uid: u32) -> String {
    format!("uid-{uid}")
}

/// The name of a user, below which clients create repositories.
pub async fn name(accounts: &Arc<dyn AccountNames>, user: Option<&User>, has_namespaces: bool) -> String {
    match user {
        Some(user) if has_namespaces => namespace(accounts, user.uid).await,
        Some(user) => valid_name(accounts, user.uid).await.unwrap_or_else(|| UNNAMED.to_owned()),
        None => UNNAMED.to_owned(),
    }
}

/// The user with this login name or namespace.
pub async fn user_id(accounts: &Arc<dyn AccountNames>, name: &str) -> Option<u32> {
    let number = name.strip_prefix("uid-").and_then(|number| number.parse().ok());
    let accounts = Arc::clone(accounts);
    let name = name.to_owned();
    let find =
        move || number.or_else(|| accounts.user(&name)).or_else(|| accounts.user(&name.replace(AT, "@")));
    compute(find).await.ok()?.filter(|uid| ![NOBODY, u32::MAX].contains(uid))
}

/// The group of a namespace if this user is a member.
pub async fn own_group(accounts: &Arc<dyn AccountNames>, user: &User, namespace: &str) -> Option<u32> {
    group_id(accounts, namespace).await.filter(|group| user.gids.contains(group))
}

/// The group with the name of a namespace.
pub async fn group_id(accounts: &Arc<dyn AccountNames>, namespace: &str) -> Option<u32> {
    let accounts = Arc::clone(accounts);
    let name = namespace.to_owned();
    let with_domain = name.rsplit_once(AT).map(|(name, domain)| format!("{name}@{domain}"));
    let group = move || accounts.group(&name).or_else(|| accounts.group(&with_domain?));
    compute(group).await.ok().flatten()
}

pub async fn certainty(accounts: &Arc<dyn AccountNames>, uid: u32) -> AccountCertainty {
    let accounts = Arc::clone(accounts);
    compute(move || accounts.certainty(uid)).await.unwrap_or(AccountCertainty::Unknown)
}

/// Whether an outage may be the reason why a namespace was not found. Some services then answer that nothing exists,
/// but they also miss the user who asks.
pub async fn may_hide(accounts: &Arc<dyn AccountNames>, uid: u32, namespace: &str) -> bool {
    let (accounts, name) = (Arc::clone(accounts), namespace.to_owned());
    let is_away = move || {
        matches!(accounts.certainty(uid), AccountCertainty::Remembered | AccountCertainty::Unknown)
            || accounts.is_group_unknown(&name)
    };
    compute(is_away).await.unwrap_or(true)
}

/// The error for a request that needs an answer which the directory service cannot give now. Clients try
/// again.
pub fn no_answer() -> Error {
    Error::new(
        Kind::Changed,
        "the directory service does not answer, so names and groups are uncertain; try again later",
    )
}

/// A user who is not the caller, with the groups that this machine knows.
pub async fn absent_user(accounts: &Arc<dyn AccountNames>, uid: u32) -> User {
    let accounts = Arc::clone(accounts);
    User { uid, gids: compute(move || accounts.groups(uid)).await.unwrap_or_default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Directory;

    impl AccountNames for Directory {
        fn user_name(&self, uid: u32) -> Option<String> {
            ["alice@example.org", "alice@example.com", "no name"]
                .get(uid as usize)
                .map(|name| (*name).to_owned())
        }

        fn group(&self, name: &str) -> Option<u32> {
            (name == "lab@example.org").then_some(70)
        }
    }

    #[tokio::test]
    async fn names_with_a_domain_are_namespaces_of_their_own() {
        let accounts: Arc<dyn AccountNames> = Arc::new(Directory);
        for (uid, wanted) in [(0, "alice-at-example.org"), (1, "alice-at-example.com"), (2, "uid-2")] {
            assert_eq!(namespace(&accounts, uid).await, wanted);
        }
        let user = User { uid: 0, gids: vec![70] };
        assert_eq!(name(&accounts, Some(&user), false).await, "alice-at-example.org");
        assert_eq!(own_group(&accounts, &user, "lab-at-example.org").await, Some(70));
        assert_eq!(own_group(&accounts, &user, "lab-at-example.com").await, None);
    }
}
