//! One descriptor of `/dev/fuse`.

use super::abi::{OUT_HEADER, SmallReply, flag, notice};
use hfcache_base::{Error, InodeId, Kind, Result};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use std::io::IoSlice;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

/// Join the parts of a reply if there are more; the kernel takes at most 1,024.
const PARTS_MAX: usize = 512;

/// `FUSE_DEV_IOC_BACKING_OPEN` with its argument.
#[repr(C)]
struct Share {
    file: i32,
    flags: u32,
    padding: u64,
}

// SAFETY: the opcode has the size of this struct, and the result is the return value of the call.
unsafe impl rustix::ioctl::Ioctl for Share {
    type Output = u32;
    const IS_MUTATING: bool = false;

    fn opcode(&self) -> rustix::ioctl::Opcode {
        rustix::ioctl::opcode::write::<Self>(229, 1)
    }

    fn as_ptr(&mut self) -> *mut std::ffi::c_void {
        std::ptr::from_mut(self).cast()
    }

    unsafe fn output_from_ptr(
        number: rustix::ioctl::IoctlOutput,
        _: *mut std::ffi::c_void,
    ) -> rustix::io::Result<u32> {
        u32::try_from(number).map_err(|_| Errno::INVAL)
    }
}

/// A request queue. A request must be answered on the queue it was read from.
#[derive(Debug)]
pub(super) struct Device(OwnedFd);

impl Device {
    pub(super) fn open(path: &Path) -> Result<Self> {
        use rustix::fs::{Mode, OFlags};
        let shown = path.display();
        match rustix::fs::open(path, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()) {
            Ok(fd) => Ok(Self(fd)),
            Err(e @ (Errno::NOENT | Errno::NXIO | Errno::NODEV)) => Err(Error::new(
                Kind::NoDevice,
                format!(
                    "{shown} does not exist: load the kernel module (`modprobe fuse`), or give the container the \
                     device (`--device /dev/fuse`)"
                ),
            )
            .with_source(std::io::Error::from(e))),
            Err(e @ (Errno::ACCESS | Errno::PERM)) => Err(Error::new(
                Kind::NotPermitted,
                format!("no permission to open {shown}: ask an administrator to allow that, or in a container, add the device"),
            )
            .with_source(std::io::Error::from(e))),
            Err(e) => Err(Error::io(e.into()).context(format!("open {shown}"))),
        }
    }

    /// Wraps a device that someone else has opened and mounted.
    pub(super) const fn from_fd(fd: OwnedFd) -> Self {
        Self(fd)
    }

    /// Another queue for the same mount, so that threads need not share one.
    pub(super) fn another(&self, path: &Path) -> Result<Self> {
        /// `FUSE_DEV_IOC_CLONE`
        const CLONE: rustix::ioctl::Opcode = rustix::ioctl::opcode::read::<u32>(229, 0);
        let new = Self::open(path)?;
        let old = u32::try_from(self.0.as_raw_fd()).map_err(|_| Error::from(Kind::BadHandle))?;
        // SAFETY: the call takes a pointer to a 32-bit descriptor number, which `Setter` passes, and writes
        // nothing there.
        let done = unsafe { rustix::ioctl::ioctl(&new.0, rustix::ioctl::Setter::<CLONE, u32>::new(old)) };
        done.map_err(|e| Error::io(e.into()).context("clone the FUSE device"))?;
        Ok(new)
    }

    /// Lets the kernel read a file by itself. Returns the number for replies to OPEN.
    pub(super) fn share(&self, file: BorrowedFd<'_>) -> Result<u32, Errno> {
        // SAFETY: the kernel reads a `fuse_backing_map`, which `Share` is, and writes nothing there.
        unsafe { rustix::ioctl::ioctl(&self.0, Share { file: file.as_raw_fd(), flags: 0, padding: 0 }) }
    }

    /// Forgets a file. The kernel keeps it open as long as it is used.
    pub(super) fn unshare(&self, number: u32) -> Result<(), Errno> {
        /// `FUSE_DEV_IOC_BACKING_CLOSE`
        const CLOSE: rustix::ioctl::Opcode = rustix::ioctl::opcode::write::<u32>(229, 2);
        // SAFETY: the call takes a pointer to a 32-bit number, which `Setter` passes, and writes nothing
        // there.
        unsafe { rustix::ioctl::ioctl(&self.0, rustix::ioctl::Setter::<CLOSE, u32>::new(number)) }
    }

    /// Reads one whole request.
    pub(super) fn read(&self, buf: &mut [u8]) -> Result<usize, Errno> {
        rustix::io::read(&self.0, buf)
    }

    /// Waits for a request or the end of the mount; `false` after `limit`.
    pub(super) fn wait_ready(&self, limit: &Timespec) -> Result<bool, Errno> {
        Ok(poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(limit))? > 0)
    }

    /// Replies with an errno (0: success) and the parts of a result.
    pub(super) fn answer(&self, unique: u64, errno: i32, parts: &[&[u8]]) -> Result<(), Errno> {
        // The kernel rejects a reply with an errno outside 1 to 511.
        let errno = if (0..512).contains(&errno) { errno } else { libc::EIO };
        self.send(unique, -errno, parts)
    }

    /// Makes the kernel repeat an INTERRUPT.
    pub(super) fn interrupt_later(&self, unique: u64) -> bool {
        self.send(unique | flag::INT_REQ, -libc::EAGAIN, &[]).is_ok()
    }

    /// Sends a notification.
    pub(super) fn notice(&self, code: i32, body: &[u8]) -> Result<(), Errno> {
        self.send(0, code, &[body])
    }

    /// Tells the kernel that a file has grown to `size`, with a STORE of its last byte that the kernel cannot
    /// read.
    ///
    /// The kernel sets the size before it copies the data, so no page changes. It would ignore a STORE of no
    /// bytes, and a made-up byte could reach a reader.
    pub(super) fn extend(&self, ino: InodeId, size: u64) -> Result<(), Errno> {
        // `fuse_notify_store_out`: inode, offset, length, padding.
        let mut store = SmallReply::default();
        store.u64(ino.0);
        store.u64(size.saturating_sub(1));
        store.u32(1);
        store.u32(0);
        let store = store.as_slice();
        let head = [&header(0, notice::STORE, store.len() + 1)?, store].concat();
        let parts = [
            libc::iovec { iov_base: head.as_ptr().cast_mut().cast(), iov_len: head.len() },
            libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 1 },
        ];
        // SAFETY: both parts outlive the call. The kernel only reads them, and fails with EFAULT at the null
        // pointer.
        let sent = unsafe { libc::writev(self.0.as_raw_fd(), parts.as_ptr(), 2) };
        match Errno::from_io_error(&std::io::Error::last_os_error()) {
            Some(errno) if sent < 0 && errno != Errno::FAULT => Err(errno),
            _ => Ok(()),
        }
    }

    fn send(&self, unique: u64, error: i32, parts: &[&[u8]]) -> Result<(), Errno> {
        if parts.len() > PARTS_MAX {
            let joined = parts.concat();
            return self.send(unique, error, &[&joined]);
        }
        let header = header(unique, error, parts.iter().map(|part| part.len()).sum())?;
        let done = if parts.is_empty() {
            rustix::io::write(&self.0, &header)
        } else if let [part] = parts {
            rustix::io::writev(&self.0, &[IoSlice::new(&header), IoSlice::new(part)])
        } else {
            let mut all = Vec::with_capacity(parts.len() + 1);
            all.push(IoSlice::new(&header));
            all.extend(parts.iter().map(|part| IoSlice::new(part)));
            rustix::io::writev(&self.0, &all)
        };
        done.map(drop)
    }
}

/// The header of a reply or notification with a body of `len` bytes.
fn header(unique: u64, error: i32, len: usize) -> Result<[u8; OUT_HEADER], Errno> {
    let mut header = [0; OUT_HEADER];
    header[..4].copy_from_slice(&u32::try_from(OUT_HEADER + len).map_err(|_| Errno::INVAL)?.to_ne_bytes());
    header[4..8].copy_from_slice(&error.to_ne_bytes());
    header[8..].copy_from_slice(&unique.to_ne_bytes());
    Ok(header)
}

impl AsFd for Device {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
