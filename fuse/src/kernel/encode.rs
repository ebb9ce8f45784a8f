//! Encodes replies for the kernel. Pure.

use super::abi::{BLKSIZE, OFFSET_MAX, SmallReply, flag, split_time, type_bits};
use crate::request::{Call, Opened, Reply};
use hfcache_base::limits::NAME_MAX;
use hfcache_base::meta::{Attr, Lock};
use hfcache_files::{Data, Entry, Row, StatFs, without_twin};

/// Size of a `fuse_entry_out`.
const ENTRY: usize = 128;
/// Size of a `fuse_dirent` before the name.
const DIRENT: usize = 24;
/// The block size of `statfs`.
const FRAGMENT: u64 = 4096;

/// What the form of a reply depends on, besides its kind.
#[derive(Clone, Copy, Debug)]
pub(super) enum Layout {
    Plain,
    /// Size of the caller's buffer for a value; 0 asks for the length.
    Value(u32),
    Rows {
        size: u32,
        plus: bool,
    },
    Copied {
        wide: bool,
    },
    Lock(Lock),
}

impl Layout {
    pub(super) const fn of(call: &Call) -> Self {
        match call {
            Call::Getxattr { size, .. } | Call::Listxattr { size } => Self::Value(*size),
            Call::Readdir { size, plus, .. } => Self::Rows { size: *size, plus: *plus },
            Call::Copy { wide, .. } => Self::Copied { wide: *wide },
            Call::TestLock { lock } => Self::Lock(*lock),
            _ => Self::Plain,
        }
    }
}

/// An encoded reply.
pub(super) enum Encoded {
    Small(SmallReply),
    Bytes(Vec<u8>),
    Data(Data),
    Errno(i32),
}

pub(super) fn encode(reply: Reply, layout: Layout) -> Encoded {
    let mut out = SmallReply::default();
    match (reply, layout) {
        (Reply::Done, _) => {}
        (Reply::Entry(entry), _) => entry_into(&mut out, &entry),
        (Reply::Attr(entry), _) => {
            out.u64(entry.attr_ttl.as_secs());
            out.u32(entry.attr_ttl.subsec_nanos());
            out.u32(0);
            attr_into(&mut out, &entry.attr);
        }
        (Reply::Opened(opened), _) => opened_into(&mut out, &opened),
        (Reply::Created(entry, opened), _) => {
            entry_into(&mut out, &entry);
            opened_into(&mut out, &opened);
        }
        (Reply::Data(data), _) => return Encoded::Data(data),
        (Reply::Written(size), _) => short(&mut out, size),
        (Reply::Value(value), Layout::Value(size)) => return sized(value, size),
        (Reply::Value(value), _) => return Encoded::Bytes(value),
        (Reply::Names(names), Layout::Value(size)) => return sized(joined(&names), size),
        (Reply::Names(names), _) => return Encoded::Bytes(joined(&names)),
        (Reply::Rows(list), Layout::Rows { size, plus }) => {
            return Encoded::Bytes(rows(&list, size as usize, plus));
        }
        (Reply::Offset(value), _) | (Reply::Copied(value), Layout::Copied { wide: true }) => out.u64(value),
        (Reply::Copied(len), _) => short(&mut out, u32::try_from(len).unwrap_or(u32::MAX)),
        (Reply::Statfs(stat), _) => statfs_into(&mut out, &stat),
        (Reply::Lock(found), Layout::Lock(asked)) => lock_into(&mut out, &asked, found.as_ref()),
        // A reply of the wrong kind.
        (Reply::Rows(_) | Reply::Lock(_), _) => return Encoded::Errno(libc::EIO),
    }
    Encoded::Small(out)
}

/// Encodes the reply to WRITE, and replies that look the same.
fn short(out: &mut SmallReply, size: u32) {
    out.u32(size);
    out.u32(0);
}

/// A value for a buffer of `size` bytes; for size 0, its length.
fn sized(value: Vec<u8>, size: u32) -> Encoded {
    match u32::try_from(value.len()) {
        Ok(len) if size == 0 => {
            let mut out = SmallReply::default();
            short(&mut out, len);
            Encoded::Small(out)
        }
        Ok(len) if len <= size => Encoded::Bytes(value),
        _ => Encoded::Errno(libc::ERANGE),
    }
}

/// Joins the names, each with a trailing NUL.
fn joined(names: &[Vec<u8>]) -> Vec<u8> {
    names.iter().flat_map(|name| name.iter().chain(&[0])).copied().collect()
}

fn attr_into(out: &mut SmallReply, attr: &Attr) {
    let times = [attr.atime, attr.mtime, attr.ctime].map(split_time);
    out.u64(without_twin(attr.ino).0);
    out.u64(attr.size);
    // `tar` and `cp` may take a file without blocks for one hole, and not read it.
    out.u64(if attr.is_absent() { 1 } else { attr.allocated.div_ceil(512) });
    for (seconds, _) in times {
        out.u64(seconds);
    }
    for (_, nanos) in times {
        out.u32(nanos);
    }
    out.u32(type_bits(attr.kind) | attr.mode & 0o7777);
    out.u32(attr.nlink);
    out.u32(attr.uid);
    out.u32(attr.gid);
    out.u32(if attr.is_absent() { 0 } else { attr.rdev });
    out.u32(BLKSIZE);
    out.u32(0);
}

fn entry_into(out: &mut SmallReply, entry: &Entry) {
    out.u64(entry.attr.ino.0);
    // Generation: inode numbers are never reused.
    out.u64(0);
    out.u64(entry.name_ttl.as_secs());
    out.u64(entry.attr_ttl.as_secs());
    out.u32(entry.name_ttl.subsec_nanos());
    out.u32(entry.attr_ttl.subsec_nanos());
    attr_into(out, &entry.attr);
}

fn opened_into(out: &mut SmallReply, opened: &Opened) {
    let mut flags = 0;
    if opened.keep_cache {
        flags |= flag::FOPEN_KEEP_CACHE;
    }
    if opened.direct_io {
        flags |= flag::FOPEN_DIRECT_IO;
    }
    if opened.no_flush {
        flags |= flag::FOPEN_NOFLUSH;
    }
    if opened.copy.is_some() {
        flags |= flag::FOPEN_PASSTHROUGH;
    }
    out.u64(opened.handle);
    out.u32(flags);
    out.u32(opened.copy.unwrap_or_default());
}

fn statfs_into(out: &mut SmallReply, stat: &StatFs) {
    let free = stat.available / FRAGMENT;
    out.u64(stat.total / FRAGMENT);
    out.u64(free);
    out.u64(free);
    // Inodes are allocated on demand and take space, so the free bytes are the limit.
    let inodes = stat.inodes_free.map_or(free, |left| left.min(free));
    out.u64(stat.inodes.saturating_add(inodes));
    out.u64(inodes);
    out.u32(BLKSIZE);
    out.u32(u32::try_from(NAME_MAX).unwrap_or(255));
    out.u32(FRAGMENT as u32);
    for _ in 0..7 {
        out.u32(0);
    }
}

/// The conflicting lock, if any.
fn lock_into(out: &mut SmallReply, asked: &Lock, found: Option<&Lock>) {
    let lock = found.unwrap_or(asked);
    let kind = match found {
        None => libc::F_UNLCK,
        Some(lock) if lock.exclusive => libc::F_WRLCK,
        Some(_) => libc::F_RDLCK,
    };
    out.u64(lock.start.min(OFFSET_MAX));
    out.u64(lock.end.min(OFFSET_MAX));
    out.put(&kind.to_ne_bytes());
    out.u32(lock.pid);
}

/// Packs rows for READDIR or READDIRPLUS until one does not fit into `size` bytes.
fn rows(rows: &[Row], size: usize, plus: bool) -> Vec<u8> {
    let mut out = Vec::with_capacity(size.min(rows.len() * (ENTRY + 2 * DIRENT)));
    for row in rows {
        let head = if plus { ENTRY } else { 0 } + DIRENT;
        let len = (head + row.name.len()).next_multiple_of(8);
        if out.len() + len > size {
            break;
        }
        let end = out.len() + len;
        if plus {
            // Node 0: the kernel only takes the name.
            let mut known = SmallReply::default();
            match &row.entry {
                Some(entry) => entry_into(&mut known, entry),
                None => known.put(&[0; ENTRY]),
            }
            out.extend_from_slice(known.as_slice());
        }
        out.extend_from_slice(&row.ino.0.to_ne_bytes());
        out.extend_from_slice(&row.cookie.to_ne_bytes());
        out.extend_from_slice(&u32::try_from(row.name.len()).unwrap_or(0).to_ne_bytes());
        out.extend_from_slice(&(type_bits(row.kind) >> 12).to_ne_bytes());
        out.extend_from_slice(&row.name);
        out.resize(end, 0);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::InodeId;
    use hfcache_base::meta::{FileKind, LockKind, Timestamp};
    use std::time::Duration;

    fn sample() -> Entry {
        let attr = Attr {
            ino: InodeId(7),
            kind: FileKind::File,
            mode: 0o644,
            nlink: 1,
            uid: 1,
            gid: 2,
            rdev: 0,
            size: 5,
            allocated: 513,
            atime: Timestamp(-1),
            mtime: Timestamp(0),
            ctime: Timestamp(1),
            data_version: 0,
        };
        Entry { attr, attr_ttl: Duration::from_millis(1_500), name_ttl: Duration::ZERO }
    }

    fn len(reply: Reply, layout: Layout) -> usize {
        match encode(reply, layout) {
            Encoded::Small(out) => out.as_slice().len(),
            Encoded::Bytes(bytes) => bytes.len(),
            Encoded::Data(_) | Encoded::Errno(_) => panic!("not a small reply"),
        }
    }

    #[test]
    fn answers_have_the_kernels_sizes() {
        let open = Opened { handle: 1, keep_cache: true, ..Opened::default() };
        assert_eq!(len(Reply::Entry(sample()), Layout::Plain), ENTRY);
        assert_eq!(len(Reply::Attr(sample()), Layout::Plain), 104);
        assert_eq!(len(Reply::Opened(open), Layout::Plain), 16);
        assert_eq!(len(Reply::Created(sample(), open), Layout::Plain), 144);
        assert_eq!(len(Reply::Written(1), Layout::Plain), 8);
        assert_eq!(len(Reply::Statfs(StatFs::default()), Layout::Plain), 80);
        let asked =
            Lock { kind: LockKind::Posix, owner: 1, exclusive: true, start: 0, end: u64::MAX, pid: 0 };
        assert_eq!(len(Reply::Lock(None), Layout::Lock(asked)), 24);
        let Encoded::Small(out) = encode(Reply::Lock(Some(asked)), Layout::Lock(asked)) else { panic!() };
        assert_eq!(out.as_slice()[8..16], OFFSET_MAX.to_ne_bytes());
    }

    #[test]
    fn zero_asks_for_the_length_and_too_little_is_no_answer() {
        let value = |len, size| encode(Reply::Value(vec![0; len]), Layout::Value(size));
        let Encoded::Small(out) = value(70_000, 0) else { panic!("no length") };
        assert_eq!(out.as_slice(), [70_000u32.to_ne_bytes(), [0; 4]].concat());
        assert!(matches!(value(5, 4), Encoded::Errno(libc::ERANGE)));
        assert!(matches!(value(5, 5), Encoded::Bytes(bytes) if bytes.len() == 5));
        assert!(matches!(value(0, 1), Encoded::Bytes(bytes) if bytes.is_empty()));
        assert_eq!(joined(&[b"user.a".to_vec(), b"user.b".to_vec()]), b"user.a\0user.b\0");
        assert!(joined(&[]).is_empty());
    }

    #[test]
    fn rows_are_aligned_and_end_before_the_one_that_does_not_fit() {
        let row = |name: &str, entry| Row {
            name: name.into(),
            ino: InodeId(3),
            kind: FileKind::Directory,
            cookie: 9,
            entry,
        };
        let list = [row(".", None), row("12345678", Some(sample())), row("123456789", None)];
        assert_eq!(rows(&list, 32 + 32 + 40, false).len(), 32 + 32 + 40);
        assert_eq!(rows(&list, 32 + 32 + 39, false).len(), 64);
        let out = rows(&list, 4096, true);
        assert_eq!(out.len(), 3 * ENTRY + 32 + 32 + 40);
        assert!(out[..ENTRY].iter().all(|&b| b == 0));
        assert_eq!(out[ENTRY + 20], 4);
    }
}
