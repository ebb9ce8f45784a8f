//! Changes repositories in a managed cache for users.

use crate::handlers::prelude::*;
use crate::hub::in_cluster;
use hfcache_cache::ImportOutcome;
use hfcache_gateway::{RemovalPreview, Removed, Remover, Sharing, require_root_in_place};
use hfcache_layout::{HubVisibility, KeepReason, Pinned, ReaderList, RepoId, Restriction, Stamps};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// So many fit into a reply.
const STAMPS_MAX: usize = 5_000;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// Only ask whether the user may change the repository.
    Check,
    /// Only ask whether they may import into it, also as a guest.
    CheckImport,
    /// Only ask whether the cluster keeps its name out.
    CheckName,
    /// Close it for an import. This also works in a shared directory.
    Restrict(Restriction),
    /// Only ask what the upstream Hub has under its name. This also works in a shared directory.
    AskHub,
    /// Only ask whether the user may import the tree with this absolute path in place.
    CheckInPlace(String),
    /// Only ask what the last import has seen in a directory, after so many of its files.
    AskStamps {
        dir: String,
        skip: usize,
    },
    /// Change its readers. This also works in a shared directory.
    Share {
        change: Sharing,
        dry_run: bool,
    },
    OpenInbox,
    /// Make space for so many more bytes in the inbox.
    Reserve(u64),
    Adopt,
    /// Only ask what removing these revisions, or with `None` all, would take away.
    PreviewRemoval(Option<Vec<String>>),
    /// Only ask whether the user may remove these commits, and which would stay.
    PlanRemoval {
        commits: BTreeSet<String>,
        remover: Remover,
    },
    Remove {
        commits: BTreeSet<String>,
        /// Tells a node of version 0.2.0 that the space is needed.
        evict: bool,
        /// `None` from a command of version 0.2.0.
        remover: Option<Remover>,
    },
    /// Make the folder of this commit. This also works in a shared directory.
    MakeFolder(String),
    /// Make a folder with some files of a commit, see [`hfcache_layout::folder_name`].
    MakeSelection {
        commit: String,
        marks: String,
    },
    Pin(Pinned),
    /// With its end in seconds since 1970.
    PinUntil(Pinned, u64),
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
    pub inbox: PathBuf,
    /// Who may read the repository, in words.
    pub readers: String,
    /// The same as a list; `None` is everybody.
    pub reader_list: Option<ReaderList>,
    /// `None` without a gateway.
    pub on_hub: Option<HubVisibility>,
    /// Empty after the last ones.
    pub stamps: Stamps,
    #[serde(flatten)]
    pub delivered: ImportOutcome,
    pub kept: BTreeMap<String, KeepReason>,
    pub is_in_trash: bool,
    pub was_pinned: bool,
    pub preview: RemovalPreview,
}

#[derive(Serialize, Deserialize)]
pub struct ChangeRepo {
    pub repo: RepoId,
    pub action: Action,
    #[serde(skip)]
    pub user: Option<User>,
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
        let managed_writer = node.authorized_writer()?;
        let repo = &self.repo;
        let user = &self.user.clone().unwrap_or(User::SUPERUSER);
        let mut outcome = CacheChanged::default();
        let gateways = node.gateway_client().await.map(Arc::as_ref);
        match self.action {
            Action::Check => managed_writer.authorize(user, repo).await?,
            Action::CheckName => managed_writer.entry_check().admit_name(repo).await?,
            Action::CheckImport => {
                managed_writer.entry_check().admit_name(repo).await?;
                let _role =
                    managed_writer.importer(user, repo, node.gateways().await.map(Arc::as_ref)).await?;
            }
            Action::CheckInPlace(tree) => {
                require_root_in_place(user)?;
                gateways.ok_or(Kind::Unavailable)?.require_visible(&tree).await?;
            }
            Action::AskStamps { dir, skip } if user.uid == 0 => {
                let all = node.cache()?.requests.sources().stamps(&dir).await?;
                outcome.stamps = all.into_iter().skip(skip).take(STAMPS_MAX).collect();
            }
            Action::AskStamps { .. } => {}
            Action::Restrict(restriction) => {
                outcome.readers = managed_writer.restrict_import(user, repo, &restriction).await?;
            }
            Action::AskHub => {
                if let Some(gateways) = gateways
                    && gateways.exist().await
                {
                    outcome.on_hub = Some(Box::pin(gateways.visibility(repo)).await);
                }
            }
            Action::Share { change, dry_run } => {
                outcome.reader_list =
                    Box::pin(managed_writer.share(user, repo, &change, dry_run)).await?.list();
            }
            Action::OpenInbox => {
                // Who runs the node counts as root, but has their own permissions in the mount.
                let runner = User { uid: rustix::process::geteuid().as_raw(), gids: Vec::new() };
                let owner = self.user.clone().or_else(|| in_cluster(&node.config.mount.ids().ok()?, &runner));
                let (owner, gateways) =
                    (owner.map_or(0, |owner| owner.uid), node.gateways().await.map(Arc::as_ref));
                outcome.inbox = managed_writer.open_inbox(user, owner, repo, gateways).await?.into();
            }
            Action::Reserve(bytes) => {
                managed_writer
                    .admit_import(user, repo, bytes, node.gateways().await.map(Arc::as_ref))
                    .await?;
                node.cache_space()?.reserve_import(user.uid, repo, bytes).await?;
            }
            Action::Adopt => {
                if let Ok(space) = node.cache_space() {
                    space.finish_import(user.uid, repo).await;
                }
                let gateways = node.gateways().await.map(Arc::as_ref);
                let adopt = || managed_writer.adopt(user, repo, node.clock.wall(), gateways);
                outcome.delivered = match adopt().await {
                    Err(e) if e.kind().is_full() => {
                        let _room = node.cache_space()?.reserve_copy(Some(user.uid), repo).await?;
                        adopt().await?
                    }
                    adopted => adopted?,
                };
            }
            Action::PreviewRemoval(revisions) => {
                outcome.preview = managed_writer.preview_removal(user, repo, revisions.as_deref()).await?;
            }
            Action::PlanRemoval { commits, remover } => {
                outcome.kept = managed_writer.plan_removal(user, repo, &commits, remover, gateways).await?;
            }
            Action::Remove { mut commits, remover, .. } => {
                // Commits that jobs on this node have only just opened count as used, too.
                if let Err(error) = node.cache_space()?.uses.renew_uses().await {
                    tracing::debug!(%error, "renew the records of use before a removal");
                }
                let remover = remover.unwrap_or(Remover::Command);
                let Removed { kept, is_in_trash } =
                    managed_writer.remove(user, repo, &commits, remover, gateways).await?;
                commits.retain(|commit| !kept.contains_key(commit));
                tracing::info!(target: "hfcache_audit", uid = user.uid, %repo, ?commits, "removed");
                outcome = CacheChanged { kept, is_in_trash, ..outcome };
            }
            Action::MakeFolder(commit) => managed_writer.make_folder(user, repo, &commit, None).await?,
            Action::MakeSelection { commit, marks } => {
                // There is no end to the selections of a commit, and no quota counts them.
                if user.uid != 0 {
                    return Err(Error::new(Kind::NotPermitted, "only root may make a folder of some files"));
                }
                managed_writer.make_folder(user, repo, &commit, Some(&marks)).await?;
            }
            Action::Pin(what) => {
                managed_writer.pin(user, repo, what.clone(), None).await?;
                tracing::info!(target: "hfcache_audit", uid = user.uid, %repo, ?what, "pinned");
                get_pinned(node, user, repo, &what).await?;
            }
            Action::PinUntil(what, until) => {
                managed_writer.pin(user, repo, what.clone(), Some(until)).await?;
                tracing::info!(target: "hfcache_audit", uid = user.uid, %repo, ?what, until, "pinned");
                get_pinned(node, user, repo, &what).await?;
            }
            Action::Unpin { commit, all_users } => {
                outcome.was_pinned = managed_writer.unpin(user, repo, commit.as_deref(), all_users).await?;
                tracing::info!(target: "hfcache_audit", uid = user.uid, %repo, commit, all_users, "unpinned");
            }
        }
        Ok(outcome)
    }
}

async fn get_pinned(node: &RunningNode, user: &User, repo: &RepoId, what: &Pinned) -> Result<()> {
    Box::pin(node.loader()?.get_pinned(user, repo, what)).await.map_err(|error| {
        let reason = format!(
            "it is pinned, but some of its files are absent: {error}. `hfcache pull {repo}` tries again"
        );
        Error::new(error.kind(), reason)
    })
}
