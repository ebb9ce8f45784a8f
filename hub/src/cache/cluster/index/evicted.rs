//! Keeps the records of evicted commits, so that their paths go on working (ADR 0028). Each is the file
//! `.evicted/REPOSITORY/COMMIT`. It stays when its commit returns, because that happens file by file.

use crate::cache::cluster::entries::if_found;
use crate::cache::cluster::store::Store;
use crate::cache::io::CacheIo;
use crate::layout::paths::{EVICTED, TREE_MAX};
use crate::layout::record::{CommitRecord, RECORD};
use crate::layout::repo_id::{RepoId, is_commit};
use crate::rules::readers::Readers;
use crate::threads::compute;
use hfcache_base::meta::{Attr, NewNode};
use hfcache_base::seam::views::FileSizes;
use hfcache_base::{Error, Kind, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How long the records of a repository stay after its last eviction.
const AGE_MAX: Duration = Duration::from_secs(5 * 365 * 86_400);
/// Up to this size, a record is an attribute of an empty file, which takes no space of a full cache.
const ATTRIBUTE_MAX: usize = 16 << 10;
/// On the directory with the records of a repository: its [`NamedCommit`].
const NAMED: &[u8] = b"trusted.hfcache.by-name";

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct EvictedRecord {
    pub(crate) record: CommitRecord,
    pub(crate) readers: Readers,
    /// Those whose views had its snapshot; `None` is everybody.
    pub(crate) askers: Option<BTreeSet<u32>>,
    /// All that it has had at any of its evictions.
    pub(crate) files: Arc<FileSizes>,
}

/// The commit that `.by-name` showed when it was evicted.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NamedCommit {
    pub(crate) commit: String,
    /// Whether it was that of an imported folder, which does not follow `main`.
    pub(crate) is_kept: bool,
}

pub(crate) struct Evicted(Store);

impl Store {
    pub(crate) fn evicted(&self) -> Evicted {
        Evicted(self.as_root())
    }
}

fn dir_of(id: &RepoId) -> String {
    format!("{EVICTED}/{}", id.directory())
}

fn path_of(id: &RepoId, commit: &str) -> String {
    format!("{}/{commit}", dir_of(id))
}

impl Evicted {
    pub(crate) async fn has(&self, id: &RepoId) -> Result<bool> {
        // The size of a directory is the number of its entries.
        Ok(self.0.find(&dir_of(id)).await?.is_some_and(|dir| dir.size > 0))
    }

    /// The repositories that have records.
    pub(crate) async fn repos(&self) -> Result<Vec<RepoId>> {
        let names = <dyn CacheIo>::names(&self.0, EVICTED).await?;
        Ok(names.iter().filter_map(|name| RepoId::from_directory(name.as_bytes())).collect())
    }

    /// Also those that are back.
    pub(crate) async fn commits(&self, id: &RepoId) -> Result<BTreeSet<String>> {
        let names = <dyn CacheIo>::names(&self.0, &dir_of(id)).await?;
        Ok(names.into_iter().filter(|name| is_commit(name)).collect())
    }

    /// `None` also if it is damaged.
    pub(crate) async fn read(&self, id: &RepoId, commit: &str) -> Result<Option<Arc<EvictedRecord>>> {
        let store = &self.0;
        let Some(file) = store.find(&path_of(id, commit)).await? else { return Ok(None) };
        if file.size == 0 {
            return store.attribute(file.ino, RECORD).await;
        }
        if let Some(record) = store.files.memory.evicted.get(&file) {
            return Ok(record.downcast().ok());
        }
        let json = match store.read(&path_of(id, commit), TREE_MAX).await {
            Err(error) if !error.kind().is_transient() => None,
            json => json?,
        };
        let parse = move || serde_json::from_slice::<Arc<EvictedRecord>>(&json?).ok();
        let record = compute(parse).await?;
        record.iter().for_each(|record| store.files.memory.evicted.put(&file, record.clone()));
        Ok(record)
    }

    /// Adds to what is known about a commit, durably.
    pub(crate) async fn keep(&self, id: &RepoId, commit: &str, mut new: EvictedRecord) -> Result<()> {
        let store = &self.0;
        if let Some(old) = self.read(id, commit).await? {
            Arc::make_mut(&mut new.files).extend(old.files.iter().map(|(path, size)| (path.clone(), *size)));
            new.askers = new.askers.zip(old.askers.as_ref()).map(|(new, old)| &new | old);
        }
        if new.files.is_empty() {
            return Ok(());
        }
        let json =
            serde_json::to_vec(&new).map_err(|e| Error::new(Kind::Internal, "encode").with_source(e))?;
        let dir = self.dir(id).await?;
        let path = path_of(id, commit);
        let old = store.find(&path).await?;
        if json.len() <= ATTRIBUTE_MAX && old.as_ref().is_none_or(|old| old.size == 0) {
            store.mark(&path).await?;
            store.files.set_xattr(store.find(&path).await?.ok_or(Kind::NotFound)?.ino, RECORD, &json).await?;
        } else {
            store.put(&path, &json).await?;
            store.trash().purge_removed(old.map(|old| old.ino), 0).await?;
        }
        store.touch(&dir_of(id)).await?;
        store.files.fsync_names(dir.ino).await
    }

    pub(crate) async fn make_top(&self) -> Result<()> {
        if self.0.find(EVICTED).await?.is_none() {
            self.0.make(&self.0.dir("").await?, EVICTED, NewNode::Directory, 0o700).await?;
        }
        Ok(())
    }

    async fn dir(&self, id: &RepoId) -> Result<Attr> {
        self.make_top().await?;
        self.0.dir(&dir_of(id)).await
    }

    pub(crate) async fn named(&self, id: &RepoId) -> Result<Option<NamedCommit>> {
        let Some(dir) = self.0.find(&dir_of(id)).await? else { return Ok(None) };
        self.0.attribute(dir.ino, NAMED).await
    }

    /// Does nothing unless the repository has records.
    pub(crate) async fn set_named(&self, id: &RepoId, named: Option<&NamedCommit>) -> Result<()> {
        let Some(dir) = self.0.find(&dir_of(id)).await? else { return Ok(()) };
        match named {
            Some(named) => self.0.put_attribute(dir.ino, NAMED, named).await?,
            None if self.named(id).await?.is_none() => return Ok(()),
            None => self.0.files.remove_xattr(dir.ino, NAMED).await?,
        }
        self.0.files.fsync_names(dir.ino).await
    }

    /// Gives a repository the records of its old name, too.
    pub(crate) async fn copy(&self, from: &RepoId, to: &RepoId) -> Result<()> {
        for commit in self.commits(from).await? {
            if let Some(record) = self.read(from, &commit).await? {
                self.keep(to, &commit, Arc::unwrap_or_clone(record)).await?;
            }
        }
        match self.named(from).await? {
            Some(named) if self.named(to).await?.is_none() => self.set_named(to, Some(&named)).await,
            _ => Ok(()),
        }
    }

    /// Ends the paths of commits, or with `None` all of a repository.
    pub(crate) async fn forget(&self, id: &RepoId, commits: Option<&BTreeSet<String>>) -> Result<()> {
        let store = &self.0;
        let Some(dir) = store.find(&dir_of(id)).await? else { return Ok(()) };
        let names = match commits {
            Some(commits) => Vec::from_iter(commits.iter().filter(|commit| is_commit(commit)).cloned()),
            None => <dyn CacheIo>::names(store, &dir_of(id)).await?,
        };
        if self.named(id).await?.is_some_and(|named| names.contains(&named.commit)) {
            self.set_named(id, None).await?;
        }
        let mut removed = Vec::new();
        for name in names {
            let Some(file) = store.find_in(&dir, &name).await? else { continue };
            if_found(store.files.unlink(store.caller(), dir.ino, name.as_bytes()).await)?;
            removed.push(file.ino);
        }
        if_found(store.files.fsync_names(dir.ino).await)?;
        if removed.len() as u64 >= dir.size && store.remove_dir(&dir_of(id)).await? {
            removed.push(dir.ino);
        }
        store.trash().purge_removed(removed, 0).await
    }

    pub(crate) async fn expire(&self) -> Result<()> {
        let Some(top) = self.0.find(EVICTED).await? else { return Ok(()) };
        for (name, dir) in self.0.entries(&top).await? {
            if let Some(id) = RepoId::from_directory(&name).filter(|_| self.0.age(dir.mtime) > AGE_MAX) {
                self.forget(&id, None).await?;
            }
        }
        self.0.backup_notes().expire(AGE_MAX).await
    }
}
