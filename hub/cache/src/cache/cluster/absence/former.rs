//! The records with which release 0.4.0 keeps the paths of evicted commits: `.evicted/REPOSITORY/COMMIT`. They are
//! written until all nodes know absent files, and then converted.

use crate::cache::cluster::entries::if_found;
use crate::cache::cluster::store::{CONCURRENCY, Store};
use crate::cache::io::{CacheIo, random_suffix};
use crate::cache::repo::Repo;
use crate::threads::compute;
use futures::future::try_join_all;
use hfcache_base::meta::{Attr, FileKind, Presence};
use hfcache_base::{Error, Kind, Result};
use hfcache_layout::branch::{BY_NAME, MAIN, needed};
use hfcache_layout::paths::{BLOBS, NOTES, RECORD_MAX, RepoLock, TREE_MAX, split_last};
use hfcache_layout::record::{CommitRecord, RECORD};
use hfcache_layout::repo_id::{RepoId, is_commit};
use hfcache_layout::rules::readers::Readers;
use hfcache_layout::tree::{FileSizes, RepoFile};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// On the directory with the records of a repository: its [`NamedCommit`].
const NAMED: &[u8] = b"trusted.hfcache.by-name";

#[derive(Serialize, Deserialize)]
pub struct FormerCommit {
    pub record: CommitRecord,
    pub readers: Readers,
    /// Those whose views had its snapshot; `None` is everybody.
    askers: Option<BTreeSet<u32>>,
    pub files: FileSizes,
}

/// The commit that `.by-name` showed when it was evicted.
#[derive(Serialize, Deserialize)]
struct NamedCommit {
    commit: String,
    /// Whether it was that of an imported folder, which does not follow `main`.
    is_kept: bool,
}

pub struct Former(Store);

impl Store {
    pub fn former(&self) -> Former {
        Former(self.as_root())
    }
}

fn dir_of(id: &RepoId) -> String {
    format!("{NOTES}/{}", id.directory())
}

fn path_of(id: &RepoId, commit: &str) -> String {
    format!("{}/{commit}", dir_of(id))
}

/// The files in the snapshot of a commit.
pub(crate) async fn file_sizes(repo: &Repo, commit: &str) -> Result<FileSizes> {
    // A list that cannot be read must not keep its commit from going.
    if let Ok(Some(tree)) = repo.tree(commit).await {
        let paths = repo.io.names_below(&repo.id.snapshot_path(commit)).await?.into_iter();
        return Ok(paths.filter_map(|path| tree.file(&path).map(|file| (path, file.size))).collect());
    }
    let entries = repo.snapshot(commit).await?.into_iter();
    Ok(entries.filter_map(|entry| Some((entry.path, entry.content?.stat.size))).collect())
}

impl Former {
    pub async fn has(&self, id: &RepoId) -> Result<bool> {
        Ok(self.0.find(&dir_of(id)).await?.is_some())
    }

    /// The repositories that have records.
    pub async fn repos(&self) -> Result<Vec<RepoId>> {
        let names = <dyn CacheIo>::names(&self.0, NOTES).await?;
        Ok(names.iter().filter_map(|name| RepoId::from_directory(name.as_bytes())).collect())
    }

    pub async fn commits(&self, id: &RepoId) -> Result<BTreeSet<String>> {
        let names = <dyn CacheIo>::names(&self.0, &dir_of(id)).await?;
        Ok(names.into_iter().filter(|name| is_commit(name)).collect())
    }

    /// `None` also if it is damaged.
    pub async fn read(&self, id: &RepoId, commit: &str) -> Result<Option<FormerCommit>> {
        let store = &self.0;
        let Some(file) = store.find(&path_of(id, commit)).await? else { return Ok(None) };
        if file.size == 0 {
            return store.attribute(file.ino, RECORD).await;
        }
        let json = match store.read(&path_of(id, commit), TREE_MAX).await {
            Err(error) if !error.kind().is_transient() => None,
            json => json?,
        };
        compute(move || serde_json::from_slice(&json?).ok()).await
    }

    async fn named(&self, id: &RepoId) -> Result<Option<NamedCommit>> {
        let Some(dir) = self.0.find(&dir_of(id)).await? else { return Ok(None) };
        self.0.attribute(dir.ino, NAMED).await
    }

    /// The evicted commit that `.by-name` shows, unless `main` has got all of its files.
    pub async fn commit_by_name(&self, id: &RepoId, main: Option<&str>) -> Result<Option<String>> {
        let Some(NamedCommit { commit, is_kept }) = self.named(id).await? else { return Ok(None) };
        if is_kept {
            return Ok(Some(commit));
        }
        let Some(main) = main else { return Ok(Some(commit)) };
        for file in self.successors(id, &commit, main).await? {
            if !self.0.repo(id).has_file(main, &file.path).await? {
                return Ok(Some(commit));
            }
        }
        Ok(None)
    }

    /// The files of a new commit that take the place of those of an evicted one.
    async fn successors(&self, id: &RepoId, evicted: &str, new: &str) -> Result<Vec<RepoFile>> {
        let Some((old, tree)) = self.read(id, evicted).await?.zip(self.0.repo(id).tree(new).await?) else {
            return Ok(Vec::new());
        };
        Ok(needed(None, &old.files.into_keys().collect(), &tree, &BTreeSet::new())
            .into_iter()
            .cloned()
            .collect())
    }

    /// Records a commit that is about to be evicted.
    pub async fn keep(&self, id: &RepoId, commit: &str) -> Result<()> {
        let (store, repo) = (&self.0, self.0.repo(id));
        let mut files = file_sizes(&repo, commit).await?;
        files.extend(self.read(id, commit).await?.into_iter().flat_map(|old| old.files));
        if files.is_empty() {
            return Ok(());
        }
        let readers = store.permissions().readers(&store.dir(&id.directory()).await?).await?;
        let former = FormerCommit { record: repo.records().of(commit).await?, readers, askers: None, files };
        let json =
            serde_json::to_vec(&former).map_err(|e| Error::new(Kind::Internal, "encode").with_source(e))?;
        let is_named = store.commit_by_name(id).await?.as_deref() == Some(commit);
        store.make_notes().await?;
        let (dir, path) = (store.dir(&dir_of(id)).await?, path_of(id, commit));
        if json.len() as u64 <= RECORD_MAX / 4 {
            // An attribute takes no space of a full cache.
            store.discard(&path).await?;
            store.mark(&path).await?;
            store.files.set_xattr(store.find(&path).await?.ok_or(Kind::NotFound)?.ino, RECORD, &json).await?;
        } else {
            store.put(&path, &json).await?;
        }
        if is_named {
            let is_kept = repo.read_ref(BY_NAME).await?.as_deref() == Some(commit);
            store.put_attribute(dir.ino, NAMED, &NamedCommit { commit: commit.to_owned(), is_kept }).await?;
        }
        store.files.fsync_names(dir.ino).await
    }

    /// Removes the records of commits, or with `None` all of a repository.
    pub async fn forget(&self, id: &RepoId, commits: Option<&BTreeSet<String>>) -> Result<()> {
        let store = &self.0;
        let Some(dir) = store.find(&dir_of(id)).await? else { return Ok(()) };
        let is_meant = |commit: &String| commits.is_none_or(|commits| commits.contains(commit));
        if self.named(id).await?.is_some_and(|named| is_meant(&named.commit)) {
            store.files.remove_xattr(dir.ino, NAMED).await?;
        }
        for name in <dyn CacheIo>::names(store, &dir_of(id)).await?.iter().filter(|name| is_meant(name)) {
            store.discard(&path_of(id, name)).await?;
        }
        store.discard(&dir_of(id)).await?;
        if_found(store.files.fsync_names(dir.ino).await).map(drop)
    }

    /// Turns the records of a repository into absent commits. If this is interrupted, it can be repeated.
    pub async fn convert(&self, id: &RepoId) -> Result<()> {
        let repo = self.0.repo(id);
        let _lock = repo.lock(RepoLock::Commit).await?;
        let named = self.named(id).await?;
        for commit in self.commits(id).await? {
            // No Hub can tell the hashes of an upload.
            let Some(former) = self.read(id, &commit).await?.filter(|former| !former.record.is_upload())
            else {
                continue;
            };
            if !self.prepare_directory(id, &former.readers).await? {
                continue;
            }
            if let Some(origin) = &former.record.origin {
                repo.writer().record_origin(&commit, origin).await?;
            }
            self.add(id, &commit, &former.files).await?;
            let Some(named) = named.as_ref().filter(|named| named.commit == commit) else { continue };
            let branch = if named.is_kept { BY_NAME } else { MAIN };
            match repo.read_ref(branch).await? {
                None => repo.branches().set_ref(branch, &commit).await?,
                Some(new) if !named.is_kept => {
                    let files = self.successors(id, &commit, &new).await?;
                    self.0.absence().add(id, &new, &files.iter().collect::<Vec<_>>()).await?;
                }
                Some(_) => {}
            }
        }
        self.forget(id, None).await
    }

    /// Returns whether a commit that had these readers may go into the directory of this repository.
    async fn prepare_directory(&self, id: &RepoId, readers: &Readers) -> Result<bool> {
        let store = &self.0;
        if store.find(&id.directory()).await?.is_some_and(|found| found.kind != FileKind::Directory) {
            return Ok(false);
        }
        let dir = store.ensure_repo(id).await?;
        let present = store.permissions().readers(&dir).await?;
        if dir.size == 0 && present == Readers::Everybody && *readers != present {
            return store.permissions().set_readers(&dir, readers).await.map(|()| true);
        }
        Ok(*readers == Readers::Everybody || present.is_within(readers))
    }

    /// Gives a commit absent files of which only the paths and sizes are known. The caller has the lock for commits.
    pub async fn add(&self, id: &RepoId, commit: &str, files: &FileSizes) -> Result<()> {
        let (store, repo) = (&self.0, self.0.repo(id));
        let snapshot = id.snapshot_path(commit);
        if store.find(&snapshot).await?.is_none() {
            store.dir(&snapshot).await?;
            store.absence().mark(&snapshot, Presence::Dropped).await?;
        }
        let (blobs, tree) = (store.dir(&id.path(BLOBS)).await?, repo.tree(commit).await?);
        let add = async |path: &str, size: u64| {
            let place = id.file_path(commit, path);
            if store.find(&place).await?.is_some() {
                return Ok(());
            }
            let (dir, name) = split_last(&place);
            let draft = store.draft(&blobs, &random_suffix()?).await?;
            draft.publish_absent(size, store.dir(dir).await?.ino, name).await?;
            match tree.as_ref().and_then(|tree| tree.file(path)) {
                Some(file) => self.name(id, commit, file).await,
                None => Ok(()),
            }
        };
        let files: Vec<(&String, &u64)> = files.iter().collect();
        for some in files.chunks(CONCURRENCY) {
            let additions: Vec<_> = some.iter().map(|(path, size)| add(path, **size)).collect();
            try_join_all(additions).await?;
        }
        store.absence().settle(id).await
    }

    /// Moves such a file to `blobs`, now that its hash is known. It keeps its inode, unless that blob exists.
    pub async fn name(&self, id: &RepoId, commit: &str, file: &RepoFile) -> Result<()> {
        let store = &self.0;
        let Some(absent) = store.find(&id.file_path(commit, &file.path)).await?.filter(Attr::is_absent)
        else {
            return Ok(());
        };
        let blobs = store.dir(&id.path(BLOBS)).await?;
        if absent.size == file.size && store.find_in(&blobs, file.etag()).await?.is_none() {
            store.files.link(store.caller(), absent.ino, blobs.ino, file.etag().as_bytes()).await?;
        }
        store.repo(id).writer().link(commit, &file.path, file.etag()).await
    }
}
