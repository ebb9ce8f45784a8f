//! What the cache needs from a file system.

use async_trait::async_trait;
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use futures::future::BoxFuture;
use hfcache_base::meta::{FileKind, Presence, Timestamp, XattrMode};
use hfcache_base::{Error, Kind, Result};
use hfcache_layout::paths::FILES_MAX;
use hfcache_layout::record::{Audience, CommitRecord};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::{FileSizes, RepoFile, Tree};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stat {
    pub kind: FileKind,
    pub size: u64,
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    /// Device and inode number.
    pub inode: (u64, u64),
    pub(crate) accessed: Timestamp,
    pub modified: Timestamp,
    pub(crate) changed: Timestamp,
}

/// A lock, which lasts until this is dropped.
pub type Locked = Box<dyn Send + Sync>;

/// Paths start at the directory of the cache. Changes create the directories that they need and never follow
/// links: all users may write to a shared cache, and could lead root elsewhere.
#[async_trait]
pub trait CacheIo: Send + Sync {
    /// Does not follow a link at the end.
    async fn stat(&self, path: &str) -> Result<Option<Stat>>;
    /// Whether a file or directory is absent. All other calls take an absent file for one that does not exist.
    async fn presence(&self, path: &str) -> Result<Presence>;
    /// The regular file to which a path leads, and where it is.
    async fn file_behind(&self, path: &str) -> Result<Option<(PathBuf, Stat)>>;
    /// Sorted; empty if there is no such directory. Leaves out names that are not UTF-8.
    async fn list(&self, dir: &str) -> Result<Vec<(String, FileKind)>>;
    /// Reads a whole file. Fails with [`Kind::TooLarge`] if it has more than `max` bytes.
    async fn read(&self, path: &str, max: u64) -> Result<Option<Vec<u8>>>;
    /// Like [`CacheIo::read`], for a list of files. `None` also if it is damaged.
    async fn read_tree(&self, path: &str) -> Result<Option<Arc<Tree>>>;
    /// The target of a link; `None` if the path is no link.
    async fn read_link(&self, path: &str) -> Result<Option<String>>;
    /// The access control list, as the file system stores it.
    async fn acl(&self, path: &str) -> Result<Option<Vec<u8>>>;

    /// Creates a directory. In the cluster, this is the only change that creates the directory of a
    /// repository, and only if that is its path.
    async fn make_dir(&self, path: &str) -> Result<()>;
    /// Creates or replaces a file. Readers see either the old or the new content, which is durable.
    async fn put(&self, path: &str, content: &[u8]) -> Result<()>;
    /// Creates an empty file, unless the name exists.
    async fn mark(&self, path: &str) -> Result<()>;
    /// Sets the time of the last change to now.
    async fn touch(&self, path: &str) -> Result<()>;
    /// Keeps a new file apart from one that was touched, where uses are recorded that way.
    async fn mark_untouched(&self, _path: &str) -> Result<()> {
        Ok(())
    }
    /// Returns `false` if the name exists.
    async fn symlink(&self, path: &str, target: &str) -> Result<bool>;
    /// Replaces what is at `to`. Does nothing if there is nothing at `from`.
    async fn rename(&self, from: &str, to: &str) -> Result<()>;
    /// Removes a file or link. Returns whether there was one.
    async fn remove(&self, path: &str) -> Result<bool>;
    /// Removes a directory if it is empty. Returns whether it is gone.
    async fn remove_dir(&self, path: &str) -> Result<bool>;
    /// Removes whatever is at a path, with everything in it.
    async fn remove_all(&self, path: &str) -> Result<()>;
    /// Makes the names in these directories durable.
    async fn sync(&self, dirs: &[String]) -> Result<()>;

    /// Takes the exclusive `flock` of a file. Without `wait`, fails with [`Kind::WouldBlock`] if somebody
    /// else has it. The holder may remove the file: whoever waits for it then locks a new one.
    async fn lock(&self, path: &str, wait: bool) -> Result<Locked>;
    /// Whether somebody has the lock of a file. If this user may not open it, somebody else might.
    async fn is_locked(&self, path: &str) -> bool;

    /// Does several changes at a time.
    async fn all<'a>(&self, changes: Vec<BoxFuture<'a, Result<()>>>) -> Result<()>;

    /// The index; `None` if questions have to be answered from the files alone.
    fn index(&self) -> Option<&dyn CacheIndex> {
        None
    }
}

/// The commits of a repository whose snapshots have a link to a blob.
#[derive(Clone, Debug, Default)]
pub struct BlobUsers {
    pub commits: BTreeSet<String>,
    /// Whether the list is complete. If the cluster has very many links to such a blob, only some were looked
    /// at.
    pub are_all: bool,
}

/// What a cluster knows beside the files: the records of commits, and the way back from names and hashes.
#[async_trait]
pub trait CacheIndex: Send + Sync {
    /// The names in the cache that equal this one in any letter case.
    async fn spellings(&self, directory: &str) -> Result<Vec<(String, FileKind)>>;

    /// The commits among the first entries of `snapshots` and `trees`.
    async fn some_commits(&self, id: &RepoId, count: usize) -> Result<BTreeSet<String>>;

    /// Everything in `refs` with its commit, sorted. `None` if the files have to be read one by one.
    async fn refs(&self, id: &RepoId) -> Result<Option<Vec<(String, String)>>>;

    /// Leaves out the blobs about which the index cannot answer.
    async fn blob_users(&self, id: &RepoId, etags: &[String]) -> Result<HashMap<String, BlobUsers>>;

    /// The blobs to which the links below a directory lead.
    async fn linked_blobs(&self, dir: &str) -> Result<BTreeSet<String>>;
    /// Makes many links of a commit with few commands, each from a path to a blob. It may leave out any of them.
    async fn try_links(&self, id: &RepoId, commit: &str, links: &[(&str, &str)]) -> Result<()>;
    /// Gives a commit files whose bytes are not here.
    async fn add_absent(&self, id: &RepoId, commit: &str, files: &[&RepoFile]) -> Result<()>;
    /// Like [`CacheIndex::add_absent`], for the files that a backup has left out. Replaces nothing.
    async fn add_left_out(&self, id: &RepoId, commit: &str, files: &FileSizes) -> Result<()>;
    /// The size of a file, whether its bytes are here or not.
    async fn size_of(&self, path: &str) -> Result<Option<u64>>;
    /// Lets listings show a commit again that has got a file back.
    async fn mark_stored(&self, id: &RepoId, commit: &str) -> Result<()>;
    /// Waits until the index has the links that any node has made.
    async fn catch_up(&self) -> Result<()>;

    /// The record of a commit; `None` unless all of it is stored.
    async fn stored_record(&self, id: &RepoId, commit: &str) -> Result<Option<CommitRecord>>;

    /// Like [`CacheIndex::stored_record`], for all commits.
    async fn stored_records(&self, id: &RepoId) -> Result<BTreeMap<String, Option<CommitRecord>>>;

    /// Who can read a repository now.
    async fn present_audience(&self, id: &RepoId) -> Result<Audience>;

    async fn raw_attribute(&self, file: &Stat, name: &[u8]) -> Result<Option<Vec<u8>>>;

    async fn put_raw_attribute(&self, file: &Stat, name: &[u8], value: &[u8], mode: XattrMode) -> Result<()>;
}

impl dyn CacheIo + '_ {
    pub async fn names(&self, dir: &str) -> Result<Vec<String>> {
        Ok(self.list(dir).await?.into_iter().map(|(name, _)| name).collect())
    }

    /// All files and links below a directory, sorted, with their paths in it.
    pub async fn names_below(&self, dir: &str) -> Result<Vec<String>> {
        let mut found = Vec::new();
        let mut todo = vec![String::new()];
        while let Some(prefix) = todo.pop() {
            for (name, kind) in self.list(format!("{dir}/{prefix}").trim_matches('/')).await? {
                match kind {
                    FileKind::Directory => todo.push(format!("{prefix}{name}/")),
                    _ => found.push(format!("{prefix}{name}")),
                }
            }
            if found.len() + todo.len() > FILES_MAX {
                let what = format!("there are more than {FILES_MAX} files in {dir}");
                return Err(Error::new(Kind::TooLarge, what));
            }
        }
        found.sort();
        Ok(found)
    }
}

/// Distinguishes temporary names, also those of other nodes.
pub fn random_suffix() -> Result<String> {
    let mut random = [0; 4];
    SystemRandom::new().fill(&mut random).map_err(|_| Error::new(Kind::Internal, "get random bytes"))?;
    Ok(format!("{:08x}", u32::from_le_bytes(random)))
}
