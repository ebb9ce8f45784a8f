//! Changes repositories in a managed cache for users.

use super::on_repo::{RepoRequest, Target};
use crate::handlers::prelude::*;
use crate::hub::runner_in_cluster;
use hfcache_cache::ImportOutcome;
use hfcache_gateway::{Sharing, require_root_in_place};
use hfcache_layout::{Pinned, ReaderList, Restriction};
use std::collections::BTreeSet;
use std::path::PathBuf;

/// A request that only succeeds or fails.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// Only ask whether the user may change the repository.
    Check,
    /// Only ask whether they may import into it, also as a guest.
    CheckImport,
    /// Only ask whether the cluster keeps its name out.
    CheckName,
    /// Only ask whether the user may import the tree with this absolute path in place.
    CheckInPlace(String),
    /// Give the name back to the Hub if an import only has it for the time being.
    SettleName,
    /// Make space for so many more bytes in the inbox.
    Reserve(u64),
    /// Make the folder of this commit. This also works in a shared directory.
    MakeFolder(String),
    /// Make a folder with some files of a commit, see [`hfcache_layout::folder_name`].
    MakeSelection {
        commit: String,
        marks: String,
    },
    /// Download the files that a commit lacks, or only those with these paths. Like a load, this also works on a
    /// node that may not change the cache.
    Bring {
        commit: String,
        only: Option<BTreeSet<String>>,
    },
    Pin(Pinned),
    /// With its end in seconds since 1970.
    PinUntil(Pinned, u64),
}

#[derive(Default, Serialize, Deserialize)]
pub struct Done {
    /// The optional files of a commit that nothing can bring, see [`hfcache_cache::Lacking`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub left_out: BTreeSet<String>,
}

impl RepoRequest for Action {
    const OP: &str = "managed-change";
    type Reply = Done;

    async fn handle(self, at: Target<'_>) -> Result<Done> {
        let Target { node, user, repo, .. } = at;
        let writer = match self {
            Self::Bring { .. } => node.managed_writer()?,
            _ => node.authorized_writer()?,
        };
        let mut done = Done::default();
        match self {
            Self::Check => writer.authorize(user, repo).await?,
            Self::CheckName => writer.entry_check().admit_name(repo).await?,
            Self::CheckImport => {
                writer.entry_check().admit_name(repo).await?;
                let _role = writer.importer(user, repo, node.gateways().await.map(Arc::as_ref)).await?;
            }
            Self::CheckInPlace(tree) => {
                require_root_in_place(user)?;
                node.gateway_client().await.ok_or(Kind::Unavailable)?.require_visible(&tree).await?;
            }
            Self::SettleName => {
                writer.entry_check().admit_name(repo).await?;
                Box::pin(node.gateway_client().await.ok_or(Kind::Unavailable)?.settle_name(repo)).await;
            }
            Self::Reserve(bytes) => {
                writer.admit_import(user, repo, bytes, node.gateways().await.map(Arc::as_ref)).await?;
                node.cache_space()?.reserve_import(user.uid, repo, bytes).await?;
            }
            Self::MakeFolder(commit) => writer.make_folder(user, repo, &commit, None).await?,
            Self::MakeSelection { commit, marks } => {
                // There is no end to the selections of a commit, and no quota counts them.
                if user.uid != 0 {
                    return Err(Error::new(Kind::NotPermitted, "only root may make a folder of some files"));
                }
                writer.make_folder(user, repo, &commit, Some(&marks)).await?;
            }
            Self::Bring { commit, only } => {
                done.left_out =
                    Box::pin(node.loader()?.get_lacking(user, repo, &commit, only.as_ref())).await?;
            }
            Self::Pin(what) => done.left_out = pin(at, what, None).await?,
            Self::PinUntil(what, until) => done.left_out = pin(at, what, Some(until)).await?,
        }
        Ok(done)
    }
}

/// Returns the optional files that have not come.
async fn pin(
    Target { node, user, repo, .. }: Target<'_>,
    what: Pinned,
    until: Option<u64>,
) -> Result<BTreeSet<String>> {
    node.authorized_writer()?.pin(user, repo, what.clone(), until).await?;
    tracing::info!(target: "hfcache_audit", uid = user.uid, %repo, ?what, until, "pinned");
    Box::pin(node.loader()?.get_pinned(user, repo, &what)).await.map_err(|error| {
        let reason = format!(
            "it is pinned, but files are missing: {error}. `hfcache pull {repo}` gets all of them, or those that --include names"
        );
        Error::new(error.kind(), reason)
    })
}

#[derive(Serialize, Deserialize)]
pub struct Unpin {
    pub commit: Option<String>,
    pub all_users: bool,
}

impl RepoRequest for Unpin {
    const OP: &str = "repo-unpin";
    /// Whether there was a pin.
    type Reply = bool;

    async fn handle(self, Target { node, user, repo, .. }: Target<'_>) -> Result<bool> {
        let Self { commit, all_users } = self;
        let was_pinned = node.authorized_writer()?.unpin(user, repo, commit.as_deref(), all_users).await?;
        tracing::info!(target: "hfcache_audit", uid = user.uid, %repo, commit, all_users, "unpinned");
        Ok(was_pinned)
    }
}

/// Closes a repository for an import. This also works in a shared directory.
#[derive(Serialize, Deserialize)]
pub struct Restrict(pub Restriction);

impl RepoRequest for Restrict {
    const OP: &str = "repo-restrict";
    /// Who may read it, in words.
    type Reply = String;

    async fn handle(self, Target { node, user, repo, .. }: Target<'_>) -> Result<String> {
        node.authorized_writer()?.restrict_import(user, repo, &self.0).await
    }
}

/// Changes the readers of a repository. This also works in a shared directory.
#[derive(Serialize, Deserialize)]
pub struct ChangeReaders {
    pub change: Sharing,
    pub dry_run: bool,
}

impl RepoRequest for ChangeReaders {
    const OP: &str = "repo-share";
    /// `None` is everybody.
    type Reply = Option<ReaderList>;

    async fn handle(self, Target { node, user, repo, .. }: Target<'_>) -> Result<Self::Reply> {
        Ok(node.authorized_writer()?.share(user, repo, &self.change, self.dry_run).await?.list())
    }
}

/// Makes the directory into which an import writes.
#[derive(Serialize, Deserialize)]
pub struct OpenInbox;

impl RepoRequest for OpenInbox {
    const OP: &str = "repo-open-inbox";
    /// In the cache.
    type Reply = PathBuf;

    async fn handle(self, Target { node, user, repo, is_owner }: Target<'_>) -> Result<PathBuf> {
        let owner = if is_owner { runner_in_cluster(&node.config) } else { user.uid };
        let gateways = node.gateways().await.map(Arc::as_ref);
        Ok(node.authorized_writer()?.open_inbox(user, owner, repo, gateways).await?.into())
    }
}

/// Moves what an import has written from the inbox into the repository.
#[derive(Serialize, Deserialize)]
pub struct Adopt;

impl RepoRequest for Adopt {
    const OP: &str = "repo-adopt";
    type Reply = ImportOutcome;

    async fn handle(self, Target { node, user, repo, .. }: Target<'_>) -> Result<ImportOutcome> {
        let writer = node.authorized_writer()?;
        if let Ok(space) = node.cache_space() {
            space.finish_import(user.uid, repo).await;
        }
        let gateways = node.gateways().await.map(Arc::as_ref);
        let adopt = || writer.adopt(user, repo, node.clock.wall(), gateways);
        let adopted = match adopt().await {
            Err(e) if e.kind().is_full() => {
                let _room = node.cache_space()?.reserve_copy(Some(user.uid), repo).await?;
                adopt().await
            }
            adopted => adopted,
        };
        if let Ok(space) = node.cache_space() {
            // Until the record of its reservation is gone, eviction would take newer models in its place.
            let _left_to_the_worker = space.renew_reservations().await;
        }
        adopted
    }
}
