//! What commands for the cache ask a node to do, because they may not write to a managed one.

use crate::admin::client::{Client, RequestError};
use crate::admin::{AdminRequest, Progress};
use crate::commands::trash::purge_repo;
use crate::hub::in_cluster;
use crate::running::RunningNode;
use hfcache_base::Result;
use hfcache_base::access::User;
use hfcache_hub::{Inbox, Pinned, RepoId, Stay};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// Only ask whether the user may change the repository.
    Check,
    OpenInbox,
    Adopt,
    Remove {
        commits: BTreeSet<String>,
        /// The space is needed, so nothing goes to the trash.
        evict: bool,
    },
    Pin(Pinned),
    Unpin {
        commit: Option<String>,
        all_users: bool,
    },
}

/// What an [`Action`] has found or done.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CacheChanged {
    /// In the cache.
    inbox: PathBuf,
    stayed: BTreeMap<String, Stay>,
    pub is_in_trash: bool,
    pub was_pinned: bool,
}

#[derive(Serialize, Deserialize)]
pub struct ChangeRepo {
    repo: RepoId,
    action: Action,
    #[serde(skip)]
    user: Option<User>,
}

impl AdminRequest for ChangeRepo {
    const OP: &str = "managed-change";
    const TAKES_LONG: bool = true;
    type Reply = CacheChanged;

    /// The cache decides what they may do.
    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()), ..self })
    }

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<CacheChanged> {
        progress.during(self.change(node)).await
    }
}

impl ChangeRepo {
    async fn change(self, node: &RunningNode) -> Result<CacheChanged> {
        let (keeper, repo) = (node.keeper_to_change()?, &self.repo);
        let user = &self.user.clone().unwrap_or(User::SUPERUSER);
        let mut outcome = CacheChanged::default();
        match self.action {
            Action::Check => keeper.authorize(user, repo).await?,
            Action::OpenInbox => {
                // Who runs the node counts as root, but has their own permissions in the mount.
                let runner = User { uid: rustix::process::geteuid().as_raw(), gids: Vec::new() };
                let owner = self.user.clone().or_else(|| in_cluster(&node.config.mount.ids().ok()?, &runner));
                outcome.inbox =
                    keeper.open_inbox(user, owner.map_or(0, |owner| owner.uid), repo).await?.into();
            }
            Action::Adopt => outcome.stayed = keeper.adopt(user, repo, node.clock.wall()).await?,
            Action::Remove { commits, evict } => {
                let before = keeper.remove(Some(user), repo, &commits).await?;
                tracing::info!(target: "hfcache_audit", uid = user.uid, %repo, ?commits, "removed");
                let mut removed =
                    before.revisions.iter().filter(|revision| commits.contains(&revision.commit));
                let is_replaceable =
                    removed.all(|revision| revision.is_download()) && node.gateways().await.is_some();
                match evict || is_replaceable {
                    true => purge_repo(node, &before, &commits).await?,
                    false => outcome.is_in_trash = node.meta.read_stale().trash_retention()? > 0,
                }
            }
            Action::Pin(what) => {
                keeper.pin(user, repo, what.clone()).await?;
                tracing::info!(target: "hfcache_audit", uid = user.uid, %repo, ?what, "pinned");
            }
            Action::Unpin { commit, all_users } => {
                outcome.was_pinned = keeper.unpin(user, repo, commit.as_deref(), all_users).await?;
                tracing::info!(target: "hfcache_audit", uid = user.uid, %repo, commit, all_users, "unpinned");
            }
        }
        Ok(outcome)
    }
}

/// The node that has mounted a managed cache.
#[derive(Clone)]
pub struct ManagedCache {
    pub client: Client,
    pub path: PathBuf,
}

impl ManagedCache {
    pub fn ask(&self, repo: &RepoId, action: Action) -> anyhow::Result<CacheChanged> {
        self.client.ask(ChangeRepo { repo: repo.clone(), action, user: None })
    }

    fn ask_io(&self, repo: &RepoId, action: Action) -> io::Result<CacheChanged> {
        self.ask(repo, action).map_err(|e| match e.downcast_ref() {
            Some(RequestError::Unreachable(why)) => io::Error::new(io::ErrorKind::NotConnected, why.clone()),
            _ => io::Error::other(format!("{e:#}")),
        })
    }
}

impl Inbox for ManagedCache {
    fn open(&self, repo: &RepoId) -> io::Result<PathBuf> {
        Ok(self.path.join(self.ask_io(repo, Action::OpenInbox)?.inbox))
    }

    fn deliver(&self, repo: &RepoId) -> io::Result<BTreeMap<String, Stay>> {
        Ok(self.ask_io(repo, Action::Adopt)?.stayed)
    }
}
