//! The chunk store as seen by the mount: durable chunks, and local files for cached and staged bytes.

use crate::interval::IntervalSet;
use crate::meta::{Attr, ChunkRef, Content};
use crate::placement::mix;
use crate::seam::Space;
use crate::{ChunkId, Error, InodeId, Kind, Result, blocking};
use async_trait::async_trait;
use bytes::Bytes;
use std::any::Any;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// The file content that a local file caches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LocalKey {
    pub ino: InodeId,
    /// [`crate::meta::Attr::data_version`].
    pub version: u64,
    /// A hash of where the bytes are stored. Unlike a version, it cannot come back with other bytes after
    /// changes were lost.
    pub fingerprint: u64,
}

impl LocalKey {
    pub fn of(attr: &Attr, content: &Content) -> Self {
        let extents = content
            .extents
            .iter()
            .flat_map(|e| [e.offset, u64::from(e.len) << 32 | u64::from(e.chunk_offset), e.chunk.id.0]);
        let inline = content.inline.iter().map(|byte| u64::from(*byte));
        let fingerprint =
            extents.chain(inline).fold(mix(attr.size), |fingerprint, word| mix(fingerprint ^ word));
        Self { ino: attr.ino, version: attr.data_version, fingerprint }
    }
}

/// A sparse local file that tracks which bytes are present. Calls are local and fast enough for threads that
/// serve the kernel.
pub trait LocalFile: Any + Send + Sync {
    /// The parts of the range that are not present, in order.
    fn missing(&self, range: Range<u64>) -> Vec<Range<u64>>;
    /// Whether missing bytes of this range may be on the disk: from an earlier process, from a writer, or after
    /// [`LocalFile::distrust_uncached`].
    fn is_unchecked(&self, _range: &Range<u64>) -> bool {
        false
    }
    /// Reads such bytes, and makes those present that are intact. Blocks for long.
    fn check(&self, _range: &Range<u64>) {}
    /// Like [`LocalFile::check`], for all bytes of the range as the disk has them, whatever the page cache has.
    fn check_disk(&self, _range: &Range<u64>) {}
    /// Marks the bytes of a copy that the page cache does not have as unchecked, because the disk may have changed
    /// them. Reads nothing, but takes some milliseconds for each GiB.
    fn distrust_uncached(&self) {}
    /// Whether all bytes were on the disk once, so that any missing ones are unchecked or were damaged.
    fn was_whole(&self) -> bool {
        false
    }
    /// Reads bytes of the file, which must be present.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize>;
    /// Reads a range that is completely present. If that fails in a copy, the range is missing afterwards.
    fn read_range(&self, range: &Range<u64>) -> Result<Vec<u8>> {
        let mut buf = vec![0; (range.end - range.start) as usize];
        let mut done = 0;
        while done < buf.len() {
            let n = self.read_at(&mut buf[done..], range.start + done as u64)?;
            if n == 0 {
                let end = range.start + done as u64;
                return Err(Error::new(Kind::Io, format!("local file ends at {end}")));
            }
            done += n;
        }
        Ok(buf)
    }
    /// Like [`LocalFile::read_range`], into a buffer that is reused.
    fn read_bytes(&self, range: &Range<u64>) -> Result<Bytes> {
        self.read_range(range).map(Bytes::from)
    }
    /// Writes bytes and marks them present.
    fn write_at(&self, data: &[u8], offset: u64) -> Result<()>;
    /// Like [`LocalFile::write_at`], but skips bytes that are already present, so that fetched data never
    /// overwrites newer writes.
    fn fill_at(&self, data: &[u8], offset: u64) -> Result<()>;
    /// Like [`LocalFile::fill_at`], and takes over the checksum. `direct`: the bytes may bypass the page
    /// cache.
    fn fill_fetched(&self, fetched: &Fetched, offset: u64, _direct: bool) -> Result<()> {
        self.fill_at(&fetched.data, offset)
    }
    /// Marks a range as zeros.
    fn zero(&self, range: Range<u64>) -> Result<()>;
    /// Truncates, or extends with present zeros.
    fn set_len(&self, len: u64) -> Result<()>;
    /// Gives a staging file the CRC-32C of each MiB that a writer has written to, by offset. From now on, these
    /// bytes are missing until they pass [`LocalFile::check`].
    fn expect_checksums(&self, _checksums: BTreeMap<u64, u32>) {}
    /// See [`super::DiskFile::release`].
    fn release(&self, _end: u64) {}
    /// The name by which [`Chunks::staged`] finds the file.
    fn name(&self) -> Option<String> {
        None
    }
    /// The file's descriptor, for FUSE passthrough.
    fn as_fd(&self) -> Option<std::os::fd::BorrowedFd<'_>> {
        None
    }
}

/// Bytes of a chunk.
#[derive(Clone, Debug)]
pub struct Fetched {
    pub data: Bytes,
    /// How many of them were on the disks of this node.
    pub from_disk: u64,
    /// The CRC-32C of `data`, if it is known anyway.
    pub crc: Option<u32>,
}

#[async_trait]
pub trait Chunks: Send + Sync + 'static {
    /// Stores a chunk: picks a scheme for the nodes that are up, encodes, and sends the shards. Returns once
    /// as many of them are synced as the scheme requires. Failed holders are replaced. `data` may be in
    /// several pieces. Fails with [`crate::Kind::NoSpace`] if the holders are full;
    /// [`crate::Kind::Unavailable`] if too few respond.
    async fn put(&self, id: ChunkId, data: Vec<Bytes>) -> Result<ChunkRef>;
    /// Like [`Chunks::put`], and takes over the CRC-32C of each cell. `checksums` may be empty.
    async fn put_checked(&self, id: ChunkId, data: Vec<Bytes>, _checksums: &[u32]) -> Result<ChunkRef> {
        self.put(id, data).await
    }
    /// Reads verified bytes of a chunk. Cell-aligned ranges are cheapest. Fails with [`crate::Kind::Corrupt`]
    /// if too few shards are intact; [`crate::Kind::Unavailable`] if too few holders respond.
    async fn get(&self, chunk: ChunkRef, range: Range<u32>) -> Result<Fetched>;
    /// Lets other nodes read these bytes of a chunk from memory, until the caller drops them.
    fn in_memory(&self, _chunk: ChunkRef, _range: &Range<u32>, _cell: &Arc<Fetched>) {}
    /// Writes fetched bytes to a local file without blocking the caller. See [`LocalFile::fill_fetched`].
    async fn fill(&self, file: Arc<dyn LocalFile>, cell: Fetched, offset: u64, direct: bool) -> Result<()> {
        blocking::run(move || file.fill_fetched(&cell, offset, direct)).await
    }
    /// Bytes of a chunk are in this local file now, where other nodes may read them.
    fn arrived(&self, _chunk: ChunkRef, _range: &Range<u32>, _file: &Arc<dyn LocalFile>, _offset: u64) {}
    /// Reports that these bytes of a chunk will not be in a local file.
    fn not_kept(&self, _chunk: ChunkRef, _range: &Range<u32>) {}
    /// Whether other nodes are reading the same chunks as this one, so that they get cells from each other.
    fn is_sharing(&self) -> bool {
        false
    }
    /// All cells of this chunk will be fetched, one right after the other.
    fn expect_whole(&self, _chunk: ChunkRef) {}
    /// Whether reads are waiting for holders that are slow, but alive.
    fn is_overloaded(&self) -> bool {
        false
    }
    /// Gives up a stored chunk that will never become part of a file, so that its shards can be deleted.
    fn forget(&self, id: ChunkId);
    /// Opens or creates the local file for this content. Once nobody holds it any more, it is a local copy
    /// that can be evicted.
    fn local(&self, key: LocalKey, len: u64) -> Result<Arc<dyn LocalFile>>;
    /// Whether there is a complete copy, without opening or checking it.
    fn has_copy(&self, _key: LocalKey) -> bool {
        false
    }
    /// Whether there is a copy of at least a part, without opening or checking it.
    fn has_any_of(&self, key: LocalKey, _len: u64) -> bool {
        self.has_copy(key)
    }
    /// A private local file: a writer's staging file.
    fn stage(&self) -> Result<Arc<dyn LocalFile>>;
    /// A staging file that the last process of this node has left, with the bytes that count.
    fn staged(&self, name: &str, _present: &IntervalSet) -> Result<Arc<dyn LocalFile>> {
        Err(Error::new(Kind::NotFound, format!("no staging file {name}")))
    }
    /// Removes all local files that the last process has left and nobody has asked for.
    fn remove_left(&self) {}
    /// The bytes of this staging file are committed: turn it into the local copy of this content. Call
    /// [`LocalFile::expect_checksums`] first. A file that is a copy already gets this key instead of its own.
    fn publish(&self, staged: Arc<dyn LocalFile>, key: LocalKey);
    /// Disk space of the whole cluster for `statfs`, net of redundancy. May be some minutes old.
    fn space(&self) -> Space;
    /// Makes [`Chunks::space`] up to date, unless that takes long.
    async fn refresh_space(&self) {}
}
