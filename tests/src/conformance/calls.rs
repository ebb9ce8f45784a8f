//! System calls for the exerciser that std does not offer.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

fn check(result: i64) -> io::Result<u64> {
    u64::try_from(result).map_err(|_| io::Error::last_os_error())
}

fn offset(value: u64) -> io::Result<i64> {
    i64::try_from(value).map_err(|_| io::ErrorKind::InvalidInput.into())
}

/// What `fallocate` should do with a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Space {
    /// Allocate space. The file may grow.
    Allocate,
    /// Allocate space without growing the file.
    AllocateKeep,
    /// Deallocate; the range reads as zeros.
    Punch,
    /// Zero the range. The file may grow.
    Zero,
    /// Zero the range without growing the file.
    ZeroKeep,
}

pub fn fallocate(file: &File, what: Space, at: u64, len: u64) -> io::Result<()> {
    let mode = match what {
        Space::Allocate => 0,
        Space::AllocateKeep => libc::FALLOC_FL_KEEP_SIZE,
        Space::Punch => libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
        Space::Zero => libc::FALLOC_FL_ZERO_RANGE,
        Space::ZeroKeep => libc::FALLOC_FL_ZERO_RANGE | libc::FALLOC_FL_KEEP_SIZE,
    };
    let at = offset(at)?;
    let len = offset(len)?;
    // SAFETY: no memory is passed; the descriptor is open.
    check(unsafe { libc::fallocate(file.as_raw_fd(), mode, at, len) }.into()).map(|_| ())
}

/// One call of copy_file_range. Returns how much was copied.
pub fn copy_range(from: &File, from_at: u64, to: &File, to_at: u64, len: usize) -> io::Result<usize> {
    let mut from_at = offset(from_at)?;
    let mut to_at = offset(to_at)?;
    let from = from.as_raw_fd();
    let to = to.as_raw_fd();
    // SAFETY: both offsets outlive the call; the descriptors are open.
    let copied = unsafe { libc::copy_file_range(from, &mut from_at, to, &mut to_at, len, 0) };
    check(copied as i64).map(|n| n as usize)
}

/// The next offset at or after `at` with data or in a hole; `None` if there is none.
pub fn seek(file: &File, at: u64, data: bool) -> io::Result<Option<u64>> {
    let whence = if data { libc::SEEK_DATA } else { libc::SEEK_HOLE };
    // SAFETY: no memory is passed; the descriptor is open.
    match check(unsafe { libc::lseek(file.as_raw_fd(), offset(at)?, whence) }) {
        Ok(found) => Ok(Some(found)),
        Err(error) if error.raw_os_error() == Some(libc::ENXIO) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Sends SIGKILL to the process group of `leader`.
pub fn kill_group(leader: u32) {
    if let Ok(pid) = libc::pid_t::try_from(leader)
        && pid > 1
    {
        // SAFETY: no memory is passed.
        unsafe { libc::kill(-pid, libc::SIGKILL) };
    }
}
