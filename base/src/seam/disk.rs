//! A disk. Calls block, so they belong on threads that may wait. Implementations may tear writes, corrupt
//! data and run out of space; unsynced data may be lost in a crash.

use crate::Result;
use crate::buffer::Buffer;
use bytes::Bytes;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    pub total: u64,
    pub free: u64,
}

pub trait DiskFile: Send + Sync {
    /// Reads up to `buf.len()` bytes; fewer only at the end of the file.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize>;
    /// Like [`DiskFile::read_at`], for bytes that are not read again soon. Large ranges may bypass the page
    /// cache.
    fn read_once(&self, offset: u64, len: usize) -> Result<Bytes> {
        self.read_bytes(offset, len)
    }
    /// Like [`DiskFile::read_at`], into a new buffer.
    fn read_bytes(&self, offset: u64, len: usize) -> Result<Bytes> {
        let mut bytes = vec![0; len];
        let got = self.read_at(&mut bytes, offset)?;
        bytes.truncate(got);
        Ok(bytes.into())
    }
    /// Like [`DiskFile::read_at`], into a buffer that is reused.
    fn read_pooled(&self, offset: u64, len: usize) -> Result<Bytes> {
        let mut buffer = Buffer::take(len);
        let got = self.read_at(&mut buffer, offset)?;
        Ok(buffer.into_bytes().slice(..got))
    }
    /// Writes all of `data`. If it fails, some of it may have been written.
    fn write_at(&self, data: &[u8], offset: u64) -> Result<()>;
    /// Like [`DiskFile::write_at`], for bytes that are not read soon. They may bypass the page cache.
    fn write_once(&self, data: &[u8], offset: u64) -> Result<()> {
        self.write_at(data, offset)
    }
    /// Writes `parts` one after the other to an empty file that is not read soon. Large ones may bypass the
    /// page cache.
    fn write_new(&self, parts: &[&[u8]]) -> Result<()>;
    /// Makes content and length durable. If it fails, everything written since the last sync may be lost.
    fn sync(&self) -> Result<()>;
    fn len(&self) -> Result<u64>;
    fn is_empty(&self) -> Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Truncates, or extends with a hole.
    fn set_len(&self, len: u64) -> Result<()>;
    /// Appends this many zeros and reserves their space.
    fn extend(&self, by: u64) -> Result<()>;
    /// Reserves the space of a range within the file, if the file system can. The content stays the same.
    fn allocate(&self, _offset: u64, _len: u64) -> Result<()> {
        Ok(())
    }
    /// Frees the space of a range, which then reads as zeros. [`crate::Kind::NotSupported`] if the file
    /// system cannot.
    fn punch(&self, offset: u64, len: u64) -> Result<()>;
    /// Says that the bytes before `end` are not read soon. The page cache may write them out, and drop them at
    /// a later call. The content stays the same.
    fn release(&self, _end: u64) {}
    /// The parts of a range that the page cache does not have, in order. They may be rounded to whole pages.
    fn uncached(&self, _range: Range<u64>) -> Vec<Range<u64>> {
        Vec::new()
    }
    /// The descriptor, if it is a real file.
    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

pub trait Disk: Send + Sync + 'static {
    /// Opens a file for reading and writing; `create` creates or truncates it.
    fn open(&self, path: &Path, create: bool) -> Result<Box<dyn DiskFile>>;
    /// Opens a file that is only read, which also works on a read-only file system.
    fn open_to_read(&self, path: &Path) -> Result<Box<dyn DiskFile>> {
        self.open(path, false)
    }
    /// Reads up to `len` bytes from the start of a file. Asks the device, even if they are cached.
    fn read_uncached(&self, path: &Path, len: usize) -> Result<Bytes> {
        self.open_to_read(path)?.read_bytes(0, len)
    }
    /// Opens a file that nobody else may open like this, and creates it if it does not exist.
    /// [`crate::Kind::Busy`] if it is open.
    fn open_alone(&self, path: &Path) -> Result<Box<dyn DiskFile>>;
    /// Atomically replaces `to` with `from`.
    fn rename(&self, from: &Path, to: &Path) -> Result<()>;
    /// Removes a file if it exists.
    fn remove(&self, path: &Path) -> Result<()>;
    /// Creates a directory and its parents.
    fn create_dir(&self, path: &Path) -> Result<()>;
    /// The entries of a directory, in any order; empty if it does not exist.
    fn list(&self, path: &Path) -> Result<Vec<PathBuf>>;
    /// Makes the names in a directory durable.
    fn sync_dir(&self, path: &Path) -> Result<()>;
    fn space(&self, path: &Path) -> Result<Space>;
}
