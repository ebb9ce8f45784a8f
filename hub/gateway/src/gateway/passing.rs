//! Sends a file from the upstream Hub to a client without storing it.

use super::error::{Cause, DownloadError};
use super::retry::{Retried, Retry};
use super::{FileRequest, GatewayClient};
use crate::http::body::PieceSender;
use bytes::Bytes;
use futures::{StreamExt, stream};
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::threads::compute;
use std::ops::Range;
use std::sync::Arc;

/// Bytes per call.
pub(super) const PIECE: u32 = 4 << 20;
const PIECES_IN_FLIGHT: usize = 3;

pub(super) struct Passing {
    gateways: Arc<GatewayClient>,
    wanted: FileRequest,
    /// What the client gets.
    range: Range<u64>,
    /// Whether the whole file is read, so that its last bytes can wait for its hash.
    is_checked: bool,
    first: Bytes,
}

async fn piece(
    gateways: &GatewayClient,
    wanted: &FileRequest,
    range: Range<u64>,
    retried: Retried,
) -> Result<Bytes, DownloadError> {
    let len = u64::from(PIECE).min(range.end - range.start);
    let ask = || gateways.range(wanted, range.start, len as u32);
    let bytes = Retry::new(&gateways.clock, retried).run(ask).await?;
    if bytes.len() as u64 != len {
        return Err(DownloadError::new(Cause::WrongResponse, "the upstream Hub has sent too few bytes"));
    }
    Ok(bytes)
}

impl Passing {
    /// Fetches the first piece. Fails if the upstream Hub refuses the file. A client that `is_picking` wants
    /// only this range.
    pub(super) async fn begin(
        gateways: &Arc<GatewayClient>,
        wanted: &FileRequest,
        range: Range<u64>,
        is_picking: bool,
    ) -> Result<Self, DownloadError> {
        let read = if is_picking { range.clone() } else { 0..wanted.file.size };
        let first = piece(gateways, wanted, read, Retried::Request).await?;
        Ok(Self {
            gateways: Arc::clone(gateways),
            wanted: wanted.clone(),
            range,
            is_checked: !is_picking,
            first,
        })
    }

    /// Sends the range. Fails before the last bytes if the file is damaged.
    pub(super) async fn send_to(self, sender: &PieceSender, retried: Retried) -> Result<()> {
        let Self { gateways, wanted, range, is_checked, first } = self;
        let Range { start: mut at, end } = if is_checked { 0..wanted.file.size } else { range.clone() };
        let rest = stream::iter((at + first.len() as u64..end).step_by(PIECE as usize));
        let rest =
            rest.map(|start| piece(&gateways, &wanted, start..end, retried)).buffered(PIECES_IN_FLIGHT);
        let mut pieces = stream::iter([Ok(first)]).chain(rest);
        let etag = wanted.file.etag();
        let mut hash = is_checked.then(|| wanted.file.hash().kind.hash(wanted.file.size));
        while let Some(bytes) = pieces.next().await {
            let bytes = bytes.map_err(|error| Error::new(Kind::Unavailable, error.message))?;
            let hashed = bytes.clone();
            hash = compute(move || {
                if let Some(hash) = &mut hash {
                    hash.update(&hashed);
                }
                hash
            })
            .await?;
            let unwanted = range.start.saturating_sub(at).min(bytes.len() as u64);
            at += bytes.len() as u64;
            if hash.take_if(|_| at == end).is_some_and(|hash| !hash.finish().has(etag)) {
                return Err(Error::new(Kind::Corrupt, "the upstream Hub sent damaged content"));
            }
            if sender.send(Ok(bytes.slice(unwanted as usize..))).await.is_err() {
                break;
            }
        }
        Ok(())
    }
}
