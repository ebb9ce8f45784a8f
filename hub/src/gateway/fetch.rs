//! A download that many clients share. However many ask for a file, it is downloaded once.

use super::download::{Progress, Trouble, download};
use super::interest::Interest;
use super::message::{Reply, WantedFile};
use super::pieces::Source;
use crate::cache::cluster::store::Store;
use crate::layout::repo_id::RepoId;
use bytes::Bytes;
use hfcache_base::Result;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

/// How long a call waits for bytes. Shorter than the patience of clients.
const WAIT_MAX: Duration = Duration::from_secs(4);

/// A file that a gateway is downloading.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Download {
    pub repo: RepoId,
    pub path: String,
    pub done: u64,
    pub size: u64,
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

/// The repository of a wanted file and its key among downloads.
pub(crate) fn key(repo: &RepoId, file: &WantedFile) -> String {
    format!("{}/{}", repo.directory(), file.etag())
}
