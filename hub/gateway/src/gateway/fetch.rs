//! A download that many clients share. However many ask for a file, it is downloaded once.

pub(crate) mod supplier;

use super::commits::while_listed;
use super::download::{FetchError, Progress, download};
use super::error::DownloadError;
use super::interest::Interest;
use super::message::{Reply, Running, WantedFile};
use super::pieces::Source;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_cache::accounts::AccountNames;
use hfcache_cache::budget::slots::{Slot, Slots, Uid};
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::space::CacheSpace;
use hfcache_layout::repo_id::RepoId;
use serde::{Deserialize, Serialize};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use supplier::Supplier;
use tokio::sync::watch;

/// How long a call waits for bytes. Shorter than the timeout of clients.
const WAIT_MAX: Duration = Duration::from_secs(4);
/// The size above which a file is sent before its hash is checked. Smaller ones only are after [`WAIT_MAX`].
const STREAMED_MIN: u64 = 1 << 20;
/// How long read-ahead continues after a call. The node that asks has waited for its clients already.
const AHEAD_LINGER: Duration = Duration::from_secs(2);

/// A file that a gateway is downloading.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Download {
    pub repo: RepoId,
    pub path: String,
    pub done: u64,
    pub size: u64,
}

/// A download in progress. If it ends because nobody waits, the next one continues it.
pub(crate) struct Fetch<S = Source> {
    pub(super) source: Arc<S>,
    /// Who has asked for it, in order. Empty while it is only read ahead.
    users: watch::Sender<Vec<Uid>>,
    progress: watch::Receiver<Progress>,
    interest: Interest,
    store: Store,
    /// Who has received unchecked bytes of which file. Locked while one is marked.
    marked: tokio::sync::Mutex<Vec<(Uid, InodeId)>>,
}

impl<S: Supplier> Fetch<S> {
    /// Starts a download as soon as one of its users gets a slot, or at once with a slot for read-ahead.
    /// `over` is called at its end.
    pub(crate) fn start(
        store: Store,
        space: Arc<CacheSpace>,
        accounts: Arc<dyn AccountNames>,
        source: S,
        slots: Slots,
        ahead: Option<Slot>,
        over: impl FnOnce(&Result<(), FetchError>) + Send + 'static,
    ) -> Self {
        let (report, progress) = watch::channel(Progress::default());
        let interest = Interest::new(store.files.clock());
        let (users, asking) = watch::channel(Vec::new());
        let source = Arc::new(source);
        let fetch = Self {
            source: Arc::clone(&source),
            users,
            progress,
            interest: interest.clone(),
            store: store.clone(),
            marked: Default::default(),
        };
        let pending = store.files.pending().begin();
        tokio::spawn(async move {
            let _pending = pending;
            let in_turn = async {
                let store = store.for_one_task();
                let mut work = pin!(while_listed(
                    &store,
                    source.wanted(),
                    download(&store, &space, &accounts, &source, &report)
                ));
                let _slot = tokio::select! {
                    slot = first_slot(&slots, asking) => slot,
                    end = &mut work, if ahead.is_some() => return end,
                };
                drop(ahead);
                work.await
            };
            let end = interest.run(in_turn).await;
            let (id, WantedFile { repo, path, size, .. }) = source.wanted();
            match &end {
                Ok(()) => tracing::info!(repo, path, bytes = size, "downloaded file"),
                Err(FetchError::Damaged) => {
                    tracing::warn!(repo, path, "downloaded file has a wrong hash; it was removed")
                }
                Err(FetchError::Refused(error)) if !source.is_awaited() => {
                    tracing::info!(repo, path, reason = error.message, "stopped reading ahead")
                }
                Err(FetchError::Refused(error)) => {
                    tracing::warn!(repo, path, error = error.message, "download file")
                }
            }
            if end.is_err() {
                let _may_fail = store.absence().settle(id).await;
            }
            over(&end);
            report.send_modify(|progress| progress.end = Some(end));
        });
        fetch
    }

    pub(super) fn add_user(&self, uid: Uid) {
        if !self.has_user(uid) {
            self.users.send_modify(|users| users.push(uid));
            self.source.set_awaited();
        }
    }

    pub(super) fn has_user(&self, uid: Uid) -> bool {
        self.users.borrow().contains(&uid)
    }

    pub(crate) fn download(&self) -> Download {
        let (repo, file) = self.source.wanted();
        Download {
            repo: repo.clone(),
            path: file.path.clone(),
            done: self.progress.borrow().done,
            size: file.size,
        }
    }

    /// Describes the download for the list of a user's downloads.
    pub(super) fn running(&self, uid: Uid) -> Running {
        let (file, done) = (self.source.wanted().1.clone(), self.progress.borrow().done);
        Running { file, done, is_own: uid == Some(0) || self.has_user(uid) }
    }

    /// Waits for bytes after `offset` and returns at most `max` of them.
    pub(crate) async fn read(
        &self,
        uid: Uid,
        offset: u64,
        max: u32,
        damages: u32,
    ) -> Result<(Reply, Bytes), DownloadError> {
        let _waiting = self.interest.show();
        self.next(uid, offset, max, damages).await
    }

    /// Keeps the download going for a node that reads ahead, and tells it the progress.
    pub(super) async fn watch(&self, damages: u32) -> Result<(Reply, Bytes), DownloadError> {
        let _waiting = self.interest.show_with(AHEAD_LINGER);
        self.next(None, 0, 0, damages).await
    }

    async fn next(
        &self,
        uid: Uid,
        offset: u64,
        max: u32,
        damages: u32,
    ) -> Result<(Reply, Bytes), DownloadError> {
        let size = self.source.wanted().1.size;
        // The last byte has to wait until the hash is checked, so that nobody takes a damaged file for
        // complete.
        let readable = |progress: &Progress| progress.done.min(size.saturating_sub(1));
        let has_bytes = |progress: &Progress| readable(progress) > offset && max > 0;
        let mut progress = self.progress.clone();
        let news = async {
            let _closed = progress
                .wait_for(|now| now.end.is_some() || size > STREAMED_MIN && has_bytes(now))
                .await
                .is_err();
        };
        // A timeout only means that there is nothing new.
        self.store.files.clock().within(if max > 0 { WAIT_MAX } else { WAIT_MAX / 4 }, news).await;
        let now = self.progress.borrow().clone();
        Ok(match (now.end.clone(), &now.content) {
            (Some(Ok(())), _) => (Reply::Stored, Bytes::new()),
            (Some(Err(FetchError::Damaged)), _) => (Reply::Damaged, Bytes::new()),
            (Some(Err(FetchError::Refused(error))), _) => return Err(error),
            (None, Some(content)) if has_bytes(&now) && self.mark(uid, content.ino()).await => {
                let mut parts =
                    match content.read(offset, (readable(&now) - offset).min(u64::from(max))).await {
                        // The bytes have just moved to their blob.
                        Err(error) if error.kind() == Kind::NoData => Vec::new(),
                        parts => parts?,
                    };
                let body = if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() };
                (Reply::Arrived { done: now.done, damages }, body)
            }
            (None, _) => (Reply::Arrived { done: now.done, damages }, Bytes::new()),
        })
    }

    /// Records that a user receives unchecked bytes. If that fails, they have to wait for the whole file.
    async fn mark(&self, uid: Uid, download: InodeId) -> bool {
        let mut marked = self.marked.lock().await;
        if !marked.contains(&(uid, download)) {
            let (repo, file) = self.source.wanted();
            if let Err(error) = self.store.unchecked().mark_unchecked(repo, file.etag(), uid, download).await
            {
                tracing::debug!(%repo, %error, "record who receives unchecked bytes");
                return false;
            }
            marked.push((uid, download));
        }
        true
    }
}

/// Waits in the queues of all who want a file, so that none of them is stuck behind the other files of the
/// first.
async fn first_slot(slots: &Slots, mut users: watch::Receiver<Vec<Uid>>) -> Option<Slot> {
    let mut queued = FuturesUnordered::new();
    loop {
        let new = users.borrow_and_update()[queued.len()..].to_vec();
        queued.extend(new.into_iter().map(|uid| slots.acquire(uid)));
        tokio::select! {
            Some(slot) = queued.next() => return Some(slot),
            changed = users.changed() => changed.ok()?,
        }
    }
}

/// The repository of a wanted file and its key among downloads.
pub(crate) fn key(repo: &RepoId, file: &WantedFile) -> String {
    format!("{}/{}", repo.directory(), file.etag())
}
