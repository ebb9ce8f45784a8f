//! Reads the cache, in the layout that all Hugging Face clients share:
//!
//! ```text
//! hub/models--NAMESPACE--NAME/
//!     refs/BRANCH                     a commit
//!     snapshots/COMMIT/PATH           a link to a blob
//!     blobs/ETAG                      a file, named by its sha256 (LFS) or git id
//!     trees/COMMIT.json               all files of a commit, whether they are here or not
//!     .no_exist/COMMIT/PATH           marks a file that does not exist
//! ```
//!
//! Everything is read with the permissions of the user who asks.

pub(crate) mod content;
pub(crate) mod entries;
mod gated;
pub(crate) mod manage;
pub(crate) mod node_files;
pub(crate) mod store;
pub(crate) mod stored;

use crate::access::{READ, SEARCH, User};
use crate::cache::cluster::node_files::NodeFiles;
use crate::layout::etag::{Naming, git_oid};
use crate::layout::repo_id::{RepoId, RepoKind, follow, is_commit, is_hex, is_short_commit, split_path};
use crate::layout::revision::{commit_of_entry, find_commit, is_ref, parse_ref, ref_names};
use crate::layout::tree::{RepoFile, Tree, parse_tree};
use crate::threads::compute;
use content::Content;
use entries::{FILES_MAX, hub_directory, if_found, list, require, walk};
use hfcache_base::meta::{Attr, FileKind, Timestamp};
use hfcache_base::{InodeId, Kind, Result};
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Where clients share blobs between repositories.
const SHARED_BLOBS: &[u8] = b"blobs";
/// Most links to follow from a snapshot to a file.
const LINKS_MAX: usize = 3;
/// Largest file in `refs`.
const REF_MAX: usize = 4 << 10;
/// Largest `trees/COMMIT.json`, with about 300,000 files.
const TREE_MAX: usize = 64 << 20;
/// Only a few larger ones are read at a time, because each needs several times its size in memory.
const TREE_LARGE: u64 = 1 << 20;
static LARGE_TREES: Semaphore = Semaphore::const_new(8);

/// A repository, as one user sees it.
pub(crate) struct Repo<'a> {
    files: &'a Arc<NodeFiles>,
    pub(crate) user: Option<&'a User>,
    hub: Attr,
    dir: Attr,
    /// Its current name, which may differ from the one that was asked for.
    pub(crate) id: RepoId,
}

/// A file that can be read.
#[derive(Clone, Debug)]
pub(crate) struct Blob {
    pub(crate) attr: Attr,
    pub(crate) etag: String,
}

/// The repositories of one or every kind that this user may read, sorted by name.
pub(crate) async fn repos(
    files: &NodeFiles,
    root: InodeId,
    user: Option<&User>,
    kind: Option<RepoKind>,
) -> Result<Vec<(RepoId, Attr)>> {
    let Some(hub) = if_found(hub_directory(files, root, user).await)? else { return Ok(Vec::new()) };
    let mut repos = Vec::new();
    for row in list(files, user, &hub).await? {
        let repo = RepoId::from_directory(&row.name).filter(|repo| kind.is_none_or(|kind| repo.kind == kind));
        let (Some(repo), Some(entry)) = (repo, row.entry) else { continue };
        let is_old_name = entry.attr.kind == FileKind::Symlink;
        if !is_old_name && require(files, user, &entry.attr, READ | SEARCH).await.is_ok() {
            repos.push((repo, entry.attr));
        }
    }
    repos.sort_by(|(a, _), (b, _)| a.name.cmp(&b.name));
    Ok(repos)
}

impl<'a> Repo<'a> {
    /// `None` if it is not in the cache.
    pub(crate) async fn find(
        files: &'a Arc<NodeFiles>,
        root: InodeId,
        user: Option<&'a User>,
        id: &RepoId,
    ) -> Result<Option<Self>> {
        let Some(hub) = if_found(hub_directory(files, root, user).await)? else { return Ok(None) };
        let mut id = id.clone();
        for _ in 0..=LINKS_MAX {
            let Some(dir) = if_found(walk(files, user, &hub, &[id.directory()]).await)? else {
                return Ok(None);
            };
            if dir.kind != FileKind::Symlink {
                require(files, user, &dir, SEARCH).await?;
                return Ok(Some(Self { files, user, hub, dir, id }));
            }
            // It has moved, and this is its old name.
            let Some(now) = RepoId::from_directory(&files.readlink(dir.ino).await?) else { return Ok(None) };
            id = now;
        }
        Ok(None)
    }

    pub(crate) const fn dir(&self) -> &Attr {
        &self.dir
    }

    async fn walk(&self, path: &[impl AsRef<[u8]>]) -> Result<Option<Attr>> {
        if_found(walk(self.files, self.user, &self.dir, path).await)
    }

    async fn read(&self, attr: &Attr, max: usize) -> Result<Vec<u8>> {
        require(self.files, self.user, attr, READ).await?;
        Content::open(self.files, attr.ino).await?.read_all(max).await
    }

    /// The commit in a file below `refs`.
    async fn read_ref(&self, attr: &Attr) -> Result<Option<String>> {
        if attr.kind != FileKind::File {
            return Ok(None);
        }
        Ok(parse_ref(&self.read(attr, REF_MAX).await?))
    }

    /// The commit of a branch, tag or pull request, or of its own full or short name.
    pub(crate) async fn commit(&self, revision: &str) -> Result<Option<String>> {
        if is_commit(revision) {
            for path in [["snapshots", revision], ["trees", &format!("{revision}.json")]] {
                if self.walk(&path).await?.is_some() {
                    return Ok(Some(revision.to_owned()));
                }
            }
            return Ok(None);
        }
        for name in ref_names(revision) {
            let Some(mut path) = split_path(name) else { return Ok(None) };
            path.insert(0, "refs");
            if let Some(attr) = self.walk(&path).await?
                && let Some(commit) = self.read_ref(&attr).await?
            {
                return Ok(Some(commit));
            }
        }
        if !is_short_commit(revision) {
            return Ok(None);
        }
        let mut rows = Vec::new();
        for dir in ["snapshots", "trees"] {
            if let Some(dir) = self.walk(&[dir]).await? {
                rows.extend(list(self.files, self.user, &dir).await?);
            }
        }
        let commits = rows.iter().filter_map(|row| commit_of_entry(std::str::from_utf8(&row.name).ok()?));
        Ok(find_commit(revision, commits).map(str::to_owned))
    }

    /// When a branch or tag was last checked or changed; `None` for commits.
    pub(crate) async fn branch_time(&self, revision: &str) -> Result<Option<Timestamp>> {
        let Some(mut path) = split_path(revision).filter(|_| !is_commit(revision)) else { return Ok(None) };
        path.insert(0, "refs");
        Ok(self.walk(&path).await?.map(|attr| attr.mtime))
    }

    /// All names below `refs` with their commits, sorted.
    pub(crate) async fn refs(&self) -> Result<Vec<(String, String)>> {
        let mut found = Vec::new();
        let mut todo = Vec::from_iter(self.walk(&["refs"]).await?.map(|dir| (dir, String::new())));
        while let Some((dir, prefix)) = todo.pop() {
            for row in list(self.files, self.user, &dir).await? {
                let (Ok(name), Some(entry)) = (String::from_utf8(row.name), row.entry) else { continue };
                let name = format!("{prefix}{name}");
                if entry.attr.kind == FileKind::Directory {
                    todo.push((entry.attr, format!("{name}/")));
                } else if let Some(commit) = self.read_ref(&entry.attr).await?
                    && is_ref(&name, &commit)
                {
                    found.push((name, commit));
                }
            }
        }
        found.sort();
        Ok(found)
    }

    /// The directory of a commit, or that of the repository if no file of the commit is here.
    pub(crate) async fn snapshot(&self, commit: &str) -> Result<Attr> {
        Ok(self.walk(&["snapshots", commit]).await?.unwrap_or_else(|| self.dir.clone()))
    }

    /// Names and attributes of everything in `blobs`.
    pub(crate) async fn blobs(&self) -> Result<HashMap<String, Attr>> {
        let Some(blobs) = self.walk(&["blobs"]).await? else { return Ok(HashMap::new()) };
        let rows = list(self.files, self.user, &blobs).await?;
        Ok(rows
            .into_iter()
            .filter_map(|row| Some((String::from_utf8(row.name).ok()?, row.entry?.attr)))
            .collect())
    }

    /// A file of a commit; `None` if it is not in the cache.
    pub(crate) async fn file(&self, commit: &str, path: &str) -> Result<Option<Blob>> {
        let mut names = vec!["snapshots", commit];
        names.extend(split_path(path).unwrap_or_default());
        let Some(attr) = self.walk(&names).await? else { return Ok(None) };
        names.pop();
        let mut dir = vec![self.id.directory().into_bytes()];
        dir.extend(names.iter().map(|name| name.as_bytes().to_vec()));
        self.blob(dir, attr).await
    }

    /// The content of an LFS file, by its sha256.
    pub(crate) async fn blob_named(&self, sha256: &str) -> Result<Option<Blob>> {
        let Some(attr) = self.walk(&["blobs", sha256]).await? else { return Ok(None) };
        self.blob(vec![self.id.directory().into_bytes(), b"blobs".to_vec()], attr).await
    }

    /// Follows the links from a file in a snapshot to its content, which must be in the same repository or among the shared
    /// blobs.
    async fn blob(&self, mut dir: Vec<Vec<u8>>, mut attr: Attr) -> Result<Option<Blob>> {
        let own = self.id.directory().into_bytes();
        let mut etag = None;
        for _ in 0..=LINKS_MAX {
            match attr.kind {
                FileKind::File => {
                    require(self.files, self.user, &attr, READ).await?;
                    // A file without a blob has no known hash.
                    let unnamed = || git_oid(format!("{} {}", attr.ino, attr.data_version).as_bytes());
                    let etag = etag.unwrap_or_else(unnamed);
                    return Ok(Some(Blob { attr, etag }));
                }
                FileKind::Symlink => {
                    let target = self.files.readlink(attr.ino).await?;
                    let Some(mut path) = follow(&dir, &target) else { return Ok(None) };
                    if !path.first().is_some_and(|first| *first == own || first == SHARED_BLOBS) {
                        return Ok(None);
                    }
                    let found = if_found(walk(self.files, self.user, &self.hub, &path).await)?;
                    let (Some(next), Some(name)) = (found, path.pop()) else { return Ok(None) };
                    // Shared blobs have names of another kind.
                    if path.first() == Some(&own) {
                        let name = String::from_utf8(name).ok();
                        etag = name.filter(|name| is_hex(name, 40) || is_hex(name, 64));
                    }
                    (attr, dir) = (next, path);
                }
                _ => return Ok(None),
            }
        }
        Ok(None)
    }

    /// Whether a client has found out that this file does not exist.
    pub(crate) async fn is_missing(&self, commit: &str, path: &str) -> Result<bool> {
        let mut names = vec![".no_exist", commit];
        names.extend(split_path(path).unwrap_or_default());
        Ok(self.walk(&names).await?.is_some_and(|attr| attr.kind == FileKind::File))
    }

    /// All files of a commit, whether they are in the cache or not; `None` if nobody has stored the list.
    pub(crate) async fn known_tree(&self, commit: &str) -> Result<Option<Tree>> {
        let Some(attr) = self.walk(&["trees", &format!("{commit}.json")]).await? else { return Ok(None) };
        let _place = if attr.size > TREE_LARGE { LARGE_TREES.acquire().await.ok() } else { None };
        let json = match self.read(&attr, TREE_MAX).await {
            Ok(json) => json,
            // Clients create it for themselves only, and others do without.
            Err(e) if matches!(e.kind(), Kind::AccessDenied | Kind::TooLarge) => return Ok(None),
            Err(e) => return Err(e),
        };
        // Parsing a large one takes longer than other tasks should wait.
        compute(move || parse_tree(&json)).await
    }

    /// The files of a commit: all, or those in the cache if nobody knows the others.
    pub(crate) async fn tree(&self, commit: &str) -> Result<Tree> {
        if let Some(known) = self.known_tree(commit).await? {
            return Ok(known);
        }
        let mut found = Vec::new();
        let top = self.walk(&["snapshots", commit]).await?;
        let mut todo = Vec::from_iter(top.map(|dir| (dir, Vec::<Vec<u8>>::new())));
        while let Some((dir, path)) = todo.pop() {
            let at = [self.id.directory().as_bytes(), b"snapshots", commit.as_bytes()].map(<[u8]>::to_vec);
            let at = [at.as_slice(), &path].concat();
            for row in list(self.files, self.user, &dir).await? {
                let Some(entry) = row.entry else { continue };
                let path = [path.as_slice(), &[row.name]].concat();
                if entry.attr.kind == FileKind::Directory {
                    todo.push((entry.attr, path));
                    continue;
                }
                let Ok(path) = String::from_utf8(path.join(&b'/')) else { continue };
                match self.blob(at.clone(), entry.attr).await {
                    Ok(Some(blob)) => found.push(described(path, &blob)),
                    Ok(None) => {}
                    Err(e) if e.kind() == Kind::AccessDenied => {}
                    Err(e) => return Err(e),
                }
            }
            if found.len() + todo.len() > FILES_MAX {
                return Err(Kind::TooLarge.into());
            }
        }
        found.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(Tree { files: found, ..Tree::default() })
    }
}

fn described(path: String, blob: &Blob) -> RepoFile {
    let (size, etag) = (blob.attr.size, blob.etag.clone());
    match Naming::of(&etag) {
        Naming::Sha256 => RepoFile::lfs_file(path, etag, size),
        Naming::Git => RepoFile { path, size, oid: etag, sha256: None },
    }
}
