//! Local files: what writers have staged, and *local copies* of what was read. Copies outlast the process,
//! and stay until their space is needed; shards and staging files always take priority.

mod cache_dir;
mod checksums;
mod eviction;
mod late_frees;
mod maintenance;
mod packs;
mod range_lock;
mod small;
mod space;
mod sparse;
mod victims;
mod watched_disk;

pub use cache_dir::{CheckMount, CopyDir};
pub use victims::EvictionPriority;

use crate::status::ScrubOrder;
use cache_dir::{CacheDir, is_overdue, number_of};
use checksums::checksum;
use hfcache_base::interval::IntervalSet;
use hfcache_base::limits::{MIB, SMALL_COPY_MAX};
use hfcache_base::seam::{Clock, Disk, LocalFile, LocalKey, MonotonicTime};
use hfcache_base::{Error, InodeId, Kind, Result};
use maintenance::MaintenanceState;
use packs::Packs;
use parking_lot::Mutex;
use small::SmallCopy;
use sparse::{BLOCK, SparseFile, SparseState};
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Once, OnceLock, Weak};
use std::time::Duration;
use victims::SpaceUse;

/// Most descriptors of large copies that nobody uses.
const OPEN_MAX: usize = 1_024;
/// Most bytes of open small files. Further ones are read without a copy.
const IN_MEMORY_MAX: u64 = 128 * MIB;
/// Most staging files that wait to be copied to another disk.
const MOVING_MAX: usize = 256;

pub struct CopyStoreOptions {
    /// The directory for staging files. Its size may be 0, so that it keeps no copies.
    pub primary: CopyDir,
    pub others: Vec<CopyDir>,
    /// The check for the mounts of `others`.
    pub check_mount: CheckMount,
    /// The free space at `primary` below which all writes to local files fail.
    pub reserve: u64,
    /// Differs between clusters, whose files and chunks have the same numbers.
    pub salt: u64,
    pub scrub: Option<Duration>,
    /// Whether this process continues with the staging files of the last one, until
    /// [`CopyStore::remove_left`].
    pub continues: bool,
}

/// Where a file is, and how much its copy matters.
#[derive(Clone, Copy, Debug)]
pub struct EvictionInfo {
    pub dir: InodeId,
    pub priority: EvictionPriority,
}

/// What is evicted or scrubbed as a whole.
#[derive(Clone, Copy)]
enum EvictionUnit {
    Large(LocalKey),
    Pack(u64),
}

struct LargeCopy {
    sparse: Arc<SparseState>,
    used: MonotonicTime,
}

#[derive(Default)]
struct LargeCopies {
    copies: BTreeMap<LocalKey, LargeCopy>,
    /// The copies that have a descriptor.
    open: BTreeMap<LocalKey, Arc<SparseFile>>,
}

impl LargeCopies {
    fn is_used(&self, key: &LocalKey) -> bool {
        self.open.get(key).is_some_and(|file| Arc::strong_count(file) > 1)
    }

    /// Returns its bytes, and what removes its files when it is dropped.
    fn take(&mut self, key: &LocalKey) -> Option<(u64, impl Sized + use<>)> {
        let sparse = self.copies.remove(key)?.sparse;
        let bytes = sparse.bytes();
        sparse.discard();
        Some((bytes, (sparse, self.open.remove(key))))
    }
}

pub struct CopyStore {
    /// The first one has the staging files.
    cache_dirs: Vec<Arc<CacheDir>>,
    check_mount: CheckMount,
    clock: Arc<dyn Clock>,
    reserve: u64,
    salt: u64,
    next: AtomicU64,
    /// How often a cache directory was chosen.
    turns: AtomicU64,
    large: Mutex<LargeCopies>,
    packs: Packs,
    /// The copies of the last process, until they are loaded in the background.
    unloaded: Mutex<Vec<(u64, Arc<CacheDir>)>>,
    packs_loaded: Once,
    in_memory: AtomicU64,
    /// Staging files of the last process that nobody has asked for.
    left: Mutex<BTreeSet<String>>,
    moving: Mutex<VecDeque<(LocalKey, Arc<SparseFile>)>>,
    eviction_info: OnceLock<Box<dyn Fn(InodeId) -> Option<EvictionInfo> + Send + Sync>>,
    /// When nothing could be evicted in a cache directory for files of a priority.
    failed_evictions: Mutex<BTreeMap<(PathBuf, EvictionPriority), MonotonicTime>>,
    /// How often a writer was told that there is no space.
    failed_writes: AtomicU64,
    maintenance: Mutex<MaintenanceState>,
    order: Mutex<Option<ScrubOrder>>,
    saving: Mutex<()>,
    myself: Weak<Self>,
}

fn count_damage(key: LocalKey) {
    tracing::debug!(ino = %key.ino, "a part of a local copy is damaged, and will be fetched again");
    metrics::counter!("hfcache_damaged_copies_total").increment(1);
}

impl CopyStore {
    /// Opens the store. Only lists the directories; copies are read when they are needed.
    pub fn open(disk: &Arc<dyn Disk>, clock: Arc<dyn Clock>, options: CopyStoreOptions) -> Result<Arc<Self>> {
        let CopyStoreOptions { mut primary, others, check_mount, reserve, salt, scrub, continues } = options;
        primary.keep_free = primary.keep_free.max(reserve);
        disk.create_dir(&primary.path)?;
        let copy_store = Arc::new_cyclic(|myself| Self {
            cache_dirs: std::iter::once(CacheDir::primary(disk.clone(), primary))
                .chain(others.into_iter().map(|dir| CacheDir::only_for_copies(disk.clone(), dir)))
                .collect(),
            check_mount,
            maintenance: Mutex::new(MaintenanceState::new(scrub, clock.now())),
            clock,
            reserve,
            salt,
            next: AtomicU64::new(0),
            turns: AtomicU64::new(0),
            large: Mutex::default(),
            packs: Packs::default(),
            unloaded: Mutex::default(),
            packs_loaded: Once::new(),
            in_memory: AtomicU64::new(0),
            left: Mutex::default(),
            moving: Mutex::default(),
            eviction_info: OnceLock::new(),
            failed_evictions: Mutex::default(),
            failed_writes: AtomicU64::new(0),
            order: Mutex::default(),
            saving: Mutex::default(),
            myself: myself.clone(),
        });
        *copy_store.left.lock() = copy_store.find_copies(copy_store.primary())?;
        if !continues {
            copy_store.remove_left();
        }
        for cache_dir in &copy_store.cache_dirs[1..] {
            cache_dir.tested(copy_store.take_over(cache_dir));
        }
        if copy_store.unloaded.lock().is_empty() {
            copy_store.load_packs();
        }
        Ok(copy_store)
    }

    fn primary(&self) -> &Arc<CacheDir> {
        &self.cache_dirs[0]
    }

    /// Begins to use a directory that is only for copies, with those that it has.
    fn take_over(&self, cache_dir: &Arc<CacheDir>) -> Result<()> {
        cache_dir.claim(&self.check_mount)?;
        self.find_copies(cache_dir)?.iter().for_each(|name| cache_dir.remove(name));
        Ok(())
    }

    /// Returns the names that belong to no copy.
    fn find_copies(&self, cache_dir: &Arc<CacheDir>) -> Result<BTreeSet<String>> {
        let names = cache_dir.list()?;
        let used = self.clock.now();
        let mut rest: BTreeSet<_> = names.iter().cloned().collect();
        cache_dir.measure(used)?;
        let mut large = self.large.lock();
        for name in names.into_iter().collect::<BTreeSet<_>>() {
            let Some(number) = number_of(&name).filter(|number| *number < u64::MAX / 2) else { continue };
            self.next.fetch_max(number + 1, Relaxed);
            let pair = packs::names(number);
            // If its disk has come late, a pack elsewhere may have the same number by now.
            if name == pair[1] && !self.packs_loaded.is_completed() && rest.remove(&pair[0]) {
                rest.remove(&name);
                self.unloaded.lock().push((number, cache_dir.clone()));
            } else if let Some((key, sparse)) = SparseState::of_checksums(cache_dir, &name) {
                if large.copies.contains_key(&key) || !rest.remove(&sparse.name()) {
                    cache_dir.count(sparse.bytes(), 0);
                } else {
                    rest.remove(&name);
                    large.copies.insert(key, LargeCopy { sparse, used });
                }
            }
        }
        Ok(rest)
    }

    /// Waits until the packs of the last process are known.
    fn load_packs(&self) {
        self.packs_loaded.call_once(|| {
            let mut packs = std::mem::take(&mut *self.unloaded.lock());
            packs.sort_by_key(|(number, _)| *number);
            packs
                .iter()
                .for_each(|(number, cache_dir)| self.packs.load(cache_dir, *number, self.clock.now()));
        });
    }

    /// Says how much files matter; `None` if that is unknown. Only the first call has an effect.
    pub fn rank_with(&self, eviction_info: impl Fn(InodeId) -> Option<EvictionInfo> + Send + Sync + 'static) {
        self.eviction_info.get_or_init(|| Box::new(eviction_info));
    }

    fn eviction_info(&self, ino: InodeId) -> EvictionInfo {
        let known = self.eviction_info.get().and_then(|eviction_info| eviction_info(ino));
        known.unwrap_or(EvictionInfo { dir: InodeId::ROOT, priority: EvictionPriority::Ordinary })
    }

    const fn salted(&self, key: LocalKey) -> LocalKey {
        LocalKey { fingerprint: key.fingerprint ^ self.salt, ..key }
    }

    /// See [`hfcache_base::seam::Chunks::local`].
    pub fn local(&self, key: LocalKey, len: u64) -> Result<Arc<dyn LocalFile>> {
        if len > SMALL_COPY_MAX {
            return Ok(self.large(self.salted(key), len)?);
        }
        let copy_store =
            if self.in_memory.load(Relaxed) < IN_MEMORY_MAX { self.myself.upgrade() } else { None };
        let copy_store = copy_store.ok_or_else(|| Error::new(Kind::Busy, "too many small files are open"))?;
        Ok(Arc::new(SmallCopy::open(copy_store, self.salted(key), len)))
    }

    /// See [`hfcache_base::seam::Chunks::has_copy`].
    pub fn has(&self, key: LocalKey) -> bool {
        let key = self.salted(key);
        self.packs.has(key) || self.large.lock().copies.get(&key).is_some_and(|copy| copy.sparse.is_whole())
    }

    /// Bytes in the copy of this content.
    pub fn bytes_of(&self, key: LocalKey, len: u64) -> u64 {
        let large = self.large.lock().copies.get(&self.salted(key)).map(|copy| copy.sparse.bytes());
        large.unwrap_or_else(|| if self.has(key) { len } else { 0 })
    }

    /// Opens a large copy; `None` if there is none, or it is unusable. Fails if its disk does not respond.
    fn open_large(&self, key: LocalKey) -> Result<Option<Arc<SparseFile>>> {
        let sparse = {
            let large = self.large.lock();
            if let Some(open) = large.open.get(&key) {
                return Ok(Some(open.clone()));
            }
            let Some(copy) = large.copies.get(&key) else { return Ok(None) };
            copy.sparse.clone()
        };
        // Files are opened and removed without the lock, because that accesses the disk.
        let opened = match sparse.open(&self.myself, false).inspect_err(|e| sparse.cache_dir.note(e)) {
            Ok(opened) => opened,
            Err(e) if is_overdue(&e) => return Err(e),
            Err(_) => {
                self.remove(EvictionUnit::Large(key), true);
                return Ok(None);
            }
        };
        let mut large = self.large.lock();
        let is_current = large.copies.get(&key).is_some_and(|copy| Arc::ptr_eq(&copy.sparse, &sparse));
        Ok(is_current.then(|| large.open.entry(key).or_insert(opened).clone()))
    }

    fn large(&self, key: LocalKey, len: u64) -> Result<Arc<SparseFile>> {
        if self.large.lock().open.len() >= OPEN_MAX {
            self.save_checksums();
            self.close_unused(Duration::ZERO);
        }
        let priority = self.eviction_info(key.ino).priority;
        let file = match self.open_large(key)?.filter(|file| file.sparse.len() == len) {
            Some(file) => file,
            None => {
                let cache_dir = self.choose_cache_dir(len, |cache_dir| {
                    if cache_dir.available() < BLOCK {
                        self.make_space(cache_dir, BLOCK, SpaceUse::Copy(priority))?;
                    }
                    Ok(())
                })?;
                self.keep(key, self.create(cache_dir, len)?, false)
            }
        };
        *file.priority.lock() = priority;
        self.large.lock().copies.entry(key).and_modify(|copy| copy.used = self.clock.now());
        Ok(file)
    }

    fn create(&self, cache_dir: &Arc<CacheDir>, len: u64) -> Result<Arc<SparseFile>> {
        let sparse =
            SparseState::staging(cache_dir, self.next.fetch_add(1, Relaxed), IntervalSet::default(), len);
        let again = |e| {
            if is_overdue(&e) {
                cache_dir.note(&e);
                return Err(e);
            }
            // Out of space or file descriptors.
            self.close_unused(Duration::ZERO);
            self.evict_for(
                cache_dir,
                if len == 0 { SpaceUse::Data } else { SpaceUse::Copy(EvictionPriority::Ordinary) },
                MIB,
            );
            sparse.open(&self.myself, true).inspect_err(|e| cache_dir.note(e))
        };
        sparse.open(&self.myself, true).or_else(again)
    }

    /// Makes a file the copy of this content, unless there is one and it need not `replace` that. Returns the
    /// copy. Unused earlier versions go.
    fn keep(&self, key: LocalKey, file: Arc<SparseFile>, replace: bool) -> Arc<SparseFile> {
        let _gone: Vec<_>;
        let mut large = self.large.lock();
        if let Some(open) =
            large.open.get(&key).filter(|open| !replace && open.sparse.len() == file.sparse.len())
        {
            return open.clone();
        }
        if let Some(old) = file.sparse.key() {
            large.copies.remove(&old);
            large.open.remove(&old);
        }
        let earlier = large
            .copies
            .range(LocalKey { ino: key.ino, version: 0, fingerprint: 0 }..=key)
            .map(|(old, _)| *old);
        let earlier: Vec<_> = earlier.filter(|old| *old == key || !large.is_used(old)).collect();
        _gone = earlier.iter().filter_map(|old| large.take(old)).collect();
        file.sparse.keep_as(key);
        large.copies.insert(key, LargeCopy { sparse: file.sparse.clone(), used: self.clock.now() });
        large.open.insert(key, file.clone());
        file
    }

    fn pack(&self, key: LocalKey, bytes: &[u8]) -> Result<()> {
        let eviction_info = self.eviction_info(key.ino);
        let len = bytes.len() as u64;
        let make_space = |cache_dir: &Arc<CacheDir>| {
            self.make_space_for_write(cache_dir, len, SpaceUse::Copy(eviction_info.priority))
        };
        let place = |current: Option<&Arc<CacheDir>>| match current
            .filter(|cache_dir| cache_dir.broken().is_none() && cache_dir.available() >= len)
        {
            Some(cache_dir) => make_space(cache_dir).map(|()| cache_dir.clone()),
            None => self.choose_cache_dir(len, make_space).cloned(),
        };
        self.packs
            .add((key, eviction_info), bytes, self.clock.now(), place, || self.next.fetch_add(1, Relaxed))
    }

    pub fn stage(&self) -> Result<Arc<SparseFile>> {
        self.make_space(self.primary(), 0, SpaceUse::Data)?;
        self.create(self.primary(), 0)
    }

    /// See [`hfcache_base::seam::Chunks::staged`].
    pub fn staged(&self, name: &str, present: &IntervalSet) -> Result<Arc<SparseFile>> {
        let number = match number_of(name) {
            Some(number) if self.left.lock().remove(name) => number,
            _ => {
                return Err(Error::new(
                    Kind::Invalid,
                    format!("{name} is not a staging file of the last process"),
                ));
            }
        };
        SparseState::staging(self.primary(), number, present.clone(), present.end()).open(&self.myself, false)
    }

    /// See [`hfcache_base::seam::Chunks::remove_left`].
    pub fn remove_left(&self) {
        std::mem::take(&mut *self.left.lock()).iter().for_each(|name| self.primary().remove(name));
    }

    /// Stops removing staging files, so that the next process may continue with them.
    pub fn leave_files(&self) {
        self.primary().leaves_files.store(true, Relaxed);
    }

    /// See [`hfcache_base::seam::Chunks::publish`]. Does nothing if there is no space for the copy.
    pub fn publish(&self, staged: Arc<dyn LocalFile>, key: LocalKey) {
        let staged: Arc<dyn Any + Send + Sync> = staged;
        let Ok(file) = staged.downcast::<SparseFile>() else { return };
        let key = self.salted(key);
        let len = file.sparse.len();
        let primary = self.primary();
        if file.sparse.is_copy() {
            // Without a key it was evicted.
            if file.sparse.key().is_some() {
                self.keep(key, file, true);
            }
        } else if len <= SMALL_COPY_MAX {
            if len > 0 {
                let _damaged_or_no_space = file.read_block(0).and_then(|block| self.pack(key, &block.data));
            }
        } else if primary.dir.size == 0 {
            let mut moving = self.moving.lock();
            if moving.len() < MOVING_MAX && self.cache_dirs.len() > 1 {
                moving.push_back((key, file));
            }
        } else if len <= primary.dir.size && primary.broken().is_none() {
            let priority = self.eviction_info(key.ino).priority;
            // It has its space on the disk already.
            let _copy = self.keep(key, file, true);
            if self.make_space(primary, 0, SpaceUse::Copy(priority)).is_err() {
                self.remove(EvictionUnit::Large(key), true);
            }
        }
    }

    pub fn failed_writes(&self) -> u64 {
        self.failed_writes.load(Relaxed)
    }

    /// Bytes of copies by the directory of their files.
    pub fn by_directory(&self) -> BTreeMap<InodeId, u64> {
        let large: Vec<_> =
            self.large.lock().copies.iter().map(|(key, copy)| (key.ino, copy.sparse.bytes())).collect();
        let large = large.into_iter().map(|(ino, bytes)| (self.eviction_info(ino), bytes));
        let mut all: Vec<_> = large
            .filter(|(of, _)| of.priority != EvictionPriority::Deleted)
            .map(|(of, bytes)| (of.dir, bytes))
            .collect();
        all.extend(self.packs.index.lock().by_directory());
        let mut checksums = BTreeMap::new();
        all.into_iter().for_each(|(dir, bytes)| *checksums.entry(dir).or_default() += bytes);
        checksums
    }

    /// Number of copies and their bytes.
    pub fn usage(&self) -> (u64, u64) {
        let large = self.large.lock().copies.len() as u64;
        (
            large + self.packs.index.lock().files(),
            self.cache_dirs.iter().map(|cache_dir| cache_dir.bytes.load(Relaxed)).sum(),
        )
    }

    /// Directories that take no copies, and why.
    pub fn broken(&self) -> BTreeMap<PathBuf, String> {
        self.cache_dirs
            .iter()
            .filter_map(|cache_dir| Some((cache_dir.dir.path.clone(), cache_dir.broken()?)))
            .collect()
    }
}
