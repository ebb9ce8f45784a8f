//! What a node that sees such a directory does for the others.

use crate::gateway::download::FetchError;
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::fetch::supplier::{Supplier, Supply};
use crate::gateway::fetch::{Fetch, key};
use crate::gateway::message::{InPlaceRequest, Reply, Running, WantedFile};
use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use hfcache_base::meta::Presence;
use hfcache_base::seam::MonotonicTime;
use hfcache_base::seam::site_files::{FileStamp, SiteFiles};
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::accounts::AccountNames;
use hfcache_cache::budget::slots::{Slots, Uid};
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::space::CacheSpace;
use hfcache_layout::in_place::InPlace;
use hfcache_layout::repo_id::{RepoId, is_commit};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

/// How long a file system may take to describe a file. Then the caller is told to wait.
const STAMP_WAIT: Duration = Duration::from_secs(3);
const CONCURRENT_STAMPS: usize = 8;
const PIECE: u64 = 4 << 20;
const PIECES_AHEAD: usize = 2;
/// Most files that are read from one tree at a time.
const FETCHES_MAX: usize = 8;
/// How long a file that had another hash is not read again, unless it changes.
const DAMAGE_PAUSE: Duration = Duration::from_secs(600);

/// A file in a tree that may have the wanted content.
struct SiteFile {
    files: Arc<dyn SiteFiles>,
    tree: String,
    path: String,
    stamp: FileStamp,
    repo: RepoId,
    file: WantedFile,
    uid: Uid,
}

#[async_trait]
impl Supplier for SiteFile {
    fn wanted(&self) -> (&RepoId, &WantedFile) {
        (&self.repo, &self.file)
    }

    fn uid(&self) -> Uid {
        self.uid
    }

    async fn supply(self: Arc<Self>, start: u64) -> Result<Supply, DownloadError> {
        let offsets = stream::iter((start..self.file.size).step_by(PIECE as usize));
        Ok(Box::pin(offsets.map(move |offset| Arc::clone(&self).piece(offset)).buffered(PIECES_AHEAD)))
    }
}

impl SiteFile {
    async fn piece(self: Arc<Self>, offset: u64) -> Result<Bytes, DownloadError> {
        let len = PIECE.min(self.file.size - offset) as usize;
        // The next attempt looks for the file again, and finds out whether it has gone.
        match self.files.read(&self.tree, &self.path, offset, len).await {
            Ok(bytes) if bytes.len() == len => Ok(bytes),
            Ok(_) => Err(DownloadError::busy(format!("{} has changed while it was read", self.tree))),
            Err(error) => Err(DownloadError::busy(format!("{} cannot be read: {error}", self.tree))),
        }
    }
}

#[derive(Default)]
struct Reading {
    fetches: HashMap<String, Arc<Fetch<SiteFile>>>,
    /// The slots of each tree, so that one that hangs holds up no other.
    slots: HashMap<String, Slots>,
    /// For each blob, how often it had another hash, when last, and in which file.
    damaged: HashMap<String, (u32, MonotonicTime, FileStamp)>,
}

pub(crate) struct InPlaceService {
    files: Arc<dyn SiteFiles>,
    store: Store,
    space: Arc<CacheSpace>,
    accounts: Arc<dyn AccountNames>,
    reading: Arc<Mutex<Reading>>,
}

/// The message is the path, for the status.
fn lacks(path: &str) -> DownloadError {
    DownloadError::new(Cause::NoFile, path)
}

impl InPlaceService {
    pub(crate) fn new(
        files: Arc<dyn SiteFiles>,
        store: Store,
        space: Arc<CacheSpace>,
        accounts: Arc<dyn AccountNames>,
    ) -> Self {
        Self { files, store, space, accounts, reading: Arc::default() }
    }

    pub(crate) fn running(&self, uid: Uid) -> Vec<Running> {
        self.reading.lock().fetches.values().map(|fetch| fetch.running(uid)).collect()
    }

    pub(crate) async fn answer(
        &self,
        uid: Uid,
        request: InPlaceRequest,
    ) -> Result<(Reply, Bytes), DownloadError> {
        match request {
            InPlaceRequest::Tree(tree) => drop(self.stamp(&tree, "").await?.ok_or_else(|| lacks(""))?),
            InPlaceRequest::File(file) => drop(self.find(uid, file).await?),
            InPlaceRequest::Commit { repo, commit } => {
                let id = if is_commit(&commit) { RepoId::from_directory(repo.as_bytes()) } else { None };
                self.check(&id.ok_or(Error::from(Kind::Protocol))?, &commit).await?;
            }
            InPlaceRequest::Fetch { file, damages, offset, max } => {
                return self.fetch(uid, file, damages, offset, max).await;
            }
        }
        Ok((Reply::Answered, Bytes::new()))
    }

    async fn stamp(&self, tree: &str, path: &str) -> Result<Option<FileStamp>, DownloadError> {
        match self.store.files.clock().within(STAMP_WAIT, self.files.stamp(tree, path)).await {
            Some(Ok(stamp)) => Ok(stamp),
            Some(Err(error)) => Err(DownloadError::busy(format!("{tree} cannot be read: {error}"))),
            None => Err(DownloadError::busy(format!("{tree} does not respond"))),
        }
    }

    /// Finds a file of the site that may have the wanted content. Only the hash can tell, so a file that was
    /// merely touched is still tried.
    async fn find(&self, uid: Uid, file: WantedFile) -> Result<SiteFile, DownloadError> {
        let repo = file.check()?;
        let last_damage = self.reading.lock().damaged.get(&key(&repo, &file)).copied();
        let now = self.store.files.clock().now();
        let damaged =
            last_damage.filter(|(_, time, _)| now.since(*time) < DAMAGE_PAUSE).map(|(.., stamp)| stamp);
        let mut missing = lacks(&file.path);
        for (commit, source) in self.store.sources().of_blob(&repo, file.etag()).await? {
            let tree = self.store.repo(&repo).tree(&commit).await?.unwrap_or_default();
            let mut paths: Vec<&str> =
                tree.with_blob(file.etag()).map(|listed| listed.path.as_str()).collect();
            paths.extend(paths.is_empty().then_some(file.path.as_str()));
            for place in paths.iter().flat_map(|path| InPlace::places(&commit, path, file.etag())) {
                let path = source.join(&place);
                match self.stamp(&source.tree, &path).await {
                    Ok(Some(stamp)) if stamp.size == file.size && Some(stamp) != damaged => {
                        let (files, tree) = (Arc::clone(&self.files), source.tree);
                        return Ok(SiteFile { files, tree, path, stamp, repo, file, uid });
                    }
                    Ok(_) => {}
                    Err(fault) => {
                        missing = fault;
                        break;
                    }
                }
            }
        }
        Err(missing)
    }

    /// Checks that the files of a commit are in place. Reads nothing, so each must have the stamp that the
    /// import has seen.
    async fn check(&self, id: &RepoId, commit: &str) -> Result<(), DownloadError> {
        let source = &self.store.sources().of_commit(id, commit).await?.ok_or_else(|| lacks(""))?;
        let stamps = self.store.sources().stamps(&source.dir()).await?;
        let by_blob: BTreeMap<&str, (&String, FileStamp)> =
            stamps.iter().map(|(path, (stamp, etag))| (etag.as_str(), (path, *stamp))).collect();
        let mut checks = Vec::new();
        for entry in self.store.repo(id).snapshot(commit).await? {
            let is_empty = entry.content.is_some_and(|content| content.stat.size == 0);
            let Some(etag) = entry.etag else { continue };
            if entry.presence == Presence::Dropped || is_empty {
                continue;
            }
            // A file that has come from elsewhere is no change.
            let (place, stamp) = *by_blob.get(etag.as_str()).ok_or_else(|| lacks(""))?;
            checks.push(async move {
                let now = self.stamp(&source.tree, &source.join(place)).await?;
                if now == Some(stamp) { Ok(()) } else { Err(lacks(place)) }
            });
        }
        stream::iter(checks).buffer_unordered(CONCURRENT_STAMPS).try_collect().await
    }

    async fn fetch(
        &self,
        uid: Uid,
        file: WantedFile,
        seen: Option<u32>,
        offset: u64,
        max: u32,
    ) -> Result<(Reply, Bytes), DownloadError> {
        let repo = self.store.repo(&file.check()?);
        let key = key(&repo.id, &file);
        let (running, damages) = {
            let reading = self.reading.lock();
            (reading.fetches.get(&key).cloned(), reading.damaged.get(&key).map_or(0, |(times, ..)| *times))
        };
        if seen.is_some_and(|seen| seen != damages) {
            return Ok((Reply::Damaged, Bytes::new()));
        }
        let read = if running.is_none() && repo.blob(file.etag()).await?.is_some() {
            (Reply::Stored, Bytes::new())
        } else {
            let fetch = match running {
                Some(fetch) => fetch,
                None => self.start(key, self.admit(uid, file.clone()).await?),
            };
            fetch.add_user(uid);
            fetch.read(uid, offset, max, damages).await?
        };
        // It may have begun for another commit with the same content.
        if matches!(read.0, Reply::Stored) {
            crate::gateway::download::link(&repo, &file).await?;
        }
        Ok(read)
    }

    async fn admit(&self, uid: Uid, file: WantedFile) -> Result<SiteFile, DownloadError> {
        self.store.access_policy().await?.check_file(&file.path)?;
        // The caller then looks for another source.
        let changed = DownloadError::busy(format!("{} has changed since it was imported", file.path));
        self.find(uid, file).await.map_err(|error| if error.cause == Cause::NoFile { changed } else { error })
    }

    fn start(&self, key: String, file: SiteFile) -> Arc<Fetch<SiteFile>> {
        let mut reading = self.reading.lock();
        if let Some(fetch) = reading.fetches.get(&key) {
            return Arc::clone(fetch);
        }
        let slots = reading.slots.entry(file.tree.clone()).or_insert_with(|| Slots::new(FETCHES_MAX)).clone();
        let (shared, name, stamp) = (Arc::clone(&self.reading), key.clone(), file.stamp);
        let clock = Arc::clone(self.store.files.clock());
        let over = move |end: &Result<(), FetchError>| {
            let mut reading = shared.lock();
            reading.fetches.remove(&name);
            if let Err(FetchError::Damaged) = end {
                let times = reading.damaged.get(&name).map_or(0, |(times, ..)| *times);
                reading.damaged.insert(name, (times + 1, clock.now(), stamp));
            }
        };
        let (space, accounts) = (Arc::clone(&self.space), Arc::clone(&self.accounts));
        let fetch = Arc::new(Fetch::start(self.store.clone(), space, accounts, file, slots, None, over));
        reading.fetches.insert(key, Arc::clone(&fetch));
        fetch
    }
}
