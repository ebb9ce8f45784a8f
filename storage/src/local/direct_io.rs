//! I/O that bypasses the page cache. The kernel requires aligned memory, aligned offsets and whole blocks, so
//! unaligned data is copied into a buffer from the pool: copying into warm memory is several times cheaper
//! than filling new cache pages. Measured by the test `speed` in `storage/tests/storage/put_get.rs`.
//!
//! The kernel keeps direct and cached I/O coherent: a direct write first writes back dirty pages, and drops
//! the cached pages it replaces. A partial block at the end is written through the cache, into its own page.

use bytes::Bytes;
use hfcache_base::buffer::{ALIGNMENT, Buffer};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

/// Alignment of memory, offsets and lengths. No disk has larger sectors.
pub const UNIT: usize = ALIGNMENT;
/// Bytes per write call: an 8 MiB shard with its header takes two.
const BUFFER: usize = (4 << 20) + UNIT;
/// Shorter parts are copied even if they are aligned: that costs less than a write of their own.
const IN_PLACE_MIN: usize = 512 << 10;

/// Writes `parts` one after the other at `offset`. If it fails, some of it may have been written.
pub fn write(file: &File, parts: &[&[u8]], offset: u64) -> io::Result<()> {
    write_to(file, reopen(file, true), parts, offset)
}

/// Reads exactly `len` bytes. `None` if that fails: a normal read will report any real problem.
pub fn read(file: &File, offset: u64, len: usize) -> Option<Bytes> {
    read_up_to(file, offset, len)?.ok().filter(|bytes| bytes.len() == len)
}

/// Reads `len` bytes; fewer at the end of the file. `None` if the file system cannot do that directly.
pub fn read_up_to(file: &File, offset: u64, len: usize) -> Option<io::Result<Bytes>> {
    let direct = reopen(file, false)?;
    let mut buffer = Buffer::take(len.next_multiple_of(UNIT));
    let got = match rustix::io::pread(direct, &mut buffer[..], offset) {
        Ok(got) => got,
        Err(rustix::io::Errno::INVAL | rustix::io::Errno::INTR) => return None,
        Err(e) => return Some(Err(e.into())),
    };
    buffer.truncate(len.min(got));
    Some(Ok(buffer.into_bytes()))
}

/// Opens a file again for direct I/O, if the file system supports that.
fn reopen(file: &File, write: bool) -> Option<File> {
    // Use the descriptor, because the name may refer to another file by now.
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    OpenOptions::new().read(true).write(write).custom_flags(libc::O_DIRECT).open(path).ok()
}

/// `direct` is the same file opened for direct I/O, if the file system supports that.
fn write_to(file: &File, direct: Option<File>, parts: &[&[u8]], offset: u64) -> io::Result<()> {
    let direct = direct.filter(|_| offset.is_multiple_of(UNIT as u64));
    let mut sink = Sink { file, direct, at: offset };
    if sink.direct.is_none() {
        return parts.iter().try_for_each(|part| sink.plain(part));
    }
    let len: usize = parts.iter().map(|part| part.len()).sum();
    sink.bounce(parts, &mut Buffer::take(len.next_multiple_of(UNIT).min(BUFFER)))
}

/// Progress of a write.
struct Sink<'a> {
    file: &'a File,
    direct: Option<File>,
    at: u64,
}

impl Sink<'_> {
    fn plain(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.at)?;
        self.at += bytes.len() as u64;
        Ok(())
    }

    fn bounce(&mut self, parts: &[&[u8]], buffer: &mut [u8]) -> io::Result<()> {
        let mut filled: usize = 0;
        for part in parts {
            let mut rest = *part;
            let is_aligned = filled.is_multiple_of(UNIT) && part.as_ptr().align_offset(UNIT) == 0;
            if is_aligned && part.len() >= IN_PLACE_MIN {
                self.whole(&buffer[..filled])?;
                filled = 0;
                let (blocks, tail) = part.split_at(part.len() / UNIT * UNIT);
                self.whole(blocks)?;
                rest = tail;
            }
            while !rest.is_empty() {
                let n = rest.len().min(buffer.len() - filled);
                buffer[filled..filled + n].copy_from_slice(&rest[..n]);
                filled += n;
                rest = &rest[n..];
                if filled == buffer.len() {
                    self.whole(buffer)?;
                    filled = 0;
                }
            }
        }
        let (whole, tail) = buffer[..filled].split_at(filled / UNIT * UNIT);
        self.whole(whole)?;
        self.plain(tail)
    }

    /// Writes aligned data in whole blocks.
    fn whole(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while let Some(direct) = self.direct.as_ref().filter(|_| !bytes.is_empty()) {
            match direct.write_at(bytes, self.at) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(n) => {
                    self.at += n as u64;
                    bytes = &bytes[n..];
                    if !n.is_multiple_of(UNIT) {
                        self.direct = None;
                    }
                }
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                // Some file systems accept O_DIRECT but then reject the write, or need a larger alignment.
                Err(e) if matches!(e.raw_os_error(), Some(libc::EINVAL | libc::EOPNOTSUPP)) => {
                    self.direct = None;
                }
                Err(e) => return Err(e),
            }
        }
        self.plain(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// On disk, on tmpfs, and where direct writes are known to fail.
    #[test]
    fn what_is_written_is_there_whatever_its_shape() {
        let name = format!("hfcache-direct-{}", std::process::id());
        let dirs = [std::env::temp_dir(), "/var/tmp".into(), "/dev/shm".into()];
        let mut bytes = Buffer::take(BUFFER * 2 + 77_777);
        bytes.iter_mut().enumerate().for_each(|(i, byte)| *byte = (i % 251) as u8);
        let shapes: [&[usize]; 7] = [
            &[],
            &[1],
            &[UNIT, UNIT * 3],
            &[UNIT, 100, BUFFER, 12_345],
            &[BUFFER, BUFFER],
            &[UNIT, 1 << 20, 1 << 20, 7],
            &[0, BUFFER * 2 + 77_777],
        ];
        for dir in dirs.iter().filter(|d| d.is_dir()) {
            let path = dir.join(&name);
            for (shape, refused, offset) in shapes
                .iter()
                .flat_map(|s| [(s, false, 0), (s, true, 0), (s, false, 8_192), (s, false, 8_191)])
            {
                let file = OpenOptions::new()
                    .read(true)
                    .write(true)
                    .create(true)
                    .truncate(true)
                    .open(&path)
                    .unwrap();
                file.write_all_at(&[9; 10_000], 0).unwrap();
                let mut parts = Vec::new();
                let mut at = 0;
                for n in *shape {
                    parts.push(&bytes[at..at + n]);
                    at += n;
                }
                if refused {
                    write_to(&file, None, &parts, offset).unwrap()
                } else {
                    write(&file, &parts, offset).unwrap()
                }
                let mut want = vec![9; 10_000];
                want.resize((offset as usize + at).max(10_000), 0);
                want[offset as usize..offset as usize + at].copy_from_slice(&bytes[..at]);
                assert!(std::fs::read(&path).unwrap() == want, "{} {shape:?} at {offset}", dir.display());
            }
            std::fs::remove_file(&path).unwrap();
        }
    }
}
