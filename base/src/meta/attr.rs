use crate::InodeId;
use serde::{Deserialize, Serialize};

/// New entries of a directory with this mode bit inherit its group.
pub const SET_GID: u32 = 0o2000;

/// Nanoseconds since 1970-01-01 UTC. Covers the years 1677 to 2262.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Timestamp(pub i64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum FileKind {
    File,
    Directory,
    Symlink,
    Fifo,
    Socket,
    CharDevice,
    BlockDevice,
}

/// Whether the bytes of a file are in the cluster. On a directory, it is only a mark for the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Presence {
    Present = 0,
    /// The file's chunks cannot be read. The file keeps them, because a disk may come back.
    Lost = 1,
    Dropped = 2,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attr {
    pub ino: InodeId,
    pub kind: FileKind,
    /// Permission bits (`0o7777`).
    pub mode: u32,
    /// Number of names; 0 if open but unlinked.
    pub nlink: u32,
    pub uid: u32,
    pub gid: u32,
    /// The number of a device. Files and directories have their [`Presence`] here.
    pub rdev: u32,
    /// Bytes of a file or symlink target; for a directory, its number of entries.
    pub size: u64,
    /// Bytes stored in chunks or inline, without holes.
    pub allocated: u64,
    pub atime: Timestamp,
    pub mtime: Timestamp,
    pub ctime: Timestamp,
    /// Changes when the content changes or moves to other chunks. Cached pages and local copies are valid for
    /// one version. [`Attr::has_content_of`] tells whether the bytes are the same.
    pub data_version: u64,
}

/// `relatime` updates an atime that is older than this.
const ATIME_INTERVAL: i64 = 24 * 3_600 * 1_000_000_000;

impl Attr {
    pub const fn presence(&self) -> Presence {
        match (self.kind, self.rdev) {
            (FileKind::File | FileKind::Directory, 1) => Presence::Lost,
            (FileKind::File | FileKind::Directory, 2) => Presence::Dropped,
            _ => Presence::Present,
        }
    }

    /// Sets the presence of a file or directory. Must not be used for other kinds of inode.
    pub const fn set_presence(&mut self, presence: Presence) {
        self.rdev = presence as u32;
    }

    pub const fn is_absent(&self) -> bool {
        !matches!(self.presence(), Presence::Present)
    }

    /// Whether this file certainly has the bytes that it had with the `earlier` attributes. A write always
    /// sets ctime, but compression and recoding, which only move the bytes, leave it alone.
    pub fn has_content_of(&self, earlier: &Self) -> bool {
        let stamp = |attr: &Self| (attr.size, attr.mtime, attr.ctime);
        self.data_version == earlier.data_version || stamp(self) == stamp(earlier)
    }

    /// Whether a read at this time should update atime, by the rules of `relatime`: the first read after a
    /// change, then once a day.
    pub fn atime_due(&self, read: Timestamp) -> bool {
        read > self.atime
            && read > self.ctime
            && (self.atime <= self.mtime || self.atime <= self.ctime || self.atime_is_old(read))
    }

    pub fn atime_is_old(&self, read: Timestamp) -> bool {
        read.0.saturating_sub(self.atime.0) >= ATIME_INTERVAL
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirEntry {
    /// Any bytes except `/` and NUL.
    pub name: Vec<u8>,
    pub attr: Attr,
    /// Where to continue listing after this entry. Stable while the directory changes. Never 0, 1 or 2, which
    /// the mount uses for the start, `.` and `..`.
    pub cookie: u64,
}

/// A [`DirEntry`] whose attributes have not been read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirName {
    pub name: Vec<u8>,
    pub ino: InodeId,
    pub cookie: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetTime {
    /// UTIME_NOW: the proposer's clock.
    Now,
    To(Timestamp),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAttr {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    /// Truncates, or extends with a hole. Updates mtime and data_version if the size changes.
    pub size: Option<u64>,
    pub atime: Option<SetTime>,
    pub mtime: Option<SetTime>,
    /// Clear set-id bits (the kernel's FATTR_KILL_SUIDGID).
    pub kill_suid: bool,
}
