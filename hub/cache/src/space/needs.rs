//! How much space a download, a pull, an import or an upload reserves, and for how long.

use super::CacheSpace;
use super::eviction::excess;
use super::ledger::{Ledger, Purpose, mirror_directory};
use super::plan::Capacity;
use super::reservations::{ReservationGuard, SpaceRequest, SpaceTarget};
use crate::threads::run_on;
use hfcache_base::limits::GIB;
use hfcache_base::meta::Attr;
use hfcache_base::seam::MonotonicTime;
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_layout::paths::{INBOXES, RESUMABLE, UNFINISHED};
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::shards::{set_of, split_of};
use hfcache_layout::tree::{RepoFile, Tree};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How long the rest of a set of files stays reserved while nothing arrives.
const BETWEEN_FILES: Duration = Duration::from_secs(10);
/// Imports and uploads also read and hash.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Most shards of a model. More numbered files than that are samples.
pub const SHARDS_MAX: usize = 1_000;
/// How long a client may take from announcing files to sending them.
const ANNOUNCED_AGE_MAX: Duration = Duration::from_secs(3_600);
/// Jobs may take this part of a full cache for some files of a dataset that cannot fit.
const SAMPLE_SHARE: u64 = 20;
const FITTING_AGE_MAX: Duration = Duration::from_secs(60);
/// A batch takes a few MiB for a moment. With this much room, a reservation would only cost it two commands.
const AMPLE_ROOM: u64 = GIB;

/// Splits of datasets that were found to fit, and when.
pub(super) type FittingSplits = BTreeMap<String, MonotonicTime>;
/// Uploads that have not begun, by user and repository: when they were announced, and their bytes.
pub(super) type Announced = BTreeMap<(u32, RepoId), (MonotonicTime, u64)>;

fn inbox(uid: u32, id: &RepoId) -> String {
    format!("{INBOXES}/{uid}/{}", id.directory())
}

impl Ledger {
    /// Whether somebody has said exactly which files they want.
    fn is_pulled(&self, dir: &str) -> bool {
        self.records
            .values()
            .any(|record| record.purpose == Purpose::Pull && record.dir == dir && record.granted > 0)
    }
}

impl SpaceRequest {
    fn new(repo: &RepoId, purpose: Purpose, bytes: u64) -> Self {
        Self::of(SpaceTarget::Repo(repo.clone()), repo.directory(), purpose, bytes)
    }

    fn in_mirror(dir: InodeId, bytes: u64) -> Self {
        Self::of(SpaceTarget::Mirror(dir), mirror_directory(dir), Purpose::Download, bytes)
    }

    const fn of(target: SpaceTarget, dir: String, purpose: Purpose, bytes: u64) -> Self {
        Self {
            target,
            commit: None,
            dir,
            purpose,
            key: None,
            bytes,
            resumes: BTreeSet::new(),
            linger: Duration::ZERO,
            is_background: false,
        }
    }
}

impl CacheSpace {
    /// Reserves space for the download of a listed file, by its path.
    pub async fn reserve_download(
        self: &Arc<Self>,
        id: &RepoId,
        commit: &str,
        path: &str,
        is_background: bool,
    ) -> Result<ReservationGuard> {
        let tree = self.store.repo(id).tree(commit).await?.unwrap_or_default();
        let Some(file) = tree.file(path) else { return Ok(ReservationGuard::default()) };
        self.reserve_file(id, commit, file, is_background).await
    }

    /// A job names one file at a time, so the first shard of a model reserves for all of them.
    pub async fn reserve_file(
        self: &Arc<Self>,
        id: &RepoId,
        commit: &str,
        file: &RepoFile,
        is_background: bool,
    ) -> Result<ReservationGuard> {
        if !self.policy().await?.reserves_space() {
            return Ok(ReservationGuard::default());
        }
        let tree = self.store.repo(id).tree(commit).await?.unwrap_or_default();
        // Jobs often read a few shards of a dataset.
        let set = if id.kind == RepoKind::Model { set_of(&tree, &file.path) } else { None };
        let need = match set.filter(|set| set.len() <= SHARDS_MAX) {
            Some(set) if !self.is_pulled(id).await? => {
                let key = Some(format!("{commit}/{}", set[0].path));
                SpaceRequest { key, linger: BETWEEN_FILES, ..self.missing(id, commit, &set).await? }
            }
            _ => self.missing(id, commit, &[file]).await?,
        };
        if id.kind == RepoKind::Dataset && need.bytes > 0 {
            let me = Arc::clone(self);
            let id = id.clone();
            let commit = commit.to_owned();
            let file = file.clone();
            let tree = Arc::clone(&tree);
            run_on(self.files.runtime(), async move { me.check_split(&id, commit, &tree, &file).await })
                .await?;
        }
        self.reserve(SpaceRequest { is_background, ..need }).await
    }

    /// Reserves space for bringing an absent file of the mirror from its source. Write the draft in
    /// `MirrorStore::staging`, and keep the guard until the file is filled. Then call `MirrorStore::record_brought`.
    pub async fn reserve_mirrored(self: &Arc<Self>, file: &Attr) -> Result<ReservationGuard> {
        let ino = file.ino;
        let dir = self.store.files.view(move |view| view.directory_of(ino)).await?;
        self.reserve(SpaceRequest { key: Some(ino.to_string()), ..SpaceRequest::in_mirror(dir, file.size) })
            .await
    }

    /// Whether a batch of small files may be fetched for a repository, or else for the mirror. Nobody may need them, so
    /// they must make nothing go, and the `extent` of all that may follow must fit into the cache, too.
    pub async fn has_room_for_batch(
        self: &Arc<Self>,
        id: Option<&RepoId>,
        bytes: u64,
        extent: u64,
    ) -> Result<bool> {
        let Some(settings) = self.settings().await? else { return Ok(false) };
        if !self.host.may_change() {
            return Ok(false);
        }
        let me = Arc::clone(self);
        let ledger = run_on(self.files.runtime(), async move { me.ledger.read().await }).await?;
        let ledger =
            ledger.for_directory(&id.map_or_else(|| mirror_directory(InodeId::ROOT), RepoId::directory));
        let coming = ledger.reserved().saturating_add(bytes);
        let fits = |of: Capacity| of.used.saturating_add(coming).max(extent) <= settings.upper_level(of.size);
        Ok(fits(ledger.disks) && ledger.quota.is_none_or(fits) && ledger.lack(coming).most() == 0)
    }

    pub async fn reserve_batch(
        self: &Arc<Self>,
        id: &RepoId,
        commit: &str,
        bytes: u64,
    ) -> Result<ReservationGuard> {
        self.reserve_unless_ample(SpaceRequest {
            commit: Some(commit.to_owned()),
            ..SpaceRequest::new(id, Purpose::Download, bytes)
        })
        .await
    }

    async fn reserve_unless_ample(self: &Arc<Self>, need: SpaceRequest) -> Result<ReservationGuard> {
        let me = Arc::clone(self);
        let ledger = run_on(self.files.runtime(), async move { me.ledger.read().await }).await?;
        let ledger = ledger.for_directory(&need.dir);
        if ledger.lack(ledger.reserved().saturating_add(AMPLE_ROOM)).most() == 0 {
            return Ok(ReservationGuard::default());
        }
        self.reserve(need).await
    }

    /// Like [`Self::reserve_batch`], for files in a directory of the mirror.
    pub async fn reserve_mirrored_batch(
        self: &Arc<Self>,
        dir: InodeId,
        bytes: u64,
    ) -> Result<ReservationGuard> {
        self.reserve_unless_ample(SpaceRequest::in_mirror(dir, bytes)).await
    }

    /// A job that goes on after a sample probably wants the whole split. If that cannot fit, it fails now,
    /// and not after it has displaced everything else.
    async fn check_split(&self, id: &RepoId, commit: String, tree: &Tree, file: &RepoFile) -> Result<()> {
        let Some(split) = split_of(&file.path) else { return Ok(()) };
        let Some(settings) = self.settings().await? else { return Ok(()) };
        let dir = id.directory();
        let pattern = format!("{}*.{}", split.0, split.1);
        let key = format!("{dir}/{pattern}");
        let now = self.clock.now();
        if self.fitting.lock().get(&key).is_some_and(|at| now.since(*at) < FITTING_AGE_MAX) {
            return Ok(());
        }
        let ledger = self.ledger.read().await?;
        let stored = self.ledger.usage(&dir).await?;
        let taken =
            stored.saturating_add(ledger.sum(|record| if record.dir == dir { record.granted } else { 0 }));
        let is_sample = taken <= ledger.tightest().size / SAMPLE_SHARE;
        if is_sample || ledger.is_pulled(&dir) || excess(&settings, &ledger, file.size).most() == 0 {
            return Ok(());
        }
        let files = tree.files.iter().filter(|other| split_of(&other.path) == Some(split));
        let whole = files.map(|file| file.size).fold(0, u64::saturating_add);
        let rest = SpaceRequest {
            commit: Some(commit),
            ..SpaceRequest::new(id, Purpose::Download, whole.saturating_sub(stored))
        };
        match self.check(&settings, &rest).await {
            Err(error) if error.kind() == Kind::NoSpace => {
                let reason = format!(
                    "{error}. That is for the rest of {pattern}; `hfcache pull --include` gets a part of it"
                );
                return Err(Error::new(Kind::NoSpace, reason));
            }
            checked => checked?,
        }
        let mut fitting = self.fitting.lock();
        fitting.retain(|_, at| now.since(*at) < FITTING_AGE_MAX);
        fitting.insert(key, now);
        Ok(())
    }

    /// Whether storing a file that is streamed would evict others for more than a sample of its dataset.
    pub async fn would_displace(self: &Arc<Self>, id: &RepoId, file: &RepoFile) -> bool {
        let (me, id, file) = (Arc::clone(self), id.clone(), file.clone());
        let find = async move {
            let Some(settings) = me.settings().await? else { return Ok(false) };
            let ledger = me.ledger.read().await?;
            let dir = id.directory();
            let is_coming =
                me.store.find(&id.blob_path(&format!("{}{RESUMABLE}", file.etag()))).await?.is_some();
            if is_coming || ledger.is_pulled(&dir) || excess(&settings, &ledger, file.size).most() == 0 {
                return Ok(false);
            }
            let granted = ledger.sum(|record| if record.dir == dir { record.granted } else { 0 });
            let taken = me.ledger.usage(&dir).await?.saturating_add(granted).saturating_add(file.size);
            Ok(taken > ledger.tightest().size / SAMPLE_SHARE)
        };
        run_on(self.files.runtime(), find).await.unwrap_or(false)
    }

    async fn is_pulled(self: &Arc<Self>, id: &RepoId) -> Result<bool> {
        let me = Arc::clone(self);
        let ledger = run_on(self.files.runtime(), async move { me.ledger.read().await }).await?;
        Ok(ledger.is_pulled(&id.directory()))
    }

    /// Reserves space for all files of a pull, for as long as they arrive.
    pub async fn reserve_pull(
        self: &Arc<Self>,
        id: &RepoId,
        commit: &str,
        files: &[&RepoFile],
    ) -> Result<()> {
        if !self.policy().await?.reserves_space() {
            return Ok(());
        }
        let need = SpaceRequest {
            purpose: Purpose::Pull,
            linger: BETWEEN_FILES,
            ..self.missing(id, commit, files).await?
        };
        self.reserve(need).await.map(drop)
    }

    /// Reserves space for what an import writes to the inbox of this user, for as long as that grows.
    pub async fn reserve_import(self: &Arc<Self>, uid: u32, id: &RepoId, bytes: u64) -> Result<()> {
        let need = SpaceRequest {
            dir: inbox(uid, id),
            linger: PAUSE_MAX,
            ..SpaceRequest::new(id, Purpose::Import, bytes)
        };
        self.reserve(need).await.map(drop)
    }

    /// Ends the reservation of an import whose inbox is complete. Once that is emptied, its bytes would look
    /// as if they were still to come.
    pub async fn finish_import(self: &Arc<Self>, uid: u32, id: &RepoId) {
        let me = Arc::clone(self);
        let dir = inbox(uid, id);
        let released = run_on(self.files.runtime(), async move { me.release(dir, Purpose::Import).await });
        if let Err(error) = released.await {
            // The next renewal tries again.
            tracing::debug!(repo = %id, %error, "end the reservation of an import");
        }
    }

    /// Refuses files that cannot fit. An announcement alone costs others nothing.
    pub async fn announce_upload(self: &Arc<Self>, uid: u32, id: &RepoId, bytes: u64) -> Result<()> {
        let Some(settings) = self.settings().await? else { return Ok(()) };
        if bytes == 0 {
            return Ok(());
        }
        let me = Arc::clone(self);
        let need = SpaceRequest::new(id, Purpose::Upload, bytes);
        run_on(self.files.runtime(), async move { me.check(&settings, &need).await }).await?;
        let now = self.clock.now();
        let mut announced = self.announced.lock();
        announced.retain(|_, (at, _)| now.since(*at) < ANNOUNCED_AGE_MAX);
        // Clients name the same files in several requests.
        let upload = (uid, id.clone());
        let earlier = announced.get(&upload).filter(|(at, _)| now.since(*at) < BETWEEN_FILES);
        let bytes = earlier.map_or(bytes, |(_, earlier)| bytes.max(*earlier));
        announced.insert(upload, (now, bytes));
        Ok(())
    }

    /// Reserves the announced space when the first content of an upload comes, for as long as more arrives.
    pub async fn reserve_upload(self: &Arc<Self>, uid: u32, id: &RepoId) -> Result<()> {
        let upload = (uid, id.clone());
        let announced = self.announced.lock().get(&upload).copied();
        let Some((at, bytes)) = announced else { return Ok(()) };
        let key = Some(format!("{uid} {at:?}"));
        let need = SpaceRequest { key, linger: PAUSE_MAX, ..SpaceRequest::new(id, Purpose::Upload, bytes) };
        let reserved = self.reserve(need).await.map(drop);
        if !reserved.as_ref().is_err_and(|error| error.kind().is_transient() || error.kind() == Kind::Busy) {
            self.announced.lock().retain(|other, (since, _)| *other != upload || *since != at);
        }
        reserved
    }

    /// Reserves space for turning the inbox of a user, or else the parts of an upload, into blobs. These
    /// share their data, but a quota counts both for a moment.
    pub async fn reserve_copy(self: &Arc<Self>, uid: Option<u32>, id: &RepoId) -> Result<ReservationGuard> {
        let me = Arc::clone(self);
        let from = uid.map_or_else(|| id.path(UNFINISHED), |uid| inbox(uid, id));
        let bytes = run_on(self.files.runtime(), async move { me.ledger.usage(&from).await }).await?;
        self.reserve(SpaceRequest::new(id, Purpose::Upload, bytes)).await
    }

    /// What the repository lacks of these files.
    async fn missing(&self, id: &RepoId, commit: &str, files: &[&RepoFile]) -> Result<SpaceRequest> {
        let repo = self.store.repo(id);
        let mut need =
            SpaceRequest { commit: Some(commit.to_owned()), ..SpaceRequest::new(id, Purpose::Download, 0) };
        let mut seen = BTreeSet::new();
        for file in files {
            if !seen.insert(file.etag()) || repo.blob(file.etag()).await?.is_some() {
                continue;
            }
            let name = format!("{}{RESUMABLE}", file.etag());
            let done = self.store.find(&id.blob_path(&name)).await?.map(|draft| draft.size);
            need.resumes.extend(done.map(|_| name));
            need.bytes = need.bytes.saturating_add(file.size.saturating_sub(done.unwrap_or(0)));
        }
        Ok(need)
    }
}
