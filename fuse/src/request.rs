//! What the kernel asks, and the replies. This is the only list of all requests: they are plain values, which
//! each layer may look at, change and pass on.

use bytes::Bytes;
use hfcache_base::meta::{Lock, NewNode, RenameMode, SetAttr, XattrMode};
use hfcache_base::{InodeId, Result};
use hfcache_files::{Caller, Data, Entry, FrontCache, Row, StatFs, WriteFlags};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use strum::IntoStaticStr;

/// Added to the flags of [`Call::Open`] by [`crate::Twins`]. The kernel never passes this one on.
pub(crate) const OPEN_TWIN: u32 = libc::O_NOCTTY as u32;

#[derive(Clone, Debug)]
pub struct Request {
    pub caller: Caller,
    /// The thread that asks; 0 if it is unknown.
    pub pid: u32,
    /// The inode concerned. For names, the directory.
    pub ino: InodeId,
    pub call: Call,
}

/// `handle` is from [`Opened::handle`], `flags` are open(2)'s, and the umask is not applied to `mode` yet.
#[derive(Clone, Debug, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Call {
    Lookup {
        name: Vec<u8>,
    },
    Getattr,
    /// `handle`: the caller has the file open, as for ftruncate(2).
    Setattr {
        set: SetAttr,
        handle: Option<u64>,
    },
    Readlink,
    /// access(2). Only asked if the kernel does not check permissions itself.
    Access {
        want: u32,
    },
    /// mkdir, symlink and mknod.
    Make {
        name: Vec<u8>,
        node: NewNode,
        mode: u32,
    },
    Link {
        target: InodeId,
        name: Vec<u8>,
    },
    Unlink {
        name: Vec<u8>,
    },
    Rmdir {
        name: Vec<u8>,
    },
    Rename {
        name: Vec<u8>,
        new_parent: InodeId,
        new_name: Vec<u8>,
        mode: RenameMode,
    },
    Open {
        flags: u32,
    },
    Create {
        name: Vec<u8>,
        mode: u32,
        flags: u32,
    },
    /// Creates and opens a file without a name.
    Tmpfile {
        mode: u32,
        flags: u32,
    },
    Read {
        handle: u64,
        offset: u64,
        size: u32,
    },
    /// `cached`: the bytes come from the page cache (mmap), so the caller is not the writer.
    Write {
        handle: u64,
        offset: u64,
        data: Bytes,
        flags: WriteFlags,
        cached: bool,
    },
    /// A descriptor is closed.
    Flush {
        handle: u64,
        lock_owner: u64,
    },
    Fsync {
        handle: u64,
    },
    /// `fsync` of a directory, or `syncfs`.
    Fsyncdir,
    /// The last descriptor is closed. `flocked`: there may be a `flock` to release.
    Release {
        handle: u64,
        flocked: bool,
    },
    /// `mode` is fallocate(2)'s.
    Fallocate {
        handle: u64,
        offset: u64,
        len: u64,
        mode: u32,
    },
    /// SEEK_DATA, else SEEK_HOLE.
    Seek {
        handle: u64,
        offset: u64,
        data: bool,
    },
    /// `wide`: the reply has 64 bits.
    Copy {
        handle: u64,
        offset: u64,
        to: Place,
        len: u64,
        wide: bool,
    },
    Opendir {
        flags: u32,
    },
    /// Lists from a cookie (0: the start). With `plus` the kernel also caches attributes. Entries that do not
    /// fit into `size` bytes are dropped, so the kernel's lookup counts are never exact. Nothing may depend
    /// on them: inode numbers are stable.
    Readdir {
        handle: u64,
        cookie: u64,
        size: u32,
        plus: bool,
    },
    Releasedir,
    Statfs,
    /// `size`: size of the caller's buffer; 0 asks for the length.
    Getxattr {
        name: Vec<u8>,
        size: u32,
    },
    /// `size` as for `Getxattr`.
    Listxattr {
        size: u32,
    },
    /// `mode: None`: it must and must not exist, which can never succeed.
    Setxattr {
        name: Vec<u8>,
        value: Vec<u8>,
        mode: Option<XattrMode>,
        kill_sgid: bool,
    },
    Removexattr {
        name: Vec<u8>,
    },
    /// F_GETLK.
    TestLock {
        lock: Lock,
    },
    /// `wait` for F_SETLKW and a blocking flock.
    Lock {
        handle: u64,
        lock: Lock,
        wait: bool,
    },
    Unlock {
        lock: Lock,
    },
}

/// A position in an open file.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    pub ino: InodeId,
    pub handle: u64,
    pub offset: u64,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Opened {
    /// Identifies the open file in all calls on it.
    pub handle: u64,
    /// Pages that the kernel has cached since an earlier open are still valid.
    pub keep_cache: bool,
    /// Bypass the page cache.
    pub direct_io: bool,
    /// Closing needs no [`Call::Flush`].
    pub no_flush: bool,
    /// The kernel reads this copy by itself. See [`FrontCache::share`].
    pub copy: Option<u32>,
}

pub enum Reply {
    Done,
    /// The reply to calls that look up or create a name.
    Entry(Entry),
    /// The reply to `Getattr` and `Setattr`.
    Attr(Entry),
    Opened(Opened),
    Created(Entry, Opened),
    Data(Data),
    Written(u32),
    /// The target of a link or the value of an attribute.
    Value(Vec<u8>),
    /// Names of attributes.
    Names(Vec<Vec<u8>>),
    Rows(Vec<Row>),
    Statfs(StatFs),
    Offset(u64),
    Copied(u64),
    Lock(Option<Lock>),
}

impl Call {
    /// The name of the call in spans and metrics.
    pub fn name(&self) -> &'static str {
        self.into()
    }

    /// Whether a second execution would do something else than the first.
    pub const fn takes_effect_once(&self) -> bool {
        match self {
            Self::Make { .. }
            | Self::Link { .. }
            | Self::Unlink { .. }
            | Self::Rmdir { .. }
            | Self::Rename { .. }
            | Self::Create { .. } => true,
            Self::Write { flags, .. } => flags.append,
            _ => false,
        }
    }

    /// Whether it changes nothing, and so can be repeated.
    pub const fn only_reads(&self) -> bool {
        match self {
            Self::Open { flags } => *flags & (libc::O_ACCMODE | libc::O_TRUNC) as u32 == 0,
            Self::Lookup { .. }
            | Self::Getattr
            | Self::Readlink
            | Self::Access { .. }
            | Self::Read { .. }
            | Self::Seek { .. }
            | Self::Opendir { .. }
            | Self::Readdir { .. }
            | Self::Statfs
            | Self::Getxattr { .. }
            | Self::Listxattr { .. } => true,
            _ => false,
        }
    }

    /// Whether the reply has names of the request's directory.
    pub const fn returns_names(&self) -> bool {
        matches!(
            self,
            Self::Lookup { .. }
                | Self::Make { .. }
                | Self::Link { .. }
                | Self::Create { .. }
                | Self::Tmpfile { .. }
                | Self::Readdir { .. }
        )
    }

    /// What rate limits count; `None` for requests that release something and so must not wait.
    pub const fn work(&self) -> Option<Work> {
        match self {
            Self::Read { size, .. } => Some(Work::Read(*size as u64)),
            Self::Write { data, .. } => Some(Work::Write(data.len() as u64)),
            Self::Flush { .. }
            | Self::Fsync { .. }
            | Self::Fsyncdir
            | Self::Release { .. }
            | Self::Releasedir
            | Self::Unlock { .. } => None,
            _ => Some(Work::Other),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    Never,
    AnySignal,
    /// SIGINT, or a signal that ends the program.
    EndOf {
        thread: u32,
    },
    /// The same, but only once the kernel has interrupted the request. It never does so for read-ahead, which
    /// other programs may be waiting for.
    EndOfWaiting {
        thread: u32,
    },
}

impl Request {
    /// Which signals end the request early. Most requests finish, because they change something or are short.
    pub fn interruption(&self) -> Interruption {
        match self.call {
            Call::Lock { .. } => Interruption::AnySignal,
            // A program that is only paused must not get an error, least of all in a page fault.
            Call::Read { .. } => Interruption::EndOfWaiting { thread: self.pid },
            // These may wait for a download.
            Call::Getattr | Call::Open { .. } if self.call.only_reads() => {
                Interruption::EndOf { thread: self.pid }
            }
            _ => Interruption::Never,
        }
    }

    /// Directories that the kernel may keep locked during this request, as far as known.
    pub fn directories(&self) -> impl Iterator<Item = InodeId> {
        let other = if let Call::Rename { new_parent, .. } = self.call { Some(new_parent) } else { None };
        let first = matches!(self.call.work(), Some(Work::Other)).then_some(self.ino);
        first.into_iter().chain(other)
    }
}

/// What a request counts as for rate limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// A read of this many bytes.
    Read(u64),
    /// A write of this many bytes.
    Write(u64),
    Other,
}

/// Delays requests before they are served.
pub trait Gate: Send + Sync + 'static {
    /// How long this request has to wait. Called once for each, in order of arrival.
    fn wait(&self, caller: Caller, work: Work) -> Duration;
}

/// Dropping it gives up the request, which may still take effect.
pub type Answer = Pin<Box<dyn Future<Output = Result<Reply>> + Send>>;

/// Serves requests. The start of each one, up to the first `await` that has to wait, runs on a thread that
/// serves the kernel, and may only block on local disks.
pub trait FileSystem: Send + Sync + 'static {
    fn mounted(&self, cache: Arc<dyn FrontCache>);
    fn serve(&self, request: Request) -> Answer;
    /// The request with this number was answered, see [`Caller::request`]. Only called if
    /// [`Call::takes_effect_once`].
    fn answered(&self, request: u64);
    /// A request that uses this directory is being delayed by a [`Gate`]. The kernel may keep it locked
    /// meanwhile.
    fn delayed(&self, dir: InodeId);
    /// Whether the answer would come from the last known state, because there is no majority.
    fn is_served_in_outage(&self, _request: &Request) -> bool {
        false
    }
    /// The mount is gone: no more requests will follow.
    fn unmounted(&self);
}
