//! Notifications that invalidate the kernel's caches.
//!
//! What the kernel does with each, according to its source and measurements on Linux 6.18:
//! - *attributes*: sets a flag on the inode. It may only block on an eviction of that very inode, and then
//!   only for WRITEs of pages dirtied through `mmap`. So a WRITE must never wait for the thread that sends
//!   notifications.
//! - *pages*: locks each page, so it waits for READs in flight on it.
//! - *size*: there is no notification for it, but an attempt to store a byte past the end extends the file.
//!   It waits for a READ or WRITE of the page it is in.
//! - *names*: takes the directory's lock, so it waits for every request in flight there: lookups, listings,
//!   and changes of the directory or its attributes. A name that is gone is removed, along with anything
//!   mounted on it, so a late reply about it does no harm. A doubtful name is looked up on its next use; if
//!   it still refers to the same inode, its users are not affected.
//!
//! Linux 6.16 also has an epoch counter per mount, which invalidates all names at once and never blocks. It
//! is not used: it removes whatever is mounted below the mount, breaks an overlayfs above it, makes `getcwd`
//! fail for a moment, and shows open files as deleted (docs/adr/0008-names-one-by-one.md).

use super::abi::{SmallReply, flag, notice};
use super::device::Device;
use super::features::Features;
use super::init::Negotiated;
use super::relay::Relay;
use hfcache_base::InodeId;
use hfcache_base::seam::LocalFile;
use hfcache_files::FrontCache;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tracing::{debug, info, warn};

/// The offset that only invalidates attributes, which never waits.
const ATTRIBUTES: i64 = -1;
/// Pages at the start of a file, where databases keep their roots (LMDB has two).
const HEAD_PAGES: usize = 2;

pub(super) struct Notifier {
    device: Arc<Device>,
    /// Sends the notifications that may wait.
    relay: Relay,
    names: bool,
    direct: bool,
    /// The kernel can read local copies by itself.
    passthrough: AtomicBool,
}

impl Notifier {
    /// The device must have completed the INIT handshake.
    pub(super) fn new(device: Arc<Device>, negotiated: Negotiated) -> Self {
        let Features { expires_names: names, direct_writes: direct, passthrough, .. } = negotiated.into();
        let passthrough = AtomicBool::new(passthrough);
        Self { device, relay: Relay::default(), names, direct, passthrough }
    }

    /// Uses these sockets to the process that calls [`super::relay::serve`].
    pub(super) fn relay_through(&self, sockets: Vec<OwnedFd>) {
        self.relay.connect(sockets);
    }

    /// Sends a notification that may wait.
    fn notice(&self, code: i32, body: &[u8]) -> Result<(), Errno> {
        self.relay.notice(code, body).unwrap_or_else(|| self.device.notice(code, body))
    }

    /// Invalidates all pages from this offset on.
    fn inval_inode(&self, ino: InodeId, offset: i64) {
        self.inval_range(ino, offset, 0);
    }

    /// A length of 0 means everything from the offset on.
    fn inval_range(&self, ino: InodeId, offset: i64, len: u64) {
        let mut out = SmallReply::default();
        out.u64(ino.0);
        out.u64(offset as u64);
        out.u64(len);
        let told = if offset == ATTRIBUTES {
            self.device.notice(notice::INVAL_INODE, out.as_slice())
        } else {
            self.notice(notice::INVAL_INODE, out.as_slice())
        };
        match told {
            // The inode is not cached, or the mount is gone.
            Ok(()) | Err(Errno::NOENT | Errno::NODEV | Errno::NOTCONN | Errno::PERM) => {}
            Err(error) => debug!(%ino, %error, "invalidate inode"),
        }
    }

    fn inval_entry(&self, dir: InodeId, name: &[u8], flags: u32) {
        let mut out = SmallReply::default();
        out.u64(dir.0);
        out.u32(u32::try_from(name.len()).unwrap_or(0));
        out.u32(flags);
        let body = [out.as_slice(), name, &[0]].concat();
        match self.notice(notice::INVAL_ENTRY, &body) {
            // The name or directory is not cached, or the mount is gone.
            Ok(()) | Err(Errno::NOENT | Errno::NOTDIR | Errno::NODEV | Errno::NOTCONN | Errno::PERM) => {}
            Err(error) => warn!(%dir, %error, "invalidate name"),
        }
    }
}

/// The kernel opens a copy with the flags of the program, and fails with EIO if they are refused.
fn accepts_direct_io(file: BorrowedFd<'_>) -> bool {
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let opened = rustix::fs::open(path, OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty());
    !matches!(opened, Err(Errno::INVAL))
}

impl FrontCache for Notifier {
    fn attr_changed(&self, ino: InodeId) {
        self.inval_inode(ino, ATTRIBUTES);
    }

    fn data_changed(&self, ino: InodeId) {
        // Drop the head last: it points to later pages, and a reader of a mapping must not find a new head
        // with old pages.
        self.inval_inode(ino, (HEAD_PAGES * rustix::param::page_size()) as i64);
        self.inval_inode(ino, 0);
    }

    fn page_changed(&self, ino: InodeId, offset: u64) {
        self.inval_range(ino, i64::try_from(offset).unwrap_or(i64::MAX), 1);
    }

    fn grown(&self, ino: InodeId, from: u64, size: u64) {
        let from = i64::try_from(from).unwrap_or(i64::MAX);
        self.inval_inode(ino, from);
        match self.relay.extend(ino, size).unwrap_or_else(|| self.device.extend(ino, size)) {
            Ok(()) | Err(Errno::NOENT | Errno::NODEV | Errno::NOTCONN | Errno::PERM) => {}
            Err(error) => warn!(%ino, %error, "report a new file size to the kernel"),
        }
        // If this came late, the kernel may have read that page already.
        self.inval_inode(ino, from);
    }

    fn name_gone(&self, dir: InodeId, name: &[u8]) {
        self.inval_entry(dir, name, 0);
    }

    fn expire_name(&self, dir: InodeId, name: &[u8]) {
        self.inval_entry(dir, name, flag::EXPIRE_ONLY);
    }

    fn keeps_names(&self) -> bool {
        self.names
    }

    fn is_coherent_with_direct_writes(&self) -> bool {
        self.direct
    }

    fn can_share(&self) -> bool {
        self.passthrough.load(Ordering::Relaxed)
    }

    fn share(&self, copy: &dyn LocalFile) -> Option<u32> {
        if !self.can_share() {
            return None;
        }
        match self.device.share(copy.as_fd().filter(|file| accepts_direct_io(*file))?) {
            Ok(number) => Some(number),
            // The mount is gone, or there are too many open files.
            Err(Errno::NODEV | Errno::MFILE | Errno::NFILE | Errno::NOMEM) => None,
            Err(error) => {
                info!(%error, "the kernel cannot read local copies by itself; using the page cache");
                self.passthrough.store(false, Ordering::Relaxed);
                None
            }
        }
    }

    fn unshare(&self, number: u32) {
        if let Err(error) = self.device.unshare(number) {
            debug!(number, %error, "take back a local copy");
        }
    }
}
