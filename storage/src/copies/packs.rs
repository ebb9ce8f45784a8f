//! Copies of small files, one after the other in *packs*. Each costs a few bytes of memory, and is checked
//! whenever it is read. See docs/formats/copies.md.

use super::cache_dir::{CacheDir, is_overdue};
use super::victims::EvictionPriority;
use super::{EvictionInfo, checksum, count_damage};
use hfcache_base::limits::{MIB, SMALL_COPY_MAX};
use hfcache_base::seam::{DiskFile, LocalKey, MonotonicTime};
use hfcache_base::{InodeId, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Packs are evicted as a whole, so they are also a small part of their cache directory.
const PACK_MAX: u64 = 64 * MIB;
const PACKS_MIN: u64 = 32;
const ENTRY_LEN: usize = 32;
const ENTRIES_MAX: u64 = 65_536;
const CHECKSUM_LEN: usize = 4;

/// What the index of a pack says about a file.
#[derive(Clone, Copy)]
struct Entry {
    ino: InodeId,
    fingerprint: u64,
    dir: InodeId,
    offset: u32,
    len: u32,
}

impl Entry {
    fn encode(self) -> Vec<u8> {
        let place = u64::from(self.len) << 32 | u64::from(self.offset);
        [self.ino.0, self.fingerprint, self.dir.0, place].map(u64::to_le_bytes).concat()
    }

    fn decode(bytes: &[u8; ENTRY_LEN]) -> Self {
        let [ino, fingerprint, dir, place] =
            std::array::from_fn(|at| u64::from_le_bytes(bytes.as_chunks().0[at]));
        Self {
            ino: InodeId(ino),
            fingerprint,
            dir: InodeId(dir),
            offset: place as u32,
            len: (place >> 32) as u32,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Slot {
    pack: u64,
    offset: u32,
    fingerprint: u32,
}

pub(super) struct Pack {
    pub cache_dir: Arc<CacheDir>,
    pub bytes: u64,
    pub used: MonotonicTime,
    /// One of its files, which stands for all.
    pub sample: InodeId,
    /// Bytes by the directory in which the files were.
    dirs: BTreeMap<InodeId, u64>,
}

#[derive(Default)]
pub(super) struct Index {
    pub packs: BTreeMap<u64, Pack>,
    slots: BTreeMap<InodeId, Slot>,
}

impl Index {
    fn add(&mut self, number: u64, entry: Entry) {
        let Some(pack) = self.packs.get_mut(&number) else { return };
        let len = u64::from(entry.len);
        pack.cache_dir.count(0, len);
        pack.bytes += len;
        pack.sample = entry.ino;
        *pack.dirs.entry(entry.dir).or_default() += len;
        let slot = Slot { pack: number, offset: entry.offset, fingerprint: entry.fingerprint as u32 };
        let old = self.slots.insert(entry.ino, slot).and_then(|old| self.packs.get_mut(&old.pack));
        // The length of the earlier content is not known, but usually similar.
        if let Some(bytes) = old.and_then(|old| old.dirs.get_mut(&entry.dir)) {
            *bytes = bytes.saturating_sub(len);
        }
    }

    fn find(&self, key: LocalKey) -> Option<Slot> {
        let slot = self.slots.get(&key.ino).copied();
        slot.filter(|slot| slot.fingerprint == key.fingerprint as u32 && self.packs.contains_key(&slot.pack))
    }

    pub fn files(&self) -> u64 {
        self.slots.len() as u64
    }

    pub fn by_directory(&self) -> impl Iterator<Item = (InodeId, u64)> {
        self.packs.values().flat_map(|pack| &pack.dirs).map(|(dir, bytes)| (*dir, *bytes))
    }
}

/// The pack to which files of one priority are added.
struct OpenPack {
    number: u64,
    cache_dir: Arc<CacheDir>,
    /// The pack and its index.
    files: [Box<dyn DiskFile>; 2],
    len: u64,
    entries: u64,
}

#[derive(Default)]
pub(super) struct Packs {
    pub index: Mutex<Index>,
    filling: Mutex<BTreeMap<EvictionPriority, OpenPack>>,
}

pub(super) fn names(number: u64) -> [String; 2] {
    ["pack", "index"].map(|kind| format!("{number:08x}.{kind}"))
}

fn entries(cache_dir: &CacheDir, number: u64) -> Result<Vec<Entry>> {
    let file = cache_dir.disk.open_to_read(&cache_dir.path(&names(number)[1]))?;
    let bytes = file.read_bytes(0, file.len()?.min(ENTRIES_MAX * ENTRY_LEN as u64) as usize)?;
    let entries = bytes.as_chunks().0.iter().map(Entry::decode);
    Ok(entries.filter(|entry| (1..=SMALL_COPY_MAX).contains(&entry.len.into())).collect())
}

impl Packs {
    /// Adds a pack of an earlier process.
    pub fn load(&self, cache_dir: &Arc<CacheDir>, number: u64, now: MonotonicTime) {
        let found = entries(cache_dir, number).inspect_err(|e| cache_dir.note(e)).unwrap_or_default();
        if found.is_empty() {
            return names(number).iter().for_each(|name| cache_dir.remove(name));
        }
        let mut index = self.index.lock();
        index.packs.insert(number, empty(cache_dir, now));
        found.into_iter().for_each(|entry| index.add(number, entry));
    }

    pub fn has(&self, key: LocalKey) -> bool {
        self.index.lock().find(key).is_some()
    }

    /// Reads a copy; `None` if there is no intact one.
    pub fn read(&self, key: LocalKey, len: usize, now: MonotonicTime) -> Option<Vec<u8>> {
        let (slot, cache_dir) = {
            let mut index = self.index.lock();
            let slot = index.find(key)?;
            let pack = index.packs.get_mut(&slot.pack)?;
            pack.used = now;
            (slot, pack.cache_dir.clone())
        };
        self.read_slot(&cache_dir, slot, key, len)
    }

    fn read_slot(&self, cache_dir: &CacheDir, slot: Slot, key: LocalKey, len: usize) -> Option<Vec<u8>> {
        let file = cache_dir.disk.open_to_read(&cache_dir.path(&names(slot.pack)[0]));
        let read = file.and_then(|file| file.read_bytes(slot.offset.into(), len + CHECKSUM_LEN));
        let read = read.inspect_err(|e| cache_dir.note(e));
        if read.as_ref().is_err_and(is_overdue) {
            return None;
        }
        let mut bytes = Vec::from(read.unwrap_or_default());
        if bytes.len() == len + CHECKSUM_LEN && bytes[len..] == checksum(key, 0, &bytes[..len]).to_le_bytes()
        {
            bytes.truncate(len);
            return Some(bytes);
        }
        let mut index = self.index.lock();
        // Otherwise, it was evicted meanwhile.
        if index.find(key) == Some(slot) {
            index.slots.remove(&key.ino);
            count_damage(key);
        }
        None
    }

    /// Checks all files of a pack. Returns its size.
    pub fn scrub(&self, number: u64) -> u64 {
        let Some((cache_dir, bytes)) =
            self.index.lock().packs.get(&number).map(|pack| (pack.cache_dir.clone(), pack.bytes))
        else {
            return 0;
        };
        for Entry { ino, fingerprint, offset, len, .. } in entries(&cache_dir, number).unwrap_or_default() {
            let slot = Slot { pack: number, offset, fingerprint: fingerprint as u32 };
            self.read_slot(&cache_dir, slot, LocalKey { ino, version: 0, fingerprint }, len as usize);
        }
        bytes
    }

    /// Stores a file. `place` gets the cache directory of the current pack and makes space there, or else on
    /// one that it chooses.
    pub fn add(
        &self,
        (key, EvictionInfo { dir, priority }): (LocalKey, EvictionInfo),
        bytes: &[u8],
        now: MonotonicTime,
        place: impl Fn(Option<&Arc<CacheDir>>) -> Result<Arc<CacheDir>>,
        number: impl FnOnce() -> u64,
    ) -> Result<()> {
        let checksum = checksum(key, 0, bytes).to_le_bytes();
        let mut all = self.filling.lock();
        let has_space = |pack: &OpenPack| {
            pack.len < PACK_MAX.min(pack.cache_dir.dir.size / PACKS_MIN) && pack.entries < ENTRIES_MAX
        };
        let current = all.remove(&priority).filter(has_space);
        let cache_dir = match place(current.as_ref().map(|pack| &pack.cache_dir)) {
            Ok(cache_dir) => cache_dir,
            Err(e) => {
                all.extend(current.map(|pack| (priority, pack)));
                return Err(e);
            }
        };
        let is_there = |pack: &OpenPack| {
            Arc::ptr_eq(&pack.cache_dir, &cache_dir) && self.index.lock().packs.contains_key(&pack.number)
        };
        let mut pack = current.filter(is_there).map_or_else(|| self.begin(&cache_dir, number(), now), Ok)?;
        let entry = Entry {
            ino: key.ino,
            fingerprint: key.fingerprint,
            dir,
            offset: pack.len as u32,
            len: bytes.len() as u32,
        };
        let (end, [data, entries]) = (pack.len + bytes.len() as u64, &pack.files);
        let written = data
            .write_at(bytes, pack.len)
            .and_then(|()| data.write_at(&checksum, end))
            .and_then(|()| entries.write_at(&entry.encode(), pack.entries * ENTRY_LEN as u64));
        if written.is_ok() {
            pack.len = end + CHECKSUM_LEN as u64;
            pack.entries += 1;
            let mut index = self.index.lock();
            index.add(pack.number, entry);
            index.packs.entry(pack.number).and_modify(|pack| pack.used = now);
        }
        all.insert(priority, pack);
        written.inspect_err(|e| cache_dir.note(e))
    }

    fn begin(&self, cache_dir: &Arc<CacheDir>, number: u64, now: MonotonicTime) -> Result<OpenPack> {
        self.index.lock().packs.insert(number, empty(cache_dir, now));
        let [pack, index] = names(number)
            .map(|name| cache_dir.disk.open(&cache_dir.path(&name), true).inspect_err(|e| cache_dir.note(e)));
        let files = pack.and_then(|pack| Ok([pack, index?])).inspect_err(|_| _ = self.remove(number))?;
        Ok(OpenPack { number, cache_dir: cache_dir.clone(), files, len: 0, entries: 0 })
    }

    /// Returns how many bytes this frees.
    pub fn remove(&self, number: u64) -> u64 {
        let Some(Pack { cache_dir, bytes, .. }) = self.index.lock().packs.remove(&number) else { return 0 };
        cache_dir.count(bytes, 0);
        match entries(&cache_dir, number) {
            Ok(entries) => {
                let slots = &mut self.index.lock().slots;
                for entry in entries {
                    if slots.get(&entry.ino).is_some_and(|slot| slot.pack == number) {
                        slots.remove(&entry.ino);
                    }
                }
            }
            Err(_) => self.index.lock().slots.retain(|_, slot| slot.pack != number),
        }
        // It may still be open to add files, which would keep its space.
        let _gone =
            cache_dir.disk.open(&cache_dir.path(&names(number)[0]), false).and_then(|file| file.set_len(0));
        names(number).iter().for_each(|name| cache_dir.remove(name));
        bytes
    }
}

fn empty(cache_dir: &Arc<CacheDir>, used: MonotonicTime) -> Pack {
    Pack { cache_dir: cache_dir.clone(), bytes: 0, used, sample: InodeId::ROOT, dirs: BTreeMap::new() }
}
