//! A sparse local file: a staging file, or the copy of a large file. See docs/formats/copies.md.
//!
//! Nothing is synced. Instead, each block of a copy has a checksum, and counts as missing after a start until
//! it was checked. A staging file gets the checksums of its writer before it becomes a copy, and is checked
//! in the same way. So is a block that has left the page cache.

mod checks;

pub(super) use checks::Scope;

use super::CopyStore;
use super::cache_dir::{CacheDir, is_overdue, number_of};
use super::checksums::mask;
use super::range_lock::RangeLock;
use super::victims::{EvictionPriority, SpaceUse};
use bytes::Bytes;
use hfcache_base::interval::IntervalSet;
use hfcache_base::limits::{FILE_SIZE_MAX, MIB};
use hfcache_base::seam::{DiskFile, Fetched, LocalFile, LocalKey};
use hfcache_base::{Error, InodeId, Kind, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Weak};

pub(super) const BLOCK: u64 = MIB;
/// Space is allocated ahead of a reader in steps between these.
const ALLOCATION_MIN: u64 = 8 * MIB;
const ALLOCATION_MAX: u64 = 256 * MIB;
/// The offset of a block and its checksum.
const CHECKSUM_LEN: usize = 12;

/// What is known about a file, whether it is open or not.
pub(super) struct SparseState {
    pub cache_dir: Arc<CacheDir>,
    pub number: u64,
    blocks: Mutex<Blocks>,
    /// A lock that is held during writes, so that `fill_at` sees consistent gaps. Readers never take it.
    writing: RangeLock,
    /// A lock that is held while space is counted for a write, so that parallel ones stay within the limit
    /// together.
    counting: Mutex<()>,
    /// Locks by the number of a block, so that threads can check different ones.
    checking: [Mutex<()>; 31],
}

#[derive(Default)]
struct Blocks {
    /// `None` for a file that is removed with its last owner.
    key: Option<LocalKey>,
    /// Stays set when it is evicted while in use.
    is_copy: bool,
    len: u64,
    /// What this process has written or checked.
    present: IntervalSet,
    /// Where space was allocated, and nothing is written yet.
    unwritten: IntervalSet,
    /// Plain CRCs, by the offset of their block.
    checksums: BTreeMap<u64, u32>,
    /// The name of the file with the checksums.
    saved: Option<String>,
    /// Whether the file with the checksums is still to be read.
    is_unread: bool,
    is_dirty: bool,
    was_whole: bool,
    /// What it counts with in its cache directory.
    bytes: u64,
}

impl Blocks {
    fn block(&self, start: u64) -> Range<u64> {
        start..self.len.min(start.saturating_add(BLOCK))
    }

    /// The blocks that overlap a range and have a checksum.
    fn summed(&self, range: &Range<u64>) -> impl Iterator<Item = (Range<u64>, u32)> {
        let checksums = self.checksums.range(range.start - range.start % BLOCK..range.end);
        checksums.map(|(start, checksum)| (self.block(*start), *checksum))
    }

    /// The blocks that lie completely within a range.
    fn within(&self, range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let starts = (range.start.next_multiple_of(BLOCK)..range.end).step_by(BLOCK as usize);
        starts.map(|start| self.block(start)).filter(move |block| block.end <= range.end && !block.is_empty())
    }
}

impl SparseState {
    pub fn staging(cache_dir: &Arc<CacheDir>, number: u64, present: IntervalSet, len: u64) -> Arc<Self> {
        Self::new(cache_dir, number, Blocks { present, len, ..Blocks::default() })
    }

    fn new(cache_dir: &Arc<CacheDir>, number: u64, blocks: Blocks) -> Arc<Self> {
        cache_dir.count(0, blocks.bytes);
        Arc::new(Self {
            cache_dir: cache_dir.clone(),
            number,
            blocks: Mutex::new(blocks),
            writing: RangeLock::default(),
            counting: Mutex::new(()),
            checking: Default::default(),
        })
    }

    /// The copy of an earlier process, if this is the name of its checksums.
    pub fn of_checksums(cache_dir: &Arc<CacheDir>, name: &str) -> Option<(LocalKey, Arc<Self>)> {
        let fields = name.strip_suffix(".sums")?.split_once('.')?.1.split('-');
        let fields: Vec<u64> =
            fields.map(|field| u64::from_str_radix(field, 16).ok()).collect::<Option<_>>()?;
        let [ino, version, fingerprint, len, bytes] = fields[..] else { return None };
        let key = LocalKey { ino: InodeId(ino), version, fingerprint };
        let saved = Some(name.to_owned());
        if bytes > len || len > FILE_SIZE_MAX {
            return None;
        }
        let number = number_of(name)?;
        let blocks =
            Blocks { key: Some(key), is_copy: true, len, saved, is_unread: true, bytes, ..Blocks::default() };
        Some((key, Self::new(cache_dir, number, blocks)))
    }

    pub fn name(&self) -> String {
        format!("{:08x}", self.number)
    }

    pub fn bytes(&self) -> u64 {
        self.blocks.lock().bytes
    }

    pub fn len(&self) -> u64 {
        self.blocks.lock().len
    }

    pub fn key(&self) -> Option<LocalKey> {
        self.blocks.lock().key
    }

    pub fn is_copy(&self) -> bool {
        self.blocks.lock().is_copy
    }

    pub fn is_dirty(&self) -> bool {
        self.blocks.lock().is_dirty
    }

    /// The checksums have to be saved again.
    pub fn set_dirty(&self) {
        self.blocks.lock().is_dirty = true;
    }

    pub fn is_whole(&self) -> bool {
        let blocks = self.blocks.lock();
        blocks.bytes == blocks.len
    }

    /// The first block from this offset on that has a checksum.
    pub fn next_block(&self, from: u64) -> Option<Range<u64>> {
        let blocks = self.blocks.lock();
        blocks.checksums.range(from..).next().map(|(start, _)| blocks.block(*start))
    }

    /// Turns a staging file into a copy.
    pub fn keep_as(&self, key: LocalKey) {
        let mut blocks = self.blocks.lock();
        blocks.key = Some(key);
        blocks.is_copy = true;
        blocks.is_dirty = true;
        self.recount(&mut blocks);
    }

    /// Stops counting the file as a copy, so that it goes with its last owner.
    pub fn discard(&self) {
        let mut blocks = self.blocks.lock();
        blocks.key = None;
        self.cache_dir.count(std::mem::take(&mut blocks.bytes), 0);
    }

    fn recount(&self, blocks: &mut Blocks) {
        let mut held = blocks.present.clone();
        blocks.summed(&(0..blocks.len)).for_each(|(block, _)| held.insert(block));
        let bytes = if blocks.key.is_some() { held.bytes() } else { 0 };
        self.cache_dir.count(std::mem::replace(&mut blocks.bytes, bytes), bytes);
        blocks.was_whole |= bytes > 0 && bytes == blocks.len;
    }

    /// The bytes of this range are about to change.
    fn forget_checksums(&self, range: &Range<u64>) {
        let mut blocks = self.blocks.lock();
        let starts = range.start - range.start % BLOCK..range.end;
        if blocks.checksums.extract_if(starts, |_, _| true).count() > 0 && blocks.is_copy {
            self.recount(&mut blocks);
        }
    }

    /// Opens the file. The first time, it reads the checksums of the last process.
    pub fn open(self: &Arc<Self>, copy_store: &Weak<CopyStore>, create: bool) -> Result<Arc<SparseFile>> {
        let file = self.cache_dir.disk.open(&self.cache_dir.path(&self.name()), create)?;
        let mut blocks = self.blocks.lock();
        if create && blocks.len > 0 {
            file.set_len(blocks.len)?;
        }
        if blocks.is_unread
            && let Some(name) = blocks.saved.clone()
            && let Some(key) = blocks.key
        {
            // The kernel takes the size from this file.
            if file.len()? != blocks.len {
                file.set_len(blocks.len)?;
            }
            let checksums = self.cache_dir.disk.open_to_read(&self.cache_dir.path(&name))?;
            let len = checksums.len()?.min(blocks.len.div_ceil(BLOCK) * CHECKSUM_LEN as u64);
            for entry in checksums.read_bytes(0, len as usize)?.as_chunks::<CHECKSUM_LEN>().0 {
                let start = u64::from_le_bytes(std::array::from_fn(|at| entry[at]));
                if start.is_multiple_of(BLOCK) && start < blocks.len {
                    let stored = u32::from_le_bytes(std::array::from_fn(|at| entry[8 + at]));
                    let checksum = stored ^ mask(key, &blocks.block(start));
                    blocks.checksums.insert(start, checksum);
                }
            }
            blocks.is_unread = false;
            self.recount(&mut blocks);
        }
        Ok(Arc::new(SparseFile {
            sparse: self.clone(),
            file,
            priority: Mutex::new(EvictionPriority::Ordinary),
            copy_store: copy_store.clone(),
        }))
    }
}

impl Drop for SparseState {
    fn drop(&mut self) {
        let name = self.name();
        let blocks = self.blocks.get_mut();
        if blocks.key.is_none() && !self.cache_dir.leaves_files.load(std::sync::atomic::Ordering::Relaxed) {
            blocks.saved.iter().chain([&name]).for_each(|name| self.cache_dir.remove(name));
        }
    }
}

/// An open sparse file.
pub struct SparseFile {
    pub(super) sparse: Arc<SparseState>,
    file: Box<dyn DiskFile>,
    /// Decides which other copies make space for this one.
    pub(super) priority: Mutex<EvictionPriority>,
    copy_store: Weak<CopyStore>,
}

impl SparseFile {
    /// Writes bytes and marks them present. If the disk is full, evicts copies and tries again.
    fn write(&self, data: &[u8], offset: u64, need: SpaceUse, direct: bool) -> Result<()> {
        let copy_store = self.copy_store.upgrade();
        let cache_dir = &self.sparse.cache_dir;
        let len = data.len() as u64;
        let reserved = if need == SpaceUse::Data { 0 } else { len };
        let counting = self.sparse.counting.lock();
        if let Some(copy_store) = &copy_store {
            copy_store.make_space_for_write(cache_dir, len, need)?;
        }
        cache_dir.count(0, reserved);
        drop(counting);
        let write =
            || if direct { self.file.write_once(data, offset) } else { self.file.write_at(data, offset) };
        let written = match write() {
            Err(e)
                if e.kind() == Kind::NoSpace
                    && copy_store.is_some_and(|copy_store| copy_store.evict_for(cache_dir, need, len)) =>
            {
                write()
            }
            other => other,
        };
        let _counting = self.sparse.counting.lock();
        cache_dir.count(reserved, 0);
        written.inspect_err(|e| cache_dir.note(e))?;
        self.mark(offset..offset + len);
        Ok(())
    }

    /// Records the checksums of the whole blocks in bytes that were just written to a copy. `crc` is that of
    /// all of them.
    fn add_checksums(&self, data: &[u8], offset: u64, crc: Option<u32>) {
        if !self.sparse.is_copy() {
            return;
        }
        let range = offset..offset + data.len() as u64;
        let whole: Vec<_> = self.sparse.blocks.lock().within(range.clone()).collect();
        for block in whole {
            let checksum = match crc {
                Some(crc) if block == range => crc,
                _ => crc32c::crc32c(part(data, offset, &block)),
            };
            let mut blocks = self.sparse.blocks.lock();
            if blocks.present.contains(&block) {
                blocks.checksums.insert(block.start, checksum);
            }
        }
    }

    fn fill(&self, data: &[u8], offset: u64, crc: Option<u32>, direct: bool) -> Result<()> {
        let range = range_of(data, offset)?;
        let _writing = self.sparse.writing.lock(range.clone());
        for gap in self.missing(range.clone()) {
            let bytes = part(data, offset, &gap);
            let is_block = gap.start.is_multiple_of(BLOCK) && gap.end - gap.start == BLOCK;
            if is_block {
                self.allocate_from(gap.start);
            }
            self.write(bytes, gap.start, self.need(), direct && is_block)?;
            let crc = if gap == range { crc } else { None };
            self.add_checksums(bytes, gap.start, crc);
        }
        Ok(())
    }

    /// Allocates as much of a copy as lies just before this offset. File systems write into holes one at a
    /// time. The whole file is too much, because a reader may only need slices.
    fn allocate_from(&self, offset: u64) {
        let mut blocks = self.sparse.blocks.lock();
        if !blocks.is_copy || blocks.unwritten.contains(&(offset..offset + BLOCK)) {
            return;
        }
        let before = blocks.present.within(&(offset.saturating_sub(ALLOCATION_MAX)..offset));
        let len: u64 = before.iter().map(|run| run.end - run.start).sum();
        if len < ALLOCATION_MIN || self.sparse.cache_dir.available() < 2 * len {
            return;
        }
        let range = offset..blocks.len.min(offset + len);
        blocks.present.gaps(&range).into_iter().for_each(|gap| blocks.unwritten.insert(gap));
        drop(blocks);
        // The write will meet the same error.
        let _failed = self.file.allocate(range.start, range.end - range.start);
    }

    pub(super) fn has_unwritten(&self) -> bool {
        self.sparse.blocks.lock().unwritten.bytes() > 0
    }

    /// Frees the space that was allocated in vain.
    pub(super) fn free_unwritten(&self) {
        let _writing = self.sparse.writing.lock(0..u64::MAX);
        let mut blocks = self.sparse.blocks.lock();
        let mut unwritten = std::mem::take(&mut blocks.unwritten);
        blocks.summed(&(0..blocks.len)).for_each(|(block, _)| unwritten.remove(block));
        drop(blocks);
        // Otherwise the space goes with the copy.
        let _failed = unwritten.iter().try_for_each(|run| self.file.punch(run.start, run.end - run.start));
    }

    /// Takes the result of reading a range. If that has failed, the range is missing from now on.
    fn require_all(&self, range: &Range<u64>, read: Result<Bytes>) -> Result<Bytes> {
        let (error, lost) = match read {
            Ok(bytes) if bytes.len() as u64 == range.end - range.start => return Ok(bytes),
            // Other blocks are gone, too, and would read as zeros once a later one is written again.
            Ok(_) => (Error::new(Kind::Io, "the local file is too short"), 0..self.sparse.len()),
            Err(e) => (e, range.clone()),
        };
        self.sparse.cache_dir.note(&error);
        if !is_overdue(&error)
            && let Some(key) = self.sparse.key()
        {
            super::count_damage(key);
        }
        self.lose(&lost, is_overdue(&error));
        Err(error)
    }

    /// What bytes from the cluster need: in a staging file, they surround those of a writer.
    fn need(&self) -> SpaceUse {
        if self.sparse.is_copy() { SpaceUse::Copy(*self.priority.lock()) } else { SpaceUse::Data }
    }

    fn mark(&self, range: Range<u64>) {
        let mut blocks = self.sparse.blocks.lock();
        blocks.len = blocks.len.max(range.end);
        if blocks.key.is_some() {
            let mut new = IntervalSet::default();
            blocks.present.gaps(&range).into_iter().for_each(|gap| new.insert(gap));
            blocks.summed(&range).for_each(|(block, _)| new.remove(block));
            self.sparse.cache_dir.count(0, new.bytes());
            blocks.bytes += new.bytes();
            blocks.is_dirty = true;
            blocks.was_whole |= blocks.bytes == blocks.len;
        }
        blocks.unwritten.remove(range.clone());
        blocks.present.insert(range);
    }

    /// The blocks of this range have to be fetched again, unless they `may_be_intact` and pass a later check.
    fn lose(&self, range: &Range<u64>, may_be_intact: bool) {
        let mut blocks = self.sparse.blocks.lock();
        // The bytes of a staging file exist nowhere else.
        if blocks.is_copy {
            let all = range.start - range.start % BLOCK..range.end.next_multiple_of(BLOCK);
            blocks.checksums.retain(|start, _| may_be_intact || !all.contains(start));
            blocks.present.remove(all);
            blocks.is_dirty = true;
            self.sparse.recount(&mut blocks);
        }
    }
}

fn range_of(data: &[u8], offset: u64) -> Result<Range<u64>> {
    let end = offset.checked_add(data.len() as u64).filter(|end| *end <= FILE_SIZE_MAX);
    Ok(offset..end.ok_or_else(|| Error::from(Kind::TooLarge))?)
}

/// What lies in `range` of the bytes at `offset`.
fn part<'a>(data: &'a [u8], offset: u64, range: &Range<u64>) -> &'a [u8] {
    &data[(range.start - offset) as usize..(range.end - offset) as usize]
}

impl LocalFile for SparseFile {
    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        self.file.as_fd()
    }

    fn name(&self) -> Option<String> {
        Some(self.sparse.name())
    }

    fn release(&self, end: u64) {
        self.file.release(end);
    }

    fn missing(&self, range: Range<u64>) -> Vec<Range<u64>> {
        self.sparse.blocks.lock().present.gaps(&range)
    }

    fn is_unchecked(&self, range: &Range<u64>) -> bool {
        let blocks = self.sparse.blocks.lock();
        blocks.summed(range).any(|(block, _)| !blocks.present.contains(&block))
    }

    fn check(&self, range: &Range<u64>) {
        self.verify(range, Scope::Unchecked);
    }

    fn check_disk(&self, range: &Range<u64>) {
        self.verify(range, Scope::Disk);
    }

    fn distrust_uncached(&self) {
        self.mark_uncached_as_unchecked();
    }

    fn expect_checksums(&self, checksums: BTreeMap<u64, u32>) {
        let mut blocks = self.sparse.blocks.lock();
        for start in checksums.keys() {
            blocks.present.remove(*start..start + BLOCK);
        }
        blocks.checksums = checksums;
    }

    fn was_whole(&self) -> bool {
        self.sparse.blocks.lock().was_whole
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        self.file.read_at(buf, offset)
    }

    fn read_range(&self, range: &Range<u64>) -> Result<Vec<u8>> {
        let len = (range.end - range.start) as usize;
        self.require_all(range, self.file.read_bytes(range.start, len)).map(Vec::from)
    }

    fn read_bytes(&self, range: &Range<u64>) -> Result<Bytes> {
        self.require_all(range, self.file.read_pooled(range.start, (range.end - range.start) as usize))
    }

    fn write_at(&self, data: &[u8], offset: u64) -> Result<()> {
        let range = range_of(data, offset)?;
        let _writing = self.sparse.writing.lock(range.clone());
        self.sparse.forget_checksums(&range);
        self.write(data, offset, SpaceUse::Data, false)?;
        self.add_checksums(data, offset, None);
        Ok(())
    }

    fn fill_at(&self, data: &[u8], offset: u64) -> Result<()> {
        self.fill(data, offset, None, false)
    }

    fn fill_fetched(&self, fetched: &Fetched, offset: u64, direct: bool) -> Result<()> {
        self.fill(&fetched.data, offset, fetched.crc, direct)
    }

    fn zero(&self, range: Range<u64>) -> Result<()> {
        if range.is_empty() {
            return Ok(());
        }
        // In a copy, these are holes that its content has always had. A staging file may grow.
        let is_copy = self.sparse.is_copy();
        let _writing = self.sparse.writing.lock(if is_copy { range.clone() } else { 0..u64::MAX });
        let end = self.file.len()?;
        if range.end > end {
            self.file.set_len(range.end)?;
        }
        if range.start < end {
            let inside = range.start..range.end.min(end);
            match self.file.punch(inside.start, inside.end - inside.start) {
                Err(e) if e.kind() == Kind::NotSupported => {
                    let zeros = vec![0u8; MIB as usize];
                    for at in inside.clone().step_by(zeros.len()) {
                        self.write(&zeros[..(inside.end - at).min(MIB) as usize], at, self.need(), false)?;
                    }
                }
                other => other?,
            }
        }
        self.mark(range);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<()> {
        let _writing = self.sparse.writing.lock(0..u64::MAX);
        let mut blocks = self.sparse.blocks.lock();
        // Keep the lock, so that nobody reads between the two steps.
        self.file.set_len(len)?;
        let old = std::mem::replace(&mut blocks.len, len);
        blocks.present.remove(len..u64::MAX);
        blocks.present.insert(old..len.max(old));
        Ok(())
    }
}
