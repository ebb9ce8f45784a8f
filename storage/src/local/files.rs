//! Shard files on this node's disks. All functions block and must run on an [`super::pool::IoPool`].

use crate::copies::CopyStore;
use crate::format::compressed;
use crate::format::shard::{HEADER_LARGE, Header, ShardKey, directory_of};
use crate::status::DiskUse;
use bytes::Bytes;
use hfcache_base::error::Context;
use hfcache_base::limits::PARTITIONS;
use hfcache_base::placement::mix;
use hfcache_base::planted::{Bug, planted};
use hfcache_base::seam::{Disk, DiskFile, Space};
use hfcache_base::{Error, Kind, Partition, Result};
use parking_lot::{Mutex, RwLock};
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// The file that tests a disk.
pub(crate) const PROBE: &str = "tmp/probe";

#[derive(Debug, Default)]
pub struct Scan {
    /// Shards and their disks.
    pub shards: Vec<(ShardKey, usize)>,
    /// Files that are not shards. They are left alone.
    pub strangers: u64,
    /// Disks that could not be listed.
    pub failed: Vec<usize>,
}

/// Creates the directories of all partitions, so that the first shard of each need not wait until its
/// directory is durable.
fn create_partitions(disk: &dyn Disk, shards: &Path) -> Result<()> {
    let create = |partition| disk.create_dir(&shards.join(directory_of(Partition(partition))));
    let created = (0..PARTITIONS).try_for_each(create);
    // Also after an error or a crash: a shard is only durable if its directory is.
    disk.sync_dir(shards)?;
    created.or_else(|e| if e.kind() == Kind::NoSpace { Ok(()) } else { Err(e) })
}

/// What is wrong with a disk.
#[derive(Clone, Debug)]
pub(crate) enum Fault {
    /// The disk takes no writes, but its shards can still be read.
    Unwritable(String),
    Unreadable(String),
    /// Reads do not return.
    Hangs,
}

impl Fault {
    pub fn loses_shards(&self) -> bool {
        !matches!(self, Self::Unwritable(_))
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unwritable(reason) | Self::Unreadable(reason) => f.write_str(reason),
            Self::Hangs => f.write_str("it does not respond"),
        }
    }
}

pub(crate) struct ShardDisk {
    pub root: PathBuf,
    /// What the administrator wants. Never [`DiskUse::Unusable`].
    how: Mutex<DiskUse>,
    fault: Mutex<Option<Fault>>,
    /// Whether the disk worked when it was added, and is not being probed yet.
    is_new: AtomicBool,
    /// Whether the disk reports free space but refuses files, for lack of inodes or because of a quota.
    is_exhausted: AtomicBool,
    /// Shards written since the start.
    written: AtomicU64,
}

impl ShardDisk {
    fn new(root: PathBuf, unusable: Option<String>) -> Arc<Self> {
        Arc::new(Self {
            root,
            how: Mutex::new(DiskUse::Normal),
            is_new: AtomicBool::new(unusable.is_none()),
            fault: Mutex::new(unusable.map(Fault::Unreadable)),
            is_exhausted: AtomicBool::new(false),
            written: AtomicU64::new(0),
        })
    }

    pub fn fault(&self) -> Option<Fault> {
        self.fault.lock().clone()
    }

    pub fn set_fault(&self, fault: Option<Fault>) {
        *self.fault.lock() = fault;
    }

    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    fn state(&self) -> DiskUse {
        let how = self.how.lock().clone();
        match self.fault() {
            Some(fault) if how != DiskUse::Removed => DiskUse::Unusable(fault.to_string()),
            _ => how,
        }
    }

    fn is_writable(&self) -> bool {
        self.state() == DiskUse::Normal
    }
}

/// Empties the directory for unfinished shards, and creates the others.
fn prepare(disk: &dyn Disk, root: &Path) -> Result<()> {
    for dir in ["shards", "tmp"] {
        disk.create_dir(&root.join(dir))?;
    }
    for left in disk.list(&root.join("tmp"))?.into_iter().filter(|left| !left.ends_with(PROBE)) {
        disk.remove(&left)?;
    }
    create_partitions(disk, &root.join("shards"))?;
    disk.sync_dir(root)
}

pub struct ShardFiles {
    pub(crate) disk: Arc<dyn Disk>,
    /// The disks, by their numbers. A removed disk keeps its number.
    disks: RwLock<Vec<Arc<ShardDisk>>>,
    reserve: u64,
    /// Whether shards leave room for the staging files on their disk, because other nodes have much more space.
    spares_staging: AtomicBool,
    nonce: AtomicU64,
    /// Shards for which no disk had space.
    failed_writes: AtomicU64,
    /// Local copies, which give way to shards on the same disk.
    copy_store: Weak<CopyStore>,
}

impl ShardFiles {
    /// Prepares the directories, each on its own disk. A disk that fails is not used; only a single one must
    /// work. `unusable`: disks that are not even there, and why. `reserve` bytes of each disk are never
    /// filled, so that the file system can always delete.
    pub fn open(
        disk: Arc<dyn Disk>,
        roots: Vec<PathBuf>,
        unusable: Vec<(PathBuf, String)>,
        reserve: u64,
        copy_store: Weak<CopyStore>,
    ) -> Result<Self> {
        let mut disks = Vec::new();
        let count = roots.len() + unusable.len();
        for root in roots {
            let unusable = match prepare(disk.as_ref(), &root) {
                Err(e) if count == 1 => return Err(e),
                Err(e) => {
                    tracing::error!(disk = %root.display(), error = %e, "cannot use this disk");
                    Some(e.to_string())
                }
                Ok(()) => None,
            };
            disks.push(ShardDisk::new(root, unusable));
        }
        disks.extend(unusable.into_iter().map(|(root, reason)| ShardDisk::new(root, Some(reason))));
        let (spares_staging, nonce, failed_writes) = Default::default();
        Ok(Self {
            disk,
            disks: RwLock::new(disks),
            reserve,
            spares_staging,
            nonce,
            failed_writes,
            copy_store,
        })
    }

    /// Starts to use another disk, or one that was unusable, drained or removed. Returns its number.
    pub fn add(&self, root: &Path) -> Result<usize> {
        prepare(self.disk.as_ref(), root)?;
        let mut disks = self.disks.write();
        if let Some(at) = disks.iter().position(|disk| disk.root == root) {
            disks[at] = ShardDisk::new(root.to_owned(), None);
            return Ok(at);
        }
        disks.push(ShardDisk::new(root.to_owned(), None));
        Ok(disks.len() - 1)
    }

    pub fn set_use(&self, at: usize, how: DiskUse) {
        *self.at(at).how.lock() = how;
    }

    pub(crate) fn explain(&self, at: usize, reason: String) {
        if let Some(Fault::Unreadable(old)) = &mut *self.at(at).fault.lock() {
            *old = reason;
        }
    }

    /// The directories of all disks, and how they are used, by number.
    pub fn disks(&self) -> Vec<(PathBuf, DiskUse)> {
        self.disks.read().iter().map(|disk| (disk.root.clone(), disk.state())).collect()
    }

    /// The disks that were added since the last call, with their numbers.
    pub(crate) fn take_new(&self) -> Vec<(usize, Arc<ShardDisk>)> {
        let disks = self.disks.read();
        let is_new = |(_, disk): &(usize, &Arc<ShardDisk>)| disk.is_new.swap(false, Ordering::Relaxed);
        disks.iter().enumerate().filter(is_new).map(|(at, disk)| (at, disk.clone())).collect()
    }

    /// Calls `act`, unless this disk was removed or another one has taken its number. Returns whether it did.
    pub(crate) fn while_used(&self, at: usize, disk: &Arc<ShardDisk>, act: impl FnOnce()) -> bool {
        let disks = self.disks.read();
        (Arc::ptr_eq(&disks[at], disk) && disk.state() != DiskUse::Removed).then(act).is_some()
    }

    pub(crate) fn hangs(&self, at: usize) -> bool {
        matches!(self.at(at).fault(), Some(Fault::Hangs))
    }

    /// Records whether a small file has just been refused for lack of space. Only blocks if so.
    pub(crate) fn set_exhausted(&self, disk: &ShardDisk, is_refused: bool) {
        let has_space = || self.disk.space(&disk.root).is_ok_and(|space| space.free > self.reserve);
        disk.is_exhausted.store(is_refused && has_space(), Ordering::Relaxed);
    }

    /// The disks that have free space, but refuse new files. Does not block.
    pub(crate) fn exhausted(&self) -> Vec<PathBuf> {
        let disks = self.disks.read();
        let exhausted =
            disks.iter().filter(|disk| disk.is_writable() && disk.is_exhausted.load(Ordering::Relaxed));
        exhausted.map(|disk| disk.root.clone()).collect()
    }

    pub(crate) fn failed_writes(&self) -> u64 {
        self.failed_writes.load(Ordering::Relaxed)
    }

    fn at(&self, at: usize) -> Arc<ShardDisk> {
        self.disks.read()[at].clone()
    }

    /// Lists the shards of a partition by name, without opening files. A disk that fails is not used until it
    /// is listed again.
    pub fn scan_partition(&self, partition: Partition) -> Result<Scan> {
        let mut scan = Scan::default();
        for (at, disk) in self.readable() {
            match self.scan_dir(at, &disk.root.join("shards").join(directory_of(partition)), &mut scan) {
                Err(e) if !is_our_shortage(&e) => {
                    tracing::error!(disk = %disk.root.display(), error = %e, "cannot use this disk");
                    disk.set_fault(Some(Fault::Unreadable(e.to_string())));
                    scan.failed.push(at);
                }
                done => done?,
            }
        }
        Ok(scan)
    }

    /// Counts what lies next to the directories of the partitions.
    pub fn unknown_files(&self) -> u64 {
        let known: Vec<_> =
            (0..PARTITIONS).map(|partition| OsString::from(directory_of(Partition(partition)))).collect();
        let all = self.readable().into_iter().flat_map(|(_, disk)| self.disk.list(&disk.root.join("shards")));
        let is_known =
            |path: &PathBuf| known.binary_search_by_key(&path.file_name(), |name| Some(name)).is_ok();
        all.flatten().filter(|path| !is_known(path)).count() as u64
    }

    fn readable(&self) -> Vec<(usize, Arc<ShardDisk>)> {
        let disks = self.disks.read().clone().into_iter().enumerate();
        disks.filter(|(_, disk)| !disk.fault().is_some_and(|fault| fault.loses_shards())).collect()
    }

    /// Lists all shards of a disk.
    pub fn scan_one(&self, at: usize) -> Result<Scan> {
        let mut scan = Scan::default();
        for dir in self.disk.list(&self.at(at).root.join("shards"))? {
            match self.scan_dir(at, &dir, &mut scan) {
                Err(e) if !is_our_shortage(&e) => scan.strangers += 1,
                done => done?,
            }
        }
        Ok(scan)
    }

    fn scan_dir(&self, at: usize, dir: &Path, scan: &mut Scan) -> Result<()> {
        let dir_name = dir.file_name().and_then(|n| n.to_str()).unwrap_or_default();
        for file in self.disk.list(dir)? {
            match file.file_name().and_then(|n| n.to_str()).and_then(|n| ShardKey::parse(dir_name, n)) {
                Some(key) => scan.shards.push((key, at)),
                None => scan.strangers += 1,
            }
        }
        Ok(())
    }

    fn dir(&self, at: usize, key: ShardKey) -> PathBuf {
        self.at(at).root.join("shards").join(key.directory())
    }

    pub(crate) fn path(&self, at: usize, key: ShardKey) -> PathBuf {
        self.dir(at, key).join(key.file_name())
    }

    /// Compares the bytes of shards that still fit here with the data that fits elsewhere once they are used. A small
    /// disk is full long before the cluster is, and programs on its node must still be able to write then.
    pub fn compare_space(&self, here: u64, elsewhere: u64) {
        let is_small = elsewhere / 2 >= here.saturating_add(2 * self.reserve);
        self.spares_staging.store(is_small, Ordering::Relaxed);
    }

    /// What shards leave free besides the reserve: that of the staging files, and as much for these files.
    fn staging_room(&self, root: &Path) -> u64 {
        let has_staging = || self.copy_store.upgrade().is_some_and(|copy_store| copy_store.is_below(root));
        if self.spares_staging.load(Ordering::Relaxed) && has_staging() { 2 * self.reserve } else { 0 }
    }

    /// How many bytes shards can still fill. Local copies give way to them, but writers also need staging
    /// files, which leave another reserve free.
    pub fn free(&self) -> u64 {
        let free = |disk: &Arc<ShardDisk>| {
            let root = &disk.root;
            let free = self.disk.space(root).unwrap_or_default().free.saturating_sub(self.reserve);
            match self.copy_store.upgrade().filter(|copy_store| copy_store.is_below(root)) {
                Some(copy_store) => free
                    .saturating_add(copy_store.evictable(root))
                    .saturating_sub(self.reserve.max(self.staging_room(root))),
                None => free,
            }
        };
        // Not under the lock, because a disk may hang.
        let disks = self.disks.read().clone();
        let takes = |disk: &&Arc<ShardDisk>| disk.is_writable() && !disk.is_exhausted.load(Ordering::Relaxed);
        disks.iter().filter(takes).map(free).sum()
    }

    /// Size and free space of one disk.
    pub fn space_of(&self, at: usize) -> Space {
        self.disk.space(&self.at(at).root).unwrap_or_default()
    }

    /// Durably writes a shard, replacing one with the same name, and returns its disk. Each chunk tries the
    /// disks in a different order, so that they fill evenly, and skips full ones.
    pub fn write(&self, header: &Header, parts: &[Bytes]) -> Result<usize> {
        let mut order = self.writable();
        if order.is_empty() {
            return Err(no_disk());
        }
        order.sort_by_key(|at| mix(header.key.chunk.0 ^ mix(*at as u64)));
        let need = header.file_len() + 4_096;
        let mut last = Error::new(Kind::NoSpace, "all disks are full");
        for &at in &order {
            if !self.has_space(at, need) {
                continue;
            }
            match self.write_to(at, header, parts).doing(|| format!("write shard {}", header.key)) {
                Ok(()) => {
                    self.at(at).written.fetch_add(1, Ordering::Relaxed);
                    return Ok(at);
                }
                Err(e) if e.kind().is_full() => last = Error::new(Kind::NoSpace, e.to_string()),
                Err(e) => {
                    self.record_failure(at, &e);
                    last = e;
                }
            }
        }
        self.failed_writes.fetch_add(u64::from(last.kind() == Kind::NoSpace), Ordering::Relaxed);
        Err(last)
    }

    /// One bad disk of several must not stop the node, or slow it down. Its shards are still read.
    fn record_failure(&self, at: usize, e: &Error) {
        let disk = self.at(at);
        tracing::error!(disk = %disk.root.display(), "cannot write: {e}");
        if self.writable().iter().any(|other| *other != at) {
            disk.fault.lock().get_or_insert_with(|| Fault::Unwritable(format!("cannot write: {e}")));
        }
    }

    /// Whether a shard of this length fits on any disk. Frees space if possible.
    pub fn fits(&self, len: u32) -> bool {
        let need = u64::from(len) + HEADER_LARGE as u64 + 4_096;
        self.writable().into_iter().any(|at| self.has_space(at, need))
    }

    /// Whether any disk takes shards if it has space. Does not block.
    pub(crate) fn has_writable(&self) -> bool {
        !self.writable().is_empty()
    }

    fn writable(&self) -> Vec<usize> {
        let disks = self.disks.read();
        (0..disks.len()).filter(|at| disks[*at].is_writable()).collect()
    }

    fn has_space(&self, at: usize, need: u64) -> bool {
        let root = &self.at(at).root;
        let free = || self.disk.space(root).map_or(0, |s| s.free);
        let want = need.saturating_add(self.reserve + self.staging_room(root));
        let now = free();
        now >= want
            || self.copy_store.upgrade().is_some_and(|copy_store| copy_store.evict(root, want - now))
                && free() >= want
    }

    fn write_to(&self, at: usize, header: &Header, parts: &[Bytes]) -> Result<()> {
        let dir = self.dir(at, header.key);
        let path = self.path(at, header.key);
        let root = &self.at(at).root;
        let nonce = self.nonce.fetch_add(1, Ordering::Relaxed);
        let temporary = root.join("tmp").join(format!("{}.{nonce:x}", header.key.file_name()));
        let written = self.fill(&temporary, header, parts).and_then(|()| {
            match self.disk.rename(&temporary, &path) {
                // The disk was full when this node started.
                Err(e) if e.kind() == Kind::NotFound => {
                    self.disk.create_dir(&dir)?;
                    self.disk.sync_dir(&root.join("shards"))?;
                    self.disk.rename(&temporary, &path)
                }
                renamed => renamed,
            }
        });
        if written.is_err() {
            // Best effort: this directory is emptied at the next start anyway.
            let _ = self.disk.remove(&temporary);
        }
        written?;
        self.disk.sync_dir(&dir)
    }

    fn fill(&self, path: &Path, header: &Header, parts: &[Bytes]) -> Result<()> {
        let file = self.disk.open(path, true)?;
        let head = header.encode();
        let all: Vec<&[u8]> = std::iter::once(head.as_slice()).chain(parts.iter().map(|p| &p[..])).collect();
        file.write_new(&all)?;
        if planted(Bug::UnsyncedShard) { Ok(()) } else { file.sync() }
    }

    /// Reads and verifies `count` cells starting with `first`. [`Kind::Corrupt`] for any damage;
    /// [`Kind::Invalid`] if there are no such cells.
    pub fn read(&self, at: usize, key: ShardKey, first: u32, count: u32) -> Result<(Header, Bytes)> {
        let (header, data) = self.read_unverified(at, key, first, count)?;
        if !header.cells(first, count, data.clone()).are_intact() {
            return Err(Error::new(Kind::Corrupt, format!("checksum mismatch in cells {first}+{count}")));
        }
        Ok((header, data))
    }

    /// Like [`ShardFiles::read`], but leaves the checksums of the cells to the caller.
    pub fn read_unverified(
        &self,
        at: usize,
        key: ShardKey,
        first: u32,
        count: u32,
    ) -> Result<(Header, Bytes)> {
        let (file, header) = self.open_shard(at, key)?;
        let cells = header.crcs.len() as u32;
        if first > cells || count > cells - first {
            return Err(Error::new(Kind::Invalid, format!("cells {first}+{count} of {cells}")));
        }
        let offset = header.offset(first);
        let len = (header.offset(first + count) - offset) as usize;
        let data = file.read_once(offset, len)?;
        if data.len() != len {
            return Err(Error::new(Kind::Corrupt, "short file"));
        }
        Ok((header, data))
    }

    /// The length of the chunk, and the checksum of the plain bytes of a data cell.
    pub fn plain_checksum(&self, at: usize, key: ShardKey, row: u32) -> Result<(u32, u32)> {
        let (file, header) = self.open_shard(at, key)?;
        let crc = header.crcs.get(row as usize);
        let crc = crc.ok_or_else(|| Error::new(Kind::Protocol, format!("no row {row}")))?;
        if !header.is_compressed() {
            return Ok((header.chunk_len, *crc));
        }
        // If it is damaged, it matches nobody's copy, and the reader asks for the cell itself.
        let prefix = file.read_once(header.offset(row), compressed::PREFIX)?;
        Ok((header.chunk_len, compressed::parse_prefix(&prefix)?.1))
    }

    fn open_shard(&self, at: usize, key: ShardKey) -> Result<(Box<dyn DiskFile>, Header)> {
        if self.hangs(at) {
            return Err(Error::new(Kind::Io, "its disk does not respond"));
        }
        let file = self.disk.open_to_read(&self.path(at, key))?;
        let mut head = [0u8; HEADER_LARGE];
        let got = file.read_at(&mut head, 0)?;
        let header = Header::decode(&head[..got])?;
        if header.key != key {
            return Err(Error::new(Kind::Corrupt, format!("the file contains shard {}", header.key)));
        }
        if file.len()? != header.file_len() {
            return Err(Error::new(Kind::Corrupt, "wrong file length"));
        }
        Ok((file, header))
    }

    /// Removes a shard. It may reappear after a crash, which is harmless. On a disk with a fault it stays,
    /// and is found again if that disk comes back.
    pub fn remove(&self, at: usize, key: ShardKey) -> Result<()> {
        if self.at(at).fault().is_some() {
            return Ok(());
        }
        self.disk.remove(&self.path(at, key)).doing(|| format!("remove shard {key}"))
    }
}

/// The error of a node without a usable disk. It avoids [`Kind::NoSpace`], so that writers go on without this
/// node, as they do without one that is down.
pub(crate) fn no_disk() -> Error {
    Error::new(Kind::Io, "this node has no usable disk")
}

/// Whether this process lacks descriptors or memory, which says nothing about the disk.
pub(crate) fn is_our_shortage(e: &Error) -> bool {
    matches!(e.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM))
}
