//! Finds files whose content is damaged or absent, and moves damaged ones away.
//!
//! In the mount, a read may come from a local copy that is damaged while the cluster has the right content. So nothing counts as
//! damaged there before the node has read its shards, neither content nor the lists that say what it should be.

use super::hashing::{hash, open};
use super::parallel::each;
use super::{PlainRepo, SnapshotEntry, invalid, random, regular_file};
use crate::layout::etag::Naming;
use crate::layout::repo_id::RepoId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::io::{ErrorKind, Result};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Where damaged content goes, in the directory of its repository.
const DAMAGED: &str = ".damaged";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Defect {
    /// The content is not what its name says.
    Damaged,
    /// Reading fails, or it is not certain that what was read is what is stored.
    Unreadable(String),
    /// The link leads to the content of another file, according to the list of files of the commit.
    Mismatch,
    /// The link leads nowhere.
    Dangling,
    /// The file belongs to the commit, but is not in the cache.
    Missing,
}

/// A file with a defect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DefectiveFile {
    pub repo: RepoId,
    /// `None` for content that no commit uses.
    pub commit: Option<String>,
    /// In the repository; for content that no commit uses, in its directory.
    pub path: String,
    pub defect: Defect,
    /// The content that was read, in the directory of the repository, and its inode.
    content: Option<(String, (u64, u64))>,
}

/// What the shards of a file contain.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StoredHash {
    pub hash: String,
    /// The local copy had something else.
    pub repaired: bool,
}

/// Hashes the shards of a file, with sha256 or else as git does, and repairs its local copy. `None` if it is in no cluster.
type AskNode = Box<dyn Fn(&Path, bool) -> Result<Option<StoredHash>>>;

/// Compares what was read with what is stored.
#[derive(Default)]
struct Shards {
    ask: Option<AskNode>,
    repaired: Vec<PathBuf>,
}

impl Shards {
    /// The hash of what is stored. `read` is what reading the file has given.
    fn confirm(&mut self, path: &Path, naming: Naming, read: Result<String>) -> Result<String> {
        let is_absent =
            |e: &std::io::Error| matches!(e.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied);
        let Some(ask) = self.ask.as_ref().filter(|_| !read.as_ref().is_err_and(is_absent)) else {
            return read;
        };
        let stored = ask(path, naming == Naming::Sha256);
        let stored = stored
            .map_err(|e| invalid(format!("cannot compare it with what the cluster has stored: {e}")))?;
        let Some(stored) = stored else { return read };
        if read.as_ref().is_ok_and(|read| *read == stored.hash) {
            return read;
        }
        if hash(&open(path)?, naming, &|_| ())? != stored.hash {
            return Err(invalid(
                "the copy on this node is damaged and in use; end the programs that have it open (`hfcache why` lists them)",
            ));
        }
        // Otherwise, a read has failed once.
        if stored.repaired || read.is_ok() {
            self.repaired.push(path.to_owned());
        }
        Ok(stored.hash)
    }

    /// Why the list of files of a commit cannot be trusted.
    fn doubt(&mut self, repo: &PlainRepo, commit: &str) -> Option<Defect> {
        let (path, naming) = (repo.tree_file(commit), Naming::Sha256);
        let read = open(&path).and_then(|file| hash(&file, naming, &|_| ()));
        let error = self.confirm(&path, naming, read).err()?;
        Some(Defect::Unreadable(format!("it differs from trees/{commit}.json, which may be wrong: {error}")))
    }
}

/// Content to hash.
struct Check {
    repo: RepoId,
    content: PathBuf,
    size: u64,
    inode: (u64, u64),
    etag: String,
    /// Whether it is among the blobs of the repository.
    is_blob: bool,
    /// The files with this content, by commit and path.
    names: Vec<(String, String)>,
    /// What it means if the content has another hash.
    if_other: Defect,
}

/// What has to be read, and what is known without reading.
#[derive(Default)]
pub struct Verification {
    checks: Vec<Check>,
    defective: Vec<DefectiveFile>,
    /// Files whose hash nobody knows.
    unknown: u64,
    shards: Shards,
}

/// What was found.
#[derive(Debug, Default)]
pub struct Verified {
    /// The number of different contents that were read.
    pub files: u64,
    /// Files whose hash nobody knows.
    pub unknown: u64,
    /// Content that this user may not read.
    pub forbidden: Vec<PathBuf>,
    /// Files of which this node had a damaged copy, and returns the stored content again.
    pub repaired: Vec<PathBuf>,
    /// Sorted by repository, commit and path.
    pub defective: Vec<DefectiveFile>,
}

impl Verification {
    /// For a cache that may be in the mount. `ask` gets a file and whether it is named by its sha256; see [`crate::hash_stored`].
    pub fn with_node(ask: impl Fn(&Path, bool) -> Result<Option<StoredHash>> + 'static) -> Self {
        Self { shards: Shards { ask: Some(Box::new(ask)), repaired: Vec::new() }, ..Self::default() }
    }

    /// Adds a repository, or only one of its commits. Adds nothing if it fails.
    pub fn add(&mut self, repo: &PlainRepo, only: Option<&str>) -> Result<()> {
        let mut blobs = BTreeMap::new();
        let check = |content: PathBuf, about: &fs::Metadata, etag: &str| Check {
            repo: repo.id.clone(),
            is_blob: content == repo.blob(etag),
            content,
            size: about.size(),
            inode: (about.dev(), about.ino()),
            etag: etag.to_owned(),
            names: Vec::new(),
            if_other: Defect::Damaged,
        };
        if only.is_none() {
            for etag in repo.blobs()? {
                let content = repo.blob(&etag);
                if let Some(about) = regular_file(&content)? {
                    blobs.insert(etag.clone(), check(content, &about, &etag));
                }
            }
        }
        let (mut found, mut unnamed, mut unknown) = (Vec::new(), Vec::new(), 0);
        for commit in repo.commits()?.into_iter().filter(|commit| only.is_none_or(|only| only == commit)) {
            let defective = |path: &str, defect| DefectiveFile {
                repo: repo.id.clone(),
                commit: Some(commit.clone()),
                path: path.to_owned(),
                defect,
                content: None,
            };
            let doubt = self.shards.doubt(repo, &commit);
            let tree = repo.tree(&commit)?.unwrap_or_default();
            let mut expected: BTreeMap<&str, &str> =
                tree.files.iter().map(|file| (file.path.as_str(), file.etag())).collect();
            for SnapshotEntry { path, etag, content } in repo.snapshot(&commit)? {
                let wanted = expected.remove(path.as_str());
                let Some((content, about)) = content else {
                    found.push(defective(&path, Defect::Dangling));
                    continue;
                };
                let name = (commit.clone(), path.clone());
                match (etag, wanted) {
                    (Some(etag), Some(wanted)) if etag != wanted => {
                        found.push(defective(&path, doubt.clone().unwrap_or(Defect::Mismatch)));
                    }
                    (Some(etag), _) => {
                        let blob = blobs.entry(etag.clone()).or_insert_with(|| check(content, &about, &etag));
                        blob.names.push(name);
                    }
                    (None, Some(wanted)) => {
                        let if_other = doubt.clone().unwrap_or(Defect::Damaged);
                        unnamed.push(Check { names: vec![name], if_other, ..check(content, &about, wanted) });
                    }
                    (None, None) => unknown += 1,
                }
            }
            found.extend(expected.into_keys().map(|path| defective(path, Defect::Missing)));
        }
        self.checks.extend(blobs.into_values().chain(unnamed));
        self.defective.extend(found);
        self.unknown += unknown;
        Ok(())
    }

    /// How much there is to read.
    pub fn bytes(&self) -> u64 {
        self.checks.iter().map(|check| check.size).sum()
    }

    /// Reads everything, several files at a time. `progress` gets the number of bytes of each piece.
    pub fn run(mut self, progress: &(dyn Fn(u64) + Sync)) -> Verified {
        let hashes =
            each(&self.checks, |check| hash(&open(&check.content)?, Naming::of(&check.etag), progress));
        let mut verified =
            Verified { unknown: self.unknown, defective: self.defective, ..Verified::default() };
        for (check, found) in self.checks.into_iter().zip(hashes) {
            let found = match found {
                Ok(etag) if etag == check.etag => Ok(etag),
                other => self.shards.confirm(&check.content, Naming::of(&check.etag), other),
            };
            let defect = match found {
                Ok(etag) if etag == check.etag => None,
                Ok(_) => Some(check.if_other.clone()),
                // Somebody has removed it since.
                Err(e) if e.kind() == ErrorKind::NotFound => continue,
                Err(e) if e.kind() == ErrorKind::PermissionDenied => {
                    verified.forbidden.push(check.content);
                    continue;
                }
                Err(e) => Some(Defect::Unreadable(e.to_string())),
            };
            verified.files += 1;
            if let Some(defect) = defect {
                verified.defective.extend(check.files(&defect));
            }
        }
        verified.repaired = self.shards.repaired;
        verified.defective.sort_by(|a, b| (&a.repo, &a.commit, &a.path).cmp(&(&b.repo, &b.commit, &b.path)));
        verified
    }
}

impl Check {
    fn files(self, defect: &Defect) -> Vec<DefectiveFile> {
        let Self { repo, inode, etag, names, is_blob, .. } = self;
        let blob = format!("blobs/{etag}");
        // Other content goes with its name in the snapshot.
        let content = is_blob.then(|| (blob.clone(), inode));
        let file = |commit, path| DefectiveFile {
            repo: repo.clone(),
            commit,
            path,
            defect: defect.clone(),
            content: content.clone(),
        };
        match names.is_empty() {
            true => vec![file(None, blob.clone())],
            false => names.into_iter().map(|(commit, path)| file(Some(commit), path)).collect(),
        }
    }
}

impl PlainRepo {
    /// Moves damaged content to the directory `.damaged` and removes the links to it, so that clients download the file again.
    /// Returns whether it changed anything. Does nothing for files that are missing or cannot be read.
    pub fn take_away(&self, file: &DefectiveFile) -> Result<bool> {
        if matches!(file.defect, Defect::Missing | Defect::Unreadable(_)) {
            return Ok(false);
        }
        // First the content: a client that finds it without a link uses it again.
        if let Some((content, inode)) = &file.content {
            let is_new = self.at(content, |content| {
                let about = fs::metadata(content)?;
                if (about.dev(), about.ino()) != *inode {
                    return Ok(true);
                }
                self.move_away(content).map(|()| false)
            })?;
            // Somebody has stored it again since. If it is absent, it was moved away with another file that has the same
            // content.
            if is_new == Some(true) {
                return Ok(false);
            }
        }
        if let Some(commit) = &file.commit {
            self.at(&format!("snapshots/{commit}/{}", file.path), |name| {
                // Without links, this is the content itself.
                if fs::symlink_metadata(name)?.is_symlink() {
                    fs::remove_file(name)
                } else {
                    self.move_away(name)
                }
            })?;
        }
        Ok(true)
    }

    fn move_away(&self, content: &Path) -> Result<()> {
        let name = content.file_name().unwrap_or_default().to_string_lossy();
        self.create_at(&format!("{DAMAGED}/{name}.{:08x}", random()?), |away| fs::rename(content, away))
    }
}
