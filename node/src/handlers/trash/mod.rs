//! Lists and empties the trash, and sets how long it keeps files.

pub mod restore;

use super::prelude::*;
use crate::mount::paths::{MountPaths, names};
use crate::units::{earlier, later, utc};
use hfcache_base::limits::CLOCK_JUMP;
use hfcache_base::meta::{FileKind, Op, TrashId, Trashed};
use hfcache_base::seam::{Meta, MetaView};
use hfcache_layout::{HUB, RepoId};
use std::path::{Path, PathBuf};

/// Entries read per view.
const PAGE: usize = 1_024;
/// Entries per line sent to the command. Each has a path of up to 4 KiB, which may be six times as long in
/// JSON.
const LINE: usize = 128;
/// Most entries below a path that `trash ls` and `trash empty` load at once.
const LOADED_MAX: usize = 100_000;

/// A deleted file, as printed by `trash ls`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedFile {
    pub deleted: String,
    pub kind: String,
    /// Size in bytes; 0 for directories, whose contents are listed separately.
    pub size: u64,
    pub uid: u32,
    /// Original path.
    pub path: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashTotals {
    pub entries: u64,
    /// Allocated bytes, without holes.
    pub bytes: u64,
    /// Retention time in seconds; 0 if the trash is off.
    pub retention: u64,
}

/// Sends the entries at or below a path as progress, oldest first.
#[derive(Serialize, Deserialize)]
pub struct List {
    pub path: Option<PathBuf>,
    #[serde(skip)]
    pub user: Option<User>,
}

impl AdminRequest for List {
    const OP: &str = "trash-list";
    type Reply = TrashTotals;

    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()), ..self })
    }

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<TrashTotals> {
        let scope = TrashScope::new(node, self.path.as_deref(), self.user.as_ref()).await?;
        let mut pages = TrashPages::near(node.meta.as_ref(), &scope.above, LOADED_MAX).await?;
        let mut totals =
            TrashTotals { retention: retention(node.meta.as_ref()).await?, ..Default::default() };
        loop {
            let page = pages.next().await?;
            if page.is_empty() {
                return Ok(totals);
            }
            let wanted: Vec<Trashed> = page.into_iter().filter(|t| scope.contains(t)).collect();
            for some in wanted.chunks(LINE) {
                let listed = |t: &Trashed| ListedFile {
                    deleted: utc(t.id.at),
                    kind: word(t.attr.kind).to_owned(),
                    size: if t.attr.kind == FileKind::Directory { 0 } else { t.attr.size },
                    uid: t.payer.uid,
                    path: describe(&node.paths, &t.path),
                };
                totals.entries += some.len() as u64;
                totals.bytes += some.iter().map(|t| t.attr.allocated).sum::<u64>();
                progress.send(some.iter().map(listed).collect::<Vec<_>>()).await;
            }
        }
    }
}

/// Permanently deletes the entries at or below a path, and returns their totals.
#[derive(Serialize, Deserialize)]
pub struct Empty {
    pub path: Option<PathBuf>,
    /// Spares the entries that were deleted less than this long ago.
    pub older_seconds: u64,
    pub dry_run: bool,
    #[serde(skip)]
    pub user: Option<User>,
}

impl AdminRequest for Empty {
    const OP: &str = "trash-empty";
    type Reply = TrashTotals;

    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()), ..self })
    }

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<TrashTotals> {
        let meta = node.meta.as_ref();
        let scope = TrashScope::new(node, self.path.as_deref(), self.user.as_ref()).await?;
        let now = node.clock.wall();
        let before = earlier(now, Duration::from_secs(self.older_seconds));
        // Wrong clocks may have left entries from the future, which come last.
        let takes_all = self.older_seconds == 0;
        let is_wanted = |at| at <= before || takes_all && at > later(now, CLOCK_JUMP);
        let mut pages = TrashPages::near(meta, &scope.above, LOADED_MAX).await?;
        let mut deleted = TrashTotals { retention: retention(meta).await?, ..Default::default() };
        loop {
            let page = pages.next().await?;
            let wanted = page.iter().filter(|t| is_wanted(t.id.at) && scope.contains(t));
            let (ids, bytes): (Vec<TrashId>, Vec<u64>) = wanted.map(|t| (t.id, t.attr.allocated)).unzip();
            deleted.entries += ids.len() as u64;
            deleted.bytes += bytes.iter().sum::<u64>();
            if !self.dry_run {
                meta.empty_trash(ids).await?;
            }
            progress.send(deleted).await;
            if page.last().is_none_or(|last| last.id.at > before && !takes_all) {
                break;
            }
        }
        if !self.dry_run {
            let uid = self.user.as_ref().map(|user| user.uid);
            tracing::info!(uid, entries = deleted.entries, bytes = deleted.bytes, "emptied trash");
        }
        Ok(deleted)
    }
}

/// The entries at or below a path that a user may list and delete.
struct TrashScope<'a> {
    above: Vec<u8>,
    /// The directory that this node mounts.
    mounted: Vec<u8>,
    user: Option<&'a User>,
    is_own_repo: bool,
}

impl<'a> TrashScope<'a> {
    async fn new(node: &RunningNode, path: Option<&Path>, user: Option<&'a User>) -> Result<Self> {
        let above = tree_path_or_root(&node.paths, path)?;
        let is_own_repo = is_in_own_repo(node, user, &above).await;
        Ok(Self { above, mounted: node.paths.subdir.join(&b'/'), user, is_own_repo })
    }

    fn contains(&self, entry: &Trashed) -> bool {
        let pays = |user: &User| entry.payer.uid == user.uid && is_below(&entry.path, &self.mounted);
        is_below(&entry.path, &self.above)
            && (self.user.is_none_or(pays) || self.is_own_repo && is_read_only(entry))
    }
}

/// The path of the cache from the root of the tree, with a slash at its end.
fn cache_path(paths: &MountPaths) -> Vec<u8> {
    [paths.subdir.as_slice(), &[HUB.into(), Vec::new()]].concat().join(&b'/')
}

/// Whether a path is in a repository of a managed cache that this user may change. Its files belong to root.
async fn is_in_own_repo(node: &RunningNode, user: Option<&User>, path: &[u8]) -> bool {
    let repo = path
        .strip_prefix(cache_path(&node.paths).as_slice())
        .and_then(|rest| RepoId::from_directory(rest.split(|b| *b == b'/').next()?));
    match (user, repo, node.authorized_writer()) {
        (Some(user), Some(repo), Ok(managed_writer)) => managed_writer.authorize(user, &repo).await.is_ok(),
        _ => false,
    }
}

/// Whether a managed cache stays read-only with this entry. Older ones are from when it was a shared
/// directory.
fn is_read_only(entry: &Trashed) -> bool {
    entry.attr.kind == FileKind::Symlink || entry.attr.uid == 0 && entry.attr.mode & 0o022 == 0
}

/// Returns the retention time, after changing it if `set` is given.
#[derive(Serialize, Deserialize)]
pub struct Retention {
    /// The new retention in seconds; 0 turns the trash off.
    pub set: Option<u64>,
}

#[derive(Serialize, Deserialize)]
pub struct RetentionTime {
    pub retention: u64,
}

impl AdminRequest for Retention {
    const OP: &str = "trash-retention";
    type Reply = RetentionTime;

    /// Lets other users than root ask for the retention, but not change it.
    fn for_user(self, _: &User) -> Result<Self> {
        match self.set {
            None => Ok(self),
            Some(_) => {
                Err(Error::new(Kind::NotPermitted, "only root may change how long deleted files are kept"))
            }
        }
    }

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<RetentionTime> {
        let meta = node.meta.as_ref();
        if let Some(retention) = self.set {
            let set = Op::SetTrash { retention };
            meta.commit(set).await.map_err(|e| e.context("set the trash retention"))?;
            tracing::info!(seconds = retention, "set the trash retention");
        }
        Ok(RetentionTime { retention: retention(meta).await? })
    }
}

pub async fn retention(meta: &dyn Meta) -> Result<u64> {
    meta.read(QUORUM_TIMEOUT, |view| view.trash_retention()).await
}

/// Reads the trash page by page, oldest first.
pub struct TrashPages<'a> {
    meta: &'a dyn Meta,
    after: Option<TrashId>,
    /// The remaining entries, if they were read at once.
    loaded: Option<std::vec::IntoIter<Trashed>>,
}

impl<'a> TrashPages<'a> {
    pub const fn new(meta: &'a dyn Meta) -> Self {
        Self { meta, after: None, loaded: None }
    }

    /// Reads only the entries at or below a path. If there are more than `most`, the pages have the whole trash.
    pub async fn near(meta: &'a dyn Meta, path: &[u8], most: usize) -> Result<Self> {
        if path.is_empty() {
            return Ok(Self::new(meta));
        }
        // Waits until this node knows all deletions.
        meta.read_recorded(QUORUM_TIMEOUT, |view| view.trash_retention()).await?;
        match meta.trash_below(path, most).await {
            Err(e) if e.kind() == Kind::TooLarge => Ok(Self::new(meta)),
            found => Ok(Self { loaded: Some(found?.into_iter()), ..Self::new(meta) }),
        }
    }

    pub async fn next(&mut self) -> Result<Vec<Trashed>> {
        // Give other tasks a chance to run.
        tokio::task::yield_now().await;
        if let Some(loaded) = &mut self.loaded {
            return Ok(loaded.take(PAGE).collect());
        }
        let read = |view: &dyn MetaView| view.trash(self.after, PAGE);
        let page = match self.after {
            None => self.meta.read_recorded(QUORUM_TIMEOUT, read).await?,
            Some(_) => self.meta.read(QUORUM_TIMEOUT, read).await?,
        };
        self.after = page.last().map(|t| t.id).or(self.after);
        Ok(page)
    }
}

/// Translates a path in the mount, or from the root of the tree, to a path as stored in the trash.
pub fn tree_path(paths: &MountPaths, path: &Path) -> Result<Vec<u8>> {
    let names = match paths.names(path) {
        Ok(names) => names,
        Err(outside) => names(path).ok_or(outside)?,
    };
    Ok(names.join(&b'/'))
}

fn tree_path_or_root(paths: &MountPaths, path: Option<&Path>) -> Result<Vec<u8>> {
    path.map_or_else(|| Ok(Vec::new()), |path| tree_path(paths, path))
}

/// Formats a path from the root of the tree so that [`tree_path`] understands it.
pub fn describe(paths: &MountPaths, path: &[u8]) -> String {
    let text = paths.describe(path);
    text.strip_prefix("(tree)").map(str::to_owned).unwrap_or(text)
}

/// Whether a user may see an entry. Ordinary users see their own files from this node's mount.
fn is_shown(entry: &Trashed, paths: &MountPaths, user: Option<&User>) -> bool {
    user.is_none_or(|user| entry.attr.uid == user.uid && is_below(&entry.path, &paths.subdir.join(&b'/')))
}

/// Whether `path` is equal to `above` or below it.
pub fn is_below(path: &[u8], above: &[u8]) -> bool {
    match path.strip_prefix(above) {
        Some(rest) => above.is_empty() || rest.is_empty() || rest.first() == Some(&b'/'),
        None => false,
    }
}

const fn word(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Symlink => "symlink",
        FileKind::Fifo => "fifo",
        FileKind::Socket => "socket",
        FileKind::CharDevice | FileKind::BlockDevice => "device",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_above_whole_names_only() {
        for (path, above, is) in [
            ("a/b", "a", true),
            ("a", "a", true),
            ("a", "", true),
            ("ab", "a", false),
            ("a", "a/b", false),
            ("a.b/c", "a", false),
        ] {
            assert_eq!(is_below(path.as_bytes(), above.as_bytes()), is, "{path} {above}");
        }
    }

    #[test]
    fn what_is_shown_is_understood() {
        for (subdir, path) in [("", "hub/x"), ("team", "team/x"), ("team", "hub/x"), ("team", "team")] {
            let paths = MountPaths::new("/no/such/mount".as_ref(), subdir.as_ref());
            let text = describe(&paths, path.as_bytes());
            assert_eq!(tree_path(&paths, text.as_ref()).unwrap(), path.as_bytes(), "{subdir} {text}");
        }
        let paths = MountPaths::new("/no/such/mount".as_ref(), "".as_ref());
        assert_eq!(tree_path(&paths, "/hub/x".as_ref()).unwrap(), b"hub/x");
        assert!(tree_path(&paths, "/hub/../x".as_ref()).is_err());
    }
}
