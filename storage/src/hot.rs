//! Local files: data staged by writers and fetched by readers. They are sparse files under `DATA/hot`, with an
//! in-memory map of what is present. Files that nobody holds stay as hot copies until their space is needed; shards
//! always take priority. Pinned copies never make room for other copies. The maps are gone after a restart, so the directory is emptied then, except for staging files with
//! which the new process continues.

use crate::local::pool::IoPool;
use hfcache_base::interval::IntervalSet;
use hfcache_base::limits::MIB;
use hfcache_base::seam::{Clock, Disk, DiskFile, LocalFile, LocalKey};
use hfcache_base::{Error, InodeId, Kind, Result};
use parking_lot::Mutex;
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

/// Check free space after this many written bytes.
const CHECK_EVERY: u64 = 16 * MIB;
/// How often to check whether something else fills the disk.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Most unused hot copies. Each needs a file descriptor.
const COPIES_MAX: usize = 4_096;
/// How many to evict then. Finding them takes as long as finding one.
const SURPLUS: usize = 32;

/// Free space that hot files must leave.
#[derive(Clone, Copy, Debug)]
pub struct Floors {
    /// Below this, unused hot copies are evicted.
    pub evict: u64,
    /// Below this, writes to local files fail.
    pub refuse: u64,
}

/// What space is needed for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    /// Bytes that can be fetched again.
    Copy,
    /// Bytes that would be lost otherwise.
    Data,
}

struct HotCopy {
    file: Arc<HotFile>,
    used: u64,
}

impl HotCopy {
    fn is_unused(&self) -> bool {
        Arc::strong_count(&self.file) == 1
    }

    fn bytes(&self) -> u64 {
        self.file.present.lock().ranges.bytes()
    }
}

#[derive(Default)]
struct State {
    copies: BTreeMap<LocalKey, HotCopy>,
    /// Incremented by each use, to find the least recently used copy.
    clock: u64,
}

impl State {
    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Makes room for another copy. Small ones go first, so that reading a dataset does not evict all models.
    fn take_surplus(&mut self, is_pinned: impl Fn(InodeId) -> bool) -> Vec<HotCopy> {
        if self.copies.len() < COPIES_MAX {
            return Vec::new();
        }
        let unused = self.copies.iter().filter(|(_, copy)| copy.is_unused());
        let mut order: Vec<_> = unused.map(|(key, copy)| (copy.bytes() >= MIB, copy.used, *key)).collect();
        order.sort_unstable();
        let unpinned = order.iter().filter(|(is_large, _, key)| !(*is_large && is_pinned(key.ino)));
        unpinned.chain(&order).filter_map(|(.., key)| self.copies.remove(key)).take(SURPLUS).collect()
    }

    /// The least recently used first.
    fn unused(&self) -> Vec<LocalKey> {
        let unused = self.copies.iter().filter(|(_, copy)| copy.is_unused());
        let mut order: Vec<_> = unused.map(|(key, copy)| (copy.used, *key)).collect();
        order.sort_unstable();
        order.into_iter().map(|(_, key)| key).collect()
    }

    fn take_unused(&mut self, key: LocalKey) -> Option<HotCopy> {
        self.copies.get(&key).filter(|copy| copy.is_unused())?;
        self.copies.remove(&key)
    }
}

pub struct Hot {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    floors: Floors,
    next: AtomicU64,
    written: AtomicU64,
    /// The last check found no space, so each write checks again.
    was_full: AtomicBool,
    /// How often a writer was told that there is no space.
    refusals: AtomicU64,
    is_pinned: OnceLock<Box<dyn Fn(InodeId) -> bool + Send + Sync>>,
    /// The last removal failed. Warn once, not for every file on a broken disk.
    removal_failed: AtomicBool,
    /// The next process may need the files.
    leaves_files: AtomicBool,
    /// Numbers below this were used by the last process.
    first: u64,
    /// Its staging files that are still needed.
    taken_over: Mutex<BTreeSet<PathBuf>>,
    state: Mutex<State>,
    myself: Weak<Hot>,
}

impl Hot {
    /// Empties the directory, unless this process continues with the staging files of the last one.
    pub fn open(disk: Arc<dyn Disk>, dir: PathBuf, floors: Floors, continues: bool) -> Result<Arc<Self>> {
        disk.create_dir(&dir)?;
        let mut first = 0;
        for left in disk.list(&dir)? {
            if continues {
                first = first.max(number_of(&left).map_or(0, |number| number + 1));
            } else {
                disk.remove(&left)?;
            }
        }
        Ok(Arc::new_cyclic(|myself| Self {
            disk,
            dir,
            floors,
            next: AtomicU64::new(first),
            written: AtomicU64::new(0),
            was_full: AtomicBool::new(false),
            refusals: AtomicU64::new(0),
            is_pinned: OnceLock::new(),
            removal_failed: AtomicBool::new(false),
            leaves_files: AtomicBool::new(false),
            first,
            taken_over: Mutex::default(),
            state: Mutex::default(),
            myself: myself.clone(),
        }))
    }

    /// Says which files are pinned. Only the first call has an effect.
    pub fn use_pins(&self, is_pinned: impl Fn(InodeId) -> bool + Send + Sync + 'static) {
        self.is_pinned.get_or_init(|| Box::new(is_pinned));
    }

    fn is_pinned(&self, ino: InodeId) -> bool {
        self.is_pinned.get().is_some_and(|is_pinned| is_pinned(ino))
    }

    /// Enforces the limits even if something else fills the disk. Ends when the last owner drops `hot`.
    pub async fn watch(hot: Weak<Self>, clock: Arc<dyn Clock>, pool: Arc<IoPool>) {
        loop {
            clock.sleep(LOOK_EVERY).await;
            let Some(hot) = hot.upgrade() else { return };
            // Writers will get the error themselves.
            let _full = pool.run(move || hot.room(Need::Copy)).await;
        }
    }

    fn make(&self, len: u64, need: Need) -> Result<Arc<HotFile>> {
        let path = self.dir.join(format!("{:08x}", self.next.fetch_add(1, Ordering::Relaxed)));
        let file = self.disk.open(&path, true).or_else(|e| {
            // Out of space or file descriptors: unused copies have both.
            if self.evict_for(need, MIB) { self.disk.open(&path, true) } else { Err(e) }
        })?;
        if len > 0 {
            file.set_len(len)?;
        }
        let present = Mutex::new(Presence { ranges: IntervalSet::default(), len });
        Ok(Arc::new(HotFile { file, path, present, writing: Mutex::new(()), hot: self.myself.clone() }))
    }

    pub fn local(&self, key: LocalKey, len: u64) -> Result<Arc<HotFile>> {
        {
            let mut state = self.state.lock();
            let used = state.tick();
            if let Some(copy) = state.copies.get_mut(&key) {
                copy.used = used;
                return Ok(copy.file.clone());
            }
        }
        // Files are created and removed without the lock, because that accesses the disk.
        let made = self.make(len, Need::Copy)?;
        let _evicted;
        let mut state = self.state.lock();
        _evicted = state.take_surplus(|ino| self.is_pinned(ino));
        let used = state.tick();
        let copy = state.copies.entry(key).or_insert_with(|| HotCopy { file: made.clone(), used });
        Ok(copy.file.clone())
    }

    pub fn stage(&self) -> Result<Arc<HotFile>> {
        self.room(Need::Data)?;
        self.make(0, Need::Data)
    }

    /// See [`hfcache_base::seam::Chunks::staged`].
    pub fn staged(&self, name: &str, present: &IntervalSet) -> Result<Arc<HotFile>> {
        let path = self.dir.join(name);
        if number_of(Path::new(name)).is_none_or(|number| number >= self.first) {
            return Err(Error::new(
                Kind::Invalid,
                format!("{name} is not a staging file of the last process"),
            ));
        }
        let file = self.disk.open(&path, false)?;
        self.taken_over.lock().insert(path.clone());
        let present = Mutex::new(Presence { ranges: present.clone(), len: present.end() });
        Ok(Arc::new(HotFile { file, path, present, writing: Mutex::new(()), hot: self.myself.clone() }))
    }

    /// See [`hfcache_base::seam::Chunks::remove_left`].
    pub fn remove_left(&self) -> Result<()> {
        for left in self.disk.list(&self.dir)? {
            let is_old = number_of(&left).is_none_or(|number| number < self.first);
            if is_old && !self.taken_over.lock().contains(&left) {
                self.disk.remove(&left)?;
            }
        }
        Ok(())
    }

    /// From now on, no file is removed: the next process may continue with it.
    pub fn leave_files(&self) {
        self.leaves_files.store(true, Ordering::Relaxed);
    }

    /// See [`hfcache_base::seam::Chunks::publish`]. Removes unused earlier versions of the file.
    pub fn publish(&self, staged: Arc<dyn LocalFile>, key: LocalKey) {
        let staged: Arc<dyn Any + Send + Sync> = staged;
        let Ok(file) = staged.downcast::<HotFile>() else { return };
        let gone: Vec<HotCopy> = {
            let mut state = self.state.lock();
            let used = state.tick();
            let old: Vec<LocalKey> = state
                .copies
                .range(LocalKey { ino: key.ino, version: 0 }..=key)
                .filter(|(_, copy)| copy.is_unused())
                .map(|(old, _)| *old)
                .collect();
            let mut gone: Vec<HotCopy> = old.iter().filter_map(|k| state.copies.remove(k)).collect();
            gone.extend(state.take_surplus(|ino| self.is_pinned(ino)));
            // A reader may already have a copy of the same content. Both are valid; new readers get this one.
            gone.extend(state.copies.insert(key, HotCopy { file, used }));
            gone
        };
        // Removes files, so not under the lock.
        drop(gone);
    }

    /// Makes room for shards by evicting unused copies. Returns `false` if there were none.
    pub fn evict(&self, bytes: u64) -> bool {
        self.evict_for(Need::Data, bytes)
    }

    /// Evicts unused copies until `bytes` are free: the least recently used first, and pinned ones last. Returns whether there were any.
    fn evict_for(&self, need: Need, bytes: u64) -> bool {
        let unused = self.state.lock().unused();
        let unpinned = unused.iter().filter(|key| !self.is_pinned(key.ino));
        let mut order = unpinned.chain(unused.iter().filter(|_| need == Need::Data));
        let (mut freed, mut any) = (0, false);
        while freed < bytes
            && let Some(key) = order.next()
        {
            let Some(copy) = self.state.lock().take_unused(*key) else { continue };
            freed += copy.bytes();
            any = true;
            // The last owner removes the file.
            drop(copy);
        }
        any
    }

    /// Whether the hot files are below this directory, so that they use the same disk.
    pub fn is_below(&self, root: &Path) -> bool {
        self.dir.starts_with(root)
    }

    /// Enforces the limits.
    fn room(&self, need: Need) -> Result<()> {
        let mut free = self.disk.space(&self.dir)?.free;
        for (floor, need) in [(self.floors.evict, Need::Copy), (self.floors.refuse, need)] {
            if free < floor && self.evict_for(need, floor - free) {
                free = self.disk.space(&self.dir)?.free;
            }
        }
        let is_full = free < self.floors.refuse;
        self.was_full.store(is_full, Ordering::Relaxed);
        self.refusals.fetch_add(u64::from(is_full && need == Need::Data), Ordering::Relaxed);
        if is_full { Err(Error::new(Kind::NoSpace, "the disk for hot files is full")) } else { Ok(()) }
    }

    /// Accounts for bytes that are about to be written.
    fn charge(&self, bytes: u64, need: Need) -> Result<()> {
        let before = self.written.fetch_add(bytes, Ordering::Relaxed);
        let is_due = before / CHECK_EVERY != (before + bytes) / CHECK_EVERY;
        if is_due || self.was_full.load(Ordering::Relaxed) { self.room(need) } else { Ok(()) }
    }

    pub fn refusals(&self) -> u64 {
        self.refusals.load(Ordering::Relaxed)
    }

    /// Bytes in unused hot copies.
    pub fn evictable(&self) -> u64 {
        self.state.lock().copies.values().filter(|copy| copy.is_unused()).map(HotCopy::bytes).sum()
    }

    /// All copies with their bytes, including those in use.
    pub fn copies(&self) -> Vec<(LocalKey, u64)> {
        self.state.lock().copies.iter().map(|(key, copy)| (*key, copy.bytes())).collect()
    }

    /// Number of hot copies and their bytes, including those in use.
    pub fn usage(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.copies.len() as u64, state.copies.values().map(HotCopy::bytes).sum())
    }
}

fn number_of(file: &Path) -> Option<u64> {
    u64::from_str_radix(file.file_name()?.to_str()?, 16).ok()
}

struct Presence {
    ranges: IntervalSet,
    len: u64,
}

/// A local file. Removed from disk when the last owner drops it.
pub struct HotFile {
    file: Box<dyn DiskFile>,
    path: PathBuf,
    present: Mutex<Presence>,
    /// Held during writes, so that `fill_at` sees consistent gaps. Readers never take it.
    writing: Mutex<()>,
    hot: Weak<Hot>,
}

impl HotFile {
    /// Writes. If the disk is full, evicts copies and tries again.
    fn write(&self, data: &[u8], offset: u64, need: Need) -> Result<()> {
        let hot = self.hot.upgrade();
        if let Some(hot) = &hot {
            hot.charge(data.len() as u64, need)?;
        }
        match self.file.write_at(data, offset) {
            Err(e)
                if e.kind() == Kind::NoSpace && hot.is_some_and(|h| h.evict_for(need, data.len() as u64)) =>
            {
                self.file.write_at(data, offset)
            }
            other => other,
        }
    }

    fn mark(&self, range: Range<u64>) {
        let mut present = self.present.lock();
        present.len = present.len.max(range.end);
        present.ranges.insert(range);
    }
}

fn range_of(data: &[u8], offset: u64) -> Result<Range<u64>> {
    let end = offset.checked_add(data.len() as u64).filter(|end| *end <= hfcache_base::limits::FILE_SIZE_MAX);
    Ok(offset..end.ok_or_else(|| Error::from(Kind::TooLarge))?)
}

impl LocalFile for HotFile {
    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        self.file.as_fd()
    }

    fn name(&self) -> Option<String> {
        Some(self.path.file_name()?.to_str()?.to_owned())
    }

    fn missing(&self, range: Range<u64>) -> Vec<Range<u64>> {
        self.present.lock().ranges.gaps(&range)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        self.file.read_at(buf, offset)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> Result<()> {
        let range = range_of(data, offset)?;
        let _writing = self.writing.lock();
        self.write(data, offset, Need::Data)?;
        self.mark(range);
        Ok(())
    }

    fn fill_at(&self, data: &[u8], offset: u64) -> Result<()> {
        let range = range_of(data, offset)?;
        let _writing = self.writing.lock();
        for gap in self.missing(range) {
            let part = &data[(gap.start - offset) as usize..(gap.end - offset) as usize];
            self.write(part, gap.start, Need::Copy)?;
            self.mark(gap);
        }
        Ok(())
    }

    fn zero(&self, range: Range<u64>) -> Result<()> {
        if range.is_empty() {
            return Ok(());
        }
        let _writing = self.writing.lock();
        let end = self.file.len()?;
        if range.end > end {
            self.file.set_len(range.end)?;
        }
        if range.start < end {
            let inside = range.start..range.end.min(end);
            match self.file.punch(inside.start, inside.end - inside.start) {
                Err(e) if e.kind() == Kind::NotSupported => {
                    let zeros = vec![0u8; MIB as usize];
                    let mut at = inside.start;
                    while at < inside.end {
                        let n = (inside.end - at).min(MIB);
                        self.write(&zeros[..n as usize], at, Need::Copy)?;
                        at += n;
                    }
                }
                other => other?,
            }
        }
        self.mark(range);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<()> {
        let _writing = self.writing.lock();
        let mut present = self.present.lock();
        // Keep the lock, so that nobody reads between the two steps.
        self.file.set_len(len)?;
        let old = std::mem::replace(&mut present.len, len);
        present.ranges.remove(len..u64::MAX);
        present.ranges.insert(old..len.max(old));
        Ok(())
    }
}

impl Drop for HotFile {
    fn drop(&mut self) {
        let Some(hot) = self.hot.upgrade().filter(|hot| !hot.leaves_files.load(Ordering::Relaxed)) else {
            return;
        };
        let removed = hot.disk.remove(&self.path);
        let failed_before = hot.removal_failed.swap(removed.is_err(), Ordering::Relaxed);
        if let Err(e) = removed
            && !failed_before
        {
            tracing::warn!(
                "cannot remove local copies from {}: {e}. The next start removes them",
                hot.dir.display()
            );
        }
    }
}
