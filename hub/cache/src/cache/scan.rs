//! What is in a repository of the cache, for lists and decisions.

use super::policy::CachePolicy;
use super::repo::{Repo, SnapshotEntry};
use hfcache_base::Result;
use hfcache_base::meta::{Presence, Timestamp};
use hfcache_layout::branch::MAIN;
use hfcache_layout::etag::is_etag;
use hfcache_layout::origin::Origin;
use hfcache_layout::paths::{BLOBS, INCOMPLETE, RepoLock};
use hfcache_layout::pins::Pins;
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::tree::Tree;
use hfcache_layout::weights::WeightSet;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// A repository with everything that is in the cache.
#[derive(Clone, Debug)]
pub struct CachedRepo {
    pub id: RepoId,
    /// The cached commits, sorted.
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
    /// Why some of them do not follow the upstream Hub.
    pub behind: Vec<String>,
    pub files: Vec<CachedFile>,
    /// Whether only some of its names were looked at.
    pub is_sample: bool,
    /// Links that lead nowhere.
    pub dangling: u64,
    /// The number of files that are not in the cache; `None` if nobody knows all files of this commit.
    pub missing: Option<u64>,
    /// The number of all its files.
    pub listed: Option<u64>,
    /// The weights of a model, whether they are in the cache or not.
    pub weights: Vec<WeightSet>,
    /// `None` if a client has written it.
    pub origin: Option<Origin>,
    /// Whether the commit was made in a cluster, so that no other Hub has it.
    pub is_upload: bool,
    /// When a node last recorded its use. Only a managed cache knows.
    pub used: Option<Timestamp>,
}

/// A file of a commit that is in the cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CachedFile {
    /// The path in the repository.
    pub path: String,
    pub size: u64,
    /// The sha256 of an LFS file, else the git id; `None` if the cache does not tell.
    pub etag: Option<String>,
    /// Where the content is, with all links resolved.
    pub content: PathBuf,
    /// Device and inode number. Files with the same content have the same one.
    pub inode: (u64, u64),
    /// When the content was last read. File systems usually record this once a day.
    pub accessed: Timestamp,
}

impl CachedFile {
    /// Whether the content goes with the repository. Clients that use Xet keep it in a store for all
    /// repositories, which only they clean up.
    pub(crate) fn is_in(&self, id: &RepoId) -> bool {
        let dir = id.directory();
        self.content.components().any(|name| name.as_os_str() == dir.as_str())
    }

    /// Converts an entry of a snapshot; `None` for a link that leads nowhere.
    pub(crate) fn of(SnapshotEntry { path, etag, content, .. }: SnapshotEntry) -> Option<Self> {
        let (content, stat) = content.map(|content| (content.resolved, content.stat))?;
        Some(Self { path, size: stat.size, etag, content, inode: stat.inode, accessed: stat.accessed })
    }
}

/// A file that somebody downloads, or has started to download.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unfinished {
    pub size: u64,
    pub modified: Timestamp,
    /// Whether a client or gateway holds the lock for it.
    pub locked: bool,
}

/// The sizes of all different contents, by inode.
pub(crate) fn contents<'a>(files: impl IntoIterator<Item = &'a CachedFile>) -> BTreeMap<(u64, u64), u64> {
    files.into_iter().map(|file| (file.inode, file.size)).collect()
}

/// The weights in a list of files, or else among the files that are here.
pub(crate) fn weights(tree: Option<&Tree>, files: &[CachedFile]) -> Vec<WeightSet> {
    let Some(tree) = tree else {
        return WeightSet::all(files.iter().map(|file| (file.path.as_str(), file.size, true)));
    };
    let held: BTreeSet<&String> = files.iter().map(|file| &file.path).collect();
    WeightSet::all(tree.files.iter().map(|file| (file.path.as_str(), file.size, held.contains(&file.path))))
}

impl CachedRevision {
    /// Bytes on disk, also those that other revisions use, too.
    pub fn size(&self) -> u64 {
        contents(&self.files).values().sum()
    }

    /// When it was last asked for, or one of its files was read.
    pub fn accessed(&self) -> Option<Timestamp> {
        self.files.iter().map(|file| file.accessed).max().max(self.used)
    }

    /// Whether a gateway has downloaded it.
    pub fn is_download(&self) -> bool {
        self.origin.as_ref().is_some_and(Origin::is_download)
    }

    /// Whether all files are in the cache; `None` if nobody knows.
    pub fn complete(&self) -> Option<bool> {
        if self.dangling > 0 { Some(false) } else { self.missing.map(|missing| missing == 0) }
    }
}

impl CachedRepo {
    /// Leaves out the commits that somebody has only asked about; `None` if it has nothing else.
    pub fn without_looks(mut self) -> Option<Self> {
        let had_revisions = !self.revisions.is_empty();
        self.revisions.retain(|of| !of.is_download() || !of.files.is_empty() || of.dangling > 0);
        (!had_revisions || !self.revisions.is_empty() || !self.downloads.is_empty()).then_some(self)
    }

    /// The revision of `main`, or else the first.
    pub fn shown(&self) -> Option<&CachedRevision> {
        let is_main = |revision: &&CachedRevision| revision.refs.iter().any(|name| name == MAIN);
        self.revisions.iter().find(is_main).or(self.revisions.first())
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

    /// The bytes that go with the repository, by the indexes of the revisions that need them.
    pub(crate) fn shares(&self) -> BTreeMap<Vec<usize>, u64> {
        let mut users: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        for (at, revision) in self.revisions.iter().enumerate() {
            for content in contents(revision.files.iter().filter(|file| file.is_in(&self.id))) {
                users.entry(content).or_default().push(at);
            }
        }
        let mut shares = BTreeMap::new();
        for ((_, size), revisions) in users {
            *shares.entry(revisions).or_default() += size;
        }
        shares
    }

    /// How much space it frees to remove these commits.
    pub fn frees(&self, commits: &BTreeSet<String>) -> u64 {
        let goes = |at: &usize| commits.contains(&self.revisions[*at].commit);
        self.shares().into_iter().filter(|(users, _)| users.iter().all(goes)).map(|(_, bytes)| bytes).sum()
    }
}

/// Looks at the files of one repository.
#[derive(Clone, Copy)]
pub struct Scanner<'a> {
    repo: &'a Repo,
    samples: Option<&'a BTreeMap<String, Vec<String>>>,
}

impl Repo {
    pub const fn scanner(&self) -> Scanner<'_> {
        Scanner { repo: self, samples: None }
    }
}

impl<'a> Scanner<'a> {
    /// Only looks at these paths of these commits.
    pub(crate) const fn with_samples(self, samples: &'a BTreeMap<String, Vec<String>>) -> Self {
        Self { samples: Some(samples), ..self }
    }

    pub async fn scan(self) -> Result<CachedRepo> {
        let refs = self.repo.refs().await?;
        let scanned = self.scan_some(self.repo.stored_commits().await?, &refs).await?;
        Ok(CachedRepo { downloads: self.downloads().await?, ..scanned })
    }

    /// Scans only the given commits. `refs` must include their branches and tags. It leaves out the downloads, which
    /// are among all blobs.
    pub(crate) async fn scan_some(
        self,
        commits: BTreeSet<String>,
        refs: &[(String, String)],
    ) -> Result<CachedRepo> {
        let mut names: BTreeMap<&String, Vec<String>> = BTreeMap::new();
        for (name, commit) in refs {
            names.entry(commit).or_default().push(name.clone());
        }
        let records_use = CachePolicy::read(self.repo.io.as_ref()).await?.records_use();
        let mut revisions = Vec::new();
        for commit in commits {
            let refs = names.remove(&commit).unwrap_or_default();
            revisions.push(self.scan_commit(commit, refs, records_use).await?);
        }
        let pins = self.repo.pins().await?;
        Ok(CachedRepo { id: self.repo.id.clone(), revisions, pins, downloads: Vec::new() })
    }

    async fn scan_commit(
        self,
        commit: String,
        refs: Vec<String>,
        records_use: bool,
    ) -> Result<CachedRevision> {
        let sample = self.samples.and_then(|samples| samples.get(&commit));
        let (entries, tree) = match sample {
            Some(paths) => (self.repo.entries(&commit, paths.clone()).await?, None),
            None => (self.repo.snapshot(&commit).await?, self.repo.tree(&commit).await?),
        };
        let names = entries.iter().filter(|entry| entry.presence != Presence::Dropped).count();
        let files: Vec<CachedFile> = entries.into_iter().filter_map(CachedFile::of).collect();
        let held: BTreeSet<&str> = files.iter().map(|file| file.path.as_str()).collect();
        let missing =
            |tree: &Tree| tree.files.iter().filter(|file| !held.contains(file.path.as_str())).count();
        let missing = tree.as_deref().map(|tree| missing(tree) as u64);
        let dangling = (names - files.len()) as u64;
        let weights =
            if self.repo.id.kind == RepoKind::Model { weights(tree.as_deref(), &files) } else { Vec::new() };
        let mut behind = Vec::new();
        for name in &refs {
            behind.extend(self.repo.branches().behind(name).await?);
        }
        let record = self.repo.records().of_listed(&commit, tree.as_deref()).await?;
        let (used, is_upload) = (records_use.then_some(record.used), record.is_only_here());
        let (origin, listed) = (record.origin, record.list.map(|list| list.files));
        Ok(CachedRevision {
            commit,
            refs,
            behind,
            files,
            is_sample: sample.is_some(),
            dangling,
            missing,
            listed,
            weights,
            origin,
            is_upload,
            used,
        })
    }

    /// The names in `blobs` of downloads that are not finished, each with the name that it will get.
    pub async fn unfinished(self) -> Result<Vec<(String, String)>> {
        let with_etag = |name: String| {
            // `ETAG.incomplete`, or `ETAG.RANDOM.incomplete`.
            let etag = name.strip_suffix(INCOMPLETE)?.split('.').next()?.to_owned();
            Some((name, etag))
        };
        Ok(self.repo.io.names(&self.repo.id.path(BLOBS)).await?.into_iter().filter_map(with_etag).collect())
    }

    /// The unfinished downloads. Those of killed clients stay for ever, with nobody holding their lock.
    pub(crate) async fn downloads(self) -> Result<Vec<Unfinished>> {
        let mut found = Vec::new();
        for (name, etag) in self.unfinished().await? {
            let Some(stat) = self.repo.io.stat(&self.repo.id.blob_path(&name)).await? else { continue };
            let locks = [
                self.repo.id.lock_path(RepoLock::Download(&etag)),
                self.repo.id.lock_path(RepoLock::Client(&etag)),
                // That of older clients in Rust.
                self.repo.id.blob_path(&format!("{etag}.lock")),
            ];
            let mut locked = false;
            for lock in &locks {
                locked = locked || is_etag(&etag) && self.repo.io.is_locked(lock).await;
            }
            found.push(Unfinished { size: stat.size, modified: stat.modified, locked });
        }
        Ok(found)
    }
}
