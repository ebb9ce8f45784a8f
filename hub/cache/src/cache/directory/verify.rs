//! Finds files whose content is damaged or absent.
//!
//! In the mount, a read may come from a local copy that is damaged while the cluster has the right content.
//! So nothing counts as damaged there before the node has read its shards, neither content nor the lists that
//! say what it should be.

use super::hashing::{hash, open, true_kind};
use super::parallel::each;
use super::{PlainRepo, invalid, wait};
use crate::cache::inspect::{ContentToHash, Defect, DefectiveFile};
use hfcache_layout::etag::{Deserved, HashKind};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::io::{ErrorKind, Result};
use std::path::{Path, PathBuf};

/// What the shards of a file contain.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StoredHash {
    pub hash: String,
    /// The local copy had something else.
    pub repaired: bool,
}

/// Hashes the shards of a file, and repairs its local copy. `None` if it is in no cluster.
type AskNode = Box<dyn Fn(&Path, HashKind) -> Result<Option<StoredHash>>>;

/// Compares what was read with what is stored.
#[derive(Default)]
struct Shards {
    ask: Option<AskNode>,
    repaired: Vec<PathBuf>,
}

impl Shards {
    /// The hash of what is stored. `read` is what reading the file has given.
    fn confirm(&mut self, path: &Path, kind: HashKind, read: Result<Deserved>) -> Result<Deserved> {
        let is_absent =
            |e: &std::io::Error| matches!(e.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied);
        let Some(ask) = &self.ask else { return read };
        if read.as_ref().is_err_and(is_absent) {
            return read;
        }
        let stored = ask(path, kind);
        let stored = stored
            .map_err(|e| invalid(format!("cannot compare it with what the cluster has stored: {e}")))?;
        let Some(stored) = stored else { return read };
        if read.as_ref().is_ok_and(|read| read.has(&stored.hash)) {
            return read;
        }
        let again = hash(&open(path)?, kind, &|_| ())?;
        if !again.has(&stored.hash) {
            return Err(invalid(
                "the copy on this node is damaged and in use; end the programs that have it open (`hfcache why` lists them)",
            ));
        }
        // Otherwise, a read has failed once.
        if stored.repaired || read.is_ok() {
            self.repaired.push(path.to_owned());
        }
        Ok(again)
    }

    /// Why the list of files of a commit cannot be trusted.
    fn list_defect(&mut self, repo: &PlainRepo, commit: &str) -> Option<Defect> {
        let path = repo.cache.path().join(repo.id.tree_path(commit));
        let kind = HashKind::Sha256;
        let read = open(&path).and_then(|file| hash(&file, kind, &|_| ()));
        let error = self.confirm(&path, kind, read).err()?;
        Some(Defect::Unreadable(format!("it differs from trees/{commit}.json, which may be wrong: {error}")))
    }
}

/// Content to hash, where it is, and what it means if it has another hash.
struct Planned {
    check: ContentToHash,
    path: PathBuf,
    if_other: Defect,
}

/// What has to be read, and what is known without reading.
#[derive(Default)]
pub struct Verification {
    checks: Vec<Planned>,
    defective: Vec<DefectiveFile>,
    /// Files whose hash nobody knows.
    unknown: u64,
    unlisted: u64,
    in_place: u64,
    shards: Shards,
}

/// What was found.
#[derive(Debug, Default)]
pub struct Verified {
    /// The number of different contents that were read.
    pub files: u64,
    /// Files whose hash nobody knows.
    pub unknown: u64,
    /// Commits of datasets that may lack files, because they have no list.
    pub unlisted: u64,
    /// Files that were not read, because they are only in the directory of an import in place.
    pub in_place: u64,
    /// Content that this user may not read.
    pub forbidden: Vec<PathBuf>,
    /// Files of which this node had a damaged copy, and returns the stored content again.
    pub repaired: Vec<PathBuf>,
    /// The defective files, sorted by repository, commit and path.
    pub defective: Vec<DefectiveFile>,
}

impl Verification {
    /// A verification of a cache that may be in the mount. `ask` gets a file and a kind of hash; see
    /// [`crate::hash_stored`].
    pub fn with_node(ask: impl Fn(&Path, HashKind) -> Result<Option<StoredHash>> + 'static) -> Self {
        Self { shards: Shards { ask: Some(Box::new(ask)), repaired: Vec::new() }, ..Self::default() }
    }

    /// Adds a repository, or only one of its commits. Adds nothing if it fails.
    pub fn add(&mut self, repo: &PlainRepo, only: Option<&str>) -> Result<()> {
        // First, because this also repairs the local copies of the lists.
        let mut list_defects = HashMap::new();
        for commit in repo.commits()?.into_iter().filter(|commit| only.is_none_or(|only| only == commit)) {
            list_defects
                .extend(self.shards.list_defect(repo, &commit).map(|list_defect| (commit, list_defect)));
        }
        let list_defect = |commit: &Option<String>| list_defects.get(commit.as_ref()?).cloned();
        let mut found = wait(repo.repo.inspector().inspect(only))?;
        if !repo.cache.policy()?.allows_unlisted_files() {
            found.defective.append(&mut found.extra);
        }
        for file in
            found.defective.iter_mut().filter(|file| matches!(file.defect, Defect::Mismatch | Defect::Extra))
        {
            file.defect = list_defect(&file.commit).unwrap_or_else(|| file.defect.clone());
        }
        for check in found.checks {
            let path = repo.cache.path().join(&check.place);
            let if_other = list_defect(&check.listed_in);
            self.checks.push(Planned { check, path, if_other: if_other.unwrap_or(Defect::Damaged) });
        }
        self.defective.extend(found.defective);
        self.unknown += found.unknown;
        self.unlisted += found.unlisted;
        self.in_place += found.in_place;
        Ok(())
    }

    /// How much there is to read.
    pub fn bytes(&self) -> u64 {
        self.checks.iter().map(|planned| planned.check.stat.size).sum()
    }

    /// Reads everything, several files at a time. `progress` gets the number of bytes of each piece.
    pub fn run(mut self, progress: &(dyn Fn(u64) + Sync)) -> Verified {
        let hashes =
            each(&self.checks, |Planned { check, path, .. }| hash(&open(path)?, check.hash.kind, progress));
        let mut verified = Verified {
            unknown: self.unknown,
            unlisted: self.unlisted,
            in_place: self.in_place,
            defective: self.defective,
            ..Verified::default()
        };
        for (Planned { check, path, if_other }, found) in self.checks.into_iter().zip(hashes) {
            let is_right = match found {
                Ok(found) if found.has(&check.hash.name) => Ok(true),
                other => self.shards.confirm(&path, check.hash.kind, other).and_then(|stored| {
                    Ok(stored.has(&check.hash.name)
                        || true_kind(&open(&path)?, &check.hash, &|_| ())?.is_some())
                }),
            };
            let defect = match is_right {
                Ok(true) => None,
                Ok(false) if check.is_binding => Some(if_other),
                Ok(false) => {
                    verified.unknown += 1;
                    None
                }
                // Somebody has removed it since.
                Err(e) if e.kind() == ErrorKind::NotFound => continue,
                Err(e) if e.kind() == ErrorKind::PermissionDenied => {
                    verified.forbidden.push(path);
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
