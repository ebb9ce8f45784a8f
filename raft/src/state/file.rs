//! Attributes and data of inodes: setattr, commit, and the chunks they reference.

use super::executor::{Executor, Step};
use super::key;
use super::record::{Body, ChunkRecord, ExtentRecord, Inode, batch_of, decode, map};
use super::share::share_of;
use crate::kv::{Read, Table};
use hfcache_base::limits::{
    CHUNK_ID_BATCH, CHUNK_MAX, CLONE_EXTENTS_MAX, COMMIT_PIECES_MAX, FILE_SIZE_MAX, INLINE_MAX,
    PARTITION_WIDTH_MAX, RECODE_EXTENTS_MAX, TOUCH_MAX,
};
use hfcache_base::meta::{
    Attr, Change, ChunkRef, Extent, FileKind, Piece, Reply, SET_GID, SetAttr, SetTime, Timestamp,
};
use hfcache_base::{ChunkId, InodeId, Kind, Result, Scheme};
use std::collections::BTreeMap;
use std::ops::Bound::Included;
use std::ops::Range;

/// The first cluster version in which erasure-coded chunks get more parity.
const CODED_PARITY_SINCE: u8 = 5;

const STICKY: u32 = 0o1000;
const SET_UID: u32 = 0o4000;
const GROUP_EXEC: u32 = 0o010;

/// Arguments of `Commit` or `Append`.
pub(crate) struct Commit<'a> {
    pub pieces: &'a [Piece],
    /// Of the file; for an append, the number of bytes.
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

/// Owner, group and sticky bit: what [`Change::Owner`] reports.
fn owners(attr: &Attr) -> (u32, u32, bool) {
    (attr.uid, attr.gid, attr.kind == FileKind::Directory && attr.mode & STICKY != 0)
}

impl Executor<'_> {
    pub fn set_attr(&mut self, ino: InodeId, set: &SetAttr) -> Step {
        let mut inode = self.inode(ino)?.ok_or(Kind::Stale)?;
        if let Some(size) = set.size {
            match inode.attr.kind {
                FileKind::File if size <= FILE_SIZE_MAX => {}
                FileKind::File => return Err(Kind::TooLarge.into()),
                FileKind::Directory => return Err(Kind::IsDirectory.into()),
                _ => return Err(Kind::Invalid.into()),
            }
        }
        if set.uid == Some(u32::MAX) || set.gid == Some(u32::MAX) {
            return Err(Kind::Invalid.into());
        }
        if *set == SetAttr::default() {
            return Ok(Reply::Attr(inode.attr));
        }
        let now = self.now();
        let before = owners(&inode.attr);
        inode.attr.ctime = now;
        let opened = set_permissions(&*self.txn, &mut inode, set)?;
        if set.mode.is_some() || opened {
            self.chmod_acl(&mut inode)?;
        }
        if !inode.is_directory() && (sets_owner(set) || set.size.is_some() || set.kill_suid) {
            self.kill_capability(&mut inode)?;
        }
        let data = set.size.is_some_and(|size| size != inode.attr.size);
        if let (true, Some(size)) = (data, set.size) {
            let mut delta = Delta::default();
            self.clear(&mut inode, size..u64::MAX, &mut delta)?;
            self.count_refs(delta)?;
            inode.attr.size = size;
            inode.attr.mtime = now;
            inode.attr.data_version = self.next_version(inode.attr.data_version);
        }
        let time = |t: SetTime| match t {
            SetTime::Now => now,
            SetTime::To(t) => t,
        };
        if let Some(t) = set.atime {
            inode.attr.atime = time(t);
        }
        if let Some(t) = set.mtime {
            inode.attr.mtime = time(t);
        }
        self.put_inode(&inode)?;
        if before != owners(&inode.attr) {
            self.changed(Change::Owner(ino));
        }
        self.changed(Change::Inode { ino, data });
        Ok(Reply::Attr(inode.attr))
    }

    pub fn file(&self, ino: InodeId) -> Step<Inode> {
        let inode = self.inode(ino)?.ok_or(Kind::Stale)?;
        match inode.attr.kind {
            FileKind::File => Ok(inode),
            FileKind::Directory => Err(Kind::IsDirectory.into()),
            _ => Err(Kind::Invalid.into()),
        }
    }

    pub fn commit(&mut self, ino: InodeId, ask: &Commit<'_>) -> Step {
        let mut inode = self.file(ino)?;
        let inline_max = self.given.map_or(INLINE_MAX, |given| given.inline_max);
        let end = check_pieces(ask.pieces, ask.size, inline_max)?;
        let fresh = self.check_chunks(ask.pieces)?;
        if inline_max > INLINE_MAX && matches!(ask.pieces, [Piece::Inline(_)]) && ask.size < inode.attr.size {
            // It may be a chunk when it is recorded, and chunks do not make a file shorter.
            return Err(Kind::Changed.into());
        }
        if ask.base.is_some_and(|version| version != inode.attr.data_version) {
            return Err(Kind::Changed.into());
        }
        let mut delta = Delta { fresh, ..Delta::default() };
        self.lay(&mut inode, ask.pieces, 0, &mut delta)?;
        self.count_refs(delta)?;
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
        let mut inode = self.file(ino)?;
        let start = inode.attr.size;
        let len = ask.size;
        if len == 0 || check_pieces(ask.pieces, len, INLINE_MAX)? != len {
            return Err(Kind::Invalid.into());
        }
        let end = start.checked_add(len).filter(|end| *end <= FILE_SIZE_MAX).ok_or(Kind::TooLarge)?;
        let fresh = self.check_chunks(ask.pieces)?;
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
            if end > INLINE_MAX as u64 || !self.extents_over(ino, &(0..u64::MAX), 1)?.is_empty() {
                return Err(Kind::Changed.into());
            }
            self.spend(token)?;
            self.put_inline(&mut inode, start, bytes);
        } else {
            self.spend(token)?;
            self.lay(&mut inode, ask.pieces, start, &mut delta)?;
        }
        self.count_refs(delta)?;
        self.written(&mut inode, end, ask.mtime, true)
    }

    /// Writes pieces into a file, shifted by `shift` bytes.
    fn lay(&mut self, inode: &mut Inode, pieces: &[Piece], shift: u64, delta: &mut Delta) -> Result<()> {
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
    pub fn put_inline(&mut self, inode: &mut Inode, offset: u64, bytes: &[u8]) {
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

    /// Updates the inode after its data changed.
    fn written(&mut self, inode: &mut Inode, size: u64, mtime: Option<Timestamp>, data: bool) -> Step {
        inode.attr.size = size;
        inode.attr.ctime = self.now();
        if let Some(mtime) = mtime {
            inode.attr.mtime = mtime;
        }
        if data {
            inode.attr.data_version = self.next_version(inode.attr.data_version);
            self.kill_capability(inode)?;
        }
        self.put_inode(inode)?;
        self.changed(Change::Inode { ino: inode.attr.ino, data });
        Ok(Reply::Attr(inode.attr.clone()))
    }

    /// Makes a range of `to` reference the chunks and inline bytes of a range of `from`.
    pub fn clone_range(&mut self, from: (InodeId, u64), to: (InodeId, u64), len: u64) -> Step {
        let source = self.file(from.0)?;
        let mut target = self.file(to.0)?;
        let len = len.min(source.attr.size.saturating_sub(from.1));
        if len == 0 {
            return Ok(Reply::Count(0));
        }
        let to_end = to.1.checked_add(len).filter(|end| *end <= FILE_SIZE_MAX).ok_or(Kind::TooLarge)?;
        if from.0 == to.0 && from.1 < to_end && to.1 < from.1 + len {
            return Err(Kind::Invalid.into());
        }
        let mut wanted = from.1..from.1 + len;
        let mut extents = self.extents_over(from.0, &wanted, CLONE_EXTENTS_MAX + 1)?;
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
        self.clear(&mut target, to.1..end, &mut delta)?;
        if !inline.is_empty() {
            self.put_inline(&mut target, to.1, inline);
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
            self.add_extent(&mut target, part, &mut delta)?;
        }
        self.count_refs(delta)?;
        let size = target.attr.size.max(end);
        let now = self.now();
        self.written(&mut target, size, Some(now), true)?;
        Ok(Reply::Count(wanted.end - wanted.start))
    }

    pub fn touch(&mut self, reads: &[(InodeId, Timestamp)]) -> Step {
        if reads.len() > TOUCH_MAX {
            return Err(Kind::Invalid.into());
        }
        let mut touched = 0;
        for (ino, read) in reads {
            let Some(mut inode) = self.inode(*ino)? else { continue };
            if !inode.attr.atime_due(*read) {
                continue;
            }
            inode.attr.atime = *read;
            self.put_inode(&inode)?;
            self.changed(Change::Inode { ino: *ino, data: false });
            touched += 1;
        }
        Ok(Reply::Count(touched))
    }

    /// Returns the chunks that these pieces add to the namespace. Each id must have been allocated to this session and
    /// never have been part of a file, because freed chunks are being deleted.
    fn check_chunks(&self, pieces: &[Piece]) -> Step<BTreeMap<ChunkId, ChunkRef>> {
        let mut lens = BTreeMap::new();
        let mut fresh = BTreeMap::new();
        for piece in pieces {
            let Piece::Chunk(Extent { chunk, .. }) = piece else { continue };
            if let Some(len) = lens.insert(chunk.id, chunk.len) {
                if len != chunk.len {
                    return Err(Kind::Invalid.into());
                }
                continue;
            }
            if let Some(known) = self.get::<ChunkRecord>(Table::Chunk, &key::chunk(chunk.id))? {
                if known.len != chunk.len {
                    return Err(Kind::Invalid.into());
                }
                continue;
            }
            if chunk.compressed.is_some_and(|stored| stored >= chunk.len) {
                return Err(Kind::Invalid.into());
            }
            if chunk.id.0 == 0 || chunk.id.0 >= self.counters.next_chunk {
                return Err(Kind::Invalid.into());
            }
            match batch_of(&*self.txn, chunk.id)? {
                // The last decisions of an earlier session of a node are stored by its next one.
                Some((last, batch))
                    if (batch.session == self.session || self.given.is_some())
                        && batch.is_used(last, chunk.id) == Some(false) => {}
                _ => return Err(Kind::Stale.into()),
            }
            fresh.insert(chunk.id, *chunk);
        }
        Ok(fresh)
    }

    /// Turns a range into zeros: cuts it out of extents and inline bytes.
    fn clear(&mut self, inode: &mut Inode, range: Range<u64>, delta: &mut Delta) -> Result<()> {
        for old in self.extents_over(inode.attr.ino, &range, usize::MAX)? {
            self.delete(Table::Extent, &key::extent(inode.attr.ino, old.end()))?;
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
        self.put(Table::Extent, &key::extent(inode.attr.ino, extent.end()), &extent)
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

    /// Updates the reference counts, once per chunk and command.
    fn count_refs(&mut self, delta: Delta) -> Result<()> {
        for (id, by) in delta.refs {
            let at = key::chunk(id);
            let old = self.get::<ChunkRecord>(Table::Chunk, &at)?;
            let mut record = match (old, delta.fresh.get(&id)) {
                (Some(record), _) => record,
                (None, Some(new)) => {
                    self.adopt(new)?;
                    ChunkRecord { len: new.len, compressed: new.compressed, scheme: new.scheme, refs: 0 }
                }
                (None, None) => return Err(super::record::damaged("extent without chunk")),
            };
            record.refs = record.refs.saturating_add_signed(by);
            if record.refs == 0 {
                self.delete(Table::Chunk, &at)?;
                self.counters.totals.chunks -= 1;
                self.counters.totals.bytes -= u64::from(record.len);
                self.counters.totals.saved -= u64::from(record.with_id(id).saved());
                self.changed(Change::ChunkFreed(id));
            } else if by != 0 {
                self.put(Table::Chunk, &at, &record)?;
            }
        }
        Ok(())
    }

    /// A chunk becomes part of a file, which can only happen once.
    fn adopt(&mut self, chunk: &ChunkRef) -> Result<()> {
        self.spend(chunk.id)?;
        self.counters.totals.chunks += 1;
        self.counters.totals.bytes += u64::from(chunk.len);
        self.counters.totals.saved += u64::from(chunk.saved());
        self.changed(Change::ChunkAdded(*chunk));
        Ok(())
    }

    /// Marks an allocated id as used.
    fn spend(&mut self, id: ChunkId) -> Result<()> {
        if let Some((last, mut batch)) = batch_of(&*self.txn, id)? {
            batch.mark(last, id);
            let at = key::chunk(ChunkId(last));
            if batch.is_spent() {
                self.delete(Table::ChunkBatch, &at)?;
            } else {
                self.put(Table::ChunkBatch, &at, &batch)?;
            }
        }
        Ok(())
    }

    /// Deletes an inode that nothing references, and its data.
    pub fn free(&mut self, mut inode: Inode) -> Result<()> {
        let ino = inode.attr.ino;
        let mut delta = Delta::default();
        self.clear(&mut inode, 0..u64::MAX, &mut delta)?;
        self.count_refs(delta)?;
        // In this order, because an attribute may name its payer.
        self.delete_inode(ino)?;
        self.free_xattrs(&inode)?;
        if inode.is_directory() {
            self.forget_share(ino)?;
        }
        self.changed(Change::Reaped(ino));
        Ok(())
    }

    pub fn allocate_chunks(&mut self, count: u32) -> Step {
        if count == 0 || count > CHUNK_ID_BATCH {
            return Err(Kind::Invalid.into());
        }
        let first = ChunkId(self.counters.next_chunk);
        self.counters.next_chunk += u64::from(count);
        let last = ChunkId(self.counters.next_chunk - 1);
        let batch = super::record::ChunkBatch::new(self.session, count);
        self.put(Table::ChunkBatch, &key::chunk(last), &batch)?;
        Ok(Reply::Chunks { first, count })
    }

    pub fn recode(&mut self, from: ChunkId, to: &ChunkRef, extents: &[(InodeId, u64)]) -> Step {
        let are_in_order = extents.windows(2).all(|pair| pair[0] < pair[1]);
        let whole = Extent { offset: 0, len: to.len, chunk_offset: 0, chunk: *to };
        let fresh = self.check_chunks(&[Piece::Chunk(whole)])?;
        if !are_in_order || extents.len() > RECODE_EXTENTS_MAX || fresh.is_empty() {
            return Err(Kind::Invalid.into());
        }
        let old: Option<ChunkRecord> = self.get(Table::Chunk, &key::chunk(from))?;
        if !old.is_some_and(|old| old.len == to.len && old.refs == extents.len() as u64) {
            return Err(Kind::Changed.into());
        }
        let mut moved = Vec::with_capacity(extents.len());
        for (ino, end) in extents {
            let extent: Option<ExtentRecord> = self.get(Table::Extent, &key::extent(*ino, *end))?;
            let extent = extent.filter(|extent| extent.chunk == from).ok_or(Kind::Changed)?;
            moved.push((*ino, ExtentRecord { chunk: to.id, ..extent }));
        }
        let mut delta = Delta { fresh, ..Delta::default() };
        for (ino, extent) in &moved {
            self.put(Table::Extent, &key::extent(*ino, extent.end()), extent)?;
            delta.count(from, -1);
            delta.count(to.id, 1);
        }
        self.count_refs(delta)?;
        moved.dedup_by_key(|(ino, _)| *ino);
        for (ino, _) in moved {
            // Whoever has the file open must learn where its bytes are now. Nothing else about it has changed.
            let mut inode = self.known_inode(ino)?;
            inode.attr.data_version = self.next_version(inode.attr.data_version);
            self.put_inode(&inode)?;
            self.changed(Change::Inode { ino, data: true });
        }
        Ok(Reply::Done)
    }

    pub fn raise_parity(&mut self, chunks: &[ChunkId], parity: u8) -> Step {
        if usize::from(parity) >= PARTITION_WIDTH_MAX {
            return Err(Kind::Invalid.into());
        }
        // Earlier versions only add copies.
        let is_coded = map(&*self.txn)?.version() >= CODED_PARITY_SINCE;
        let mut raised = 0;
        for id in chunks {
            let at = key::chunk(*id);
            let Some(mut record) = self.get::<ChunkRecord>(Table::Chunk, &at)? else { continue };
            let Scheme { data, parity: old } = record.scheme;
            let fits = usize::from(data) + usize::from(parity) <= PARTITION_WIDTH_MAX;
            if old >= parity || !fits || (data > 1 && !is_coded) {
                continue;
            }
            record.scheme.parity = parity;
            self.put(Table::Chunk, &at, &record)?;
            self.changed(Change::ChunkAdded(record.with_id(*id)));
            raised += 1;
        }
        Ok(Reply::Count(raised))
    }
}

const fn sets_owner(set: &SetAttr) -> bool {
    set.uid.is_some() || set.gid.is_some()
}

/// Sets owner, group and mode, by the rules of chown(2) and of the shared tree that the inode is in. Returns whether the
/// tree's policy had to change something.
fn set_permissions<R: Read + ?Sized, I>(store: &R, inode: &mut Inode<I>, set: &SetAttr) -> Result<bool> {
    let share = if set.mode.is_some() || sets_owner(set) { share_of(store, inode)? } else { None };
    let attr = &mut inode.attr;
    attr.uid = set.uid.unwrap_or(attr.uid);
    attr.gid = set.gid.unwrap_or(attr.gid);
    if let Some(mode) = set.mode {
        attr.mode = mode & 0o7777;
    } else if sets_owner(set) && attr.kind != FileKind::Directory {
        kill_set_id(&mut attr.mode);
    }
    if set.kill_suid && attr.kind == FileKind::File {
        kill_set_id(&mut attr.mode);
    }
    Ok(share.is_some_and(|share| share.open(attr)))
}

/// See [`View::has_attr`](hfcache_base::seam::View::has_attr).
pub(crate) fn has_attr<I>(store: &impl Read, mut inode: Inode<I>, set: &SetAttr) -> Result<bool> {
    let changes_more = set.size.is_some() || set.atime.is_some() || set.mtime.is_some();
    // An ACL may differ although the mode is the same, and a chown removes capabilities.
    if changes_more || !inode.xattrs.is_empty() {
        return Ok(false);
    }
    let before = inode.attr.clone();
    set_permissions(store, &mut inode, set)?;
    Ok(inode.attr == before)
}

/// What a write or chown by an unprivileged user does. As on Linux, set-gid without group-execute stays: it marks
/// mandatory locking and is no privilege.
fn kill_set_id(mode: &mut u32) {
    *mode &= !SET_UID;
    if *mode & GROUP_EXEC != 0 {
        *mode &= !SET_GID;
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
