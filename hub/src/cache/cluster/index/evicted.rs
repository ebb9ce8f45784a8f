//! Keeps the records of evicted commits. Each is an attribute of the empty file `.evicted/REPOSITORY/COMMIT`, so
//! it takes no space of a full cache, and no client takes it for a commit.

use crate::cache::cluster::entries::if_found;
use crate::cache::cluster::store::{DIRECTORY_MODE, Store};
use crate::cache::io::CacheIo;
use crate::layout::paths::EVICTED;
use crate::layout::record::{CommitRecord, RECORD};
use crate::layout::repo_id::RepoId;
use crate::rules::readers::Readers;
use hfcache_base::meta::NewNode;
use hfcache_base::{Kind, Result};
use serde::Serialize;
use std::time::Duration;

/// How long the records of a repository stay after its last eviction.
const AGE_MAX: Duration = Duration::from_secs(5 * 365 * 86_400);

#[derive(Serialize)]
pub(crate) struct EvictedRecord<'a> {
    pub(crate) record: CommitRecord,
    pub(crate) refs: Vec<&'a str>,
    pub(crate) readers: &'a Readers,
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

impl Evicted {
    pub(crate) async fn keep(&self, id: &RepoId, commit: &str, record: &EvictedRecord<'_>) -> Result<()> {
        let store = &self.0;
        if store.find(&dir_of(id)).await?.is_none() {
            let mode = if *record.readers == Readers::Everybody { DIRECTORY_MODE } else { 0o700 };
            store.make(&store.dir(EVICTED).await?, &id.directory(), NewNode::Directory, mode).await?;
        }
        let path = format!("{}/{commit}", dir_of(id));
        store.mark(&path).await?;
        store.put_attribute(store.find(&path).await?.ok_or(Kind::NotFound)?.ino, RECORD, record).await
    }

    /// Ends the record of a commit that is back, or with `None` all records of a repository.
    pub(crate) async fn forget(&self, id: &RepoId, commit: Option<&str>) -> Result<()> {
        let store = &self.0;
        let Some(dir) = store.find(&dir_of(id)).await? else { return Ok(()) };
        let names = match commit {
            Some(commit) => vec![commit.to_owned()],
            None => <dyn CacheIo>::names(store, &dir_of(id)).await?,
        };
        let mut removed = Vec::new();
        for name in names {
            let Some(file) = store.find_in(&dir, &name).await? else { continue };
            if_found(store.files.unlink(store.caller(), dir.ino, name.as_bytes()).await)?;
            removed.push(file.ino);
        }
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
        Ok(())
    }
}
