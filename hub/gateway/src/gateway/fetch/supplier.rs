//! Where the bytes of a download come from: the upstream Hub, or a directory of the site.

use crate::gateway::error::DownloadError;
use crate::gateway::message::WantedFile;
use crate::gateway::pieces::{Pieces, Source};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use hfcache_cache::budget::slots::Uid;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_layout::repo_id::RepoId;
use std::sync::Arc;

pub(crate) type Supply = BoxStream<'static, Result<Bytes, DownloadError>>;

#[async_trait]
pub(crate) trait Supplier: Send + Sync + 'static {
    fn wanted(&self) -> (&RepoId, &WantedFile);

    /// Who has started the download.
    fn uid(&self) -> Uid;

    /// Whether it updates a branch, so that no job depends on it.
    fn is_background(&self) -> bool {
        false
    }

    /// Whether it is more than read-ahead.
    fn is_awaited(&self) -> bool {
        true
    }

    fn set_awaited(&self) {}

    /// Counts bytes for the metrics and the record of use.
    fn count(&self, _store: &Store, _bytes: u64) {}

    /// The bytes from this offset to the end.
    async fn supply(self: Arc<Self>, start: u64) -> Result<Supply, DownloadError>;
}

#[async_trait]
impl Supplier for Source {
    fn wanted(&self) -> (&RepoId, &WantedFile) {
        (&self.repo, &self.file)
    }

    fn uid(&self) -> Uid {
        self.upstream.uid
    }

    fn is_background(&self) -> bool {
        self.is_background
    }

    fn is_awaited(&self) -> bool {
        self.upstream.window.is_awaited()
    }

    fn set_awaited(&self) {
        self.upstream.window.set_awaited();
    }

    fn count(&self, store: &Store, bytes: u64) {
        store.files.memory.downloaded.add(&self.repo, &self.file.commit, self.upstream.uid, bytes);
    }

    async fn supply(self: Arc<Self>, start: u64) -> Result<Supply, DownloadError> {
        let range = start..self.file.size;
        let next = async |mut pieces: Pieces| {
            let batch = pieces.next().await?;
            Ok((!batch.is_empty()).then_some((batch, pieces)))
        };
        Ok(Box::pin(stream::try_unfold(Pieces::start(self, range).await?, next)))
    }
}
