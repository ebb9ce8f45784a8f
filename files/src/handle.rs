//! One open of a file.

use crate::file::{OpenFile, Use};
use crate::traffic::HandleTraffic;
use hfcache_base::{Error, InodeId, Kind, Result, versioned};
use serde::{Deserialize, Serialize};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

/// How a file is opened, as in open(2). Reading is always possible.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenMode {
    pub write: bool,
    /// A file that is only open for writing cannot be mapped.
    pub write_only: bool,
    /// All writes go to the end of the file.
    pub append: bool,
    /// Discard the content.
    pub truncate: bool,
    /// Reads do not update the access time.
    pub no_atime: bool,
    /// O_DIRECT: the kernel would read a local copy from the disk, past its page cache.
    pub direct: bool,
    /// Whether the file is opened through the second inode that the kernel has for it, see
    /// [`crate::Files::choose_inode`].
    pub twin: bool,
    /// Root has created the file with `O_EXCL` and `O_NOATIME`, as an import does. Its bytes then pass by the local
    /// disk, like those of [any draft](crate::WriteFlags::is_draft), and the handle fails if they are lost in a crash.
    pub draft: bool,
}

impl OpenMode {
    /// Backups read with `O_NOATIME`. That keeps no model from eviction, and makes no local copy.
    pub const fn is_use(self) -> bool {
        !self.no_atime || self.write || self.truncate
    }
}

/// A handle, for the next process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HandleRecord {
    /// The inode as the kernel knows it, so it may be a twin.
    pub(crate) ino: InodeId,
    pub(crate) uid: u32,
    pub(crate) write: bool,
    pub(crate) no_atime: bool,
    pub(crate) bypasses_cache: bool,
    pub(crate) needs_flush: bool,
    /// A lock was taken through it.
    pub(crate) locked: bool,
    /// The request that opened it.
    pub(crate) request: u64,
}

versioned!(5: HandleRecord);

/// Why a handle of an earlier process can only be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Failure {
    /// Changes of its file were lost.
    LostChanges,
    /// The handle may have lost a lock, or its file cannot be opened any more.
    NotContinued,
}

pub struct Handle {
    pub(crate) id: u64,
    pub(crate) file: Arc<OpenFile>,
    /// Who opened it, in ids of the cluster.
    pub(crate) uid: u32,
    pub(crate) write: bool,
    /// See [`OpenMode::draft`].
    pub(crate) is_draft: bool,
    pub(crate) bypasses_cache: bool,
    pub(crate) needs_flush: bool,
    pub(crate) failure: Option<Failure>,
    /// `None` if it does not belong to the kernel.
    pub(crate) kernel: Option<Use>,
    /// The read is already recorded in the access time, or must not be.
    pub(crate) read_noted: AtomicBool,
    /// A lock was taken through it.
    pub(crate) locked: AtomicBool,
    /// Looked up by the first read or write.
    pub(crate) traffic: OnceLock<HandleTraffic>,
}

impl Handle {
    /// Unique on this node and never reused, because handles own `flock` locks.
    pub fn id(&self) -> u64 {
        self.id
    }

    pub fn ino(&self) -> InodeId {
        self.file.ino
    }

    /// Fails if this handle can only be closed.
    pub fn check(&self) -> Result<()> {
        match self.failure {
            None => Ok(()),
            Some(Failure::NotContinued) => Err(Kind::BadHandle.into()),
            Some(Failure::LostChanges) => {
                let reason = format!("the last changes of {} were lost; open and write it again", self.ino());
                Err(Error::new(Kind::Io, reason))
            }
        }
    }

    /// Whether a front end must read and write past its page cache: appended bytes may land elsewhere than it
    /// assumes.
    pub fn bypasses_cache(&self) -> bool {
        self.bypasses_cache
    }

    /// The local copy that the kernel reads by itself through this handle. See
    /// [`FrontCache::share`](crate::FrontCache::share).
    pub fn copy(&self) -> Option<u32> {
        self.kernel.as_ref()?.copy
    }

    /// Whether [`Files::flush`](crate::Files::flush) must be called each time a descriptor is closed. If not,
    /// nothing is written through this handle, and locks taken through it last until the last descriptor is
    /// closed.
    pub fn needs_flush(&self) -> bool {
        self.needs_flush
    }
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "handle {} of {}", self.id, self.file.ino)
    }
}
