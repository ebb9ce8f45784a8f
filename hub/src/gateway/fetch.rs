//! Downloads one file into the cache. However many ask for it, it is downloaded once, and it gets its name after its hash was
//! checked.

use super::interest::Interest;
use super::message::{Reply, WantedFile};
use super::pieces::{Pieces, Source};
use crate::cache::cluster::content::Content;
use crate::cache::cluster::draft::Draft;
use crate::cache::cluster::store::Store;
use crate::cache::io::Locked;
use crate::cache::repo::Repo;
use crate::http::refusal::Refusal;
use crate::layout::etag::Naming;
use crate::layout::paths::RepoLock;
use crate::layout::repo_id::RepoId;
use bytes::Bytes;
use hfcache_base::{Error, Result};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

/// Another gateway can continue from what was saved. This is the size of a chunk.
const SAVE_EVERY: u64 = 16 << 20;
/// How long a call waits for bytes. Shorter than the patience of clients.
const WAIT_MAX: Duration = Duration::from_secs(4);

/// How long a client that has the lock of a blob may write nothing. Shorter than the patience of clients.
const CLIENT_SILENCE_MAX: Duration = Duration::from_secs(3);

/// A file that a gateway is downloading.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Download {
    pub repo: RepoId,
    pub path: String,
    pub done: u64,
    pub size: u64,
}

#[derive(Clone, Default)]
struct Progress {
    done: u64,
    /// The file as far as it has arrived.
    content: Option<Arc<Content>>,
    end: Option<Result<(), Trouble>>,
}

#[derive(Clone, Debug)]
pub(crate) enum Trouble {
    Refused(Refusal),
    /// The content is not what the list of files promises.
    Damaged,
}

impl From<Refusal> for Trouble {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<Error> for Trouble {
    fn from(error: Error) -> Self {
        Self::Refused(error.into())
    }
}

/// A download in progress. If it ends because nobody waits, the next one continues it.
pub(crate) struct Fetch {
    repo: RepoId,
    path: String,
    size: u64,
    progress: watch::Receiver<Progress>,
    interest: Interest,
}

impl Fetch {
    /// Starts a download as soon as one of the places is free. `over` is called at its end.
    pub(crate) fn start(
        store: Store,
        source: Source,
        places: Arc<Semaphore>,
        over: impl FnOnce(&Result<(), Trouble>) + Send + 'static,
    ) -> Self {
        let (report, progress) = watch::channel(Progress::default());
        let interest = Interest::default();
        let (repo, path) = (source.repo.clone(), source.file.path.clone());
        let fetch = Self { repo, path, size: source.file.size, progress, interest: interest.clone() };
        tokio::spawn(async move {
            let source = Arc::new(source);
            let in_turn = async {
                let _place = places.acquire().await;
                download(&store, &source, &report).await
            };
            let end = interest.run(in_turn).await;
            let WantedFile { repo, path, size, .. } = &source.file;
            match &end {
                Ok(()) => tracing::info!(repo, path, bytes = size, "downloaded file"),
                Err(Trouble::Damaged) => {
                    tracing::warn!(repo, path, "downloaded file has a wrong hash; it was removed")
                }
                Err(Trouble::Refused(refusal)) => {
                    tracing::warn!(repo, path, error = refusal.message, "download file")
                }
            }
            over(&end);
            report.send_modify(|progress| progress.end = Some(end));
        });
        fetch
    }

    pub(crate) fn download(&self) -> Download {
        Download {
            repo: self.repo.clone(),
            path: self.path.clone(),
            done: self.progress.borrow().done,
            size: self.size,
        }
    }

    pub(crate) fn left(&self) -> u64 {
        self.size.saturating_sub(self.progress.borrow().done)
    }

    /// Waits for bytes after `offset` and returns at most `max` of them.
    pub(crate) async fn read(&self, offset: u64, max: u32, damages: u32) -> Result<(Reply, Bytes)> {
        let _waiting = self.interest.show();
        // The last byte has to wait until the hash is checked, so that nobody takes a damaged file for complete.
        let readable = |progress: &Progress| progress.done.min(self.size.saturating_sub(1));
        let mut progress = self.progress.clone();
        let news = progress.wait_for(|now| now.end.is_some() || readable(now) > offset && max > 0);
        // A timeout only means that there is nothing new.
        let _ = timeout(if max > 0 { WAIT_MAX } else { WAIT_MAX / 4 }, news).await;
        let now = progress.borrow().clone();
        Ok(match (now.end.clone(), &now.content) {
            (Some(Ok(())), _) => (Reply::Stored, Bytes::new()),
            (Some(Err(Trouble::Damaged)), _) => (Reply::Damaged, Bytes::new()),
            (Some(Err(Trouble::Refused(refusal))), _) => (Reply::Refused(refusal.into()), Bytes::new()),
            (None, Some(content)) if readable(&now) > offset && max > 0 => {
                let mut parts = content.read(offset, (readable(&now) - offset).min(u64::from(max))).await?;
                let body = if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() };
                (Reply::Arrived { done: now.done, damages }, body)
            }
            (None, _) => (Reply::Arrived { done: now.done, damages }, Bytes::new()),
        })
    }
}

async fn download(
    store: &Store,
    source: &Arc<Source>,
    report: &watch::Sender<Progress>,
) -> Result<(), Trouble> {
    let (repo, etag) = (store.repo(&source.repo), source.file.etag());
    if repo.blob(etag).await?.is_none() {
        let _lock = repo.lock(RepoLock::Download(etag)).await?;
        let _of_clients = match store.managed().await? {
            Some(_) => None,
            None => wait_for_client(&repo, etag).await?,
        };
        // A list of files proves nothing, so content is only taken from where everybody may read it.
        if repo.blob(etag).await?.is_none() && !store.copy_twin(&store.as_user(None), &repo.id, etag).await? {
            let mut draft = store.resume(&repo.id, etag).await?;
            if !is_downloaded(&mut draft, source, report).await? {
                draft.remove();
                return Err(Trouble::Damaged);
            }
            store.keep_blob(draft, &repo.id, etag).await?;
        }
    }
    Ok(link(&repo, &source.file).await?)
}

/// Puts a blob that has arrived into the snapshot, also at other paths with this content: clients do not ask for it twice.
pub(crate) async fn link(repo: &Repo, file: &WantedFile) -> Result<()> {
    let WantedFile { commit, path, .. } = file;
    repo.link(commit, path, file.etag()).await?;
    let tree = repo.tree(commit).await?.unwrap_or_default();
    let same = tree.with_blob(file.etag()).filter(|other| other.size == file.size && other.path != *path);
    repo.link_all_here(commit, same.collect()).await?;
    repo.advance(commit).await
}

/// Takes the lock of clients that download through the mount. Waits for one that has it only as long as its file grows, because it
/// may be waiting for this very download.
async fn wait_for_client(repo: &Repo, etag: &str) -> Result<Option<Locked>> {
    let mut lock = std::pin::pin!(repo.lock(RepoLock::Client(etag)));
    let mut before = None;
    loop {
        if let Ok(lock) = timeout(CLIENT_SILENCE_MAX / 2, &mut lock).await {
            return lock.map(Some);
        }
        let mut written = 0;
        for (name, _) in repo.unfinished().await?.into_iter().filter(|(_, of)| of == etag) {
            written += repo.io.stat(&repo.id.blob_path(&name)).await?.map_or(0, |file| file.size);
        }
        if before.replace(written) == Some(written) {
            return Ok(None);
        }
    }
}

/// Downloads what is missing, and returns whether the whole file has the right hash.
async fn is_downloaded(
    draft: &mut Draft,
    source: &Arc<Source>,
    report: &watch::Sender<Progress>,
) -> Result<bool, Trouble> {
    let size = source.file.size;
    let etag = source.file.etag();
    let mut hash = Naming::of(etag).hash(size);
    if draft.len() > size {
        return Ok(false);
    }
    let (content, mut done) = (draft.content(), 0);
    while done < draft.len() {
        let parts = content.read(done, (draft.len() - done).min(SAVE_EVERY)).await?;
        parts.iter().for_each(|part| hash.update(part));
        match parts.iter().map(Bytes::len).sum::<usize>() {
            0 => return Ok(false),
            read => done += read as u64,
        }
    }
    let arrived = |done| {
        report.send_modify(|progress| (progress.done, progress.content) = (done, Some(content.clone())))
    };
    arrived(done);
    let mut pieces = Pieces::start(Arc::clone(source), done..size).await?;
    let (mut batch, mut saved) = (Vec::new(), done);
    loop {
        pieces.next(&mut batch).await?;
        if batch.is_empty() {
            return Ok(done == size && hash.finish() == etag);
        }
        hash.update(&batch);
        draft.append(&batch).await?;
        done = draft.len();
        arrived(done);
        metrics::counter!("hfcache_hub_downloaded_bytes_total").increment(batch.len() as u64);
        if done / SAVE_EVERY > saved / SAVE_EVERY {
            content.save().await?;
            saved = done;
        }
    }
}

/// The repository of a wanted file and its key among downloads.
pub(crate) fn key(repo: &RepoId, file: &WantedFile) -> String {
    format!("{}/{}", repo.directory(), file.etag())
}
