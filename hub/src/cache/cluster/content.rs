//! Open files: reading, writing, and sending them to clients.

use super::node_files::{NodeFiles, OpenHandle};
use crate::access::{NOBODY, User};
use crate::budget::piece_size;
use crate::http::body::{Pieces, Sender};
use crate::threads::compute;
use bytes::Bytes;
use hfcache_base::meta::Attr;
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_files::{Caller, Data};
use std::ops::Range;
use std::sync::Arc;

/// Bytes per read. One piece is read while the previous one is being sent.
const PIECE: u64 = 512 << 10;

/// An open file. Closed when dropped, so that a client may go away at any time; this also releases its lock.
pub(crate) struct Content {
    files: Arc<NodeFiles>,
    handle: Arc<OpenHandle>,
}

impl Content {
    pub(crate) async fn open(files: &Arc<NodeFiles>, ino: InodeId) -> Result<Self> {
        Ok(Self::new(files, files.open(Caller::default(), ino).await?))
    }

    /// Like [`Content::open`], and counts what is read as traffic of this user.
    pub(crate) async fn open_for(files: &Arc<NodeFiles>, user: Option<&User>, ino: InodeId) -> Result<Self> {
        let caller = Caller { uid: user.map_or(NOBODY, |user| user.uid), ..Caller::default() };
        Ok(Self::new(files, files.open(caller, ino).await?))
    }

    pub(crate) fn new(files: &Arc<NodeFiles>, handle: Arc<OpenHandle>) -> Self {
        Self { files: Arc::clone(files), handle }
    }

    pub(crate) async fn write(&self, offset: u64, data: Bytes) -> Result<()> {
        self.files.write(&self.handle, offset, data).await
    }

    pub(crate) fn ino(&self) -> InodeId {
        self.handle.ino()
    }

    /// Excludes all other file handles in the cluster that lock this file. Closing the file releases the lock.
    pub(crate) async fn lock(&self, wait: bool) -> Result<()> {
        self.files.lock(&self.handle, wait).await
    }

    /// Makes what was written durable.
    pub(crate) async fn save(&self) -> Result<()> {
        self.files.fsync(&self.handle).await
    }

    /// The same for the complete chunks, while more is appended.
    pub(crate) async fn save_chunks(&self) -> Result<()> {
        self.files.save_chunks(&self.handle).await
    }

    /// Empty at the end of the file.
    pub(crate) async fn read(&self, offset: u64, size: u64) -> Result<Vec<Bytes>> {
        match self.files.read(&self.handle, offset, size as u32).await? {
            Data::Bytes(parts) => Ok(parts),
            // This may read from a disk.
            local => Ok(vec![compute(|| local.into_vec()).await??.into()]),
        }
    }

    /// Fails if the file ends before that.
    pub(crate) async fn read_exact(&self, offset: u64, len: u64) -> Result<Vec<u8>> {
        let mut all = Vec::with_capacity(len as usize);
        while (all.len() as u64) < len {
            let at = all.len() as u64;
            let parts = self.read(offset + at, PIECE.min(len - at)).await?;
            parts.iter().for_each(|part| all.extend_from_slice(part));
            if all.len() as u64 == at {
                return Err(Error::new(Kind::Changed, "the file became shorter"));
            }
        }
        Ok(all)
    }

    /// Copies a range of another file to this offset by referring to the same chunks. Returns how many bytes.
    pub(crate) async fn copy(&self, offset: u64, from: &Self, range: Range<u64>) -> Result<u64> {
        match self.files.copy(&from.handle, range, &self.handle, offset).await {
            Err(e) if e.kind() == Kind::NotSupported => Ok(0),
            copied => copied,
        }
    }

    /// Reads a small file. Fails with [`Kind::TooLarge`] if it has more than `max` bytes.
    pub(crate) async fn read_all(self, max: u64) -> Result<Vec<u8>> {
        let mut all = Vec::new();
        loop {
            let parts = self.read(all.len() as u64, PIECE).await?;
            parts.iter().for_each(|part| all.extend_from_slice(part));
            match parts.iter().map(Bytes::len).sum() {
                0 => return Ok(all),
                _ if all.len() as u64 > max => return Err(Kind::TooLarge.into()),
                _ => {}
            }
        }
    }

    /// The body of a response with this range of this version of the file. If reading fails, the connection breaks, and the
    /// client can continue from there.
    pub(crate) fn send(self, version: Attr, range: Range<u64>) -> Pieces {
        Pieces::produce(async move |sender| {
            let sent = self.send_to(&sender, &version, range).await;
            sent.inspect_err(|error| tracing::warn!(ino = %self.handle.ino(), %error, "send file"))
        })
    }

    /// Sends a range. Ends early if the client goes away.
    pub(crate) async fn send_to(&self, sender: &Sender, version: &Attr, mut range: Range<u64>) -> Result<()> {
        while !range.is_empty() {
            let parts = self.read(range.start, piece_size(PIECE).min(range.end - range.start)).await?;
            self.files.require_unchanged(version).await?;
            if parts.is_empty() {
                return Err(Error::new(Kind::Changed, "the file became shorter"));
            }
            for part in parts {
                let len = part.len() as u64;
                if sender.send(Ok(part)).await.is_err() {
                    return Ok(());
                }
                range.start += len;
                metrics::counter!("hfcache_hub_sent_bytes_total").increment(len);
            }
        }
        Ok(())
    }
}

/// The part of a file that a `Range` header asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// Also for headers that are invalid or ask for several ranges, which may be ignored.
    Whole,
    Range(Range<u64>),
    /// There is no such part.
    Outside,
}

pub(crate) fn part(header: Option<&str>, size: u64) -> Part {
    let bounds = header.and_then(|header| header.strip_prefix("bytes=")?.trim().split_once('-'));
    let Some((first, last)) = bounds else { return Part::Whole };
    let range = match (first.parse::<u64>(), last.parse::<u64>()) {
        (Ok(first), Ok(last)) if first <= last => first..size.min(last.saturating_add(1)),
        (Ok(first), Err(_)) if last.is_empty() => first..size,
        (Err(_), Ok(last)) if first.is_empty() => size.saturating_sub(last)..size,
        _ => return Part::Whole,
    };
    if range.is_empty() { Part::Outside } else { Part::Range(range) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_range_is_served() {
        for (header, wanted) in [
            ("bytes=0-0", Part::Range(0..1)),
            ("bytes=10-", Part::Range(10..100)),
            ("bytes=90-1000", Part::Range(90..100)),
            ("bytes=-30", Part::Range(70..100)),
            ("bytes=-1000", Part::Range(0..100)),
            ("bytes=0-18446744073709551615", Part::Range(0..100)),
            ("bytes=100-", Part::Outside),
            ("bytes=100-200", Part::Outside),
            ("bytes=-0", Part::Outside),
            ("bytes=5-4", Part::Whole),
            ("bytes=0-1,5-6", Part::Whole),
            ("bytes=-", Part::Whole),
            ("bytes=a-b", Part::Whole),
            ("lines=1-2", Part::Whole),
        ] {
            assert_eq!(part(Some(header), 100), wanted, "{header}");
        }
        assert_eq!((part(None, 100), part(Some("bytes=0-"), 0)), (Part::Whole, Part::Outside));
    }
}
