//! Brings small files in batches, from the Hub or from a directory of the site. The files of a batch share one
//! chunk and one command, and need no lock. Each is checked before any is stored.
//!
//! A batch only does what is easy. It leaves out each file that fails, and never waits for space. Whoever needs such a
//! file asks for it alone, which waits out faults and gives reasons.

mod claims;

use super::error::{Cause, DownloadError};
use super::message::WantedBatch;
use bytes::Bytes;
use claims::{Claim, Claims};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hfcache_base::meta::{Presence, Subject};
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::access::policy::AccessPolicy;
use hfcache_cache::accounts::AccountNames;
use hfcache_cache::budget::slots::{Slot, Slots, Uid};
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::cluster::blobs::batch::{divide, is_small};
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::space::CacheSpace;
use hfcache_cache::threads::compute;
use hfcache_layout::repo_id::{RepoId, is_commit};
use hfcache_layout::tree::RepoFile;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

/// Most batches from one kind of source that are in memory.
const BATCHES_MAX: usize = 16;
/// For how long a batch begins further reads, and how long it waits for them. Somebody may wait for its first file.
const BEGIN_TIME: Duration = Duration::from_secs(3);
const READ_TIME: Duration = Duration::from_secs(12);
/// How long a call for a single file waits for the batch that has it, before it reports that.
const CALL_WAIT: Duration = Duration::from_secs(1);

/// What has been read of a batch, and why that is not all.
pub(super) struct Gathered<T> {
    pub(super) files: Vec<T>,
    pub(super) fault: Option<DownloadError>,
}

impl<T> Gathered<T> {
    pub(super) const fn nothing() -> Self {
        Self { files: Vec::new(), fault: None }
    }
}

/// The files of a batch that its repository lacks. No other batch brings them while this lives.
pub(super) struct LackingFiles {
    pub(super) repo: ExistingRepo,
    pub(super) files: Vec<RepoFile>,
    /// All files of the batch that the rules let in.
    allowed: Vec<RepoFile>,
    claim: Claim,
}

pub(super) struct Batches {
    pub(super) store: Store,
    pub(super) space: Arc<CacheSpace>,
    accounts: Arc<dyn AccountNames>,
    pub(super) claims: Claims,
    slots: Slots,
}

fn key(id: &RepoId, file: &RepoFile) -> String {
    format!("{}/{}", id.directory(), file.etag())
}

fn no_room() -> DownloadError {
    DownloadError::new(Cause::CacheFull, "there is no room for files that nobody may need")
}

impl Batches {
    pub(super) fn new(store: Store, space: Arc<CacheSpace>, accounts: Arc<dyn AccountNames>) -> Self {
        Self { store, space, accounts, claims: Claims::default(), slots: Slots::new(BATCHES_MAX) }
    }

    /// Waits a moment for the batch that brings the blob with this key. Returns whether there is none now.
    pub(super) async fn is_over(&self, key: &str) -> bool {
        let Some(mut batch) = self.claims.holder(key) else { return true };
        self.store.files.clock().within(CALL_WAIT, batch.changed()).await.is_some()
    }

    /// Lets a batch with files of these sizes begin, in a repository or else in the mirror.
    pub(super) async fn admit(
        &self,
        uid: Uid,
        id: Option<&RepoId>,
        sizes: Vec<u64>,
        extent: u64,
    ) -> Result<Slot, DownloadError> {
        if !sizes.iter().all(|size| is_small(*size)) || divide(&sizes, |size| **size).len() > 1 {
            return Err(Error::new(Kind::Protocol, "the batch is too large").into());
        }
        let slot = self.store.files.clock().within(BEGIN_TIME, self.slots.acquire(uid)).await;
        let slot = slot.ok_or_else(|| DownloadError::busy("too many batches at a time"))?;
        if self.space.has_room_for_batch(id, sizes.iter().sum(), extent).await? {
            Ok(slot)
        } else {
            Err(no_room())
        }
    }

    /// Runs so many reads at a time. After a fault or after some seconds, it begins no further ones.
    pub(super) async fn gather<T>(
        &self,
        reads: Vec<impl Future<Output = Result<Vec<T>, DownloadError>>>,
        at_once: usize,
    ) -> Gathered<T> {
        let (clock, mut gathered) = (self.store.files.clock(), Gathered::nothing());
        let (began, mut reads) = (clock.now(), reads.into_iter());
        let mut running: FuturesUnordered<_> = reads.by_ref().take(at_once).collect();
        let all = async {
            while let Some(read) = running.next().await {
                match read {
                    Ok(files) => gathered.files.extend(files),
                    Err(fault) => gathered.fault = Some(fault),
                }
                if gathered.fault.is_none() && clock.now().since(began) < BEGIN_TIME {
                    running.extend(reads.next());
                }
            }
        };
        if clock.within(READ_TIME, all).await.is_none() {
            gathered.fault = Some(DownloadError::busy("the source of a batch is slow"));
        }
        gathered
    }

    /// Finds out what is to do for a batch. `is_running` tells by its key whether a blob is being fetched alone.
    pub(super) async fn lacking(
        &self,
        batch: &WantedBatch,
        policy: &AccessPolicy,
        is_running: impl Fn(&str) -> bool,
    ) -> Result<LackingFiles, DownloadError> {
        let id = if is_commit(&batch.commit) { RepoId::from_directory(batch.repo.as_bytes()) } else { None };
        let id = id.ok_or_else(|| Error::new(Kind::Protocol, "invalid name of a commit"))?;
        let removed = || DownloadError::new(Cause::CommitRemoved, "its commit has no list in the cache");
        let repo = self
            .store
            .for_one_task()
            .existing(&id)
            .await?
            .filter(|repo| repo.id == id)
            .ok_or_else(removed)?;
        let tree = repo.tree(&batch.commit).await?.ok_or_else(removed)?;
        let is_allowed = |file: &&RepoFile| {
            policy.check_file(&file.path).is_ok() && policy.let_in(&id, &file.path, file.etag()).is_ok()
        };
        let allowed: Vec<RepoFile> =
            batch.paths.iter().filter_map(|path| tree.file(path)).filter(is_allowed).cloned().collect();
        let (claim, mut files) = self.claims.claim(allowed.clone(), |file| key(&id, file));
        // First, because such a download may end at any time.
        files.retain(|file| !is_running(&key(&id, file)));
        let blobs = repo.named_blobs(&files.iter().map(RepoFile::etag).collect::<Vec<_>>()).await?;
        files.retain(|file| {
            let blob = blobs.get(file.etag());
            blob.is_none_or(|blob| blob.presence() == Presence::Dropped && blob.size == file.size)
        });
        Ok(LackingFiles { repo, files, allowed, claim })
    }

    /// Stores what a repository lacks of a batch. `read` gets the files that the cluster does not have elsewhere.
    pub(super) async fn bring<F: Future<Output = Gathered<(RepoFile, Bytes)>>>(
        &self,
        uid: Uid,
        batch: &WantedBatch,
        lacking: LackingFiles,
        read: impl FnOnce(Vec<RepoFile>) -> F,
    ) -> Result<(), DownloadError> {
        let LackingFiles { repo, files, allowed, claim } = lacking;
        let mut fault = None;
        if !files.is_empty() {
            let sizes: Vec<u64> = files.iter().map(|file| file.size).collect();
            let store = self.paid_store(uid, &repo, batch, sizes.iter().sum()).await?;
            let _slot = self.admit(uid, Some(&repo.id), sizes, batch.extent).await?;
            let etags = files.iter().map(|file| file.etag().to_owned()).collect();
            let duplicates = store.blobs().likely_duplicates(etags).await?;
            let (mut arrived, others) = read_duplicates(&store, files, &duplicates).await;
            let gathered = read(others).await;
            arrived.extend(gathered.files);
            let is_right = |(file, bytes): &(RepoFile, Bytes)| {
                bytes.len() as u64 == file.size && file.hash.kind.of(bytes).has(file.etag())
            };
            let checked: Vec<_> = compute(move || arrived.into_iter().filter(is_right).collect()).await?;
            if checked.is_empty() {
                return Err(gathered.fault.unwrap_or_else(|| DownloadError::new(Cause::NoFile, "")));
            }
            fault = gathered.fault;
            self.store_checked(&store, &repo.id, &batch.commit, checked, &duplicates).await?;
        }
        claim.await_others().await;
        if batch.has_links {
            link(&repo, &batch.commit, &allowed).await?;
        }
        fault.map_or(Ok(()), Err)
    }

    /// Fails unless the quota has room for all that may follow. Otherwise, files that nobody needs could take it.
    async fn paid_store(
        &self,
        uid: Uid,
        repo: &ExistingRepo,
        batch: &WantedBatch,
        bytes: u64,
    ) -> Result<Store> {
        let stored = repo.store.files.quota(Subject::Tree(repo.dir().ino)).await?.used.bytes;
        let bytes = bytes.max(batch.extent.saturating_sub(stored));
        repo.store.billing().for_download(&repo.id, &batch.commit, bytes, uid, &self.accounts).await
    }

    async fn store_checked(
        &self,
        store: &Store,
        id: &RepoId,
        commit: &str,
        checked: Vec<(RepoFile, Bytes)>,
        duplicates: &HashSet<String>,
    ) -> Result<(), DownloadError> {
        let _room =
            self.space.reserve_batch(id, commit, checked.iter().map(|(file, _)| file.size).sum()).await?;
        // Something may have been withdrawn meanwhile.
        let policy = store.access_policy().await?;
        let permitted = |(file, bytes): &(RepoFile, Bytes)| {
            Some((policy.let_in(id, &file.path, file.etag()).ok()?, bytes.clone()))
        };
        store.blobs().put_batch(id, checked.iter().filter_map(permitted).collect(), duplicates).await?;
        store.absence().mark_stored(id, commit).await?;
        if !store.repo(id).pins().await?.0.is_empty() {
            for (file, _) in &checked {
                store.billing().charge_pins_of(id, Some(file.etag()), &self.accounts).await?;
            }
        }
        if let Some((first, _)) = checked.first() {
            tracing::info!(repo = %id, first = first.path, files = checked.len(), "downloaded a batch of files");
            store.removals().tidy_after_download(id, commit, &first.path, first.etag()).await?;
        }
        Ok(())
    }
}

/// Reads those of these files that everybody may read elsewhere in the cluster. Also returns the others.
async fn read_duplicates(
    store: &Store,
    files: Vec<RepoFile>,
    likely: &HashSet<String>,
) -> (Vec<(RepoFile, Bytes)>, Vec<RepoFile>) {
    let (anybody, mut found, mut others) = (store.as_user(None), Vec::new(), Vec::new());
    for file in files {
        let read = async |file: &RepoFile| {
            let duplicate = anybody.blobs().find_duplicate(file.etag(), file.size, false).await.ok()??;
            duplicate.read_exact(0, file.size).await.ok()
        };
        let bytes = if likely.contains(file.etag()) { read(&file).await } else { None };
        match bytes {
            Some(bytes) => found.push((file, bytes.into())),
            None => others.push(file),
        }
    }
    (found, others)
}

/// Puts those files of a batch into the snapshot that are stored and have no name there, also at other paths with their
/// content: clients do not ask for that twice.
async fn link(repo: &ExistingRepo, commit: &str, files: &[RepoFile]) -> Result<()> {
    let (store, id) = (&repo.store, &repo.id);
    let removed = || Error::new(Kind::Changed, format!("a commit of {id} was removed meanwhile; try again"));
    let tree = repo.tree(commit).await?.ok_or_else(removed)?;
    let mut by_path: HashMap<String, &RepoFile> = HashMap::new();
    for file in files {
        let same = tree.with_blob(file.etag()).filter(|other| other.size == file.size);
        by_path.extend(same.map(|other| (other.path.clone(), other)));
    }
    for path in repo.paths_among(commit, by_path.keys().cloned().collect()).await? {
        by_path.remove(&path);
    }
    let stored = repo.blobs_among(&by_path.values().map(|file| file.etag()).collect::<Vec<_>>()).await?;
    let mut due: Vec<&RepoFile> =
        by_path.into_values().filter(|file| stored.contains_key(file.etag())).collect();
    due.sort_by_key(|file| &file.path);
    if let Some(first) = due.first() {
        let linked = store.blobs().link_batch(id, commit, &due).await;
        // The commit or some blobs may have been removed meanwhile.
        store.removals().tidy_after_download(id, commit, &first.path, first.etag()).await?;
        let left = repo.named_blobs(&due.iter().map(|file| file.etag()).collect::<Vec<_>>()).await?;
        for file in due.iter().filter(|file| !left.contains_key(file.etag())) {
            store.removals().tidy_after_download(id, commit, &file.path, file.etag()).await?;
        }
        linked?;
    }
    repo.branches().advance(commit).await
}
