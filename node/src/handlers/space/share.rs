//! Shares directories, and changes the permissions of the files that are in them.

use crate::handlers::prelude::*;
use crate::mount::paths::{MountPaths, require};
use hfcache_base::InodeId;
use hfcache_base::access::{Ownership, READ};
use hfcache_base::limits::READDIR_PAGE;
use hfcache_base::meta::{Attr, DirEntry, FileKind, NewNode, Op, Reply, SetAttr, Share};
use hfcache_base::seam::views::SHARED_BY_USER;
use hfcache_base::seam::{Meta, MetaView};
use hfcache_layout::{HUB, RepoId};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The directories for what clients make of repositories. Exist in every new cluster, next to the cache.
pub const DERIVED: [&str; 2] = [SHARED_BY_USER[0], SHARED_BY_USER[1]];
/// The directory for compiled kernels, see `hfcache env --jit`. Every user can create a directory in it. It
/// is not shared, because nobody should run what others have compiled.
pub const JIT: &str = SHARED_BY_USER[2];
/// Maximum number of concurrent changes.
const CHANGES_MAX: usize = 64;

fn not_a_directory(path: &Path) -> Error {
    Error::new(
        Kind::NotDirectory,
        format!("{} is not a directory; only directories can be shared", path.display()),
    )
}

/// Shares a directory and everything in it.
#[derive(Serialize, Deserialize)]
pub struct Set {
    /// Path in the mount.
    pub path: PathBuf,
    /// `None` shares it with all users.
    pub group: Option<u32>,
    /// Leave existing files unchanged.
    pub keep: bool,
    /// Change nothing at all.
    pub dry_run: bool,
}

/// What `share set` has changed, or would change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changed {
    /// Files and directories that were checked.
    pub seen: u64,
    /// Files and directories whose permissions or group changed.
    pub opened: u64,
    /// Whether the directory is a repository of a managed cache.
    #[serde(rename = "read_only")]
    pub is_read_only: bool,
}

impl AdminRequest for Set {
    const OP: &str = "share-set";
    type Reply = Changed;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Changed> {
        let Self { path, group, keep, dry_run } = self;
        let meta = node.meta.as_ref();
        let share = Share { group };
        let dir = meta.read(QUORUM_TIMEOUT, |view| node.paths.find(view, &path)).await?;
        if dir.kind != FileKind::Directory {
            return Err(not_a_directory(&path));
        }
        if let Some(repo) = managed_repo(node, &path).await? {
            if !dry_run {
                progress.during(node.authorized_writer()?.restrict(&repo, group)).await?;
                tracing::info!(target: "hfcache_audit", %repo, group, "changed who may read");
            }
            return Ok(Changed { is_read_only: true, ..Changed::default() });
        }
        if !dry_run {
            meta.commit(Op::SetShare { dir: dir.ino, share: Some(share) }).await.map_err(|e| {
                match e.kind() {
                    kind @ Kind::NoSpace => {
                        Error::new(kind, "too many shared directories; `hfcache share ls` lists them")
                    }
                    _ => e.context("share a directory"),
                }
            })?;
            tracing::info!(path = %path.display(), group, "shared directory");
        }
        if keep { Ok(Changed::default()) } else { open_below(meta, &dir, share, dry_run, progress).await }
    }
}

/// The repository in this directory of a managed cache. Fails for other directories whose policy would open
/// that cache.
async fn managed_repo(node: &RunningNode, path: &Path) -> Result<Option<RepoId>> {
    let hub = node.paths.mount.join(HUB);
    if !(path.starts_with(&hub) || hub.starts_with(path))
        || node.managed_writer()?.settings().await?.is_none()
    {
        return Ok(None);
    }
    let name = path.strip_prefix(&hub).ok().and_then(Path::to_str).filter(|name| !name.contains('/'));
    name.and_then(|name| RepoId::from_directory(name.as_bytes())).map(Some).ok_or_else(|| {
        let reason = format!("{} is managed, so users cannot write there; name a repository in it, or run `hfcache managed off`", hub.display());
        Error::new(Kind::Invalid, reason)
    })
}

/// Changes the permissions of everything in a shared directory. Nested shared directories follow their own
/// policy.
pub async fn open_below(
    meta: &dyn Meta,
    top: &Attr,
    share: Share,
    dry_run: bool,
    progress: &Progress,
) -> Result<Changed> {
    meta.catch_up(QUORUM_TIMEOUT).await?;
    let mut shares: BTreeMap<InodeId, Share> = meta.read_stale().shares()?.into_iter().collect();
    shares.insert(top.ino, share);
    let mut done = Changed::default();
    let mut todo = vec![(top.ino, share)];
    while let Some((dir, share)) = todo.pop() {
        let mut after = 0;
        loop {
            let page = match meta.read_stale().readdir(dir, after, READDIR_PAGE) {
                Ok(page) => page,
                // Deleted in the meantime.
                Err(e) if matches!(e.kind(), Kind::NotFound | Kind::NotDirectory) => break,
                Err(e) => return Err(e),
            };
            let Some(last) = page.last() else { break };
            after = last.cookie;
            let mut closed = Vec::new();
            for DirEntry { mut attr, .. } in page {
                done.seen += 1;
                let mut policy = share;
                if attr.kind == FileKind::Directory {
                    policy = shares.get(&attr.ino).copied().unwrap_or(share);
                    todo.push((attr.ino, policy));
                }
                let mode = attr.mode;
                if policy.open(&mut attr) {
                    closed.push((attr.ino, mode));
                }
            }
            done.opened += closed.len() as u64;
            if !dry_run {
                open_all(meta, closed).await?;
            }
            progress.send(done).await;
        }
    }
    Ok(done)
}

/// Sets each mode to its current value. The state machine then adjusts it to the sharing policy.
async fn open_all(meta: &dyn Meta, inodes: Vec<(InodeId, u32)>) -> Result<()> {
    for some in inodes.chunks(CHANGES_MAX) {
        let set = |(ino, mode): &(InodeId, u32)| {
            meta.commit(Op::SetAttr { ino: *ino, set: SetAttr { mode: Some(*mode), ..SetAttr::default() } })
        };
        for changed in futures::future::join_all(some.iter().map(set)).await {
            match changed {
                Err(e) if !matches!(e.kind(), Kind::Stale | Kind::NotFound) => {
                    return Err(e.context("change permissions in a shared directory"));
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// Creates the cache of a new cluster, [`DERIVED`] and [`JIT`]. Can be repeated after an interruption.
pub async fn create_caches(meta: &dyn Meta, is_managed: bool) -> Result<()> {
    let uid = rustix::process::geteuid().as_raw();
    let gid = rustix::process::getegid().as_raw();
    for name in [HUB].into_iter().chain(DERIVED) {
        if is_managed {
            let mode = if name == HUB { 0o755 } else { 0o1777 };
            create_directory(meta, name, Ownership { mode, uid: 0, gid: 0 }).await?;
        } else {
            let dir = create_directory(meta, name, Ownership { mode: 0o777, uid, gid }).await?;
            meta.commit(Op::SetShare { dir, share: Some(Share::default()) }).await?;
        }
    }
    create_directory(meta, JIT, Ownership { mode: 0o1777, uid, gid }).await.map(drop)
}

/// Creates a directory at the top of the tree, unless it exists.
async fn create_directory(meta: &dyn Meta, name: &str, ownership: Ownership) -> Result<InodeId> {
    let Ownership { mode, uid, gid } = ownership;
    let create = Op::Create {
        parent: InodeId::ROOT,
        name: name.into(),
        node: NewNode::Directory,
        mode,
        umask: 0,
        uid,
        gid,
        exclusive: true,
    };
    match meta.commit(create).await {
        Ok(Reply::Entry { attr, .. }) => Ok(attr.ino),
        Err(e) if e.kind() == Kind::Exists => {
            Ok(meta.read_stale().lookup(InodeId::ROOT, name.as_bytes())?.ino)
        }
        Ok(other) => Err(Error::new(Kind::Internal, format!("create a directory: {other:?}"))),
        Err(e) => Err(e),
    }
}

#[derive(Default, Serialize, Deserialize)]
pub struct List {
    #[serde(skip)]
    user: Option<User>,
}

/// A shared directory, as printed by `share ls`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedDirectory {
    pub path: String,
    /// `None` if it is shared with all users.
    pub group: Option<u32>,
}

impl AdminRequest for List {
    const OP: &str = "share-list";
    type Reply = Vec<SharedDirectory>;

    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()) })
    }

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Vec<SharedDirectory>> {
        let read = |view: &dyn MetaView| {
            let mut found = Vec::new();
            for (dir, share) in view.shares()? {
                match view.path(dir) {
                    Ok(path) if !self.shows(&node.paths, view, &path) => {}
                    Ok(path) => {
                        found.push(SharedDirectory { path: node.paths.describe(&path), group: share.group });
                    }
                    // Deleted, but still listed.
                    Err(e) if e.kind() == Kind::NotFound => {}
                    Err(e) => return Err(e),
                }
            }
            Ok(found)
        };
        let mut found = node.meta.read(QUORUM_TIMEOUT, read).await?;
        // In a managed cache, `share set` only changes the permissions of a repository's directory.
        if let Ok(writer) = node.managed_writer()
            && writer.settings().await?.is_some()
        {
            for (repo, gid) in writer.restricted_to_groups(&self.user.unwrap_or(User::SUPERUSER)).await? {
                let path = node.paths.mount.join(HUB).join(repo.directory());
                found.push(SharedDirectory { path: path.display().to_string(), group: Some(gid) });
            }
        }
        found.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(found)
    }
}

impl List {
    /// Ordinary users see the directories that they can read in the mount.
    fn shows(&self, paths: &MountPaths, view: &dyn MetaView, path: &[u8]) -> bool {
        let names: Vec<Vec<u8>> = path.split(|b| *b == b'/').map(<[u8]>::to_vec).collect();
        let may_read = |user: &User| require(view, user, &paths.look_up_for(view, &names, user)?, READ);
        self.user.as_ref().is_none_or(|user| may_read(user).is_ok())
    }
}

/// Stops sharing a directory. Files in it keep their permissions.
#[derive(Serialize, Deserialize)]
pub struct Clear {
    /// Path in the mount.
    pub path: PathBuf,
}

#[derive(Serialize, Deserialize)]
pub struct Cleared {
    cleared: PathBuf,
}

impl AdminRequest for Clear {
    const OP: &str = "share-clear";
    type Reply = Cleared;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Cleared> {
        let path = self.path;
        let dir = node.meta.read(QUORUM_TIMEOUT, |view| node.paths.find(view, &path)).await?.ino;
        if let Ok(Some(repo)) = managed_repo(node, &path).await {
            let reason = format!(
                "{repo} is in a managed cache; to let everybody read it, run `hfcache share repo {repo} --public`"
            );
            return Err(Error::new(Kind::NoData, reason));
        }
        node.meta.commit(Op::SetShare { dir, share: None }).await.map_err(|e| match e.kind() {
            Kind::NotDirectory => not_a_directory(&path),
            kind @ Kind::NoData => Error::new(
                kind,
                format!("{} is not a shared directory; `hfcache share ls` lists them", path.display()),
            ),
            _ => e.context("stop sharing a directory"),
        })?;
        tracing::info!(path = %path.display(), "stopped sharing directory");
        Ok(Cleared { cleared: path })
    }
}
