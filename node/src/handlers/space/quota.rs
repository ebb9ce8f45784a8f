//! Quotas and usage.

use super::limits::{LimitChange, ids, owner_id};
use crate::handlers::prelude::*;
use crate::mount::paths::MountPaths;
use hfcache_base::meta::{Limit, Op, Quota, Subject, Usage};
use hfcache_base::seam::MetaView;
use std::path::{Path, PathBuf};

/// Most paths in a request of an ordinary user, because all are looked up at once.
pub const USER_PATHS_MAX: usize = 10_000;

/// What a quota applies to.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Target {
    /// Path in the mount.
    Path(PathBuf),
    Owner(Subject),
}

impl Target {
    fn subject(&self, paths: &MountPaths, view: &dyn MetaView, user: Option<&User>) -> Result<Subject> {
        match self {
            Self::Path(path) => Ok(Subject::Tree(paths.find_for(view, path, user)?.ino)),
            Self::Owner(owner) => Ok(*owner),
        }
    }
}

/// A quota, as printed by `quota ls` and `quota get`. One of `path`, `uid` and `gid` is set,
/// unless it is the default for users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedQuota {
    pub path: Option<String>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub default: bool,
    pub bytes: LimitedUsage,
    pub inodes: LimitedUsage,
    /// How many of the bytes are in the trash. Only from `quota get`, for a user or group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trash_bytes: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitedUsage {
    pub used: u64,
    /// `None` if there is no limit.
    pub limit: Option<u64>,
}

impl ListedQuota {
    fn new(paths: &MountPaths, view: &dyn MetaView, of: Subject, limit: Limit, used: Usage) -> Result<Self> {
        let path = match of {
            Subject::Tree(dir) => Some(paths.describe(&view.path(dir)?)),
            _ => None,
        };
        let default = of == Subject::DEFAULT_USER;
        let (uid, gid) = if default { (None, None) } else { ids(of) };
        let bytes = LimitedUsage { used: used.bytes, limit: limit.bytes };
        let inodes = LimitedUsage { used: used.inodes, limit: limit.inodes };
        Ok(Self { path, uid, gid, default, bytes, inodes, trash_bytes: None })
    }
}

/// The limits that apply to a subject with these of its own.
fn effective(subject: Subject, own: Limit, default: Limit) -> Limit {
    if subject.has_default_limit() && subject != Subject::DEFAULT_USER { own.or(default) } else { own }
}

fn limit_of(view: &dyn MetaView, subject: Subject) -> Result<Limit> {
    let quota = view.quotas()?.into_iter().find(|quota| quota.subject == subject);
    Ok(quota.map(|quota| quota.limit).unwrap_or_default())
}

#[derive(Serialize, Deserialize)]
pub struct Get {
    pub target: Target,
    #[serde(skip)]
    pub user: Option<User>,
}

impl AdminRequest for Get {
    const OP: &str = "quota-get";
    type Reply = ListedQuota;

    /// Directories that the user can read, and what belongs to the user and their groups.
    fn for_user(self, user: &User) -> Result<Self> {
        let is_own = match self.target {
            Target::Path(_) | Target::Owner(Subject::DEFAULT_USER) => true,
            Target::Owner(Subject::User(uid)) => uid == user.uid,
            Target::Owner(Subject::Group(gid)) => user.gids.contains(&gid),
            Target::Owner(Subject::Tree(_)) => false,
        };
        if is_own {
            Ok(Self { user: Some(user.clone()), ..self })
        } else {
            Err(Error::new(
                Kind::NotPermitted,
                "only root may see the usage of other users and groups; choose yourself, or a directory",
            ))
        }
    }

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<ListedQuota> {
        let read = |view: &dyn MetaView| {
            let subject = self.target.subject(&node.paths, view, self.user.as_ref())?;
            let Quota { limit, used, .. } = view.quota(subject)?;
            ListedQuota::new(&node.paths, view, subject, limit, used)
        };
        let mut quota = node.meta.read_recorded(QUORUM_TIMEOUT, read).await?;
        if let Target::Owner(owner) = self.target
            && !quota.default
        {
            quota.trash_bytes = Some(node.meta.oldest_trash(Some(owner), Usage::ALL).await?.1.bytes);
        }
        Ok(quota)
    }
}

#[derive(Serialize, Deserialize)]
pub struct List {}

impl AdminRequest for List {
    const OP: &str = "quota-list";
    type Reply = Vec<ListedQuota>;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Vec<ListedQuota>> {
        let read = |view: &dyn MetaView| {
            let default = limit_of(view, Subject::DEFAULT_USER)?;
            let listed = |q: Quota| {
                ListedQuota::new(&node.paths, view, q.subject, effective(q.subject, q.limit, default), q.used)
            };
            view.quotas()?.into_iter().map(listed).collect()
        };
        node.meta.read_recorded(QUORUM_TIMEOUT, read).await
    }
}

/// Changes a quota and returns the result.
#[derive(Serialize, Deserialize)]
pub struct Set {
    pub target: Target,
    pub bytes: LimitChange,
    pub inodes: LimitChange,
    /// Change nothing.
    pub dry_run: bool,
}

#[derive(Serialize, Deserialize)]
pub struct SetQuota {
    #[serde(flatten)]
    pub quota: ListedQuota,
    /// Whether the limits were different before.
    pub changed: bool,
}

impl AdminRequest for Set {
    const OP: &str = "quota-set";
    type Reply = SetQuota;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<SetQuota> {
        let Self { target, bytes, inodes, dry_run } = self;
        let read = |view: &dyn MetaView| {
            let subject = target.subject(&node.paths, view, None)?;
            Ok((subject, limit_of(view, subject)?))
        };
        let (subject, old) = node.meta.read(QUORUM_TIMEOUT, read).await?;
        let limit = Limit { bytes: bytes.apply(old.bytes), inodes: inodes.apply(old.inodes) };
        if !dry_run {
            node.meta.commit(Op::SetQuota { subject, limit }).await.map_err(|e| explain(e, &target))?;
            let of = match &target {
                Target::Path(path) => path.display().to_string(),
                Target::Owner(owner) => owner_id(*owner),
            };
            tracing::info!(of, bytes = limit.bytes, inodes = limit.inodes, "set quota");
        }
        let read = |view: &dyn MetaView| {
            let limit = effective(subject, limit, limit_of(view, Subject::DEFAULT_USER)?);
            ListedQuota::new(&node.paths, view, subject, limit, view.usage(subject)?)
        };
        let quota = node.meta.read_recorded(QUORUM_TIMEOUT, read).await?;
        Ok(SetQuota { quota, changed: limit != old })
    }
}

fn explain(error: Error, target: &Target) -> Error {
    match (error.kind(), target) {
        (kind @ Kind::NotDirectory, Target::Path(path)) => {
            let parent = path.parent().unwrap_or(Path::new("/")).display();
            let path = path.display();
            Error::new(
                kind,
                format!("{path} is not a directory; set the quota on a directory, for example {parent}"),
            )
        }
        (kind @ Kind::NotPermitted, _) => Error::new(
            kind,
            "user 0 and group 0 cannot have a quota; set one on a directory instead, which also applies to root",
        ),
        _ => error.context("set quota"),
    }
}

/// The usage of each path, all at the same point in time.
#[derive(Serialize, Deserialize)]
pub struct Du {
    pub paths: Vec<PathBuf>,
    #[serde(skip)]
    pub user: Option<User>,
}

#[derive(Serialize, Deserialize)]
pub struct PathUsage {
    pub path: PathBuf,
    /// Allocated bytes.
    pub bytes: u64,
    /// Number of inodes, including the path itself.
    pub inodes: u64,
}

impl AdminRequest for Du {
    const OP: &str = "du";
    type Reply = Vec<PathUsage>;

    fn for_user(self, user: &User) -> Result<Self> {
        if self.paths.len() > USER_PATHS_MAX {
            return Err(Error::new(Kind::TooLarge, format!("name at most {USER_PATHS_MAX} paths at a time")));
        }
        Ok(Self { user: Some(user.clone()), ..self })
    }

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Vec<PathUsage>> {
        let one = |view: &dyn MetaView, path: &PathBuf| {
            let used = view.usage(Subject::Tree(node.paths.find_for(view, path, self.user.as_ref())?.ino))?;
            Ok(PathUsage { path: path.clone(), bytes: used.bytes, inodes: used.inodes })
        };
        let read = |view: &dyn MetaView| self.paths.iter().map(|path| one(view, path)).collect();
        node.meta.read_recorded(QUORUM_TIMEOUT, read).await
    }
}
