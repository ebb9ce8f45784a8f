//! Decodes what the kernel sends. Pure: any input is either valid or [`Malformed`].

use super::abi::{IN_HEADER, Malformed, OFFSET_MAX, Reader, cap, fattr, flag, join_time, op};
use crate::request::{Call, Place, Request};
use bytes::Bytes;
use hfcache_base::InodeId;
use hfcache_base::limits::{FUSE_IO_MAX, XATTR_NAME_MAX, XATTR_VALUE_MAX};
use hfcache_base::meta::{FileKind, Lock, LockKind, NewNode, RenameMode, SetAttr, SetTime, XattrMode};
use hfcache_files::{Caller, WriteFlags};

/// The header of every message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub opcode: u32,
    /// The kernel's request number.
    pub unique: u64,
    pub ino: InodeId,
    pub uid: u32,
    pub gid: u32,
    /// The calling thread.
    pub(super) pid: u32,
}

impl Header {
    /// A number that stays the same if the kernel repeats the request to another process.
    const fn request(&self) -> u64 {
        self.unique & !flag::RESENT
    }
}

/// The kernel's offer in INIT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InitIn {
    pub major: u32,
    pub minor: u32,
    pub max_readahead: u32,
    pub flags: u64,
}

#[derive(Debug)]
pub enum Message {
    Request(Request),
    Init(InitIn),
    Interrupt {
        unique: u64,
    },
    /// Succeeds without doing anything.
    Nothing,
    /// Ignored, without a reply.
    Ignored,
    /// Fails with this errno.
    Refused(i32),
}

/// Why a request is not served.
enum DecodeError {
    Malformed,
    /// The request is refused with this errno.
    Refused(i32),
}

impl From<Malformed> for DecodeError {
    fn from(_: Malformed) -> Self {
        Self::Malformed
    }
}

use DecodeError::Refused;

/// Splits the header off a complete message. [`Malformed`] if it is too short or states another length.
pub fn header(bytes: &[u8]) -> Result<(Header, Reader<'_>), Malformed> {
    let mut reader = Reader::new(bytes);
    let len = reader.u32()?;
    let opcode = reader.u32()?;
    let unique = reader.u64()?;
    let ino = InodeId(reader.u64()?);
    let uid = reader.u32()?;
    let gid = reader.u32()?;
    let pid = reader.u32()?;
    // Length of extensions: always 0, because none were negotiated.
    reader.u32()?;
    if usize::try_from(len) != Ok(bytes.len()) || bytes.len() < IN_HEADER {
        return Err(Malformed);
    }
    Ok((Header { pid, opcode, unique, ino, uid, gid }, reader))
}

/// Decodes what follows the header. `negotiated`: the negotiated capabilities. Written data is not copied: it
/// refers to `whole`, the message.
pub fn decode(
    header: &Header,
    mut body: Reader<'_>,
    whole: &Bytes,
    negotiated: u64,
) -> Result<Message, Malformed> {
    let body = &mut body;
    Ok(match header.opcode {
        op::INIT => Message::Init(init(body)?),
        op::INTERRUPT => Message::Interrupt { unique: body.u64()? },
        op::DESTROY => Message::Nothing,
        // Inode numbers are stable, so there is nothing to forget.
        op::FORGET | op::BATCH_FORGET | op::NOTIFY_REPLY => Message::Ignored,
        _ => {
            let Header { uid, gid, .. } = *header;
            let mut caller = Caller { uid, gid, umask: 0, request: header.request() };
            match call(header, body, whole, negotiated, &mut caller) {
                Ok(call) => Message::Request(Request { caller, pid: header.pid, ino: header.ino, call }),
                Err(Refused(errno)) => Message::Refused(errno),
                Err(DecodeError::Malformed) => return Err(Malformed),
            }
        }
    })
}

fn call(
    header: &Header,
    body: &mut Reader<'_>,
    whole: &Bytes,
    negotiated: u64,
    caller: &mut Caller,
) -> Result<Call, DecodeError> {
    let mut umask = |body: &mut Reader<'_>| -> Result<(), Malformed> {
        caller.umask = body.u32()? & 0o777;
        Ok(())
    };
    Ok(match header.opcode {
        op::LOOKUP => Call::Lookup { name: name(body)? },
        op::GETATTR => Call::Getattr,
        op::SETATTR => setattr(body)?,
        op::READLINK => Call::Readlink,
        op::ACCESS => Call::Access { want: body.u32()? },
        op::SYMLINK => {
            let name = name(body)?;
            Call::Make { name, node: NewNode::Symlink(body.text()?.to_vec()), mode: 0o777 }
        }
        op::MKNOD => {
            let mode = body.u32()?;
            let rdev = body.u32()?;
            umask(body)?;
            body.u32()?;
            Call::Make { name: name(body)?, node: special(mode, rdev)?, mode: mode & 0o7777 }
        }
        op::MKDIR => {
            let mode = body.u32()? & 0o7777;
            umask(body)?;
            Call::Make { name: name(body)?, node: NewNode::Directory, mode }
        }
        op::UNLINK => Call::Unlink { name: name(body)? },
        op::RMDIR => Call::Rmdir { name: name(body)? },
        op::RENAME => rename(body, false)?,
        op::RENAME2 => rename(body, true)?,
        op::LINK => Call::Link { target: InodeId(body.u64()?), name: name(body)? },
        op::OPEN => Call::Open { flags: body.u32()? },
        op::CREATE => {
            let flags = body.u32()?;
            let mode = body.u32()? & 0o7777;
            umask(body)?;
            body.u32()?;
            Call::Create { name: name(body)?, mode, flags }
        }
        op::TMPFILE => {
            // The name in the request is a placeholder.
            let flags = body.u32()?;
            let mode = body.u32()? & 0o7777;
            umask(body)?;
            Call::Tmpfile { mode, flags }
        }
        op::READ => {
            Call::Read { handle: body.u64()?, offset: body.u64()?, size: body.u32()?.min(FUSE_IO_MAX) }
        }
        op::WRITE => write(body, whole, header.request())?,
        op::FLUSH => {
            let handle = body.u64()?;
            body.u64()?;
            Call::Flush { handle, lock_owner: body.u64()? }
        }
        op::FSYNC => Call::Fsync { handle: body.u64()? },
        op::FSYNCDIR | op::SYNCFS => Call::Fsyncdir,
        op::RELEASE => {
            let handle = body.u64()?;
            body.u32()?;
            Call::Release { handle, flocked: body.u32()? & flag::RELEASE_FLOCK_UNLOCK != 0 }
        }
        op::FALLOCATE => {
            Call::Fallocate { handle: body.u64()?, offset: body.u64()?, len: body.u64()?, mode: body.u32()? }
        }
        op::LSEEK => {
            let handle = body.u64()?;
            let offset = body.u64()?;
            let data = match i32::try_from(body.u32()?) {
                Ok(libc::SEEK_DATA) => true,
                Ok(libc::SEEK_HOLE) => false,
                _ => return Err(Refused(libc::EINVAL)),
            };
            Call::Seek { handle, offset, data }
        }
        op::COPY_FILE_RANGE | op::COPY_FILE_RANGE_64 => copy(body, header.opcode == op::COPY_FILE_RANGE_64)?,
        op::OPENDIR => Call::Opendir { flags: body.u32()? },
        op::READDIR | op::READDIRPLUS => Call::Readdir {
            handle: body.u64()?,
            cookie: body.u64()?,
            size: body.u32()?.min(FUSE_IO_MAX),
            plus: header.opcode == op::READDIRPLUS,
        },
        op::RELEASEDIR => Call::Releasedir,
        op::STATFS => Call::Statfs,
        op::SETXATTR => setxattr(body, negotiated & cap::SETXATTR_EXT != 0)?,
        op::GETXATTR => {
            let size = body.u32()?;
            body.u32()?;
            Call::Getxattr { name: xattr_name(body)?, size }
        }
        op::LISTXATTR => {
            let size = body.u32()?;
            body.u32()?;
            Call::Listxattr { size }
        }
        op::REMOVEXATTR => Call::Removexattr { name: xattr_name(body)? },
        op::GETLK => match lock(body)? {
            (_, _, libc::F_UNLCK) => return Err(Refused(libc::EINVAL)),
            (_, lock, _) => Call::TestLock { lock },
        },
        op::SETLK | op::SETLKW => match lock(body)? {
            (_, lock, libc::F_UNLCK) => Call::Unlock { lock },
            (handle, lock, _) => Call::Lock { handle, lock, wait: header.opcode == op::SETLKW },
        },
        op::IOCTL => return Err(Refused(libc::ENOTTY)),
        // After one ENOSYS the kernel stops asking and uses a fallback: POLL is always ready, STATX becomes
        // GETATTR.
        _ => return Err(Refused(libc::ENOSYS)),
    })
}

fn name(body: &mut Reader<'_>) -> Result<Vec<u8>, Malformed> {
    body.name().map(<[u8]>::to_vec)
}

fn setattr(body: &mut Reader<'_>) -> Result<Call, Malformed> {
    let valid = body.u32()?;
    body.u32()?;
    let handle = body.u64()?;
    let size = body.u64()?;
    let _lock_owner = body.u64()?;
    let atime = body.u64()?;
    let mtime = body.u64()?;
    let _ctime = body.u64()?;
    let atime_nanos = body.u32()?;
    let mtime_nanos = body.u32()?;
    let _ctime_nanos = body.u32()?;
    let mode = body.u32()?;
    body.u32()?;
    let uid = body.u32()?;
    let gid = body.u32()?;
    let has = |bit: u32| valid & bit != 0;
    let time = |bit: u32, now: u32, seconds: u64, nanos: u32| {
        if has(now) { Some(SetTime::Now) } else { has(bit).then(|| SetTime::To(join_time(seconds, nanos))) }
    };
    // A new ctime is only sent with the write-back cache, which is not enabled.
    let set = SetAttr {
        mode: has(fattr::MODE).then_some(mode & 0o7777),
        uid: has(fattr::UID).then_some(uid),
        gid: has(fattr::GID).then_some(gid),
        size: has(fattr::SIZE).then_some(size),
        atime: time(fattr::ATIME, fattr::ATIME_NOW, atime, atime_nanos),
        mtime: time(fattr::MTIME, fattr::MTIME_NOW, mtime, mtime_nanos),
        kill_suid: has(fattr::KILL_SUIDGID),
    };
    Ok(Call::Setattr { set, handle: has(fattr::FH).then_some(handle) })
}

fn special(mode: u32, rdev: u32) -> Result<NewNode, DecodeError> {
    Ok(match mode & libc::S_IFMT {
        0 | libc::S_IFREG => NewNode::File,
        libc::S_IFIFO => NewNode::Special(FileKind::Fifo, 0),
        libc::S_IFSOCK => NewNode::Special(FileKind::Socket, 0),
        libc::S_IFCHR => NewNode::Special(FileKind::CharDevice, rdev),
        libc::S_IFBLK => NewNode::Special(FileKind::BlockDevice, rdev),
        _ => return Err(Refused(libc::EINVAL)),
    })
}

fn rename(body: &mut Reader<'_>, flagged: bool) -> Result<Call, DecodeError> {
    let new_parent = InodeId(body.u64()?);
    let mut flags = 0;
    if flagged {
        flags = body.u32()?;
        body.u32()?;
    }
    let mode = match flags {
        0 => RenameMode::Replace,
        flag::RENAME_NOREPLACE => RenameMode::NoReplace,
        flag::RENAME_EXCHANGE => RenameMode::Exchange,
        _ => return Err(Refused(libc::EINVAL)),
    };
    Ok(Call::Rename { name: name(body)?, new_parent, new_name: name(body)?, mode })
}

fn write(body: &mut Reader<'_>, whole: &Bytes, request: u64) -> Result<Call, Malformed> {
    let handle = body.u64()?;
    let offset = body.u64()?;
    let size = usize::try_from(body.u32()?).map_err(|_| Malformed)?;
    let bits = body.u32()?;
    // From the page cache (mmap), so the caller is not the writer.
    let cached = bits & flag::WRITE_CACHE != 0;
    let kill_set_id = bits & flag::WRITE_KILL_SUIDGID != 0;
    let _lock_owner = body.u64()?;
    // The descriptor's current flags: fcntl may have changed them.
    let append = body.u32()? & libc::O_APPEND as u32 != 0 && !cached;
    body.u32()?;
    let data = whole.slice_ref(body.bytes(size)?);
    Ok(Call::Write {
        handle,
        offset,
        data,
        flags: WriteFlags { append, kill_set_id, request, is_draft: false },
        cached,
    })
}

fn copy(body: &mut Reader<'_>, wide: bool) -> Result<Call, DecodeError> {
    let handle = body.u64()?;
    let offset = body.u64()?;
    let to = Place { ino: InodeId(body.u64()?), handle: body.u64()?, offset: body.u64()? };
    let len = body.u64()?.min(if wide { u64::MAX } else { u64::from(u32::MAX) });
    // No flags are defined.
    match body.u64()? {
        0 => Ok(Call::Copy { handle, offset, to, len, wide }),
        _ => Err(Refused(libc::EINVAL)),
    }
}

/// Refuses names longer than any attribute can have.
fn xattr_name(body: &mut Reader<'_>) -> Result<Vec<u8>, DecodeError> {
    let name = body.text()?;
    if name.len() > XATTR_NAME_MAX { Err(Refused(libc::ERANGE)) } else { Ok(name.to_vec()) }
}

/// `extended`: the request has additional flags.
fn setxattr(body: &mut Reader<'_>, extended: bool) -> Result<Call, DecodeError> {
    let size = usize::try_from(body.u32()?).map_err(|_| Malformed)?;
    let how = body.u32()?;
    let mut own = 0;
    if extended {
        own = body.u32()?;
        body.u32()?;
    }
    let name = xattr_name(body)?;
    let value = body.bytes(size)?;
    if size > XATTR_VALUE_MAX {
        return Err(Refused(libc::E2BIG));
    }
    let both = flag::XATTR_CREATE | flag::XATTR_REPLACE;
    let mode = match how {
        0 => Some(XattrMode::Any),
        flag::XATTR_CREATE => Some(XattrMode::Create),
        flag::XATTR_REPLACE => Some(XattrMode::Replace),
        _ if how == both => None,
        _ => return Err(Refused(libc::EINVAL)),
    };
    let kill_sgid = own & flag::SETXATTR_ACL_KILL_SGID != 0;
    Ok(Call::Setxattr { name, value: value.to_vec(), mode, kill_sgid })
}

fn lock(body: &mut Reader<'_>) -> Result<(u64, Lock, i32), Malformed> {
    let handle = body.u64()?;
    let owner = body.u64()?;
    let start = body.u64()?;
    let end = body.u64()?;
    let kind = i32::try_from(body.u32()?).map_err(|_| Malformed)?;
    let pid = body.u32()?;
    let flock = body.u32()? & flag::LK_FLOCK != 0;
    if !matches!(kind, libc::F_RDLCK | libc::F_WRLCK | libc::F_UNLCK) || start > end {
        return Err(Malformed);
    }
    let lock = Lock {
        kind: if flock { LockKind::Flock } else { LockKind::Posix },
        // The kernel identifies the owner of a `flock` by the address of the open file, which may be reused
        // before the RELEASE of the old one is served, and that would then drop the new lock. Handles are
        // never reused.
        owner: if flock { handle } else { owner },
        exclusive: kind == libc::F_WRLCK,
        start,
        end: if end >= OFFSET_MAX { u64::MAX } else { end },
        pid,
    };
    Ok((handle, lock, kind))
}

fn init(body: &mut Reader<'_>) -> Result<InitIn, Malformed> {
    let major = body.u32()?;
    let minor = body.u32()?;
    let max_readahead = body.u32()?;
    let low = u64::from(body.u32()?);
    // Before 7.36 nothing follows the first flags, and without INIT_EXT it has no meaning.
    let extended = low & cap::INIT_EXT != 0;
    let high = if extended { u64::from(body.u32()?) } else { 0 };
    Ok(InitIn { major, minor, max_readahead, flags: low | high << 32 })
}
