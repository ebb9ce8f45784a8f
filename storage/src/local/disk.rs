//! The [`Disk`] implementation: plain system calls, no runtime.

use super::{direct_io, page_cache};
use bytes::Bytes;
use hfcache_base::error::Context;
use hfcache_base::limits::MIB;
use hfcache_base::seam::{Disk, DiskFile, Space};
use hfcache_base::{Error, Kind, Result};
use rustix::fs::{Advice, FallocateFlags};
use rustix::io::Errno;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::ErrorKind;
use std::num::NonZero;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

/// The size from which on transfers bypass the page cache: filling fresh pages costs more than using the
/// disk.
const DIRECT_FROM: usize = 256 << 10;

struct RealFile(File);

impl DiskFile for RealFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        let mut done = 0;
        while done < buf.len() {
            match self.0.read_at(&mut buf[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => return Err(e.into()),
            }
        }
        Ok(done)
    }

    /// Reads into a new buffer without clearing it first.
    fn read_bytes(&self, offset: u64, len: usize) -> Result<Bytes> {
        let mut bytes = Vec::with_capacity(len);
        while bytes.len() < len {
            let at = offset + bytes.len() as u64;
            match rustix::io::pread(&self.0, rustix::buffer::spare_capacity(&mut bytes), at) {
                Ok(0) => break,
                Ok(_) | Err(Errno::INTR) => {}
                Err(e) => return Err(Error::io(e.into())),
            }
        }
        bytes.truncate(len);
        Ok(bytes.into())
    }

    fn read_once(&self, offset: u64, len: usize) -> Result<Bytes> {
        let direct = (len > DIRECT_FROM).then(|| direct_io::read(&self.0, offset, len)).flatten();
        direct.map_or_else(|| self.read_bytes(offset, len), Ok)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> Result<()> {
        Ok(self.0.write_all_at(data, offset)?)
    }

    fn write_once(&self, data: &[u8], offset: u64) -> Result<()> {
        Ok(direct_io::write(&self.0, &[data], offset)?)
    }

    fn write_new(&self, parts: &[&[u8]]) -> Result<()> {
        if parts.iter().map(|part| part.len()).sum::<usize>() > DIRECT_FROM {
            Ok(direct_io::write(&self.0, parts, 0)?)
        } else {
            self.write_at(&parts.concat(), 0)
        }
    }

    fn sync(&self) -> Result<()> {
        Ok(self.0.sync_data()?)
    }

    fn len(&self) -> Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> Result<()> {
        Ok(self.0.set_len(len)?)
    }

    fn extend(&self, by: u64) -> Result<()> {
        let end = self.len()?;
        match rustix::fs::fallocate(&self.0, FallocateFlags::empty(), end, by) {
            Ok(()) => return Ok(()),
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => {}
            Err(e) => return Err(Error::io(e.into())),
        }
        let zeros = vec![0; MIB as usize];
        (0..by).step_by(zeros.len()).try_for_each(|at| {
            let part = (by - at).min(MIB) as usize;
            self.write_at(&zeros[..part], end + at)
        })
    }

    fn allocate(&self, offset: u64, len: u64) -> Result<()> {
        match rustix::fs::fallocate(&self.0, FallocateFlags::KEEP_SIZE, offset, len) {
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
            Err(e) => Err(Error::io(e.into())),
        }
    }

    fn punch(&self, offset: u64, len: u64) -> Result<()> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        match rustix::fs::fallocate(&self.0, flags, offset, len) {
            Ok(()) => Ok(()),
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => Err(Kind::NotSupported.into()),
            Err(e) => Err(Error::io(e.into())),
        }
    }

    fn release(&self, end: u64) {
        // Without a length, the advice would be for the whole file.
        if let Some(len) = NonZero::new(end) {
            let _only_advice = rustix::fs::fadvise(&self.0, 0, Some(len), Advice::DontNeed);
        }
    }

    fn uncached(&self, range: Range<u64>) -> Vec<Range<u64>> {
        page_cache::uncached(&self.0, range)
    }

    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        Some(AsFd::as_fd(&self.0))
    }
}

impl Disk for RealDisk {
    fn open(&self, path: &Path, create: bool) -> Result<Box<dyn DiskFile>> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(create)
            .truncate(create)
            .open(path)
            .doing(|| format!("open {}", path.display()))?;
        Ok(Box::new(RealFile(file)))
    }

    fn open_to_read(&self, path: &Path) -> Result<Box<dyn DiskFile>> {
        Ok(Box::new(RealFile(File::open(path).doing(|| format!("open {}", path.display()))?)))
    }

    fn read_uncached(&self, path: &Path, len: usize) -> Result<Bytes> {
        let file = File::open(path).doing(|| format!("open {}", path.display()))?;
        let read = match direct_io::read_up_to(&file, 0, len) {
            Some(read) => read.map_err(Error::io),
            None => RealFile(file).read_bytes(0, len),
        };
        read.doing(|| format!("read {}", path.display()))
    }

    fn open_alone(&self, path: &Path) -> Result<Box<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).truncate(false).open(path);
        let file = file.doing(|| format!("open {}", path.display()))?;
        match file.try_lock() {
            Ok(()) => Ok(Box::new(RealFile(file))),
            Err(TryLockError::WouldBlock) => {
                Err(Error::new(Kind::Busy, format!("{} is in use by another process", path.display())))
            }
            Err(TryLockError::Error(e)) => Err(Error::io(e).context(format!("lock {}", path.display()))),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        std::fs::rename(from, to).doing(|| format!("rename {} to {}", from.display(), to.display()))
    }

    fn remove(&self, path: &Path) -> Result<()> {
        match std::fs::remove_file(path) {
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
            other => other.doing(|| format!("remove {}", path.display())),
        }
    }

    fn create_dir(&self, path: &Path) -> Result<()> {
        std::fs::create_dir_all(path).doing(|| format!("create directory {}", path.display()))
    }

    fn list(&self, path: &Path) -> Result<Vec<PathBuf>> {
        let entries = match std::fs::read_dir(path) {
            Ok(entries) => entries,
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) => return Err(Error::io(e).context(format!("list {}", path.display()))),
        };
        entries.map(|e| Ok(e?.path())).collect::<Result<_>>().doing(|| format!("list {}", path.display()))
    }

    fn sync_dir(&self, path: &Path) -> Result<()> {
        File::open(path).and_then(|d| d.sync_all()).doing(|| format!("sync directory {}", path.display()))
    }

    fn space(&self, path: &Path) -> Result<Space> {
        let s = rustix::fs::statvfs(path)
            .map_err(std::io::Error::from)
            .doing(|| format!("get free space of {}", path.display()))?;
        Ok(Space {
            total: s.f_blocks.saturating_mul(s.f_frsize),
            free: s.f_bavail.saturating_mul(s.f_frsize),
        })
    }
}
