//! Reads and writes open files.

use super::node_files::{NodeFiles, OpenHandle};
use crate::permits::ReadPermit;
use bytes::Bytes;
use hfcache_base::access::{NOBODY, User};
use hfcache_base::meta::Attr;
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_files::{Caller, OpenMode};
use std::ops::Range;
use std::sync::Arc;

/// Bytes per read. One piece is read while the previous one is being sent.
pub const PIECE: u64 = 512 << 10;

/// An open file. Closed when dropped, so that a client may go away at any time; this also releases its lock.
pub struct FileReader {
    files: Arc<NodeFiles>,
    handle: Arc<OpenHandle>,
}

impl FileReader {
    pub(super) async fn open(files: &Arc<NodeFiles>, ino: InodeId) -> Result<Self> {
        Ok(Self::new(files, files.open(Caller::default(), ino).await?))
    }

    /// Reading it is no use of the file, so it does not change the order of eviction.
    pub(super) async fn open_unnoticed(files: &Arc<NodeFiles>, ino: InodeId) -> Result<Self> {
        let mode = OpenMode { no_atime: true, ..OpenMode::default() };
        Ok(Self::new(files, files.open_with(Caller::default(), ino, mode).await?))
    }

    /// What is read counts as traffic of this user.
    pub async fn open_for(
        files: &Arc<NodeFiles>,
        user: Option<&User>,
        ino: InodeId,
        _: ReadPermit,
    ) -> Result<Self> {
        let caller = Caller { uid: user.map_or(NOBODY, |user| user.uid), ..Caller::default() };
        Ok(Self::new(files, files.open(caller, ino).await?))
    }

    pub(super) fn new(files: &Arc<NodeFiles>, handle: Arc<OpenHandle>) -> Self {
        Self { files: Arc::clone(files), handle }
    }

    pub async fn write(&self, offset: u64, data: Bytes) -> Result<()> {
        self.files.write(&self.handle, offset, data).await
    }

    pub fn ino(&self) -> InodeId {
        self.handle.ino()
    }

    /// Excludes all other file handles in the cluster that lock this file. Closing the file releases the
    /// lock.
    pub async fn lock(&self, wait: bool) -> Result<()> {
        self.files.lock(&self.handle, wait).await
    }

    /// Makes what was written durable.
    pub(crate) async fn save(&self) -> Result<()> {
        self.files.fsync(&self.handle).await
    }

    /// Makes the complete chunks durable, while more is appended.
    pub async fn save_chunks(&self) -> Result<()> {
        self.files.save_chunks(&self.handle).await
    }

    /// Moves all bytes to an absent or empty file. This one is absent afterwards.
    pub(crate) async fn move_to(&self, file: InodeId) -> Result<()> {
        self.files.move_content(&self.handle, file).await
    }

    /// Whether this node has a copy of the first bytes.
    pub fn is_local(&self, len: u64) -> bool {
        self.files.is_local(&self.handle, 0..len)
    }

    /// Reads up to `size` bytes, and none at the end of the file.
    pub async fn read(&self, offset: u64, size: u64) -> Result<Vec<Bytes>> {
        Ok(self.files.read(&self.handle, offset, size as u32).await?.0)
    }

    /// Reads exactly `len` bytes. Fails if the file ends before that.
    pub async fn read_exact(&self, offset: u64, len: u64) -> Result<Vec<u8>> {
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
    pub async fn copy(&self, offset: u64, from: &Self, range: Range<u64>) -> Result<u64> {
        match self.files.copy(&from.handle, range, &self.handle, offset).await {
            Err(e) if e.kind() == Kind::NotSupported => Ok(0),
            copied => copied,
        }
    }

    /// Reads a small file. Fails with [`Kind::TooLarge`] if it has more than `max` bytes.
    pub async fn read_all(self, max: u64) -> Result<Vec<u8>> {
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

    /// See [`NodeFiles::require_unchanged`].
    pub async fn require_unchanged(&self, version: &Attr) -> Result<Attr> {
        self.files.require_unchanged(version).await
    }
}
