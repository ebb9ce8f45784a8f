use crate::SessionId;
use serde::{Deserialize, Serialize};

/// `flock` and `fcntl` locks ignore each other, as on Linux.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockKind {
    /// BSD lock of an open file description; always covers the whole file.
    Flock,
    /// POSIX record lock of a process.
    Posix,
}

/// A held or requested lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Lock {
    pub kind: LockKind,
    /// Unique on its node: for `flock` the handle of the open file, for `fcntl` the kernel's lock owner.
    pub owner: u64,
    pub exclusive: bool,
    pub start: u64,
    /// Last byte, inclusive; `u64::MAX` means the end of the file.
    pub end: u64,
    /// Returned by F_GETLK.
    pub pid: u32,
}

/// Result of a lock request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockReply {
    /// Held, and recorded in the replicated state.
    Granted,
    /// The session may decide all locks of this inode by itself until the delegation is recalled. The
    /// requested lock is held in the session's own table.
    Delegated,
    /// Held by someone else; the request was not queued.
    Conflict(LockHolder),
    /// Held by someone else; the request was queued. [`Change::LockGranted`](super::Change::LockGranted)
    /// follows.
    Queued(LockHolder),
    /// Another session's delegation is being recalled. Retry after
    /// [`Change::LocksReturned`](super::Change::LocksReturned). Only sent to requests that do not wait;
    /// others are queued.
    Recalling,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockHolder {
    pub session: SessionId,
    pub lock: Lock,
}
