//! Passthrough: the kernel reads a file by itself, from the copy on this node. Then reads and mappings are as
//! fast as on the disk below.
//!
//! The kernel then has the copy open, and neither uses its page cache for this inode nor takes another copy,
//! until all these handles are closed. So this is only for files that nobody changes: blobs of the Hub cache,
//! which are named after their content, and files without write permission. While such a file is open, it is
//! busy, like a running program on a local disk: opening it to write fails. If another node changes it
//! nevertheless, who has it open keeps the old content, and nobody else can open it here.
//!
//! Nor does the kernel take a copy while a handle uses the page cache. Later opens then go to a second inode,
//! the *twin*.

use super::OpenFile;
use crate::cache::front::Front;
use crate::committed::Committed;
use crate::env::Env;
use futures::FutureExt;
use hfcache_base::handover::Topic;
use hfcache_base::limits::GIB;
use hfcache_base::meta::{Attr, Timestamp};
use hfcache_base::seam::LocalFile;
use hfcache_base::{Error, InodeId, Kind, Result, versioned};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// How long an open waits for the check of a copy. If that takes longer, the node serves this handle.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Most bytes that an open begins to check. More would miss that timeout, and may not fit into the page cache.
const CHECK_MAX: u64 = 16 * GIB;
/// Most bytes that an open fetches to complete a copy.
const GAPS_MAX: u64 = 64 << 20;
/// How long an open waits for cells that an earlier reader has left to be written.
const WRITE_TIMEOUT: Duration = Duration::from_millis(200);
const EXECUTABLE: u32 = 0o111;
/// Set in the number by which the kernel knows a twin, and in no other.
const TWIN: u64 = 1 << 63;

pub(crate) const fn twin_of(ino: InodeId) -> InodeId {
    InodeId(ino.0 | TWIN)
}

pub const fn is_twin(ino: InodeId) -> bool {
    ino.0 & TWIN != 0
}

/// The file that an inode of the kernel stands for.
pub const fn without_twin(ino: InodeId) -> InodeId {
    InodeId(ino.0 & !TWIN)
}

/// Which inode the kernel should open next.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum NextOpen {
    Same,
    /// The twin, once the copy is complete.
    TwinLater,
    Twin,
}

/// How the kernel uses a file.
#[derive(Default)]
struct Usage {
    first: KernelInode,
    twin: KernelInode,
    /// Whether there was a writer since the first inode got its handles. The twin would not show what is
    /// written.
    had_writer: bool,
}

impl Usage {
    const fn inode(&mut self, twin: bool) -> &mut KernelInode {
        if twin { &mut self.twin } else { &mut self.first }
    }
}

/// How the kernel uses an inode, as long as it has any handle.
#[derive(Default)]
struct KernelInode {
    handles: usize,
    /// The copy that it reads. `None`: it uses its page cache.
    copy: Option<KernelCopy>,
    /// The content of that copy, if this process has shared it. The file may have other chunks by now.
    content: Option<Arc<Committed>>,
    /// How the inode looked when it was last seen with the content of that copy.
    stamp: Option<Stamp>,
}

/// Size, mtime and ctime. Each change of the bytes changes these. Storing them in other chunks only changes
/// the version.
type Stamp = (u64, Timestamp, Timestamp);

const fn stamp_of(attr: &Attr) -> Stamp {
    (attr.size, attr.mtime, attr.ctime)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KernelCopy {
    pub(crate) number: u32,
    /// The version of the content.
    pub(crate) version: u64,
}

/// A copy that the kernel has open, for the next process. The key is its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CopyRecord {
    pub(crate) ino: InodeId,
    pub(crate) version: u64,
}

versioned!(7: CopyRecord);

/// Belongs to a handle of the kernel.
pub(crate) struct Use {
    file: Arc<OpenFile>,
    front: Front,
    twin: bool,
    /// The number of the copy that the kernel reads.
    pub(crate) copy: Option<u32>,
}

impl Use {
    pub(crate) fn ino(&self) -> InodeId {
        self.file.kernel.kernel_ino(self.twin)
    }

    /// Ends the use. Call this once, when the kernel has closed the handle. Dropping does not end it, because
    /// the next process may continue with it.
    pub(crate) fn end(&self) {
        let mut usage = self.file.kernel.usage.lock();
        usage.inode(self.twin).handles -= 1;
        usage.had_writer &= usage.first.handles > 0;
        let inode = usage.inode(self.twin);
        if inode.handles == 0
            && let Some(KernelCopy { number, .. }) = inode.copy.take()
        {
            inode.content = None;
            if let Some(front) = self.front.get() {
                front.unshare(number);
            }
            self.file.env.handover.remove(Topic::Copy, &number.to_be_bytes());
        }
    }
}

/// The two inodes by which the kernel knows a file, and the copies that it reads for them.
pub(crate) struct KernelInodes {
    env: Arc<Env>,
    ino: InodeId,
    usage: Mutex<Usage>,
}

impl KernelInodes {
    pub(super) fn new(env: &Arc<Env>, ino: InodeId) -> Self {
        Self { env: Arc::clone(env), ino, usage: Mutex::default() }
    }

    /// Checks whether the kernel's copies are current. Call this after each change of the inode, so that a
    /// later one can be told apart from it.
    pub(crate) fn follow_copy(&self) {
        let mut usage = self.usage.lock();
        for twin in [false, true] {
            self.copy_is_current(usage.inode(twin), twin);
        }
    }

    /// Whether a handle uses the copy with this number.
    pub(crate) fn is_read_from(&self, number: u32) -> bool {
        let usage = self.usage.lock();
        [usage.first.copy, usage.twin.copy].iter().flatten().any(|copy| copy.number == number)
    }

    /// Whether the kernel has a copy with the newest content. An open has waited until this node knows that.
    /// Whether the file is stale says nothing here: it only means that it may have changed.
    fn copy_is_current(&self, inode: &mut KernelInode, twin: bool) -> bool {
        let Some(copy) = &mut inode.copy else { return false };
        let Ok(attr) = self.env.meta.read_stale().attr(self.ino) else { return false };
        if attr.data_version != copy.version {
            if inode.stamp != Some(stamp_of(&attr)) {
                inode.stamp = None;
                return false;
            }
            copy.version = attr.data_version;
            self.record_copy(twin, *copy);
        }
        inode.stamp = Some(stamp_of(&attr));
        true
    }

    const fn kernel_ino(&self, twin: bool) -> InodeId {
        if twin { twin_of(self.ino) } else { self.ino }
    }

    /// Gives the kernel a copy.
    fn share(&self, front: &Front, twin: bool, version: u64, copy: &dyn LocalFile) -> Option<KernelCopy> {
        let copy = KernelCopy { number: front.get()?.share(copy)?, version };
        self.record_copy(twin, copy);
        Some(copy)
    }

    fn record_copy(&self, twin: bool, KernelCopy { number, version }: KernelCopy) {
        self.env.handover.put(
            Topic::Copy,
            &number.to_be_bytes(),
            &CopyRecord { ino: self.kernel_ino(twin), version },
        );
    }
}

impl OpenFile {
    /// Registers a new handle of the kernel. Fails with [`Kind::InUse`] if it could only be used in another
    /// way than the others. With `waits`, also if the kernel could have a copy once the others are closed.
    pub(crate) fn used(
        self: &Arc<Self>,
        front: &Front,
        twin: bool,
        writes: bool,
        waits: bool,
    ) -> Result<Use> {
        let mut usage = self.kernel.usage.lock();
        if writes && usage.twin.handles > 0 {
            return Err(Kind::InUse.into());
        }
        if twin && (writes || usage.had_writer) {
            usage.had_writer = usage.first.handles > 0;
            // The kernel looks the name up again, and gets the first inode.
            return Err(Kind::Stale.into());
        }
        let inode = usage.inode(twin);
        if inode.copy.is_some() {
            if writes || self.is_dirty() || !self.kernel.copy_is_current(inode, twin) {
                return Err(Kind::InUse.into());
            }
        } else if !writes
            && (waits || inode.handles == 0)
            && self.is_constant()
            && let Some((content, copy)) = self.complete_copy()
        {
            if inode.handles > 0 {
                return Err(Kind::InUse.into());
            }
            inode.copy = self.kernel.share(front, twin, content.version(), copy.as_ref());
            inode.content = inode.copy.and(Some(content));
            inode.stamp = None;
            self.kernel.copy_is_current(inode, twin);
        }
        Ok(self.begin_use(&mut usage, front, twin, writes))
    }

    pub(crate) fn next_open(&self) -> NextOpen {
        let usage = self.kernel.usage.lock();
        if usage.twin.copy.is_some() {
            return NextOpen::Twin;
        }
        let is_blocked = usage.first.handles > 0 && usage.first.copy.is_none() && !usage.had_writer;
        drop(usage);
        if !is_blocked || !self.is_constant() {
            return NextOpen::Same;
        }
        // In /proc, the old handles will look deleted. A running program could not find itself any more.
        let committed = self.committed();
        if committed.attr.mode & EXECUTABLE != 0 {
            NextOpen::Same
        } else if self.is_nearly_copied(&committed, committed.writing_bytes()) {
            NextOpen::Twin
        } else {
            NextOpen::TwinLater
        }
    }

    /// Whether it is worth an open's time to complete the copy, once `coming` more bytes are in it.
    fn is_nearly_copied(&self, committed: &Committed, coming: u64) -> bool {
        let tolerated = GAPS_MAX.min(committed.size() / 100) + coming;
        let copy = committed.local(&self.env);
        copy.is_some_and(|copy| copy.was_whole() || committed.missing_bytes(&self.env) <= tolerated)
    }

    /// Prepares the local copy for passthrough. Call this before [`OpenFile::used`]. The kernel checks
    /// nothing, so all unchecked parts of the copy are checked now, and damaged ones are fetched again. So
    /// are small gaps, which would keep the kernel from reading the rest.
    pub(crate) async fn prepare_passthrough(&self, twin: bool, is_direct: bool) -> Result<()> {
        let (is_shared, content) = {
            let mut usage = self.kernel.usage.lock();
            let inode = usage.inode(twin);
            (inode.copy.is_some(), inode.content.clone())
        };
        let committed = content.unwrap_or_else(|| self.committed());
        let can_share = (is_shared || self.is_constant()) && self.wait_for_copy(&committed).await;
        committed.distrust_uncached(&self.env).await;
        if !can_share {
            return Ok(());
        }
        if is_direct {
            committed.check_disk(&self.env).await;
        }
        let missing = committed.missing_bytes(&self.env);
        if missing == 0 || missing > CHECK_MAX && !is_shared {
            return Ok(());
        }
        let env = Arc::clone(&self.env);
        let check = self.env.runtime.spawn(async move { committed.keep(&env, 0..committed.size()).await });
        if is_shared {
            // The kernel gives this copy to every further handle, so the node cannot serve this one instead.
            let checked = check.await.unwrap_or_else(|_| Err(Kind::Canceled.into()));
            return checked.map_err(|e| Error::new(Kind::Io, "repair the local copy").with_source(e));
        }
        let _slow = self.env.within(CHECK_TIMEOUT, check.map(Ok)).await;
        Ok(())
    }

    /// Waits a moment for cells on their way to the disk. Returns whether the copy is nearly complete then.
    async fn wait_for_copy(&self, committed: &Committed) -> bool {
        if !self.is_nearly_copied(committed, committed.writing_bytes()) {
            return false;
        }
        let _slow = self.env.within(WRITE_TIMEOUT, committed.written().map(Ok)).await;
        self.is_nearly_copied(committed, 0)
    }

    /// Whether the next open will use the copy, so that the pages of the mount would only take memory, and
    /// time to discard then.
    pub(crate) fn has_outgrown_pages(&self) -> bool {
        self.kernel.usage.lock().first.handles == 0 && self.is_constant() && self.complete_copy().is_some()
    }

    fn begin_use(self: &Arc<Self>, usage: &mut Usage, front: &Front, twin: bool, writes: bool) -> Use {
        usage.had_writer |= writes;
        let inode = usage.inode(twin);
        inode.handles += 1;
        let copy = inode.copy.map(|copy| copy.number);
        Use { file: Arc::clone(self), front: Arc::clone(front), twin, copy }
    }

    /// Registers a handle of the last process, which has given the kernel this copy.
    pub(crate) fn used_before(
        self: &Arc<Self>,
        front: &Front,
        twin: bool,
        writes: bool,
        copy: Option<KernelCopy>,
    ) -> Use {
        let mut usage = self.kernel.usage.lock();
        let inode = usage.inode(twin);
        if inode.handles == 0 {
            inode.copy = copy;
            self.kernel.copy_is_current(inode, twin);
        }
        self.begin_use(&mut usage, front, twin, writes)
    }

    fn is_constant(&self) -> bool {
        self.committed().is_constant(&self.env)
    }

    /// The content and its copy on this node, if it has all bytes.
    fn complete_copy(&self) -> Option<(Arc<Committed>, Arc<dyn LocalFile>)> {
        let committed = {
            let state = self.state.lock();
            if state.dirty.is_some() {
                return None;
            }
            Arc::clone(&state.committed)
        };
        let copy = Arc::clone(committed.local(&self.env)?);
        if !copy.missing(0..committed.size()).is_empty() {
            return None;
        }
        Some((committed, copy))
    }
}
