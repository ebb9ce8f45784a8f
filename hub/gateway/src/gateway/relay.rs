//! Sends a file to a client while it arrives in the cluster.

use super::error::{Cause, DownloadError};
use super::message::WantedFile;
use super::passing::Passing;
use super::retry::{Retried, Retry};
use super::{Arrival, FileRequest, GatewayClient};
use crate::http::body::{PieceSender, Pieces};
use crate::http::content::send_range;
use bytes::Bytes;
use futures::FutureExt;
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::budget::piece_size;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::permits::ReadPermit;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// Bytes per call.
const PIECE: u32 = 4 << 20;
/// Bytes for a call that may have to wait for them. It is too small to occupy a connection for shards
/// meanwhile.
const PIECE_AWAITED: u32 = 4 << 10;
/// Pause after an answer without bytes, so that no fault of a gateway makes this node spin.
const PAUSE: Duration = Duration::from_millis(50);

/// Largest range that is passed on without downloading its file: a header, a footer or an index.
const PEEK_MAX: u64 = 1 << 20;
/// How far ahead of the download a larger range must be to be passed on, too. These bytes are downloaded
/// twice.
const DISTANCE_MIN: u64 = 256 << 20;

/// A file that is on its way.
pub struct Relay {
    pub gateways: Arc<GatewayClient>,
    /// The cache as root sees it: permissions were checked when the request arrived.
    pub store: Store,
    pub wanted: FileRequest,
    pub permit: ReadPermit,
}

/// Whether a client's request puts its file into the cache.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Storing {
    Always,
    IfItFits,
    Never,
}

/// What one client wants of it.
#[derive(Clone)]
pub struct Transfer {
    pub range: Range<u64>,
    /// Whether the client wants only this range, and does not continue a download.
    pub is_picking: bool,
    pub storing: Storing,
    /// How the transfer is retried once it has begun.
    pub retried: Retried,
}

impl Transfer {
    fn passes_after(&self, error: &DownloadError) -> bool {
        error.cause == Cause::CacheFull && self.storing == Storing::IfItFits
    }
}

impl Relay {
    /// `done` and `damages` are what the gateway has said last.
    async fn next(
        &self,
        range: &Range<u64>,
        done: u64,
        damages: Option<u32>,
    ) -> Result<Arrival, DownloadError> {
        // The last byte is held back until the hash is checked.
        let has_arrived = range.start < done.min(self.wanted.file.size.saturating_sub(1));
        let max =
            piece_size(if has_arrived { PIECE } else { PIECE_AWAITED }.into()).min(range.end - range.start);
        self.gateways.fetch(&self.wanted, damages, range.start, max as u32).await
    }

    /// Starts to send a range. Fails if the upstream Hub refuses the file. The connection breaks if what was
    /// sent may be wrong. `held` is dropped when the transfer ends.
    pub async fn send(self, transfer: Transfer, held: impl Send + 'static) -> Result<Pieces, DownloadError> {
        let Transfer { ref range, is_picking, storing, .. } = transfer;
        let len = range.end - range.start;
        if is_picking
            && len <= PEEK_MAX
            && self.wanted.file.size > PEEK_MAX
            && let Some(bytes) = self.pass_on(range).await.filter(|bytes| bytes.len() as u64 == len)
        {
            return Ok(Pieces::produce(async move |sender| {
                // The client may have left.
                let _ = sender.send(Ok(bytes)).await;
                Ok(())
            }));
        }
        if storing == Storing::Never {
            match self.pass(&transfer).await {
                // The upstream Hub knows no ranges.
                Err(error) if error.cause == Cause::NoRoute => {}
                passed => return passed,
            }
        }
        let mut first = Arrival::Damaged;
        // Nothing was sent yet. A gateway refuses a file that is damaged again.
        while matches!(first, Arrival::Damaged) {
            first = match Retry::new(&self.gateways.clock, Retried::Request)
                .run(|| self.next(range, 0, None))
                .await
            {
                Err(full) if transfer.passes_after(&full) => return self.pass(&transfer).await.or(Err(full)),
                first => first?,
            };
        }
        Ok(Pieces::produce(async move |sender| {
            let WantedFile { repo, path, .. } = &self.wanted.file;
            let sent = self.send_to(&sender, first, transfer).await;
            drop(held);
            sent.inspect_err(|error| tracing::warn!(repo, path, %error, "send file that is being downloaded"))
        }))
    }

    async fn pass(&self, transfer: &Transfer) -> Result<Pieces, DownloadError> {
        let Transfer { range, is_picking, retried, .. } = transfer.clone();
        let passing = Passing::begin(&self.gateways, &self.wanted, range, is_picking).await?;
        let WantedFile { repo, path, .. } = self.wanted.file.clone();
        Ok(Pieces::produce(async move |sender| {
            let sent = passing.send_to(&sender, retried).boxed().await;
            sent.inspect_err(|error| tracing::warn!(repo, path, %error, "pass a file on"))
        }))
    }

    async fn pass_on(&self, range: &Range<u64>) -> Option<Bytes> {
        let max = u64::from(PIECE).min(range.end - range.start) as u32;
        self.gateways.range(&self.wanted, range.start, max).await.ok()
    }

    async fn send_to(&self, sender: &PieceSender, mut arrival: Arrival, transfer: Transfer) -> Result<()> {
        let Transfer { mut range, is_picking, retried, .. } = transfer.clone();
        let mut retry = Retry::new(&self.gateways.clock, retried);
        loop {
            let (done, damages, mut next) = match arrival {
                Arrival::Some { done, damages, next } => (done, damages, next),
                Arrival::Stored => return self.send_stored(sender, range).await,
                Arrival::Damaged => {
                    return Err(Error::new(Kind::Corrupt, "the upstream Hub sent damaged content"));
                }
            };
            retry.advance(done);
            let is_far = |range: &Range<u64>| is_picking && range.start > done + DISTANCE_MIN;
            if next.is_empty() && is_far(&range) {
                next = self.pass_on(&range).await.unwrap_or_default();
            }
            range.start += next.len() as u64;
            if next.is_empty() {
                self.gateways.clock.sleep(PAUSE).await;
            } else if sender.send(Ok(next)).await.is_err() || range.is_empty() {
                return Ok(());
            }
            let next = if is_far(&range) {
                // Asks for a byte that is there, only to keep the download going.
                self.next(&(0..1), done, Some(damages)).await.map(Arrival::without_bytes)
            } else {
                self.next(&range, done, Some(damages)).await
            };
            arrival = match next {
                Ok(arrival) => arrival,
                Err(full) if range == transfer.range && transfer.passes_after(&full) => {
                    let passing = Passing::begin(&self.gateways, &self.wanted, range, is_picking).await;
                    let passing = passing.map_err(|_| Error::new(Kind::NoSpace, full.message))?;
                    return passing.send_to(sender, retried).boxed().await;
                }
                Err(error) => {
                    retry.after(error).await.map_err(|e| Error::new(Kind::Unavailable, e.message))?;
                    Arrival::Some { done, damages, next: Bytes::new() }
                }
            };
        }
    }

    /// Sends from the file, which is in the cache now.
    async fn send_stored(&self, sender: &PieceSender, range: Range<u64>) -> Result<()> {
        let store = &self.store;
        let etag = self.wanted.file.etag();
        let blob = store.readable(store.repo(&self.wanted.file.check()?).blob(etag).await?).await?;
        let blob = blob.ok_or_else(|| Error::new(Kind::NotFound, "the file was removed"))?;
        // A client of the mount may have stored it.
        if !store.files.has_hash(&blob, etag).await? {
            return Err(Error::new(Kind::Corrupt, "the file in the cache has another hash"));
        }
        send_range(&store.open(&blob, self.permit).await?, sender, &blob, range).await
    }
}
