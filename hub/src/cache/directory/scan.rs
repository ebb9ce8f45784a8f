//! What is in a repository of the cache, for lists and decisions.

use super::pins::Pins;
use super::{PlainFile, PlainRepo, if_found, is_etag, names, timestamp, with_content};
use hfcache_base::meta::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io::Result;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// A repository with everything that is in the cache.
#[derive(Clone, Debug)]
pub struct CachedRepo {
    pub repo: PlainRepo,
    /// Sorted by commit.
    pub revisions: Vec<CachedRevision>,
    pub pins: Pins,
    pub downloads: Vec<Unfinished>,
}

/// A commit of which something is in the cache.
#[derive(Clone, Debug, Default)]
pub struct CachedRevision {
    pub commit: String,
    /// Branches and tags that mean this commit.
    pub refs: Vec<String>,
    pub files: Vec<PlainFile>,
    /// Links that lead nowhere.
    pub dangling: u64,
    /// The number of files that are not in the cache; `None` if nobody knows all files of this commit.
    pub missing: Option<u64>,
}

/// A file that somebody downloads, or has started to download.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unfinished {
    pub size: u64,
    pub modified: Timestamp,
    /// Whether a client holds the lock for it.
    pub locked: bool,
}

/// The sizes of all different contents, by inode.
pub(crate) fn contents<'a>(files: impl IntoIterator<Item = &'a PlainFile>) -> BTreeMap<(u64, u64), u64> {
    files.into_iter().map(|file| (file.inode, file.size)).collect()
}

impl CachedRevision {
    /// The inodes of its files, each once.
    pub(crate) fn inodes(&self) -> BTreeSet<(u64, u64)> {
        self.files.iter().map(|file| file.inode).collect()
    }

    /// Bytes on disk, also those that other revisions use, too.
    pub fn size(&self) -> u64 {
        contents(&self.files).values().sum()
    }

    /// When one of its files was last read.
    pub fn accessed(&self) -> Option<Timestamp> {
        self.files.iter().map(|file| file.accessed).max()
    }

    /// Whether all files are in the cache; `None` if nobody knows.
    pub fn complete(&self) -> Option<bool> {
        if self.dangling > 0 { Some(false) } else { self.missing.map(|missing| missing == 0) }
    }
}

impl CachedRepo {
    /// Whether the content goes with the repository. Clients that use Xet keep it in a store for all repositories, which only
    /// they clean up.
    pub(crate) fn owns(&self, file: &PlainFile) -> bool {
        let dir = self.repo.id.directory();
        file.content.components().any(|name| name.as_os_str() == dir.as_str())
    }

    fn contents(&self) -> BTreeMap<(u64, u64), u64> {
        contents(self.revisions.iter().flat_map(|revision| &revision.files))
    }

    /// Bytes on disk. What several revisions use counts once.
    pub fn size(&self) -> u64 {
        self.contents().values().sum()
    }

    /// The number of different files.
    pub fn files(&self) -> u64 {
        self.contents().len() as u64
    }

    pub fn accessed(&self) -> Option<Timestamp> {
        self.revisions.iter().filter_map(CachedRevision::accessed).max()
    }
}

impl PlainRepo {
    pub fn scan(&self) -> Result<CachedRepo> {
        let refs = self.refs()?;
        let mut revisions = Vec::new();
        for commit in self.commits()? {
            let entries = self.snapshot(&commit)?;
            let dangling = entries.iter().filter(|entry| entry.content.is_none()).count();
            let files = with_content(entries)?;
            let held: BTreeSet<&str> = files.iter().map(|file| file.path.as_str()).collect();
            let tree = self.tree(&commit)?;
            let missing =
                tree.map(|tree| tree.files.iter().filter(|file| !held.contains(file.path.as_str())).count());
            let of_commit = refs.iter().filter(|(_, of)| *of == commit);
            revisions.push(CachedRevision {
                refs: of_commit.map(|(name, _)| name.clone()).collect(),
                dangling: dangling as u64,
                missing: missing.map(|missing| missing as u64),
                commit,
                files,
            });
        }
        Ok(CachedRepo { repo: self.clone(), revisions, pins: self.pins()?, downloads: self.downloads()? })
    }

    /// Downloads that are not finished. Those of killed clients stay for ever, with nobody holding their lock.
    fn downloads(&self) -> Result<Vec<Unfinished>> {
        let blobs = self.dir().join("blobs");
        let locks = self.dir().with_file_name(".locks").join(self.id.directory());
        let mut found = Vec::new();
        for name in names(&blobs)? {
            // `ETAG.incomplete`, or `ETAG.RANDOM.incomplete`.
            let Some((etag, _)) =
                name.strip_suffix(".incomplete").map(|rest| rest.split_once('.').unwrap_or((rest, "")))
            else {
                continue;
            };
            let Some(about) = if_found(fs::symlink_metadata(blobs.join(&name)))? else { continue };
            let lock = format!("{etag}.lock");
            // Clients in Python and in Rust use different places.
            let locked = is_etag(etag) && [&locks, &blobs].iter().any(|dir| is_locked(&dir.join(&lock)));
            let modified = timestamp(about.mtime(), about.mtime_nsec());
            found.push(Unfinished { size: about.size(), modified, locked });
        }
        Ok(found)
    }
}

/// Whether somebody holds a lock on a file. If this user may not open it, somebody else might.
fn is_locked(path: &Path) -> bool {
    match if_found(File::open(path)) {
        Ok(Some(file)) => matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)),
        Ok(None) => false,
        Err(_) => true,
    }
}
