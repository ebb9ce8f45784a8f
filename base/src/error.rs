//! One error type for all crates, and the mapping from its kind to an errno.
//!
//! Context is a verb and its object (`"read shard"`), never "could not …". Errors are logged once, where they
//! are handled.

use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fmt;

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// What went wrong, as far as callers need to know. Part of Raft replies and the wire protocol: only append
/// variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Kind {
    NotFound,
    Exists,
    NotDirectory,
    IsDirectory,
    NotEmpty,
    /// Only the owner or root may do this.
    NotPermitted,
    /// Denied by the permission bits.
    AccessDenied,
    Invalid,
    /// A name is longer than [`crate::limits::NAME_MAX`].
    NameTooLong,
    TooManyLinks,
    /// Too few disks have space left.
    NoSpace,
    Quota,
    /// A file would be larger than [`crate::limits::FILE_SIZE_MAX`].
    TooLarge,
    /// A loop of symbolic links or directories.
    Loop,
    WouldBlock,
    /// Interrupted by a signal while waiting.
    Interrupted,
    Deadlock,
    /// The handle is not open, or not open for this operation.
    BadHandle,
    Busy,
    /// The mount or node is read-only.
    ReadOnly,
    NotSupported,
    /// No such attribute, or no data after this offset.
    NoData,
    /// The inode no longer exists.
    Stale,
    /// The result does not fit the caller's buffer.
    Range,
    TimedOut,
    /// No quorum, no leader, or too few reachable shard holders.
    Unavailable,
    /// This node lost its session and must not serve possibly stale data.
    Fenced,
    NotLeader,
    /// Checksum mismatch or damaged file.
    Corrupt,
    Io,
    /// A missing, wrong, expired or revoked credential.
    Unauthorized,
    /// A message that violates the protocol or a limit.
    Protocol,
    /// The caller gave up.
    Canceled,
    /// A broken invariant.
    Internal,
    /// Unsupported version of a format or protocol.
    Version,
    /// Not a device, or not possible on this type of file.
    NoDevice,
    /// Rename across file systems.
    CrossDevice,
    /// A value is longer than [`crate::limits::XATTR_VALUE_MAX`].
    ValueTooLong,
    /// The content changed since the commit was prepared: read it again and retry.
    Changed,
    /// Another session decides about this directory. It has to be recalled first.
    Delegated,
    /// Programs have it open as a file that nobody changes.
    InUse,
    /// A light member has not fetched this part of the state. It says nothing about whether something exists.
    Uncached,
}

impl Kind {
    pub const fn errno(self) -> i32 {
        match self {
            Self::NotFound => libc::ENOENT,
            Self::Exists => libc::EEXIST,
            Self::NotDirectory => libc::ENOTDIR,
            Self::IsDirectory => libc::EISDIR,
            Self::NotEmpty => libc::ENOTEMPTY,
            Self::NotPermitted => libc::EPERM,
            Self::AccessDenied | Self::Unauthorized => libc::EACCES,
            Self::Invalid => libc::EINVAL,
            Self::NameTooLong => libc::ENAMETOOLONG,
            Self::TooManyLinks => libc::EMLINK,
            Self::NoSpace => libc::ENOSPC,
            Self::Quota => libc::EDQUOT,
            Self::TooLarge => libc::EFBIG,
            Self::Loop => libc::ELOOP,
            Self::WouldBlock => libc::EAGAIN,
            Self::Interrupted => libc::EINTR,
            Self::Deadlock => libc::EDEADLK,
            Self::BadHandle => libc::EBADF,
            Self::Busy => libc::EBUSY,
            Self::InUse => libc::ETXTBSY,
            Self::ReadOnly => libc::EROFS,
            Self::NotSupported => libc::EOPNOTSUPP,
            Self::NoData => libc::ENODATA,
            Self::Stale => libc::ESTALE,
            Self::Range => libc::ERANGE,
            Self::NoDevice => libc::ENXIO,
            Self::CrossDevice => libc::EXDEV,
            Self::ValueTooLong => libc::E2BIG,
            Self::TimedOut
            | Self::Unavailable
            | Self::Fenced
            | Self::NotLeader
            | Self::Corrupt
            | Self::Io
            | Self::Protocol
            | Self::Canceled
            | Self::Changed
            | Self::Delegated
            | Self::Uncached
            | Self::Internal
            | Self::Version => libc::EIO,
        }
    }

    /// Whether a retry, maybe at another node, may succeed.
    pub const fn is_transient(self) -> bool {
        matches!(self, Self::TimedOut | Self::Unavailable | Self::NotLeader | Self::Canceled)
    }

    /// Whether there is no space now, which may change.
    pub const fn is_full(self) -> bool {
        matches!(self, Self::NoSpace | Self::Quota)
    }

    /// Whether an operation that failed with this may have taken effect, or may still do so.
    pub const fn leaves_outcome_unknown(self) -> bool {
        self.is_transient() || matches!(self, Self::Fenced)
    }
}

/// A kind, a message and the context, innermost first.
pub struct Error {
    kind: Kind,
    message: Cow<'static, str>,
    context: Vec<String>,
    source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

impl Error {
    pub fn new(kind: Kind, message: impl Into<Cow<'static, str>>) -> Self {
        Self { kind, message: message.into(), context: Vec::new(), source: None }
    }

    /// Wraps an OS error. Errnos that callers act on (ENOSPC, ENOENT, EEXIST …) keep their meaning.
    pub fn io(source: std::io::Error) -> Self {
        let kind = match source.raw_os_error() {
            Some(libc::ENOSPC) => Kind::NoSpace,
            Some(libc::EDQUOT) => Kind::Quota,
            Some(libc::ENOENT) => Kind::NotFound,
            Some(libc::EEXIST) => Kind::Exists,
            Some(libc::EACCES) => Kind::AccessDenied,
            Some(libc::EPERM) => Kind::NotPermitted,
            Some(libc::EFBIG) => Kind::TooLarge,
            _ if source.kind() == std::io::ErrorKind::TimedOut => Kind::TimedOut,
            _ => Kind::Io,
        };
        Self { kind, message: Cow::Borrowed(""), context: Vec::new(), source: Some(Box::new(source)) }
    }

    #[must_use]
    pub fn with_source(mut self, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        self.source = Some(source.into());
        self
    }

    /// Adds what was being done: a verb and its object.
    #[must_use]
    pub fn context(mut self, doing: impl Into<String>) -> Self {
        self.context.push(doing.into());
        self
    }

    pub fn kind(&self) -> Kind {
        self.kind
    }

    pub fn errno(&self) -> i32 {
        self.kind.errno()
    }

    /// The errno of the system call that has failed, if that is the direct cause.
    pub fn raw_os_error(&self) -> Option<i32> {
        self.source.as_ref()?.downcast_ref::<std::io::Error>()?.raw_os_error()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for doing in self.context.iter().rev() {
            write!(f, "{doing}: ")?;
        }
        match (&self.source, self.message.is_empty()) {
            (Some(source), true) => write!(f, "{source}"),
            (Some(source), false) => write!(f, "{}: {source}", self.message),
            (None, true) => write!(f, "{:?}", self.kind),
            (None, false) => write!(f, "{}", self.message),
        }
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{:?}] {self}", self.kind)
    }
}

impl std::error::Error for Error {
    /// Skips the direct cause. The message contains it already, so a printed chain would have it twice.
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.source.as_ref()?.source()
    }
}

impl From<Kind> for Error {
    fn from(kind: Kind) -> Self {
        Self::new(kind, "")
    }
}

impl From<std::io::Error> for Error {
    fn from(source: std::io::Error) -> Self {
        Self::io(source)
    }
}

pub trait Context<T> {
    /// Adds what was being done if this is an error.
    fn doing(self, what: impl FnOnce() -> String) -> Result<T>;
}

impl<T, E: Into<Error>> Context<T> for std::result::Result<T, E> {
    fn doing(self, what: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|e| e.into().context(what()))
    }
}
