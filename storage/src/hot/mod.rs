//! Local files: what writers have staged, and *hot copies* of what was read. Copies outlast the process, and stay until their space
//! is needed; shards and staging files always take priority.

mod packs;
mod range_lock;
mod shelf;
mod small;
mod space;
mod sparse;
mod sums;
mod tend;
mod victims;

pub use shelf::CopyDir;
pub use victims::Worth;

use crate::status::ScrubOrder;
use hfcache_base::interval::IntervalSet;
use hfcache_base::limits::{MIB, SMALL_COPY_MAX};
use hfcache_base::seam::{Clock, Disk, LocalFile, LocalKey, MonotonicTime};
use hfcache_base::{Error, InodeId, Kind, Result};
use packs::Packs;
use parking_lot::Mutex;
use shelf::{Shelf, number_of};
use small::SmallCopy;
use sparse::{BLOCK, HotFile, Sparse};
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Once, OnceLock, Weak};
use std::time::Duration;
use sums::checksum;
use tend::Chores;
use victims::Need;

/// Most descriptors of large copies that nobody uses.
const OPEN_MAX: usize = 1_024;
/// Most bytes of open small files. Further ones are read without a copy.
const IN_MEMORY_MAX: u64 = 128 * MIB;
/// Most staging files that wait to be copied to another disk.
const MOVING_MAX: usize = 256;

pub struct HotOptions {
    /// For staging files. Its size may be 0, so that it keeps no copies.
    pub home: CopyDir,
    pub others: Vec<CopyDir>,
    /// Below this much free space at `home`, all writes to local files fail.
    pub reserve: u64,
    /// Differs between clusters, whose files and chunks have the same numbers.
    pub salt: u64,
    pub scrub: Option<Duration>,
    /// This process continues with the staging files of the last one, until [`Hot::remove_left`].
    pub continues: bool,
}

/// Where a file is, and how much its copy matters.
#[derive(Clone, Copy, Debug)]
pub struct Standing {
    pub dir: InodeId,
    pub worth: Worth,
}

/// What is evicted or scrubbed as a whole.
#[derive(Clone, Copy)]
enum Place {
    Large(LocalKey),
    Pack(u64),
}

struct LargeCopy {
    sparse: Arc<Sparse>,
    used: MonotonicTime,
}

#[derive(Default)]
struct Large {
    copies: BTreeMap<LocalKey, LargeCopy>,
    /// Those of them with a descriptor.
    open: BTreeMap<LocalKey, Arc<HotFile>>,
}

impl Large {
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

pub struct Hot {
    /// The first one has the staging files.
    shelves: Vec<Arc<Shelf>>,
    clock: Arc<dyn Clock>,
    reserve: u64,
    salt: u64,
    next: AtomicU64,
    large: Mutex<Large>,
    packs: Packs,
    /// Those of the last process, until they are loaded in the background.
    unloaded: Mutex<Vec<(u64, Arc<Shelf>)>>,
    packs_loaded: Once,
    in_memory: AtomicU64,
    /// Staging files of the last process that nobody has asked for.
    left: Mutex<BTreeSet<String>>,
    moving: Mutex<VecDeque<(LocalKey, Arc<HotFile>)>>,
    standing: OnceLock<Box<dyn Fn(InodeId) -> Option<Standing> + Send + Sync>>,
    /// When nothing could be evicted on a shelf for files of a worth.
    refused: Mutex<BTreeMap<(PathBuf, Worth), MonotonicTime>>,
    /// How often a writer was told that there is no space.
    refusals: AtomicU64,
    chores: Mutex<Chores>,
    order: Mutex<Option<ScrubOrder>>,
    saving: Mutex<()>,
    myself: Weak<Self>,
}

fn count_damage(key: LocalKey) {
    tracing::debug!(ino = %key.ino, "a part of a local copy is damaged, and will be fetched again");
    metrics::counter!("hfcache_damaged_copies_total").increment(1);
}

impl Hot {
    /// Only lists the directories. Copies are read when they are needed.
    pub fn open(disk: &Arc<dyn Disk>, clock: Arc<dyn Clock>, options: HotOptions) -> Result<Arc<Self>> {
        let HotOptions { mut home, others, reserve, salt, scrub, continues } = options;
        home.keep_free = home.keep_free.max(reserve);
        disk.create_dir(&home.path)?;
        let hot = Arc::new_cyclic(|myself| Self {
            shelves: [home].into_iter().chain(others).map(|dir| Shelf::new(disk.clone(), dir)).collect(),
            chores: Mutex::new(Chores::new(scrub, clock.now())),
            clock,
            reserve,
            salt,
            next: AtomicU64::new(0),
            large: Mutex::default(),
            packs: Packs::default(),
            unloaded: Mutex::default(),
            packs_loaded: Once::new(),
            in_memory: AtomicU64::new(0),
            left: Mutex::default(),
            moving: Mutex::default(),
            standing: OnceLock::new(),
            refused: Mutex::default(),
            refusals: AtomicU64::new(0),
            order: Mutex::default(),
            saving: Mutex::default(),
            myself: myself.clone(),
        });
        *hot.left.lock() = hot.find_copies(hot.home())?;
        if !continues {
            hot.remove_left();
        }
        for shelf in &hot.shelves[1..] {
            let rest = shelf.claim().and_then(|()| hot.find_copies(shelf));
            shelf.tested(rest.map(|rest| rest.iter().for_each(|name| shelf.remove(name))));
        }
        if hot.unloaded.lock().is_empty() {
            hot.load_packs();
        }
        Ok(hot)
    }

    fn home(&self) -> &Arc<Shelf> {
        &self.shelves[0]
    }

    /// Returns the names that belong to no copy.
    fn find_copies(&self, shelf: &Arc<Shelf>) -> Result<BTreeSet<String>> {
        let names = shelf.list()?;
        let used = self.clock.now();
        let mut rest = BTreeSet::from_iter(names.iter().cloned());
        let mut large = self.large.lock();
        shelf.measure()?;
        for name in BTreeSet::from_iter(names) {
            let Some(number) = number_of(&name).filter(|number| *number < u64::MAX / 2) else { continue };
            self.next.fetch_max(number + 1, Relaxed);
            let pair = packs::names(number);
            if name == pair[1] && rest.remove(&pair[0]) {
                rest.remove(&name);
                self.unloaded.lock().push((number, shelf.clone()));
            } else if let Some((key, sparse)) = Sparse::of_sums(shelf, &name) {
                if large.copies.contains_key(&key) || !rest.remove(&sparse.name()) {
                    shelf.count(sparse.bytes(), 0);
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
            packs.iter().for_each(|(number, shelf)| self.packs.load(shelf, *number, self.clock.now()));
        });
    }

    /// Says how much files matter; `None` if that is unknown. Only the first call has an effect.
    pub fn rank_with(&self, standing: impl Fn(InodeId) -> Option<Standing> + Send + Sync + 'static) {
        self.standing.get_or_init(|| Box::new(standing));
    }

    fn standing(&self, ino: InodeId) -> Standing {
        let known = self.standing.get().and_then(|standing| standing(ino));
        known.unwrap_or(Standing { dir: InodeId::ROOT, worth: Worth::Ordinary })
    }

    const fn salted(&self, key: LocalKey) -> LocalKey {
        LocalKey { print: key.print ^ self.salt, ..key }
    }

    /// See [`hfcache_base::seam::Chunks::local`].
    pub fn local(&self, key: LocalKey, len: u64) -> Result<Arc<dyn LocalFile>> {
        if len > SMALL_COPY_MAX {
            return Ok(self.large(self.salted(key), len)?);
        }
        let hot = self.myself.upgrade().filter(|_| self.in_memory.load(Relaxed) < IN_MEMORY_MAX);
        let hot = hot.ok_or_else(|| Error::new(Kind::Busy, "too many small files are open"))?;
        Ok(Arc::new(SmallCopy::open(hot, self.salted(key), len)))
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

    /// `None` if there is no such copy, or it is unusable.
    fn open_large(&self, key: LocalKey) -> Option<Arc<HotFile>> {
        let sparse = {
            let large = self.large.lock();
            if let Some(open) = large.open.get(&key) {
                return Some(open.clone());
            }
            large.copies.get(&key)?.sparse.clone()
        };
        // Files are opened and removed without the lock, because that accesses the disk.
        let opened = sparse.open(&self.myself, false).inspect_err(|e| {
            sparse.shelf.note(e);
            self.remove(Place::Large(key), true);
        });
        let mut large = self.large.lock();
        let opened = opened
            .ok()
            .filter(|_| large.copies.get(&key).is_some_and(|copy| Arc::ptr_eq(&copy.sparse, &sparse)))?;
        Some(large.open.entry(key).or_insert(opened).clone())
    }

    fn large(&self, key: LocalKey, len: u64) -> Result<Arc<HotFile>> {
        if self.large.lock().open.len() >= OPEN_MAX {
            self.save_sums();
            self.close_unused(Duration::ZERO);
        }
        let worth = self.standing(key.ino).worth;
        let file = match self.open_large(key).filter(|file| file.sparse.len() == len) {
            Some(file) => file,
            None => {
                let shelf = self.shelf_for(key.ino, len)?;
                if shelf.room() < BLOCK {
                    self.make_room(shelf, BLOCK, Need::Copy(worth))?;
                }
                self.keep(key, self.create(shelf, len)?, false)
            }
        };
        *file.worth.lock() = worth;
        self.large.lock().copies.entry(key).and_modify(|copy| copy.used = self.clock.now());
        Ok(file)
    }

    fn create(&self, shelf: &Arc<Shelf>, len: u64) -> Result<Arc<HotFile>> {
        let sparse = Sparse::staging(shelf, self.next.fetch_add(1, Relaxed), IntervalSet::default(), len);
        let again = |_| {
            // Out of space or file descriptors.
            self.close_unused(Duration::ZERO);
            self.evict_for(shelf, if len == 0 { Need::Data } else { Need::Copy(Worth::Ordinary) }, MIB);
            sparse.open(&self.myself, true).inspect_err(|e| shelf.note(e))
        };
        sparse.open(&self.myself, true).or_else(again)
    }

    /// Makes a file the copy of this content, unless there is one and it need not `replace` that. Returns the copy. Unused
    /// earlier versions go.
    fn keep(&self, key: LocalKey, file: Arc<HotFile>, replace: bool) -> Arc<HotFile> {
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
        let earlier =
            large.copies.range(LocalKey { ino: key.ino, version: 0, print: 0 }..=key).map(|(old, _)| *old);
        let earlier: Vec<_> = earlier.filter(|old| *old == key || !large.is_used(old)).collect();
        _gone = earlier.iter().filter_map(|old| large.take(old)).collect();
        file.sparse.keep_as(key);
        large.copies.insert(key, LargeCopy { sparse: file.sparse.clone(), used: self.clock.now() });
        large.open.insert(key, file.clone());
        file
    }

    fn pack(&self, key: LocalKey, bytes: &[u8]) -> Result<()> {
        let standing = self.standing(key.ino);
        let place = |current: Option<&Arc<Shelf>>| {
            let current =
                current.filter(|shelf| shelf.broken().is_none() && shelf.room() >= bytes.len() as u64);
            let shelf = current.map_or_else(|| self.shelf_for(key.ino, bytes.len() as u64), Ok)?;
            self.charge(shelf, bytes.len() as u64, Need::Copy(standing.worth)).map(|()| shelf.clone())
        };
        self.packs.add((key, standing), bytes, self.clock.now(), place, || self.next.fetch_add(1, Relaxed))
    }

    pub fn stage(&self) -> Result<Arc<HotFile>> {
        self.make_room(self.home(), 0, Need::Data)?;
        self.create(self.home(), 0)
    }

    /// See [`hfcache_base::seam::Chunks::staged`].
    pub fn staged(&self, name: &str, present: &IntervalSet) -> Result<Arc<HotFile>> {
        let number = number_of(name).filter(|_| self.left.lock().remove(name));
        let unknown =
            || Error::new(Kind::Invalid, format!("{name} is not a staging file of the last process"));
        Sparse::staging(self.home(), number.ok_or_else(unknown)?, present.clone(), present.end())
            .open(&self.myself, false)
    }

    /// See [`hfcache_base::seam::Chunks::remove_left`].
    pub fn remove_left(&self) {
        std::mem::take(&mut *self.left.lock()).iter().for_each(|name| self.home().remove(name));
    }

    /// From now on, no staging file is removed: the next process may continue with it.
    pub fn leave_files(&self) {
        self.home().leaves_files.store(true, Relaxed);
    }

    /// See [`hfcache_base::seam::Chunks::publish`]. Does nothing if there is no room for the copy.
    pub fn publish(&self, staged: Arc<dyn LocalFile>, key: LocalKey) {
        let staged: Arc<dyn Any + Send + Sync> = staged;
        let Ok(file) = staged.downcast::<HotFile>() else { return };
        let key = self.salted(key);
        let len = file.sparse.len();
        let home = self.home();
        if file.sparse.is_copy() {
            // Without a key it was evicted.
            if file.sparse.key().is_some() {
                self.keep(key, file, true);
            }
        } else if len <= SMALL_COPY_MAX {
            let _no_room = (len > 0).then(|| self.pack(key, &file.read_range(&(0..len))?));
        } else if home.dir.size == 0 {
            let mut moving = self.moving.lock();
            if moving.len() < MOVING_MAX && self.shelves.len() > 1 {
                moving.push_back((key, file));
            }
        } else if len <= home.dir.size && home.broken().is_none() {
            let worth = self.standing(key.ino).worth;
            // It has its space on the disk already.
            let _copy = self.keep(key, file, true);
            if self.make_room(home, 0, Need::Copy(worth)).is_err() {
                self.remove(Place::Large(key), true);
            }
        }
    }

    pub fn refusals(&self) -> u64 {
        self.refusals.load(Relaxed)
    }

    /// Bytes of copies by the directory of their files.
    pub fn by_directory(&self) -> BTreeMap<InodeId, u64> {
        let large: Vec<_> =
            self.large.lock().copies.iter().map(|(key, copy)| (key.ino, copy.sparse.bytes())).collect();
        let large = large.into_iter().map(|(ino, bytes)| (self.standing(ino), bytes));
        let mut all: Vec<_> =
            large.filter(|(of, _)| of.worth != Worth::Deleted).map(|(of, bytes)| (of.dir, bytes)).collect();
        all.extend(self.packs.index.lock().by_directory());
        let mut sums = BTreeMap::new();
        all.into_iter().for_each(|(dir, bytes)| *sums.entry(dir).or_default() += bytes);
        sums
    }

    /// Number of copies and their bytes.
    pub fn usage(&self) -> (u64, u64) {
        let large = self.large.lock().copies.len() as u64;
        (
            large + self.packs.index.lock().files(),
            self.shelves.iter().map(|shelf| shelf.bytes.load(Relaxed)).sum(),
        )
    }

    /// Directories that take no copies, and why.
    pub fn broken(&self) -> BTreeMap<PathBuf, String> {
        self.shelves.iter().filter_map(|shelf| Some((shelf.dir.path.clone(), shelf.broken()?))).collect()
    }
}
