//! Downloads one file into the cache. It gets its name after its hash was checked.

use super::error::{Cause, DownloadError};
use super::fetch::supplier::{Supplier, Supply};
use super::message::WantedFile;
use super::retry::{Retried, Retry};
use crate::http::error::ApiError;
use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::try_join;
use hfcache_base::limits::CHUNK_TARGET;
use hfcache_base::meta::Presence;
use hfcache_base::seam::Clock;
use hfcache_base::{Error, Result};
use hfcache_cache::accounts::AccountNames;
use hfcache_cache::cache::cluster::content::FileReader;
use hfcache_cache::cache::cluster::draft::Draft;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::io::Locked;
use hfcache_cache::cache::repo::Repo;
use hfcache_cache::space::CacheSpace;
use hfcache_cache::threads::compute;
use hfcache_layout::etag::BlobHash;
use hfcache_layout::paths::RepoLock;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const CHUNK: u64 = CHUNK_TARGET as u64;
/// Each save is an entry in the log, and makes all waiting nodes read the list of chunks.
const SAVE_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// Most bytes to hash in the writing thread. More are worth another thread, which hashes them meanwhile.
const HASHED_IN_PLACE_MAX: usize = 128 << 10;
/// How long a client that has the lock of a blob may write nothing. Shorter than the timeout of clients.
const CLIENT_SILENCE_MAX: Duration = Duration::from_secs(3);

#[derive(Clone, Default)]
pub(super) struct Progress {
    pub(super) done: u64,
    /// The file as far as it has arrived.
    pub(super) content: Option<Arc<FileReader>>,
    pub(super) end: Option<Result<(), FetchError>>,
}

#[derive(Clone, Debug)]
pub(crate) enum FetchError {
    Refused(DownloadError),
    /// The content is not what the list of files promises.
    Damaged,
}

impl From<DownloadError> for FetchError {
    fn from(error: DownloadError) -> Self {
        Self::Refused(error)
    }
}

impl From<Error> for FetchError {
    fn from(error: Error) -> Self {
        Self::Refused(error.into())
    }
}

/// Reserves the space before the first byte.
pub(super) async fn download(
    store: &Store,
    space: &Arc<CacheSpace>,
    accounts: &Arc<dyn AccountNames>,
    source: &Arc<impl Supplier>,
    report: &watch::Sender<Progress>,
) -> Result<(), FetchError> {
    let (id, wanted) = source.wanted();
    let WantedFile { commit, size, .. } = wanted;
    let etag = wanted.etag();
    let uid = if store.repo(id).blob(etag).await?.is_none() { source.uid() } else { None };
    let store = &store.billing().for_download(id, commit, *size, uid, accounts).await?;
    let mut retry = Retry::new(store.files.clock(), Retried::Storing);
    let file = wanted.listed();
    loop {
        let reserved = space.reserve_file(id, commit, &file, source.is_background()).await;
        let _room = reserved.map_err(|error| DownloadError::from(ApiError::of_space(error)))?;
        let error = match store_file(store, source, report).await {
            Ok(()) => return Ok(store.billing().charge_pins_of(id, Some(etag), accounts).await?),
            Err(FetchError::Refused(error)) if error.cause == Cause::CacheFull => error,
            failed => return failed,
        };
        // Only then does eviction make space meanwhile.
        if !space.policy().await?.reserves_space() {
            return Err(error.into());
        }
        retry.advance(report.borrow().done);
        // The staging file goes with the last handle, and so does what could not be saved.
        report.send_modify(|progress| progress.content = None);
        retry.after(error).await?;
    }
}

async fn store_file(
    store: &Store,
    source: &Arc<impl Supplier>,
    report: &watch::Sender<Progress>,
) -> Result<(), FetchError> {
    let (id, wanted) = source.wanted();
    let repo = store.repo(id);
    let etag = wanted.etag();
    if repo.blob(etag).await?.is_none() {
        let permit =
            store.access_policy().await?.let_in(&repo.id, &wanted.path, etag).map_err(DownloadError::from)?;
        let _lock = repo.lock(RepoLock::Download(etag)).await?;
        let _of_clients = if store.policy().await?.users_write() {
            wait_for_client(store.files.clock(), &repo, etag).await?
        } else {
            None
        };
        // A list of files proves nothing, so content is only taken from where everybody may read it.
        if repo.blob(etag).await?.is_none()
            && !store.blobs().copy_duplicate(&store.as_user(None), &permit, wanted.size).await?
        {
            // Otherwise no inventory would find what an interrupted download leaves.
            store.absence().mark(&repo.id.directory(), Presence::Present).await?;
            let mut draft = store.resume(&repo.id, etag).await?;
            let is_right = download_and_check(store, &mut draft, source, report).await?;
            // If this fails, the marks stay, and those users start again.
            let _settled =
                store.unchecked().settle_unchecked(&repo.id, etag, draft.content().ino(), is_right).await;
            if !is_right {
                // Nobody must continue it, so its name goes before the lock.
                draft.remove_now().await;
                return Err(FetchError::Damaged);
            }
            store.blobs().keep_blob(draft, &permit).await?;
        }
    }
    let linked = link(&repo, wanted).await;
    store.removals().tidy_after_download(&repo.id, &wanted.commit, &wanted.path, etag).await?;
    Ok(linked?)
}

/// Puts a blob that has arrived into the snapshot, also at other paths with this content: clients do not ask
/// for it twice.
pub(crate) async fn link(repo: &Repo, file: &WantedFile) -> Result<()> {
    let WantedFile { commit, path, .. } = file;
    repo.writer().link_listed(commit, path, file.etag()).await?;
    let tree = repo.tree(commit).await?.unwrap_or_default();
    let same = tree.with_blob(file.etag()).filter(|other| other.size == file.size && other.path != *path);
    repo.writer().link_all_here(commit, same.collect()).await?;
    repo.branches().advance(commit).await
}

/// Takes the lock of clients that download through the mount. Waits for one that has it only as long as its
/// file grows, because it may be waiting for this very download.
async fn wait_for_client(clock: &Arc<dyn Clock>, repo: &Repo, etag: &str) -> Result<Option<Locked>> {
    let mut lock = std::pin::pin!(repo.lock(RepoLock::Client(etag)));
    let mut before = None;
    loop {
        if let Some(lock) = clock.within(CLIENT_SILENCE_MAX / 2, &mut lock).await {
            return lock.map(Some);
        }
        let mut written = 0;
        for (name, _) in repo.scanner().unfinished().await?.into_iter().filter(|(_, of)| of == etag) {
            written += repo.io.stat(&repo.id.blob_path(&name)).await?.map_or(0, |file| file.size);
        }
        if before.replace(written) == Some(written) {
            return Ok(None);
        }
    }
}

/// Downloads what is missing, and returns whether the whole file has the right hash.
async fn download_and_check(
    store: &Store,
    draft: &mut Draft,
    source: &Arc<impl Supplier>,
    report: &watch::Sender<Progress>,
) -> Result<bool, FetchError> {
    let (_, wanted) = source.wanted();
    let size = wanted.size;
    let etag = wanted.etag();
    let mut hash = wanted.hash().kind.hash(size);
    if draft.len() > size {
        return Ok(false);
    }
    // First, so that the saved part is not hashed at each attempt during an outage.
    let pieces = Arc::clone(source).supply(draft.len()).await?;
    let content = draft.content();
    let mut hashed = 0;
    while hashed < draft.len() {
        let parts = content.read(hashed, (draft.len() - hashed).min(CHUNK)).await?;
        if parts.iter().all(Bytes::is_empty) {
            return Ok(false);
        }
        for part in parts {
            hashed += part.len() as u64;
            hash = add_to_hash(hash, part).await?;
        }
    }
    report.send_modify(|progress| {
        progress.done = hashed;
        progress.content = Some(Arc::clone(&content));
    });
    let clock = store.files.clock();
    let hash = tokio::select! {
        hash = receive(pieces, draft, hash, report, |len| source.count(store, len)) => hash?,
        Err(error) = save_behind(clock, &content, report.subscribe()) => return Err(error.into()),
    };
    Ok(draft.len() == size && hash.finish().has(etag))
}

/// Hashes and writes the rest of the file.
async fn receive(
    mut pieces: Supply,
    draft: &mut Draft,
    mut hash: BlobHash,
    report: &watch::Sender<Progress>,
    count: impl Fn(u64),
) -> Result<BlobHash, FetchError> {
    loop {
        let batch = pieces.try_next().await?.unwrap_or_default();
        let len = batch.len() as u64;
        if len == 0 {
            return Ok(hash);
        }
        (hash, ()) = try_join(add_to_hash(hash, batch.clone()), draft.append_bytes(batch)).await?;
        let done = draft.len();
        report.send_modify(|progress| progress.done = done);
        count(len);
    }
}

pub(super) async fn add_to_hash(mut hash: BlobHash, bytes: Bytes) -> Result<BlobHash> {
    let is_small = bytes.len() <= HASHED_IN_PLACE_MAX;
    let add = move || {
        hash.update(&bytes);
        hash
    };
    if is_small { Ok(add()) } else { compute(add).await }
}

/// Saves complete chunks while the download goes on. Waiting nodes copy them, and another gateway can
/// continue there.
async fn save_behind(
    clock: &Arc<dyn Clock>,
    content: &FileReader,
    mut progress: watch::Receiver<Progress>,
) -> Result<()> {
    let mut saved = progress.borrow().done;
    while progress.wait_for(|now| now.done / CHUNK > saved / CHUNK).await.is_ok() {
        saved = progress.borrow().done;
        let next = clock.now().after(SAVE_INTERVAL_MIN);
        content.save_chunks().await?;
        clock.sleep(next.since(clock.now())).await;
    }
    Ok(())
}
