//! A cache in an ordinary directory: on a laptop, on another file system, or in the mount. All calls block.

mod files;
pub mod found;
pub mod hashing;
pub(crate) mod import;
pub mod import_session;
pub mod mirror;
pub mod parallel;
pub mod place;
mod readers;
pub mod site_files;
mod stored;
pub mod sync;
pub(crate) mod verify;

use super::history::{LoggedCommit, PruneRule, Pruned};
use super::inspect::DefectiveFile;
use super::io::CacheIo;
use super::policy::{CachePolicy, RemovalMode};
use super::repo::Repo;
use super::scan::{CachedFile, CachedRepo, Unfinished};
use files::Directory;
use hfcache_base::meta::{Presence, Timestamp};
use hfcache_base::seam::views::outside_view;
use hfcache_layout::branch::MAIN;
use hfcache_layout::managed::ManagedSettings;
use hfcache_layout::origin::Origin;
use hfcache_layout::pins::{Pin, Pinned, Pins};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::RepoFile;
use import_session::{ImportGuard, ImportSink};
use std::collections::BTreeSet;
use std::io::{Error, ErrorKind, Result};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Runs steps on a directory.
pub fn wait<T>(steps: impl Future<Output = hfcache_base::Result<T>>) -> Result<T> {
    futures::executor::block_on(steps)
        .map_err(|e| Error::new(Error::from_raw_os_error(e.errno()).kind(), e.to_string()))
}

fn invalid(what: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidData, what.into())
}

/// `HF_HUB_CACHE`.
#[derive(Clone)]
pub struct PlainCache {
    files: Arc<Directory>,
    sink: Option<Arc<dyn ImportSink>>,
    guard: Option<Arc<dyn ImportGuard>>,
}

impl PlainCache {
    /// Opens the cache at a path. A user's view opens the cache itself, without what they have added.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        let path: PathBuf = path.into();
        Self { files: Arc::new(Directory::new(outside_view(&path))), sink: None, guard: None }
    }

    /// Sets where imports into a managed cache are sent.
    pub fn with_sink(self, sink: Arc<dyn ImportSink>) -> Self {
        Self { sink: Some(sink), ..self }
    }

    /// Sets the guard for imports into the cache of a cluster, whether it is managed or not.
    pub fn with_guard(self, guard: Arc<dyn ImportGuard>) -> Self {
        Self { guard: Some(guard), ..self }
    }

    pub fn path(&self) -> &Path {
        &self.files.root
    }

    pub fn io(&self) -> Arc<dyn CacheIo> {
        self.files.clone()
    }

    /// The settings of a managed cache; `None` if it is not managed.
    pub fn managed(&self) -> Result<Option<ManagedSettings>> {
        Ok(self.policy()?.settings())
    }

    fn policy(&self) -> Result<CachePolicy> {
        wait(CachePolicy::read(self.files.as_ref()))
    }

    /// All repositories, sorted by directory.
    pub fn repos(&self) -> Result<Vec<PlainRepo>> {
        let names = wait(self.io().names(""))?;
        let aliases = self.aliases()?;
        let aliases: BTreeSet<RepoId> = aliases.into_iter().map(|(alias, _)| alias).collect();
        Ok(names
            .iter()
            .filter_map(|name| RepoId::from_directory(name.as_bytes()))
            .filter(|id| !aliases.contains(id))
            .map(|id| self.repo(id))
            .filter(|repo| !repo.is_only_rule())
            .collect())
    }

    /// All aliases with their repositories.
    pub fn aliases(&self) -> Result<Vec<(RepoId, RepoId)>> {
        wait(self.io().aliases())
    }

    /// Returns whether there was one.
    pub fn remove_alias(&self, alias: &RepoId) -> Result<bool> {
        let io = self.io();
        let name = alias.directory();
        Ok(wait(io.read_link(&name))?.is_some() && wait(io.remove(&name))?)
    }

    /// Like [`PlainCache::repo`], also by an alias or in other letter case.
    pub fn find(&self, name: &RepoId) -> Result<PlainRepo> {
        // A new name would otherwise cost a listing of the whole cache.
        let known = self.guard.as_ref().and_then(|node| node.stored_name(name));
        Ok(self.repo(known.map_or_else(|| wait(self.io().stored_name(name)), Ok)?))
    }

    /// A repository, whether it exists or not.
    pub fn repo(&self, id: RepoId) -> PlainRepo {
        let dir = self.path().join(id.directory());
        let repo = Repo { id: id.clone(), io: self.io() };
        PlainRepo { id, dir, cache: self.clone(), repo }
    }
}

/// A repository in an ordinary directory.
#[derive(Clone)]
pub struct PlainRepo {
    pub id: RepoId,
    dir: PathBuf,
    cache: PlainCache,
    pub repo: Repo,
}

impl PlainRepo {
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Whether it has a directory, or a link to one.
    pub fn exists(&self) -> Result<bool> {
        let about = files::if_found(self.dir.join(".").symlink_metadata());
        match about {
            Err(e) if e.kind() == ErrorKind::PermissionDenied => Ok(self.dir.try_exists()?),
            about => Ok(about?.is_some()),
        }
    }

    /// Whether the cache only has the names of a commit, or with `None` of the whole repository.
    pub fn is_absent(&self, commit: Option<&str>) -> bool {
        let path = commit.map_or_else(|| self.id.directory(), |commit| self.id.snapshot_path(commit));
        stored::presence(&self.cache.path().join(path)) != Presence::Present
    }

    /// The directory from which a commit, by default that of `main`, was imported in place.
    pub fn imported_from(&self, commit: Option<String>) -> Option<String> {
        let commit = commit.or_else(|| self.commit(MAIN).ok()?)?;
        Some(wait(self.repo.origin(&commit)).ok()??.in_place?.dir())
    }

    /// The files of a commit that are absent, each with its place. Opening it brings the file back.
    pub fn absent_files(&self, commit: &str) -> Result<Vec<(String, PathBuf)>> {
        let absent =
            wait(self.repo.snapshot(commit))?.into_iter().filter(|entry| entry.presence != Presence::Present);
        let place = |path: &str| self.cache.path().join(self.id.file_path(commit, path));
        Ok(absent.map(|entry| (entry.path.clone(), place(&entry.path))).collect())
    }

    /// Whether its directory is empty, and only says who may read it.
    pub fn is_only_rule(&self) -> bool {
        wait(self.repo.is_only_rule()).unwrap_or(false)
    }

    /// Where a blob is or will be.
    pub fn blob(&self, etag: &str) -> PathBuf {
        self.cache.path().join(self.id.blob_path(etag))
    }

    /// Whether a blob is complete. An interrupted import on a machine that lost power can leave one that is
    /// too short.
    pub fn has_blob(&self, etag: &str, size: u64) -> bool {
        wait(self.repo.blob(etag)).is_ok_and(|blob| blob.is_some_and(|blob| blob.size == size))
    }

    /// How a commit has come into the cache.
    pub fn origin_of(&self, commit: &str) -> Result<Option<Origin>> {
        wait(self.repo.origin(commit))
    }

    /// Whether a commit was made in a cluster.
    pub fn is_upload(&self, commit: &str) -> Result<bool> {
        Ok(wait(self.repo.records().of(commit))?.is_upload())
    }

    /// Branches and tags with their commits, sorted.
    pub fn refs(&self) -> Result<Vec<(String, String)>> {
        wait(self.repo.refs())
    }

    /// The commit of a branch or tag, or of its own full or short name; `None` if it is not in the cache.
    pub fn commit(&self, revision: &str) -> Result<Option<String>> {
        wait(self.repo.commit(revision))
    }

    /// All commits of which something is in the cache, sorted.
    pub fn commits(&self) -> Result<Vec<String>> {
        Ok(wait(self.repo.commits())?.into_iter().collect())
    }

    /// The files of a commit that are in the cache, sorted by path. Links that lead nowhere are left out.
    pub fn files(&self, commit: &str) -> Result<Vec<CachedFile>> {
        Ok(wait(self.repo.snapshot(commit))?.into_iter().filter_map(CachedFile::of).collect())
    }

    /// The files of a commit that are not in the cache; `None` if nobody knows its complete list.
    pub fn missing(&self, commit: &str) -> Result<Option<Vec<RepoFile>>> {
        let Some(tree) = wait(self.repo.tree(commit))? else { return Ok(None) };
        let held = wait(self.repo.cached_files(commit))?;
        Ok(Some(tree.files.iter().filter(|file| !held.contains(&file.path)).cloned().collect()))
    }

    pub fn scan(&self) -> Result<CachedRepo> {
        wait(self.repo.scanner().scan())
    }

    /// Like [`PlainRepo::scan`], for some commits and without the downloads. `refs` must include their branches and tags.
    pub fn scan_some(&self, commits: BTreeSet<String>, refs: &[(String, String)]) -> Result<CachedRepo> {
        wait(self.repo.scanner().scan_some(commits, refs))
    }

    /// The unfinished downloads. This lists all blobs.
    pub fn downloads(&self) -> Result<Vec<Unfinished>> {
        wait(self.repo.scanner().downloads())
    }

    /// Makes a blob, which must be complete and verified, a file of a commit.
    pub fn link(&self, commit: &str, path: &str, etag: &str) -> Result<()> {
        wait(self.repo.writer().link(commit, path, etag))
    }

    /// Makes a branch or tag refer to a commit. Call this last: from then on, clients use the commit.
    pub fn set_ref(&self, name: &str, commit: &str) -> Result<()> {
        wait(self.repo.branches().set_ref(name, commit))
    }

    /// Returns `false` if the name means something else already.
    pub fn add_alias(&self, alias: &RepoId) -> Result<bool> {
        wait(self.repo.add_alias(alias))
    }

    pub fn pins(&self) -> Result<Pins> {
        wait(self.repo.pins())
    }

    pub fn pin(&self, what: Pinned) -> Result<()> {
        wait(self.repo.pin(&Pin { what, owner: None, pod: None, until: None }))
    }

    /// Removes the pins of a commit, or with `None` all pins of the repository; those of pods only
    /// `with_pods`. Returns whether there was one.
    pub fn unpin(&self, commit: Option<&str>, with_pods: bool) -> Result<bool> {
        wait(self.repo.unpin(commit, |pin| with_pods || pin.pod.is_none()))
    }

    /// Removes commits, and the content that only they use. With the last commit, all goes except the rule of
    /// who may read.
    pub fn remove(&self, commits: &BTreeSet<String>) -> Result<()> {
        let lock = wait(self.repo.lock_to_remove())?;
        wait(self.repo.remover().remove(&lock, commits, RemovalMode::AtOnce))
    }

    /// The commits of the repository, newest first.
    pub fn log(&self) -> Result<Vec<LoggedCommit>> {
        wait(self.repo.history().log())
    }

    pub fn prune(&self, rule: PruneRule, now: Timestamp, dry_run: bool) -> Result<Pruned> {
        // With the lock, a new tag or branch cannot go with its commit.
        let lock = if dry_run { None } else { Some(wait(self.repo.lock_to_remove())?) };
        let plan = wait(self.repo.history().plan_prune(rule, now))?;
        let outcome = wait(self.repo.history().outcome_of(&plan))?;
        if let Some(lock) = &lock
            && (wait(self.repo.history().remove_uncommitted(lock, &plan))? || !plan.commits.is_empty())
        {
            wait(self.repo.remover().remove(lock, &plan.commits, RemovalMode::AtOnce))?;
        }
        Ok(outcome)
    }

    /// Moves damaged content away and removes the links to it. Returns whether it changed anything.
    pub fn take_away(&self, file: &DefectiveFile) -> Result<bool> {
        wait(self.repo.inspector().take_away(file))
    }
}
