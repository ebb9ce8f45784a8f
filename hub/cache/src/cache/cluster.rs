//! The cache of a cluster, through the files of a node and never through its mount. Everything is done with
//! the permissions of a user.

pub mod absence;
pub mod admission;
mod askers;
pub mod blobs;
pub mod content;
pub mod draft;
pub mod entries;
mod files;
mod folders;
mod hashes;
pub mod index;
mod manage;
pub mod memory;
pub mod mirror;
pub mod node_cache;
pub(crate) mod node_files;
mod quota;
pub(crate) mod readers;
pub mod removal;
pub mod store;
pub mod stored;
pub mod trash;
pub mod unchecked;

use super::io::{CacheIo, Stat};
use super::repo::Repo;
use entries::if_found;
use futures::future::try_join_all;
use hfcache_base::access::{READ, SEARCH, is_private};
use hfcache_base::limits::READDIR_PAGE;
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_layout::etag::is_etag;
use hfcache_layout::paths::{BLOBS, LINKS_MAX};
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::tree::RepoFile;
use hfcache_layout::weights::{Format, WeightSet};
use std::collections::{BTreeSet, HashMap};
use std::ops::Deref;
use store::{CONCURRENCY, Store};

/// Most files to ask the index about. For more, listing the blobs is cheaper.
pub(crate) const INDEXED_FILES_MAX: usize = 256;
/// A small question does not go through the files of a commit that has more.
pub(crate) const VISITED_FILES_MAX: u64 = 1_000;
/// A list of this size has about 200 files.
pub(crate) const SHORT_LIST_MAX: u64 = 32 << 10;

/// A repository that exists, as one user sees it. Its `id` is its current name, which may differ from the one
/// that was asked for.
pub struct ExistingRepo {
    repo: Repo,
    pub store: Store,
    dir: Attr,
}

/// A file that the user may read.
#[derive(Clone, Debug)]
pub struct Blob {
    pub attr: Attr,
    /// `None` for a file in a snapshot that is no link.
    pub etag: Option<String>,
}

/// Whether the directory of a repository has nothing but the rule of who may read it.
pub fn is_only_rule(dir: &Attr) -> bool {
    // The size of a directory is the number of its entries.
    dir.size == 0 && is_private(dir)
}

impl Deref for ExistingRepo {
    type Target = Repo;

    fn deref(&self) -> &Repo {
        &self.repo
    }
}

impl Store {
    /// The repositories of one or every kind that this user may read, sorted by name. Leaves out absent ones.
    pub async fn repos(&self, kind: Option<RepoKind>) -> Result<Vec<(RepoId, Attr)>> {
        let mut repos = self.repo_dirs(kind).await?;
        repos.retain(|(_, dir)| !is_only_rule(dir) && !dir.is_absent());
        Ok(repos)
    }

    /// Like [`Self::repos`], with absent ones, and with the directories that only say who may read one.
    pub async fn repo_dirs(&self, kind: Option<RepoKind>) -> Result<Vec<(RepoId, Attr)>> {
        let Some(hub) = self.find("").await? else { return Ok(Vec::new()) };
        self.require(&hub, READ | SEARCH).await?;
        let mut repos = Vec::new();
        let mut cookie = 0;
        loop {
            let page = self.files.view(move |view| view.readdir(hub.ino, cookie, READDIR_PAGE)).await?;
            let Some(last) = page.last() else { break };
            cookie = last.cookie;
            // Links are old names.
            for entry in page.into_iter().filter(|entry| entry.attr.kind == FileKind::Directory) {
                let repo = RepoId::from_directory(&entry.name);
                if let Some(repo) = repo.filter(|repo| kind.is_none_or(|kind| repo.kind == kind))
                    && self.require(&entry.attr, READ | SEARCH).await.is_ok()
                {
                    repos.push((repo, entry.attr));
                }
            }
        }
        repos.sort_by(|(a, _), (b, _)| a.name.cmp(&b.name));
        Ok(repos)
    }

    pub async fn stored_name(&self, id: &RepoId) -> Result<RepoId> {
        <dyn CacheIo>::stored_name(self, id).await
    }

    /// Finds a repository, also by an old name. `None` if it is not in the cache.
    pub async fn existing(&self, id: &RepoId) -> Result<Option<ExistingRepo>> {
        let mut id = id.clone();
        for _ in 0..=LINKS_MAX {
            let Some(dir) = self.find(&id.directory()).await? else { return Ok(None) };
            if dir.kind != FileKind::Symlink {
                self.require(&dir, SEARCH).await?;
                return Ok(Some(ExistingRepo { repo: self.repo(&id), store: self.clone(), dir }));
            }
            // It has moved, and this is its old name.
            let Some(now) = RepoId::from_directory(&self.files.readlink(dir.ino).await?) else {
                return Ok(None);
            };
            id = now;
        }
        Ok(None)
    }

    /// Returns the attributes of a file. Fails unless the user may read it.
    pub async fn readable(&self, file: Option<Stat>) -> Result<Option<Attr>> {
        let Some(file) = file else { return Ok(None) };
        let Some(entry) = if_found(self.files.attr(InodeId(file.inode.1)).await)? else { return Ok(None) };
        self.require(&entry.attr, READ).await.map(|()| Some(entry.attr))
    }
}

impl ExistingRepo {
    pub const fn dir(&self) -> &Attr {
        &self.dir
    }

    /// The directory of a commit, or that of the repository if no file of the commit is here.
    pub async fn snapshot_dir(&self, commit: &str) -> Result<Attr> {
        Ok(self.store.find(&self.id.snapshot_path(commit)).await?.unwrap_or_else(|| self.dir.clone()))
    }

    /// Names and attributes of the files in `blobs`, including absent ones.
    pub async fn blob_attrs(&self) -> Result<HashMap<String, Attr>> {
        let Some(blobs) = self.store.find(&self.id.path(BLOBS)).await? else { return Ok(HashMap::new()) };
        let entries = self.store.entries(&blobs).await?.into_iter();
        Ok(entries.filter_map(|(name, attr)| Some((String::from_utf8(name).ok()?, attr))).collect())
    }

    /// The attributes of those of these blobs that are here.
    pub async fn blobs_among(&self, etags: &[&str]) -> Result<HashMap<String, Attr>> {
        let mut blobs = self.named_blobs(etags).await?;
        blobs.retain(|_, blob| !blob.is_absent());
        Ok(blobs)
    }

    /// Like [`Self::blobs_among`], including absent ones.
    pub async fn named_blobs(&self, etags: &[&str]) -> Result<HashMap<String, Attr>> {
        let mut found = HashMap::new();
        let Some(blobs) = self.store.find(&self.id.path(BLOBS)).await? else { return Ok(found) };
        let etags: Vec<&str> = etags.iter().copied().filter(|etag| is_etag(etag)).collect();
        // The size of a directory is the number of its entries. Listing it costs much less for each of them.
        if etags.len() > INDEXED_FILES_MAX && blobs.size < 4 * etags.len() as u64 {
            let mut all = self.blob_attrs().await?;
            return Ok(etags.into_iter().filter_map(|etag| all.remove_entry(etag)).collect());
        }
        for some in etags.chunks(CONCURRENCY) {
            let attrs = try_join_all(some.iter().map(|etag| self.store.find_in(&blobs, etag))).await?;
            found.extend(some.iter().zip(attrs).filter_map(|(etag, attr)| Some(((*etag).to_owned(), attr?))));
        }

        Ok(found)
    }

    /// Those of these paths that the snapshot of a commit has. A light member needs one round trip for each level.
    pub async fn paths_among(&self, commit: &str, paths: Vec<String>) -> Result<Vec<String>> {
        let Some(snapshot) = self.store.find(&self.id.snapshot_path(commit)).await? else {
            return Ok(Vec::new());
        };
        let find_all = move |view: &dyn MetaView| {
            let step = |dir, name: &str| view.lookup(dir, name.as_bytes()).map(|found| found.ino);
            let is_there = |path: &&String| path.split('/').try_fold(snapshot.ino, step).is_ok();
            Ok(paths.iter().filter(is_there).cloned().collect())
        };
        self.store.files.view(find_all).await
    }

    /// The names and attributes of the blobs among these files.
    pub async fn blobs_with_inodes(&self, files: &BTreeSet<InodeId>) -> Result<HashMap<String, Attr>> {
        let mut names: Option<Vec<String>> = None;
        if files.len() <= INDEXED_FILES_MAX {
            let files = files.clone();
            let find = move |view: &dyn MetaView| {
                let names: Vec<_> = files.iter().map(|file| view.hash_names(*file)).collect();
                names.into_iter().collect::<Result<Option<Vec<_>>>>()
            };
            names = self.store.files.view(find).await?.map(|names| names.concat());
        }
        let mut blobs = match names {
            Some(names) => self.named_blobs(&names.iter().map(String::as_str).collect::<Vec<_>>()).await?,
            None => self.blob_attrs().await?,
        };
        blobs.retain(|_, blob| files.contains(&blob.ino));
        Ok(blobs)
    }

    /// Finds, for each of these blobs, the indexes of the commits that have it.
    pub(crate) async fn commits_with(
        &self,
        commits: &[String],
        blobs: &HashMap<String, Attr>,
    ) -> Result<HashMap<String, Vec<usize>>> {
        let mut users: HashMap<String, Vec<usize>> = HashMap::new();
        for (at, commit) in commits.iter().enumerate() {
            let etags: BTreeSet<String> = match self.tree(commit).await? {
                Some(tree) => tree
                    .files
                    .iter()
                    .map(RepoFile::etag)
                    .filter(|etag| blobs.contains_key(*etag))
                    .map(str::to_owned)
                    .collect(),
                None => self.snapshot(commit).await?.into_iter().filter_map(|entry| entry.etag).collect(),
            };
            for etag in etags.into_iter().filter(|etag| blobs.contains_key(etag)) {
                users.entry(etag).or_default().push(at);
            }
        }
        Ok(users)
    }

    /// A file of a commit; `None` if it is not in the cache.
    pub async fn file(&self, commit: &str, path: &str) -> Result<Option<Blob>> {
        let entry = self.entry(commit, path.to_owned()).await?;
        // A snapshot from an old import may have more files than its list.
        if entry.content.is_some()
            && !self.is_long_and_checked(commit).await?
            && self.tree(commit).await?.is_some_and(|list| list.file(path).is_none())
            && !self.store.policy().await?.allows_unlisted_files()
        {
            return Ok(None);
        }
        let attr = self.store.readable(entry.content.map(|content| content.stat)).await?;
        Ok(attr.map(|attr| Blob { attr, etag: entry.etag }))
    }

    /// Whether a model has one set of its weights here with all shards, so that a job can load it.
    pub async fn has_weights(&self, commit: &str) -> Result<bool> {
        if self.id.kind != RepoKind::Model {
            return Ok(false);
        }
        let known = self.known_files(commit).await?;
        let weights: Vec<&RepoFile> =
            known.files.iter().filter(|file| Format::of(&file.path).is_some()).collect();
        let etags: Vec<&str> = weights.iter().map(|file| file.etag()).collect();
        let is_in_place = self.records().of(commit).await?.in_place().is_some();
        let here =
            if is_in_place { self.named_blobs(&etags).await? } else { self.blobs_among(&etags).await? };
        let files =
            weights.iter().map(|file| (file.path.as_str(), file.size, here.contains_key(file.etag())));
        Ok(WeightSet::all(files).iter().any(WeightSet::is_whole))
    }

    /// Whether a file has no weights, and its model has those here.
    pub async fn is_beside_weights(&self, commit: &str, path: &str) -> Result<bool> {
        Ok(Format::of(path).is_none() && self.has_weights(commit).await?)
    }

    /// Whether one file is not worth reading the list of a commit, because its snapshot has been compared with it.
    pub async fn is_long_and_checked(&self, commit: &str) -> Result<bool> {
        if self.io.stat(&self.id.tree_path(commit)).await?.is_none_or(|list| list.size <= SHORT_LIST_MAX) {
            return Ok(false);
        }
        Ok(self.records().of(commit).await?.list.is_some_and(|list| list.has_no_extras)
            && !self.store.policy().await?.users_write())
    }

    /// The content with this hash.
    pub async fn blob_named(&self, etag: &str) -> Result<Option<Attr>> {
        self.store.readable(self.blob(etag).await?).await
    }

    /// Clients of version 0 create this directory before they look whether they need a lock, and fail if they
    /// may not.
    pub async fn make_locks_dir(&self, name: &RepoId) -> Result<()> {
        self.store.as_root().make_dir(&name.locks_path()).await
    }
}
