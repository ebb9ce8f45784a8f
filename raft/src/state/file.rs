//! The content of files: commit, append and clone.

mod attrs;
mod chunks;
mod presence;

pub(crate) use attrs::has_attr;

use super::executor::{Executor, Step};
use super::key;
use super::record::{Body, Counters, ExtentRecord, Inode, batch_of, decode};
use super::transaction::Transaction;
use crate::kv::{Read, Table, Write as _};
use hfcache_base::limits::{
    CHUNK_MAX, CLONE_EXTENTS_MAX, COMMIT_PIECES_MAX, FILE_SIZE_MAX, INLINE_MAX, PARTITION_WIDTH_MAX,
};
use hfcache_base::meta::{Change, ChunkRef, Extent, FileKind, Piece, Reply, SetAttr, Timestamp};
use hfcache_base::{ChunkId, InodeId, Kind, Result, Scheme};
use std::collections::BTreeMap;
use std::ops::Bound::Included;
use std::ops::Range;

/// Arguments of `Commit` or `Append`.
pub(crate) struct Commit<'a> {
    pub pieces: &'a [Piece],
    /// The size of the file; for an append, the number of bytes to add.
    pub size: u64,
    pub mtime: Option<Timestamp>,
    pub base: Option<u64>,
}

/// Changes of reference counts by one command, and the chunks it adds.
#[derive(Default)]
struct Delta {
    refs: BTreeMap<ChunkId, i64>,
    fresh: BTreeMap<ChunkId, ChunkRef>,
}

impl Delta {
    fn count(&mut self, chunk: ChunkId, by: i64) {
        *self.refs.entry(chunk).or_default() += by;
    }
}

/// Where the bytes of files are: in their extents, or inline. The caller writes the inode.
struct Extents<'t, 'a> {
    txn: &'t mut Transaction<'a>,
    counters: &'t mut Counters,
}

impl Extents<'_, '_> {
    /// Writes pieces into a file, shifted by `shift` bytes.
    fn write_pieces(
        &mut self,
        inode: &mut Inode,
        pieces: &[Piece],
        shift: u64,
        delta: &mut Delta,
    ) -> Result<()> {
        for piece in pieces {
            match piece {
                Piece::Inline(bytes) => {
                    self.clear(inode, 0..u64::MAX, delta)?;
                    self.put_inline(inode, 0, bytes);
                }
                Piece::Chunk(extent) => {
                    let record = from_extent(extent);
                    let record = ExtentRecord { offset: record.offset + shift, ..record };
                    self.clear(inode, record.offset..record.end(), delta)?;
                    self.add_extent(inode, record, delta)?;
                }
                Piece::Hole { offset, len } => {
                    self.clear(inode, offset + shift..offset + shift + len, delta)?;
                }
            }
        }
        Ok(())
    }

    /// Writes inline bytes, after zeros if the existing ones are too short.
    fn put_inline(&mut self, inode: &mut Inode, offset: u64, bytes: &[u8]) {
        let Body::File { inline } = &mut inode.body else { return };
        let from = offset as usize;
        let to = offset as usize + bytes.len();
        let before = inline.len();
        if before < to {
            inline.resize(to, 0);
        }
        inline[from..to].copy_from_slice(bytes);
        let more = (inline.len() - before) as u64;
        inode.attr.allocated += more;
        self.counters.totals.bytes += more;
    }

    /// Turns a range into zeros: cuts it out of extents and inline bytes.
    fn clear(&mut self, inode: &mut Inode, range: Range<u64>, delta: &mut Delta) -> Result<()> {
        for old in self.extents_over(inode.attr.ino, &range, usize::MAX)? {
            self.txn.delete(Table::Extent, &key::extent(inode.attr.ino, old.end()))?;
            inode.attr.allocated -= u64::from(old.len);
            delta.count(old.chunk, -1);
            if old.offset < range.start {
                let len = (range.start - old.offset) as u32;
                self.add_extent(inode, ExtentRecord { len, ..old }, delta)?;
            }
            if old.end() > range.end {
                let cut = (range.end - old.offset) as u32;
                let len = old.len - cut;
                let chunk_offset = old.chunk_offset + cut;
                let rest = ExtentRecord { offset: range.end, len, chunk_offset, ..old };
                self.add_extent(inode, rest, delta)?;
            }
        }
        let Body::File { inline } = &mut inode.body else { return Ok(()) };
        let held = inline.len() as u64;
        let from = range.start.min(held) as usize;
        let to = range.end.min(held) as usize;
        if from < to {
            let before = inline.len();
            if to == before {
                inline.truncate(from);
            } else {
                inline[from..to].fill(0);
            }
            let cut = (before - inline.len()) as u64;
            inode.attr.allocated -= cut;
            self.counters.totals.bytes -= cut;
        }
        Ok(())
    }

    fn add_extent(&mut self, inode: &mut Inode, extent: ExtentRecord, delta: &mut Delta) -> Result<()> {
        inode.attr.allocated += u64::from(extent.len);
        delta.count(extent.chunk, 1);
        self.txn.save(Table::Extent, &key::extent(inode.attr.ino, extent.end()), &extent)
    }

    /// The first extents that overlap a range, at most `most`.
    fn extents_over(&self, ino: InodeId, range: &Range<u64>, most: usize) -> Result<Vec<ExtentRecord>> {
        let mut found = Vec::new();
        let from = key::extent(ino, range.start.saturating_add(1));
        self.txn.scan(
            Table::Extent,
            Included(&from),
            Included(&key::extent(ino, u64::MAX)),
            &mut |_, value| {
                let extent = decode::<ExtentRecord>(Table::Extent, value);
                let inside = extent.as_ref().map_or(true, |e| e.offset < range.end);
                if inside {
                    found.push(extent);
                }
                inside && found.len() < most
            },
        )?;
        found.into_iter().collect()
    }
}

impl<'a> Executor<'a> {
    fn extents(&mut self) -> Extents<'_, 'a> {
        Extents { txn: self.txn, counters: &mut self.counters }
    }

    pub fn file(&self, ino: InodeId) -> Step<Inode> {
        let inode = self.txn.inode(ino)?.ok_or(Kind::Stale)?;
        match inode.attr.kind {
            FileKind::File => Ok(inode),
            FileKind::Directory => Err(Kind::IsDirectory.into()),
            _ => Err(Kind::Invalid.into()),
        }
    }

    fn present_file(&self, ino: InodeId) -> Step<Inode> {
        let inode = self.file(ino)?;
        if inode.attr.is_absent() { Err(Kind::NoData.into()) } else { Ok(inode) }
    }

    pub fn commit(&mut self, ino: InodeId, ask: &Commit<'_>) -> Step {
        let mut inode = self.present_file(ino)?;
        let inline_max = self.given.map_or(INLINE_MAX, |given| given.inline_max);
        let end = check_pieces(ask.pieces, ask.size, inline_max)?;
        let fresh = self.chunks().check_chunks(ask.pieces)?;
        if inline_max > INLINE_MAX && matches!(ask.pieces, [Piece::Inline(_)]) && ask.size < inode.attr.size {
            // It may be a chunk when it is recorded, and chunks do not make a file shorter.
            return Err(Kind::Changed.into());
        }
        if ask.base.is_some_and(|version| version != inode.attr.data_version) {
            return Err(Kind::Changed.into());
        }
        let mut delta = Delta { fresh, ..Delta::default() };
        self.extents().write_pieces(&mut inode, ask.pieces, 0, &mut delta)?;
        self.chunks().count_refs(delta)?;
        let inline = matches!(ask.pieces, [Piece::Inline(_)]);
        let new_size = if inline { ask.size } else { inode.attr.size.max(end) };
        let data = !ask.pieces.is_empty() || new_size != inode.attr.size;
        self.written(&mut inode, new_size, ask.mtime, data)
    }

    pub fn commit_with_attr(&mut self, ino: InodeId, ask: &Commit<'_>, set: &SetAttr) -> Step {
        // Checked first, because nothing may fail after the commit.
        if set.size.is_some() || set.uid == Some(u32::MAX) || set.gid == Some(u32::MAX) {
            return Err(Kind::Invalid.into());
        }
        self.commit(ino, ask)?;
        self.set_attr(ino, set)
    }

    pub fn append(&mut self, ino: InodeId, token: ChunkId, ask: &Commit<'_>) -> Step {
        let mut inode = self.present_file(ino)?;
        let start = inode.attr.size;
        let len = ask.size;
        if len == 0 || check_pieces(ask.pieces, len, INLINE_MAX)? != len {
            return Err(Kind::Invalid.into());
        }
        let end = start.checked_add(len).filter(|end| *end <= FILE_SIZE_MAX).ok_or(Kind::TooLarge)?;
        let fresh = self.chunks().check_chunks(ask.pieces)?;
        match batch_of(&*self.txn, token)? {
            Some((last, batch)) if batch.session == self.session => {
                if batch.is_used(last, token) != Some(false) {
                    return Err(Kind::Exists.into());
                }
            }
            _ => return Err(Kind::Stale.into()),
        }
        let mut delta = Delta { fresh, ..Delta::default() };
        if let [Piece::Inline(bytes)] = ask.pieces {
            if bytes.len() as u64 != len {
                return Err(Kind::Invalid.into());
            }
            if end > INLINE_MAX as u64 || !self.extents().extents_over(ino, &(0..u64::MAX), 1)?.is_empty() {
                return Err(Kind::Changed.into());
            }
            self.chunks().spend(token)?;
            self.extents().put_inline(&mut inode, start, bytes);
        } else {
            self.chunks().spend(token)?;
            self.extents().write_pieces(&mut inode, ask.pieces, start, &mut delta)?;
        }
        self.chunks().count_refs(delta)?;
        self.written(&mut inode, end, ask.mtime, true)
    }

    /// Updates the inode after its data changed.
    fn written(&mut self, inode: &mut Inode, size: u64, mtime: Option<Timestamp>, data: bool) -> Step {
        inode.attr.size = size;
        inode.attr.ctime = self.now();
        if let Some(mtime) = mtime {
            inode.attr.mtime = mtime;
        }
        if data {
            inode.attr.data_version = self.next_version(inode.attr.data_version);
            self.xattrs().kill_capability(inode)?;
        }
        self.put_inode(inode)?;
        self.changed(Change::Inode { ino: inode.attr.ino, data });
        Ok(Reply::Attr(inode.attr.clone()))
    }

    /// Makes a range of `to` reference the chunks and inline bytes of a range of `from`.
    pub fn clone_range(&mut self, from: (InodeId, u64), to: (InodeId, u64), len: u64) -> Step {
        let source = self.present_file(from.0)?;
        let mut target = self.present_file(to.0)?;
        let len = len.min(source.attr.size.saturating_sub(from.1));
        if len == 0 {
            return Ok(Reply::Count(0));
        }
        let to_end = to.1.checked_add(len).filter(|end| *end <= FILE_SIZE_MAX).ok_or(Kind::TooLarge)?;
        if from.0 == to.0 && from.1 < to_end && to.1 < from.1 + len {
            return Err(Kind::Invalid.into());
        }
        let mut wanted = from.1..from.1 + len;
        let mut extents = self.extents().extents_over(from.0, &wanted, CLONE_EXTENTS_MAX + 1)?;
        if extents.len() > CLONE_EXTENTS_MAX
            && let Some(next) = extents.pop()
        {
            wanted.end = next.offset;
        }
        let place = |at: u64| to.1 + (at - wanted.start);
        let inline: &[u8] = if let Body::File { inline } = &source.body { inline } else { &[] };
        let held = inline.len() as u64;
        let inline = &inline[wanted.start.min(held) as usize..wanted.end.min(held) as usize];
        if !inline.is_empty() && to.1 + inline.len() as u64 > INLINE_MAX as u64 {
            return Err(Kind::NotSupported.into());
        }
        let end = place(wanted.end);
        let mut delta = Delta::default();
        self.extents().clear(&mut target, to.1..end, &mut delta)?;
        if !inline.is_empty() {
            self.extents().put_inline(&mut target, to.1, inline);
        }
        for extent in extents {
            let start = extent.offset.max(wanted.start);
            let stop = extent.end().min(wanted.end);
            let cut = (start - extent.offset) as u32;
            let part = ExtentRecord {
                offset: place(start),
                len: (stop - start) as u32,
                chunk_offset: extent.chunk_offset + cut,
                chunk: extent.chunk,
            };
            self.extents().add_extent(&mut target, part, &mut delta)?;
        }
        self.chunks().count_refs(delta)?;
        let size = target.attr.size.max(end);
        let now = self.now();
        self.written(&mut target, size, Some(now), true)?;
        Ok(Reply::Count(wanted.end - wanted.start))
    }

    /// Deletes an inode that nothing references, and its data.
    pub fn free(&mut self, mut inode: Inode) -> Result<()> {
        let ino = inode.attr.ino;
        let mut delta = Delta::default();
        self.extents().clear(&mut inode, 0..u64::MAX, &mut delta)?;
        self.chunks().count_refs(delta)?;
        // In this order, because an attribute may name its payer.
        self.delete_inode(ino)?;
        self.xattrs().free_xattrs(&inode)?;
        if inode.is_directory() {
            self.shared_trees().forget_share(ino)?;
        }
        self.changed(Change::Reaped(ino));
        Ok(())
    }
}

fn from_extent(extent: &Extent) -> ExtentRecord {
    ExtentRecord {
        offset: extent.offset,
        len: extent.len,
        chunk_offset: extent.chunk_offset,
        chunk: extent.chunk.id,
    }
}

fn valid_scheme(scheme: Scheme) -> bool {
    scheme.data > 0 && usize::from(scheme.data) + usize::from(scheme.parity) <= PARTITION_WIDTH_MAX
}

/// Validates pieces on their own. Returns the minimum length of the file afterwards.
fn check_pieces(pieces: &[Piece], size: u64, inline_max: usize) -> Result<u64, Kind> {
    if pieces.len() > COMMIT_PIECES_MAX {
        return Err(Kind::Invalid);
    }
    if size > FILE_SIZE_MAX {
        return Err(Kind::TooLarge);
    }
    let mut last = 0;
    let mut end = size;
    for piece in pieces {
        let (offset, len) = match piece {
            Piece::Inline(bytes) => {
                if pieces.len() != 1 || bytes.len() > inline_max || bytes.len() as u64 > size {
                    return Err(Kind::Invalid);
                }
                continue;
            }
            Piece::Chunk(extent) => {
                let chunk = extent.chunk;
                if chunk.len == 0 || chunk.len > CHUNK_MAX || !valid_scheme(chunk.scheme) {
                    return Err(Kind::Invalid);
                }
                if u64::from(extent.chunk_offset) + u64::from(extent.len) > u64::from(chunk.len) {
                    return Err(Kind::Invalid);
                }
                (extent.offset, u64::from(extent.len))
            }
            Piece::Hole { offset, len } => (*offset, *len),
        };
        if len == 0 {
            return Err(Kind::Invalid);
        }
        let stop = offset.checked_add(len).filter(|stop| *stop <= FILE_SIZE_MAX).ok_or(Kind::TooLarge)?;
        if offset < last {
            return Err(Kind::Invalid);
        }
        last = stop;
        if matches!(piece, Piece::Chunk(_)) {
            end = end.max(stop);
        }
    }
    Ok(end)
}
