//! Shard files on this node's disks. All functions block and must run on an [`crate::pool::IoPool`].

use crate::hot::Hot;
use crate::shard::{HEADER_LARGE, Header, ShardKey, directory_of};
use crate::status::DiskUse;
use bytes::Bytes;
use hfcache_base::error::Context;
use hfcache_base::limits::{CELL, PARTITIONS};
use hfcache_base::placement::mix;
use hfcache_base::planted::{Bug, planted};
use hfcache_base::seam::{Disk, Space};
use hfcache_base::{Error, Kind, Partition, Result};
use parking_lot::{Mutex, RwLock};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

#[derive(Debug, Default)]
pub struct Scan {
    /// Shards and their disks.
    pub shards: Vec<(ShardKey, usize)>,
    /// Files that are not shards. They are left alone.
    pub strangers: u64,
}

/// Creates the directories of all partitions, so that the first shard of each need not wait until its directory is
/// durable.
fn create_partitions(disk: &dyn Disk, shards: &Path) -> Result<()> {
    let create = |partition| disk.create_dir(&shards.join(directory_of(Partition(partition))));
    let created = (0..PARTITIONS).try_for_each(create);
    // Also after an error or a crash: a shard is only durable if its directory is.
    disk.sync_dir(shards)?;
    created.or_else(|e| if e.kind() == Kind::NoSpace { Ok(()) } else { Err(e) })
}

struct ShardDisk {
    root: PathBuf,
    how: Mutex<DiskUse>,
}

impl ShardDisk {
    fn new(root: PathBuf, how: DiskUse) -> Arc<Self> {
        Arc::new(Self { root, how: Mutex::new(how) })
    }

    fn is(&self, how: &DiskUse) -> bool {
        *self.how.lock() == *how
    }

    /// Whether its shards can be read.
    fn has_shards(&self) -> bool {
        matches!(*self.how.lock(), DiskUse::Normal | DiskUse::Draining)
    }
}

/// Empties the directory for unfinished shards, and creates the others.
fn prepare(disk: &dyn Disk, root: &Path) -> Result<()> {
    for dir in ["shards", "tmp"] {
        disk.create_dir(&root.join(dir))?;
    }
    for left in disk.list(&root.join("tmp"))? {
        disk.remove(&left)?;
    }
    create_partitions(disk, &root.join("shards"))?;
    disk.sync_dir(root)
}

pub struct ShardFiles {
    disk: Arc<dyn Disk>,
    /// They keep their numbers, also when they are removed.
    disks: RwLock<Vec<Arc<ShardDisk>>>,
    reserve: u64,
    nonce: AtomicU64,
    /// Hot copies, which give way to shards on the same disk.
    hot: Weak<Hot>,
}

impl ShardFiles {
    /// Prepares the directories, each on its own disk. A disk that fails is not used; only a single one must work. `unusable`:
    /// disks that are not even there, and why. `reserve` bytes of each disk are never filled, so that the file system can
    /// always delete.
    pub fn open(
        disk: Arc<dyn Disk>,
        roots: Vec<PathBuf>,
        unusable: Vec<(PathBuf, String)>,
        reserve: u64,
        hot: Weak<Hot>,
    ) -> Result<Self> {
        let (mut disks, count) = (Vec::new(), roots.len() + unusable.len());
        for root in roots {
            let how = match prepare(disk.as_ref(), &root) {
                Err(e) if count == 1 => return Err(e),
                Err(e) => {
                    tracing::error!(disk = %root.display(), error = %e, "cannot use this disk");
                    DiskUse::Unusable(e.to_string())
                }
                Ok(()) => DiskUse::Normal,
            };
            disks.push(ShardDisk::new(root, how));
        }
        disks.extend(unusable.into_iter().map(|(root, why)| ShardDisk::new(root, DiskUse::Unusable(why))));
        Ok(Self { disk, disks: RwLock::new(disks), reserve, nonce: AtomicU64::new(0), hot })
    }

    /// Starts to use another disk, or one that was unusable, drained or removed. Returns its number.
    pub fn add(&self, root: &Path) -> Result<usize> {
        prepare(self.disk.as_ref(), root)?;
        let mut disks = self.disks.write();
        if let Some(at) = disks.iter().position(|disk| disk.root == root) {
            *disks[at].how.lock() = DiskUse::Normal;
            return Ok(at);
        }
        disks.push(ShardDisk::new(root.to_owned(), DiskUse::Normal));
        Ok(disks.len() - 1)
    }

    pub fn set_use(&self, at: usize, how: DiskUse) {
        *self.at(at).how.lock() = how;
    }

    /// The directories of all disks, and how they are used, by number.
    pub fn disks(&self) -> Vec<(PathBuf, DiskUse)> {
        self.disks.read().iter().map(|disk| (disk.root.clone(), disk.how.lock().clone())).collect()
    }

    fn at(&self, at: usize) -> Arc<ShardDisk> {
        self.disks.read()[at].clone()
    }

    /// Lists all shards by name, without opening files. A disk that fails is not used.
    pub fn scan(&self) -> Result<Scan> {
        let mut scan = Scan::default();
        let disks = self.disks.read().clone();
        for (at, disk) in disks.iter().enumerate().filter(|(_, disk)| disk.has_shards()) {
            match self.scan_one(at, &mut scan) {
                Err(e) if disks.len() > 1 => {
                    tracing::error!(disk = %disk.root.display(), error = %e, "cannot use this disk");
                    *disk.how.lock() = DiskUse::Unusable(e.to_string());
                }
                done => done?,
            }
        }
        Ok(scan)
    }

    pub fn scan_one(&self, at: usize, scan: &mut Scan) -> Result<()> {
        for dir in self.disk.list(&self.at(at).root.join("shards"))? {
            let dir_name = dir.file_name().and_then(|n| n.to_str()).unwrap_or_default();
            let Ok(files) = self.disk.list(&dir) else {
                scan.strangers += 1;
                continue;
            };
            for file in files {
                match file.file_name().and_then(|n| n.to_str()).and_then(|n| ShardKey::parse(dir_name, n)) {
                    Some(key) => scan.shards.push((key, at)),
                    None => scan.strangers += 1,
                }
            }
        }
        Ok(())
    }

    fn dir(&self, at: usize, key: ShardKey) -> PathBuf {
        self.at(at).root.join("shards").join(key.directory())
    }

    fn path(&self, at: usize, key: ShardKey) -> PathBuf {
        self.dir(at, key).join(key.file_name())
    }

    /// How many bytes shards can still fill. Hot copies give way to them, but writers also need staging files, which
    /// leave another reserve free.
    pub fn free(&self) -> u64 {
        let free = |disk: &Arc<ShardDisk>| {
            let root = &disk.root;
            let free = self.disk.space(root).unwrap_or_default().free.saturating_sub(self.reserve);
            match self.hot.upgrade().filter(|hot| hot.is_below(root)) {
                Some(hot) => free.saturating_add(hot.evictable()).saturating_sub(self.reserve),
                None => free,
            }
        };
        self.disks.read().iter().filter(|disk| disk.is(&DiskUse::Normal)).map(free).sum()
    }

    /// Size and free space of one disk.
    pub fn space_of(&self, at: usize) -> Space {
        self.disk.space(&self.at(at).root).unwrap_or_default()
    }

    /// Durably writes a shard, replacing one with the same name, and returns its disk. Each chunk tries the disks in a
    /// different order, so that they fill evenly, and skips full ones.
    pub fn write(&self, header: &Header, parts: &[Bytes]) -> Result<usize> {
        let mut order = self.writable();
        order.sort_by_key(|at| mix(header.key.chunk.0 ^ mix(*at as u64)));
        let need = header.file_len() + 4_096;
        let mut last = Error::new(Kind::NoSpace, "all disks are full");
        for &at in &order {
            if !self.has_room(at, need) {
                continue;
            }
            match self.write_to(at, header, parts).doing(|| format!("write shard {}", header.key)) {
                Ok(()) => return Ok(at),
                Err(e) => {
                    if e.kind() != Kind::NoSpace {
                        self.note_failure(at, &e);
                    }
                    last = e;
                }
            }
        }
        Err(last)
    }

    /// One bad disk of several must not stop the node, or slow it down. Its shards are still read.
    fn note_failure(&self, at: usize, e: &Error) {
        let disk = self.at(at);
        tracing::error!(disk = %disk.root.display(), "cannot write: {e}");
        if self.writable().iter().any(|other| *other != at) {
            *disk.how.lock() = DiskUse::Unusable(format!("cannot write: {e}"));
        }
    }

    /// Whether a shard of this length fits on any disk. Frees space if possible.
    pub fn fits(&self, len: u32) -> bool {
        let need = u64::from(len) + HEADER_LARGE as u64 + 4_096;
        self.writable().into_iter().any(|at| self.has_room(at, need))
    }

    fn writable(&self) -> Vec<usize> {
        let disks = self.disks.read();
        (0..disks.len()).filter(|at| disks[*at].is(&DiskUse::Normal)).collect()
    }

    fn has_room(&self, at: usize, need: u64) -> bool {
        let root = &self.at(at).root;
        let free = || self.disk.space(root).map_or(0, |s| s.free);
        let want = need.saturating_add(self.reserve);
        let now = free();
        now >= want
            || self.hot.upgrade().is_some_and(|hot| hot.is_below(root) && hot.evict(want - now))
                && free() >= want
    }

    fn write_to(&self, at: usize, header: &Header, parts: &[Bytes]) -> Result<()> {
        let (dir, path, root) = (self.dir(at, header.key), self.path(at, header.key), &self.at(at).root);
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

    /// Reads and verifies `count` cells starting with `first`. [`Kind::Corrupt`] for any damage; [`Kind::Invalid`] if
    /// there are no such cells.
    pub fn read(&self, at: usize, key: ShardKey, first: u32, count: u32) -> Result<(Header, Bytes)> {
        self.read_inner(at, key, first, count).doing(|| format!("read shard {key}"))
    }

    fn read_inner(&self, at: usize, key: ShardKey, first: u32, count: u32) -> Result<(Header, Bytes)> {
        let file = self.disk.open(&self.path(at, key), false)?;
        let mut head = [0u8; HEADER_LARGE];
        let got = file.read_at(&mut head, 0)?;
        let header = Header::decode(&head[..got])?;
        if header.key != key {
            return Err(Error::new(Kind::Corrupt, format!("the file contains shard {}", header.key)));
        }
        if file.len()? != header.file_len() {
            return Err(Error::new(Kind::Corrupt, "wrong file length"));
        }
        let cells = header.crcs.len() as u32;
        if first > cells || count > cells - first {
            return Err(Error::new(Kind::Invalid, format!("cells {first}+{count} of {cells}")));
        }
        let len: u32 = (first..first + count).map(|row| header.cell_len(row)).sum();
        let offset = header.header_len() as u64 + u64::from(first) * u64::from(CELL);
        let data = file.read_once(offset, len as usize)?;
        if data.len() != len as usize {
            return Err(Error::new(Kind::Corrupt, "short file"));
        }
        for (cell, row) in data.chunks(CELL as usize).zip(first..) {
            if crc32c::crc32c(cell) != header.crcs[row as usize] && !planted(Bug::DamagedShard) {
                return Err(Error::new(Kind::Corrupt, format!("checksum mismatch in cell {row}")));
            }
        }
        Ok((header, data))
    }

    /// Removes a shard. It may reappear after a crash, which is harmless.
    pub fn remove(&self, at: usize, key: ShardKey) -> Result<()> {
        self.disk.remove(&self.path(at, key)).doing(|| format!("remove shard {key}"))
    }
}
