//! What the mount and the cache share about the views of users (docs/adr/0023-a-view-for-each-user.md).

use crate::access::User;
use crate::meta::Attr;
use crate::seam::MetaView;
use crate::{InodeId, Result};
use async_trait::async_trait;
use std::fmt;
use std::path::{Path, PathBuf};

/// The directory that has one for each user, see [`user_directory`].
pub const ASSETS: &str = "assets";
/// The directories at the top of a mount that have one for each user.
pub const SHARED_BY_USER: [&str; 3] = ["datasets", ASSETS, "jit"];
/// An attribute of the top of a mount that is not stored: the number by which the mount knows whoever asks. In a
/// user namespace, they have another one.
pub const CALLER: &str = "user.hfcache.caller";
/// Another such attribute: `HF_ENDPOINT` for programs whose cache is the mount. A container may see nothing else of
/// the node. The value is empty if the endpoint is off, and tells the reason if the node cannot have its port.
pub const ENDPOINT: &str = "user.hfcache.endpoint";
/// Another one: why the node could not follow a lock file for whoever asks. It is empty if the node can.
pub const LOCK_OBSTACLE: &str = "user.hfcache.lock-obstacle";
/// The place in a user's directory for what they have saved in their view, see [`private_name`].
pub const PRIVATE: &str = ".snapshots";
/// The place in a user's directory in [`ASSETS`] for their lock files, each named by its [`LockId`].
pub const LOCK_FILES: &str = ".locks";

/// The directory in the cache that shows each repository as `ORG/NAME`. Like a view, it is neither stored nor
/// listed.
pub const BY_NAME: &str = ".by-name";

/// The directory in the cache for notes that only root may read. The mount does not list it.
pub const NOTES: &str = ".evicted";
/// Followed by a name, it is an attribute of a directory that is not stored: one byte with the presence of that entry.
pub const PRESENCE: &str = "user.hfcache.presence.";
const VIEW_PREFIX: &str = ".uid-";

/// What the list of a commit has at a path, whether that is in the cache yet or not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Listed {
    Nothing,
    Directory,
    /// A file, with the target of its link.
    File(Vec<u8>),
}

/// What views need to know about the cache.
#[async_trait]
pub trait Published: Send + Sync + 'static {
    /// `repo` is the name of its directory.
    async fn listed(&self, repo: &str, commit: &str, path: &str) -> Result<Listed>;
    /// Whether the view of this user has the snapshot of a commit, or without a commit, any snapshot.
    async fn is_shown(&self, repo: &str, commit: Option<&str>, uid: u32) -> Result<bool>;
    /// The commit that [`BY_NAME`] shows of a repository. It may be absent.
    async fn commit_by_name(&self, repo: &str) -> Result<Option<String>>;
    /// Waits until a blob that a client is about to download into a view is in the cache, or cannot come.
    async fn await_blob(&self, user: &User, thread: u32, repo: &str, etag: &str) -> Result<()>;
    /// Whether that wait has just failed. The endpoint then tells the client why.
    async fn has_failed(&self, uid: u32, repo: &str, etag: &str) -> Result<bool>;
    /// Picks the entries that listings leave out, so that programs which walk the cache fetch nothing.
    async fn unlisted(&self, dir: InodeId, entries: Vec<(Vec<u8>, InodeId)>) -> Result<Vec<InodeId>>;
    /// Empties a directory if it only has such entries. Returns whether it has.
    async fn remove_unlisted(&self, dir: &Attr) -> Result<bool>;
    /// Whether a file is in a managed cache.
    fn is_managed(&self, view: &dyn MetaView, ino: InodeId) -> bool;
    /// Whether it is also a published file, or the list of a commit.
    fn is_content(&self, view: &dyn MetaView, ino: InodeId) -> bool;
}

/// The digest of a lock file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LockId(pub [u8; 16]);

impl LockId {
    /// The reverse of its text.
    pub fn parse(text: &str) -> Option<Self> {
        let id = Self(u128::from_str_radix(text, 16).ok()?.to_be_bytes());
        (id.to_string() == text).then_some(id)
    }
}

impl fmt::Display for LockId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// A view of the cache. With a lock file, it only has the locked commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CacheView {
    /// The owner's ID on this machine.
    pub owner: u32,
    pub lock: Option<LockId>,
}

impl CacheView {
    /// The name of the view in the directory of the cache.
    pub fn name(self) -> String {
        match self.lock {
            Some(lock) => format!("{VIEW_PREFIX}{}.{lock}", self.owner),
            None => format!("{VIEW_PREFIX}{}", self.owner),
        }
    }

    /// The reverse of [`Self::name`].
    pub fn named(name: &[u8]) -> Option<Self> {
        let rest = str::from_utf8(name.strip_prefix(VIEW_PREFIX.as_bytes())?).ok()?;
        let (owner, lock) = rest.split_once('.').unwrap_or((rest, ""));
        let view = Self { owner: owner.parse().ok()?, lock: LockId::parse(lock) };
        (view.owner != u32::MAX && view.name().as_bytes() == name).then_some(view)
    }

    /// The view that a path leads to.
    pub fn at(path: &Path) -> Option<Self> {
        Self::named(path.file_name()?.as_encoded_bytes())
    }
}

/// A thread of this machine that uses the mount.
#[derive(Clone, Copy, Debug)]
pub struct Opener {
    /// The user's ID in the cluster.
    pub uid: u32,
    /// 0 if the node cannot see it.
    pub thread: u32,
    /// `None` outside of the views, and for published files, which are the same in all views.
    pub view: Option<CacheView>,
}

/// What a branch or tag means for one program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RefMeaning {
    AsStored,
    /// The program's lock file names this commit.
    Locked(String),
    Refused,
}

/// What a program has been allowed to open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admitted {
    File,
    /// The list of a commit, in this directory of a managed cache.
    ListIn(InodeId),
}

/// Decides what a program may load from the cache, and records what it loads. `repo` is the name of a directory.
#[async_trait]
pub trait LoadControl: Send + Sync + 'static {
    /// Fails unless a file may be opened. It may be any file of the mount.
    async fn admit(&self, opener: Opener, file: InodeId) -> Result<Admitted>;
    /// What a name below `refs` means for the program that reads it.
    async fn ref_meaning(&self, opener: Opener, repo: &str, name: &str) -> Result<RefMeaning>;
    /// The commit that a lock file puts in place of the `usual` one of [`BY_NAME`].
    async fn locked_path(&self, opener: Opener, repo: &str, usual: Option<&str>) -> Result<Option<String>>;
    /// The names below `refs` that a lock file gives a meaning, whether the cache has them or not.
    async fn locked_names(&self, opener: Opener, repo: &str) -> Result<Vec<String>>;
    /// Whether the lock file of the view excludes a commit, or without one, the whole repository.
    async fn is_locked_out(&self, opener: Opener, repo: &str, commit: Option<&str>) -> Result<bool>;
    /// See [`LOCK_OBSTACLE`].
    async fn lock_obstacle(&self, opener: Opener) -> Option<String>;
}

pub fn user_directory(uid: u32) -> String {
    format!("uid-{uid}")
}

/// The reverse of [`user_directory`].
pub fn directory_owner(name: &[u8]) -> Option<u32> {
    std::str::from_utf8(name.strip_prefix(b"uid-")?).ok()?.parse().ok()
}

/// The place in the cache that a path in a user's view of it shows, or a resolved path in [`BY_NAME`]. Other paths stay as they are.
pub fn outside_view(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for name in path {
        if !(plain.ends_with("hub")
            && (name == BY_NAME || CacheView::named(name.as_encoded_bytes()).is_some()))
        {
            plain.push(name);
        }
    }
    plain
}

/// The directory in [`PRIVATE`] for a snapshot. With the inode, a commit that is fetched again starts empty.
pub fn private_name(commit: &[u8], snapshot: InodeId) -> Vec<u8> {
    [commit, format!("-{}", snapshot.0).as_bytes()].concat()
}
