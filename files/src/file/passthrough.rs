//! Passthrough: the kernel reads a file by itself, from the copy on this node. Then reads and mappings are as fast as on the disk
//! below.
//!
//! The kernel then has the copy open, and neither uses its page cache for this inode nor takes another copy, until all these
//! handles are closed. So this is only for files that nobody changes: blobs of the Hub cache, which are named after their content,
//! and files without write permission. While such a file is open, it is busy, like a running program on a local disk: opening it to
//! write fails. If another node changes it nevertheless, who has it open keeps the old content, and nobody else can open it here.

use super::OpenFile;
use crate::cache::front::Front;
use futures::FutureExt;
use hfcache_base::limits::SMALL_COPY_MAX;
use hfcache_base::meta::{Attr, Timestamp};
use hfcache_base::notes::Topic;
use hfcache_base::seam::LocalFile;
use hfcache_base::{InodeId, Kind, Result, versioned};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// How long an open waits for the check of a copy. If that takes longer, the node serves this handle.
const CHECK_PATIENCE: Duration = Duration::from_secs(5);
/// Most bytes that an open fetches to complete a copy.
const GAPS_MAX: u64 = 64 << 20;
/// The same for cells that an earlier reader has left to be written.
const WRITE_PATIENCE: Duration = Duration::from_millis(200);
/// The directory of a repository that has the content of its files.
const BLOBS: &[u8] = b"blobs";
const WRITABLE: u32 = 0o222;

/// How the kernel uses a file, as long as it has any handle.
#[derive(Default)]
pub(super) struct Usage {
    handles: usize,
    /// The copy that it reads. `None`: it uses its page cache.
    copy: Option<KernelCopy>,
    /// How the inode looked when it was last seen with the content of that copy.
    stamp: Option<Stamp>,
}

/// Size, mtime and ctime. Each change of the bytes changes these. Storing them in other chunks only changes the version.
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
pub(crate) struct CopyNote {
    pub(crate) ino: InodeId,
    pub(crate) version: u64,
}

versioned!(7: CopyNote);

/// Belongs to a handle of the kernel.
pub(crate) struct Use {
    file: Arc<OpenFile>,
    front: Front,
    /// The number of the copy that the kernel reads.
    pub(crate) copy: Option<u32>,
}

impl Use {
    /// Call this once, when the kernel has closed the handle. Not when this is dropped: the next process may continue with it.
    pub(crate) fn end(&self) {
        let mut usage = self.file.usage.lock();
        usage.handles -= 1;
        if usage.handles == 0
            && let Some(KernelCopy { number, .. }) = usage.copy.take()
        {
            if let Some(front) = self.front.get() {
                front.unshare(number);
            }
            self.file.env.notes.remove(Topic::Copy, &number.to_be_bytes());
        }
    }
}

impl OpenFile {
    /// For a new handle of the kernel. Fails with [`Kind::InUse`] if it could only be used in another way than the others. With
    /// `waits`, also if the kernel could have a copy once the others are closed.
    pub(crate) fn used(self: &Arc<Self>, front: &Front, writes: bool, waits: bool) -> Result<Use> {
        let mut usage = self.usage.lock();
        if usage.copy.is_some() {
            if writes || self.is_unsaved() || !self.copy_is_current(&mut usage) {
                return Err(Kind::InUse.into());
            }
        } else if !writes
            && (waits || usage.handles == 0)
            && self.is_constant()
            && let Some((version, copy)) = self.complete_copy()
        {
            if usage.handles > 0 {
                return Err(Kind::InUse.into());
            }
            usage.copy = self.share(front, version, copy.as_ref());
            usage.stamp = None;
            self.copy_is_current(&mut usage);
        }
        Ok(self.begin_use(&mut usage, front))
    }

    /// Call this before [`OpenFile::used`]. The kernel checks nothing, so a copy of an earlier process is checked as a whole, and
    /// damaged parts are fetched again. So are small gaps, which would keep the kernel from reading the rest.
    pub(crate) async fn prepare_copy(&self) {
        if !self.is_constant() {
            return;
        }
        let (committed, env) = (self.committed(), Arc::clone(&self.env));
        let _slow = env.within(WRITE_PATIENCE, committed.written().map(Ok)).await;
        let all = 0..committed.size();
        let is_worth_it = |copy: &Arc<dyn LocalFile>| {
            let missing: u64 = copy.missing(all.clone()).iter().map(|gap| gap.end - gap.start).sum();
            missing > 0 && (copy.was_whole() || missing <= GAPS_MAX.min(all.end / 100))
        };
        if committed.local(&env).is_some_and(is_worth_it) {
            let check = self.env.runtime.spawn(async move { committed.keep(&env, all).await });
            let _slow = self.env.within(CHECK_PATIENCE, check.map(Ok)).await;
        }
    }

    /// Whether the next open will use the copy, so that the pages of the mount would only take memory, and time to discard then.
    pub(crate) fn has_outgrown_pages(&self) -> bool {
        self.usage.lock().handles == 0 && self.is_constant() && self.complete_copy().is_some()
    }

    /// Call this after each change of the inode, so that a later one can be told apart from it.
    pub(crate) fn follow_copy(&self) {
        self.copy_is_current(&mut self.usage.lock());
    }

    /// Whether the kernel has a copy with the newest content. An open has waited until this node knows that. Whether the
    /// file is stale says nothing here: it only means that it may have changed.
    fn copy_is_current(&self, usage: &mut Usage) -> bool {
        let Some(copy) = &mut usage.copy else { return false };
        let Ok(attr) = self.env.meta.read_stale().attr(self.ino) else { return false };
        if attr.data_version != copy.version {
            if usage.stamp != Some(stamp_of(&attr)) {
                usage.stamp = None;
                return false;
            }
            copy.version = attr.data_version;
            self.note_copy(*copy);
        }
        usage.stamp = Some(stamp_of(&attr));
        true
    }

    fn begin_use(self: &Arc<Self>, usage: &mut Usage, front: &Front) -> Use {
        usage.handles += 1;
        let copy = usage.copy.map(|copy| copy.number);
        Use { file: Arc::clone(self), front: Arc::clone(front), copy }
    }

    /// For a handle of the last process, which has given the kernel this copy.
    pub(crate) fn used_before(self: &Arc<Self>, front: &Front, copy: Option<KernelCopy>) -> Use {
        let mut usage = self.usage.lock();
        if usage.handles == 0 {
            usage.copy = copy;
            self.copy_is_current(&mut usage);
        }
        self.begin_use(&mut usage, front)
    }

    /// Whether nobody is expected to change it.
    fn is_constant(&self) -> bool {
        if self.committed().size() <= SMALL_COPY_MAX {
            return false;
        }
        let view = self.env.meta.read_stale();
        let is_blob = || {
            let path = view.directory_of(self.ino).and_then(|dir| view.path(dir)).unwrap_or_default();
            path.rsplit(|byte| *byte == b'/').next() == Some(BLOBS)
        };
        view.attr(self.ino).is_ok_and(|attr| attr.mode & WRITABLE == 0) || is_blob()
    }

    /// The copy on this node with its version, if it has all bytes.
    fn complete_copy(&self) -> Option<(u64, Arc<dyn LocalFile>)> {
        let committed = {
            let state = self.state.lock();
            state.unsaved.is_none().then(|| Arc::clone(&state.committed))?
        };
        let copy = committed.local(&self.env)?;
        copy.missing(0..committed.size()).is_empty().then(|| (committed.version(), Arc::clone(copy)))
    }

    /// Gives the kernel a copy.
    fn share(&self, front: &Front, version: u64, copy: &dyn LocalFile) -> Option<KernelCopy> {
        let copy = KernelCopy { number: front.get()?.share(copy)?, version };
        self.note_copy(copy);
        Some(copy)
    }

    fn note_copy(&self, KernelCopy { number, version }: KernelCopy) {
        self.env.notes.put(Topic::Copy, &number.to_be_bytes(), &CopyNote { ino: self.ino, version });
    }
}
