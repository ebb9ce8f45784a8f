//! What a node that sees such a directory does for the others.

use super::batches::SiteBatches;
use super::daily::Daily;
use super::mirrored::{Attempt, MirroredFiles};
use super::site::{DAMAGE_PAUSE, PIECE, SiteReader, UNSEEN, lacks};
use crate::gateway::download::FetchError;
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::fetch::supplier::{Supplier, Supply};
use crate::gateway::fetch::{Fetch, key};
use crate::gateway::message::{InPlaceRequest, Reply, Running, WantedFile};
use async_trait::async_trait;
use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use hfcache_base::meta::{FileKind, Presence, Subject};
use hfcache_base::seam::MonotonicTime;
use hfcache_base::seam::site_files::{FileStamp, SiteEntry, SiteFiles, SitePath};
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_cache::access::OWN_WORK;
use hfcache_cache::accounts::AccountNames;
use hfcache_cache::budget::slots::Uid;
use hfcache_cache::cache::cluster::content::FileReader;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::space::CacheSpace;
use hfcache_cache::space::long_checks::{CheckProgress, CheckState, CheckedContent, LongChecks};
use hfcache_layout::in_place::{InPlace, Stamps};
use hfcache_layout::mirror::encode;
use hfcache_layout::repo_id::{RepoId, is_commit};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;

const CONCURRENT_STAMPS: usize = 16;
/// How long a call waits for the end of a check.
const CHECK_WAIT: Duration = Duration::from_secs(1);

/// A file that may have the wanted content.
struct SiteFile {
    site: SiteReader,
    path: SitePath,
    stamp: FileStamp,
    /// The copy that the mirror has of it, if the file itself cannot be read.
    copy: Option<Arc<FileReader>>,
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
        let Some(copy) = self.copy.clone() else {
            return Ok(self.site.pieces(&self.path, self.stamp, start));
        };
        let size = self.file.size;
        let piece = move |offset: u64| {
            let copy = Arc::clone(&copy);
            async move { Ok(Bytes::from(copy.read_exact(offset, PIECE.min(size - offset)).await?)) }
        };
        Ok(Box::pin(stream::iter((start..size).step_by(PIECE as usize)).then(piece)))
    }
}

/// The directory of a commit, while one request looks at it.
struct SourceDirectory<'a> {
    service: &'a InPlaceService,
    source: InPlace,
    /// A large directory has many, so they are only read if they are needed.
    stamps: OnceCell<Stamps>,
}

impl SourceDirectory<'_> {
    async fn stamps(&self) -> Result<&Stamps> {
        let read = async || self.service.store.sources().stamps(&self.source.dir()).await;
        self.stamps.get_or_try_init(read).await
    }

    fn path(&self, place: &str) -> SitePath {
        self.source.site_path(place)
    }

    async fn stamp(&self, place: &str) -> Result<Option<(SitePath, FileStamp)>, DownloadError> {
        let (site, path) = (&self.service.site, self.path(place));
        let refusal = match site.stamp(&path).await {
            Err(error) if error.cause == UNSEEN => error,
            stamp => return Ok(stamp?.map(|stamp| (path, stamp))),
        };
        // The groups of the owners may be unknown here. The import has checked their rights for the file that it saw.
        let path = SitePath::of_node(path.absolute);
        let Some(stamp) = site.stamp(&path).await? else { return Ok(None) };
        let is_seen = self.stamps().await?.get(place).is_some_and(|(seen, _)| seen.is_file_of(&stamp));
        if is_seen { Ok(Some((path, stamp))) } else { Err(refusal) }
    }

    /// The first of these places with a file that fits; `None` if it is certain that there is none.
    async fn find(
        &self,
        places: &[String],
        fits: impl Fn(&FileStamp) -> bool,
    ) -> Result<Option<(SitePath, FileStamp)>, DownloadError> {
        let (mut refusal, mut has_changed) = (None, false);
        for place in places {
            match self.stamp(place).await {
                Ok(Some(found)) if fits(&found.1) => return Ok(Some(found)),
                Ok(found) => has_changed |= found.is_some(),
                Err(error) if error.cause == UNSEEN => refusal = Some(error),
                Err(error) => return Err(error),
            }
        }
        if let Some(refusal) = refusal {
            return Err(refusal);
        }
        for place in if has_changed { &[] } else { places } {
            let path = self.path(place);
            self.service.site.require_gone(&path.absolute, path.owners_of.as_deref()).await?;
        }
        Ok(None)
    }

    /// The copy of a blob that a job has brought through its old path. Unless the import `has_read` the files, their
    /// names are only claims, which get nobody a private file.
    async fn mirrored(
        &self,
        places: &[String],
        etag: &str,
        has_read: bool,
    ) -> Result<Option<(SitePath, FileStamp, FileReader)>> {
        let store = &self.service.store;
        for path in places.iter().map(|place| self.path(place)) {
            let source = encode(&path.absolute);
            let Some(entry) = store.mirror().way(&source).await?.pop() else { continue };
            if let Some(note) = entry.untouched()
                && !entry.is_absent
                && (note.source == source && note.hash.as_deref() == Some(etag))
                && (has_read || note.rights.mode & 0o004 != 0)
            {
                let file = store.files.attr(entry.ino).await?.attr;
                let stamp =
                    FileStamp { size: file.size, modified: file.mtime.0, changed: file.ctime.0, owner: None };
                return Ok(Some((path, stamp, store.open(&file, OWN_WORK).await?)));
            }
        }
        Ok(None)
    }
}

#[derive(Default)]
struct Reading {
    fetches: HashMap<String, Arc<Fetch<SiteFile>>>,
    /// For each blob, how often it had another hash, when last, and in which file.
    damaged: HashMap<String, (u32, MonotonicTime, FileStamp)>,
}

type CommitChecks = LongChecks<(RepoId, String), Result<(), DownloadError>>;

#[derive(Clone)]
pub(crate) struct InPlaceService {
    site: SiteReader,
    mirrored: Arc<MirroredFiles>,
    batches: Arc<SiteBatches>,
    store: Store,
    space: Arc<CacheSpace>,
    accounts: Arc<dyn AccountNames>,
    reading: Arc<Mutex<Reading>>,
    renewed: Arc<Daily>,
    checks: Arc<CommitChecks>,
}

fn repo_of(repo: &str, commit: &str) -> Result<RepoId> {
    let id = if is_commit(commit) { RepoId::from_directory(repo.as_bytes()) } else { None };
    id.ok_or_else(|| Error::from(Kind::Protocol))
}

impl InPlaceService {
    pub(crate) fn new(
        files: Arc<dyn SiteFiles>,
        store: Store,
        space: Arc<CacheSpace>,
        accounts: Arc<dyn AccountNames>,
    ) -> Self {
        let site = SiteReader::new(files, store.clone());
        let mirrored = Arc::new(MirroredFiles::new(site.clone(), store.clone(), Arc::clone(&space)));
        let checks = Arc::new(LongChecks::new(store.files.unlimited()));
        let batches = Arc::new(SiteBatches::new(site.clone(), store.clone(), &space, &accounts));
        Self {
            site,
            mirrored,
            batches,
            store,
            space,
            accounts,
            reading: Arc::default(),
            renewed: Arc::default(),
            checks,
        }
    }

    pub(crate) fn running(&self, uid: Uid) -> Vec<Running> {
        self.reading.lock().fetches.values().map(|fetch| fetch.running(uid)).collect()
    }

    pub(crate) async fn answer(
        &self,
        uid: Uid,
        request: InPlaceRequest,
    ) -> Result<(Reply, Bytes), DownloadError> {
        let bring = async |file, attempt| Ok((self.mirrored.bring(uid, file, attempt).await?, Bytes::new()));
        match request {
            InPlaceRequest::Tree(tree) => {
                let path = SitePath { absolute: tree.clone().into(), owners_of: Some(tree.into()) };
                match self.site.describe(&path).await {
                    Ok(SiteEntry::Directory { .. } | SiteEntry::File(_)) => {}
                    Err(error) if error.cause != UNSEEN => return Err(error),
                    _ => return Err(lacks("")),
                }
            }
            InPlaceRequest::File(file) => drop(self.find(uid, file).await?),
            InPlaceRequest::Commit { repo, commit } => {
                return Ok((self.ask_check(repo_of(&repo, &commit)?, commit).await?, Bytes::new()));
            }
            InPlaceRequest::Fetch { file, damages, offset, max } => {
                return self.fetch(uid, file, damages, offset, max).await;
            }
            InPlaceRequest::Bring(file) => return bring(file, Attempt::Source).await,
            InPlaceRequest::Rescue(file) => return bring(file, Attempt::LastResort).await,
            InPlaceRequest::FetchBatch(batch) => Box::pin(self.batches.fetch(uid, &batch)).await?,
            InPlaceRequest::BringBatch { dir, files, extent } => {
                Box::pin(self.batches.bring(uid, dir, files, extent)).await?
            }
            InPlaceRequest::Mirrored(file) => drop(self.mirrored.source_of(file).await?),
            InPlaceRequest::UsedCommit { .. } | InPlaceRequest::UsedDirectory(_) => {
                self.start_renewal(request)
            }
        }
        Ok((Reply::Answered, Bytes::new()))
    }

    fn directory(&self, source: InPlace) -> SourceDirectory<'_> {
        SourceDirectory { service: self, source, stamps: OnceCell::new() }
    }

    /// Finds a file of the site that may have the wanted content. Only the hash can tell, so a file that was
    /// merely touched is still tried.
    async fn find(&self, uid: Uid, file: WantedFile) -> Result<SiteFile, DownloadError> {
        let repo = file.check()?;
        let last_damage = self.reading.lock().damaged.get(&key(&repo, &file)).copied();
        let now = self.store.files.clock().now();
        let damaged =
            last_damage.filter(|(_, time, _)| now.since(*time) < DAMAGE_PAUSE).map(|(.., stamp)| stamp);
        let size = file.size;
        let fits = move |stamp: &FileStamp| stamp.size == size && Some(*stamp) != damaged;
        let mut missing = lacks(&file.path);
        let mut sources = self.store.sources().of_blob(&repo, file.etag()).await?;
        // The list of the wanted commit is in memory already.
        sources.sort_by_key(|(commit, _)| *commit != file.commit);
        for (commit, source) in sources {
            let (dir, etag) = (self.directory(source), file.etag());
            let tree = self.store.repo(&repo).tree(&commit).await?.unwrap_or_default();
            let mut paths: Vec<&str> = tree.with_blob(etag).map(|listed| listed.path.as_str()).collect();
            paths.extend(paths.is_empty().then_some(file.path.as_str()));
            let places: Vec<String> =
                paths.iter().flat_map(|path| InPlace::places(&commit, path, etag)).collect();
            let found = dir.find(&places, fits).await.unwrap_or_else(|fault| {
                missing = fault;
                None
            });
            let (path, stamp, copy) = match found {
                Some((path, stamp)) => (path, stamp, None),
                None => match dir.mirrored(&places, etag, tree.is_local()).await? {
                    Some((path, stamp, copy)) if fits(&stamp) => (path, stamp, Some(Arc::new(copy))),
                    _ => continue,
                },
            };
            return Ok(SiteFile { site: self.site.clone(), path, stamp, copy, repo, file, uid });
        }
        Err(missing)
    }

    /// Where the import has seen each stored file of a commit, by its path; `None` if it has come from elsewhere.
    async fn stored_places(
        &self,
        dir: &SourceDirectory<'_>,
        id: &RepoId,
        commit: &str,
    ) -> Result<Vec<(String, Option<(String, FileStamp)>)>> {
        let stamps = dir.stamps().await?.iter();
        let by_blob: BTreeMap<&str, (&String, FileStamp)> =
            stamps.map(|(place, (stamp, etag))| (etag.as_str(), (place, *stamp))).collect();
        let mut places = Vec::new();
        for entry in self.store.repo(id).snapshot(commit).await? {
            let is_empty = entry.content.is_some_and(|content| content.stat.size == 0);
            let Some(etag) = entry.etag else { continue };
            if entry.presence != Presence::Dropped && !is_empty {
                let seen = by_blob.get(etag.as_str()).map(|(place, stamp)| ((*place).clone(), *stamp));
                places.push((entry.path, seen));
            }
        }
        Ok(places)
    }

    /// Starts the check of a commit or joins it, and says how far it is.
    async fn ask_check(&self, id: RepoId, commit: String) -> Result<Reply, DownloadError> {
        let dir = self.store.find(&id.directory()).await?.ok_or_else(|| lacks(""))?;
        let bytes = self.store.files.quota(Subject::Tree(dir.ino)).await?.used.bytes;
        let content = CheckedContent { files: self.store.file_count(&id, &commit).await?, bytes };
        let (me, key) = (self.clone(), (id.clone(), commit.clone()));
        let check = |progress| async move { me.check(&id, &commit, &progress).await }.boxed();
        match self.checks.ask(key, content, CHECK_WAIT, check).await? {
            CheckState::Running(done) => Ok(Reply::Arrived { done, damages: 0 }),
            CheckState::Ended(end) => end.map(|()| Reply::Answered),
        }
    }

    /// Checks that the stored files of a commit could come back. Reads nothing, so each must have the size and the
    /// time that the import has seen.
    async fn check(&self, id: &RepoId, commit: &str, progress: &CheckProgress) -> Result<(), DownloadError> {
        let dir =
            &self.directory(self.store.sources().of_commit(id, commit).await?.ok_or_else(|| lacks(""))?);
        let policy = self.store.access_policy().await?;
        let mut checks = Vec::new();
        for (path, seen) in self.stored_places(dir, id, commit).await? {
            // Neither a rule nor a file that has come from elsewhere is a change of the directory.
            policy.check_name(id).and_then(|()| policy.check_file(&path)).map_err(|_| lacks(""))?;
            let (place, seen) = seen.ok_or_else(|| lacks(""))?;
            checks.push(async move {
                let places = [place];
                let found =
                    progress.step(|| dir.find(&places, move |stamp| stamp.has_content_of(&seen))).await?;
                if found.is_some() { Ok(()) } else { Err(lacks(&places[0])) }
            });
        }
        stream::iter(checks).buffer_unordered(CONCURRENT_STAMPS).try_collect().await
    }

    /// Reads a byte from the source of each stored file that jobs use, so that no purge takes it for unused.
    fn start_renewal(&self, used: InPlaceRequest) {
        if !self.renewed.is_due(&used, self.store.files.clock().now()) {
            return;
        }
        let (me, pending) = (self.clone(), self.store.files.pending().begin());
        tokio::spawn(async move {
            let _pending = pending;
            let renewed = match &used {
                InPlaceRequest::UsedCommit { repo, commit } => Box::pin(me.renew_commit(repo, commit)).await,
                InPlaceRequest::UsedDirectory(dir) => Box::pin(me.renew_directory(*dir)).await,
                _ => Ok(()),
            };
            if let Err(error) = renewed {
                tracing::debug!(?used, error = error.message, "renew the access times of sources");
            }
        });
    }

    /// Only fails if this node does not see the place, because one file says nothing about the others.
    async fn renew(&self, found: Result<(SitePath, FileStamp), DownloadError>) -> Result<(), DownloadError> {
        match found {
            Ok((path, stamp)) => drop(self.site.read(&path, stamp, 0, 1).await),
            Err(error) if error.cause == UNSEEN => return Err(error),
            Err(_) => {}
        }
        Ok(())
    }

    async fn renew_commit(&self, repo: &str, commit: &str) -> Result<(), DownloadError> {
        let id = repo_of(repo, commit)?;
        let Some(source) = self.store.sources().of_commit(&id, commit).await? else { return Ok(()) };
        let dir = self.directory(source);
        let Some(repo) = self.store.existing(&id).await? else { return Ok(()) };
        let (stamps, tree) = (dir.stamps().await?, repo.tree(commit).await?);
        let is_in_commit =
            |etag: &&str| tree.as_ref().is_none_or(|tree| tree.with_blob(etag).next().is_some());
        let etags: Vec<&str> = stamps.values().map(|(_, etag)| etag.as_str()).filter(is_in_commit).collect();
        let stored = repo.blobs_among(&etags).await?;
        for (place, (seen, _)) in stamps.iter().filter(|(_, (_, etag))| stored.contains_key(etag)) {
            let found = dir.find(std::slice::from_ref(place), |stamp| stamp.has_content_of(seen)).await;
            self.renew(found.and_then(|found| found.ok_or_else(|| lacks("")))).await?;
        }
        Ok(())
    }

    async fn renew_directory(&self, dir: InodeId) -> Result<(), DownloadError> {
        for (_, file) in self.store.entries(&self.store.files.attr(dir).await?.attr).await? {
            if file.kind == FileKind::File && !file.is_absent() {
                self.renew(self.mirrored.source_of(file.ino).await).await?;
            }
        }
        Ok(())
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
        let is_elsewhere = |error: &DownloadError| matches!(error.cause, Cause::NoFile | UNSEEN);
        self.find(uid, file).await.map_err(|error| if is_elsewhere(&error) { changed } else { error })
    }

    fn start(&self, key: String, file: SiteFile) -> Arc<Fetch<SiteFile>> {
        let mut reading = self.reading.lock();
        if let Some(fetch) = reading.fetches.get(&key) {
            return Arc::clone(fetch);
        }
        let slots = self.site.slots(&file.path.absolute);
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
