//! Files that the endpoint has described to a job before they were in the cache
//! (docs/adr/0032-never-worse-than-a-private-cache.md). A job with a folder of its own then downloads the file. A job
//! whose cache is a view locks its blob first, and waits here.

use super::FileLoader;
use super::absent::{FAILURE_WINDOW, Requester};
use super::remembered::Remembered;
use crate::gateway::error::DownloadError;
use crate::gateway::message::WantedFile;
use hfcache_base::Result;
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::io::CacheIo;
use hfcache_layout::paths::split_last;
use hfcache_layout::repo_id::RepoId;
use std::time::Duration;

/// A repository, a user and a blob.
type Key = (RepoId, u32, String);

#[derive(Default)]
pub(super) struct Promises {
    /// The commit and the path for which each blob was described.
    places: Remembered<Key, (String, String)>,
    /// `None` once the blob has been described again.
    failures: Remembered<Key, Option<DownloadError>>,
}

impl FileLoader {
    /// Remembers a file that is not in the cache. Call this before a job is told about it. If the job has already
    /// waited out a `fault` in vain, its download fails at once.
    pub async fn promise(&self, id: &RepoId, uid: u32, file: &WantedFile, fault: Option<DownloadError>) {
        let (key, now) = ((id.clone(), uid, file.etag().to_owned()), self.store.files.clock().now());
        self.promises.places.put(key.clone(), now, (file.commit.clone(), file.path.clone()));
        if let Some(fault) = &fault {
            self.note_failure(id, uid, &file.path, fault.clone());
        }
        self.promises.failures.put(key, now, fault);
        // Otherwise, the client would create this directory among the user's own files, which needs their quota.
        let (snapshot, dir) = (id.snapshot_path(&file.commit), split_last(&file.path).0);
        if !dir.is_empty() && matches!(self.store.find(&snapshot).await, Ok(Some(_))) {
            let _may_fail = self.store.make_dir(&format!("{snapshot}/{dir}")).await;
        }
    }

    /// Why a user has just waited in vain for a blob.
    pub fn broken_promise(&self, id: &RepoId, uid: u32, etag: &str) -> Option<DownloadError> {
        let key = (id.clone(), uid, etag.to_owned());
        self.promises.failures.get(&key, self.store.files.clock().now(), FAILURE_WINDOW)?
    }

    pub(super) async fn await_blob(&self, requester: Requester<'_>, name: &RepoId, etag: &str) -> Result<()> {
        let id = self.store.stored_name(name).await?;
        let Some(repo) = self.store.as_user(Some(requester.user)).existing(&id).await? else { return Ok(()) };
        let (uid, clock) = (requester.user.uid, self.store.files.clock());
        if self.broken_promise(&id, uid, etag).is_some() {
            return Ok(());
        }
        let key = (id.clone(), uid, etag.to_owned());
        let place = match self.promises.places.get(&key, clock.now(), Duration::MAX) {
            // The node has been restarted since.
            None => missing_file(&repo, etag).await?,
            promised => promised,
        };
        let Some((commit, path)) = place else { return Ok(()) };
        let result = self.get_path(requester, &repo, &commit, &path).await;
        if result.is_err() {
            self.promises.failures.put(key, clock.now(), self.last_failure(&id, uid, FAILURE_WINDOW));
        }
        result
    }
}

/// A commit and a path that have this blob, unless it is here.
async fn missing_file(repo: &ExistingRepo, etag: &str) -> Result<Option<(String, String)>> {
    if !repo.blobs_among(&[etag]).await?.is_empty() {
        return Ok(None);
    }
    for commit in repo.commits().await? {
        if let Some(file) = repo.tree(&commit).await?.unwrap_or_default().with_blob(etag).next() {
            return Ok(Some((commit, file.path.clone())));
        }
    }
    Ok(None)
}
