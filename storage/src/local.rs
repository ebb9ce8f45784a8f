//! The shards of this node: combines files, index and threads. Detects damage on every read.

use crate::index::{Entry, Index};
use crate::pool::IoPool;
use crate::shard::{Header, ShardKey};
use crate::shard_files::{Scan, ShardFiles};
use crate::status::{DiskStatus, DiskUse};
use bytes::Bytes;
use hfcache_base::seam::{Clock, Moment, Space};
use hfcache_base::{ChunkId, Error, Kind, Result};
use metrics::counter;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tracing::instrument;

/// Shards to list at a time while a disk is drained.
const MOVES: usize = 64;
/// How long to wait for shards of a drained disk that are being written or rebuilt.
const REST: Duration = Duration::from_secs(1);
/// How long after a read users are expected to read more.
const READING: Duration = Duration::from_secs(2);
/// Cells to read at a time when checking a shard.
const CHECK_STEP: u32 = 8;

/// Adds shards that were found on disks.
fn add_found(files: &ShardFiles, index: &Index, found: Vec<(ShardKey, usize)>, since: Moment) -> Result<()> {
    for (key, disk) in found {
        if let Some(old) = index.insert(key, Entry { disk, len: 0, since, damaged: false })
            && old.disk != disk
        {
            // A crash while it was moved, or a disk that is back after its shards were rebuilt. Both are intact.
            tracing::debug!(shard = %key, "found the same shard on two disks; removing one");
            files.remove(old.disk, key)?;
        }
    }
    Ok(())
}

/// Verified cells of a shard.
pub struct Cells {
    /// Length of the whole chunk.
    pub chunk_len: u32,
    /// The checksum of each cell.
    pub crcs: Vec<u32>,
    pub data: Bytes,
}

pub struct LocalShards {
    files: Arc<ShardFiles>,
    pub index: Arc<Index>,
    /// Separate threads for reading and for writing with sync, so that a slow sync does not delay reads.
    readers: Arc<IoPool>,
    writers: Arc<IoPool>,
    pub(crate) clock: Arc<dyn Clock>,
    /// Unknown files in the shard directories.
    pub strangers: u64,
    /// Damaged shards found since the start.
    pub corrupt_found: AtomicU64,
    /// When users last read something: through this node, or from what is stored here.
    last_read: Mutex<Option<Moment>>,
    /// Signalled when a damaged shard is found.
    pub damage: Notify,
    damaged: Mutex<BTreeSet<ShardKey>>,
    /// See [`LocalShards::confirm`].
    gate: Mutex<()>,
}

impl LocalShards {
    /// Lists the existing shards.
    pub fn open(
        files: ShardFiles,
        readers: Arc<IoPool>,
        writers: Arc<IoPool>,
        clock: Arc<dyn Clock>,
    ) -> Result<Self> {
        let scan = files.scan()?;
        let index = Index::default();
        add_found(&files, &index, scan.shards, clock.now())?;
        if scan.strangers > 0 {
            tracing::warn!(files = scan.strangers, "found unknown files in the shard directories");
        }
        let (files, index) = (Arc::new(files), Arc::new(index));
        Ok(Self {
            files,
            index,
            readers,
            writers,
            clock,
            strangers: scan.strangers,
            corrupt_found: AtomicU64::new(0),
            last_read: Mutex::default(),
            damage: Notify::new(),
            damaged: Mutex::default(),
            gate: Mutex::default(),
        })
    }

    /// Stores a shard durably.
    #[instrument(name = "store_shard", level = "debug", skip_all, fields(shard = %header.key))]
    pub async fn put(&self, header: Header, parts: Vec<Bytes>) -> Result<()> {
        let (files, index, since) = (self.files.clone(), self.index.clone(), self.clock.now());
        self.writers
            .run(move || {
                let disk = files.write(&header, &parts)?;
                // On the same thread as the write, so that a file is indexed even if the caller gives up.
                let entry = Entry { disk, len: header.shard_len(), since, damaged: false };
                match index.insert(header.key, entry) {
                    Some(old) if old.disk != disk => files.remove(old.disk, header.key),
                    _ => Ok(()),
                }
            })
            .await
    }

    /// A user reads something.
    pub fn note_read(&self) {
        *self.last_read.lock() = Some(self.clock.now());
    }

    /// Whether background work should leave time for users.
    pub fn is_read(&self) -> bool {
        self.last_read.lock().is_some_and(|last| self.clock.now().since(last) < READING)
    }

    /// Reads and verifies cells.
    #[instrument(name = "read_shard", level = "debug", skip_all, fields(shard = %key))]
    pub async fn get(&self, key: ShardKey, first: u32, count: u32) -> Result<Cells> {
        let (header, data) = self.read(key, first, count).await?;
        let crcs = header.crcs[first as usize..(first + count) as usize].to_vec();
        Ok(Cells { chunk_len: header.chunk_len, crcs, data })
    }

    /// The length of the chunk, and the checksum of a cell.
    pub async fn checksum(&self, key: ShardKey, row: u32) -> Result<(u32, u32)> {
        let (header, _) = self.read(key, 0, 0).await?;
        let crc = header.crcs.get(row as usize);
        let crc = crc.ok_or_else(|| Error::new(Kind::Protocol, format!("no row {row} in shard {key}")))?;
        Ok((header.chunk_len, *crc))
    }

    /// Whether there is an intact shard with the same key but other content. A shard never changes, so no node may replace it.
    pub async fn has_other(&self, header: &Header) -> bool {
        let is_other = |(old, _): (Header, _)| old.chunk_len != header.chunk_len || old.crcs != header.crcs;
        self.index.has(header.key) && self.read(header.key, 0, 0).await.is_ok_and(is_other)
    }

    /// Verifies a whole shard. Returns its length.
    pub async fn check(&self, key: ShardKey) -> Result<u32> {
        let (header, _) = self.read(key, 0, 0).await?;
        let cells = header.crcs.len() as u32;
        for first in (0..cells).step_by(CHECK_STEP as usize) {
            self.read(key, first, CHECK_STEP.min(cells - first)).await?;
        }
        Ok(header.shard_len())
    }

    /// Damage ([`Kind::Corrupt`]) is also counted, logged and queued for repair.
    async fn read(&self, key: ShardKey, first: u32, count: u32) -> Result<(Header, Bytes)> {
        let entry =
            self.index.get(key).ok_or_else(|| Error::new(Kind::NotFound, format!("no shard {key} here")))?;
        let files = self.files.clone();
        let read = self.readers.run(move || files.read(entry.disk, key, first, count)).await;
        read.inspect_err(|e| {
            // Removed or moved to another disk during the read, or an invalid request: no damage.
            let same = self.index.get(key).is_some_and(|now| now.disk == entry.disk);
            if same && matches!(e.kind(), Kind::Corrupt | Kind::Io | Kind::NotFound) {
                self.mark_damaged(key, e);
            }
        })
    }

    fn mark_damaged(&self, key: ShardKey, why: &Error) {
        let mut fresh = false;
        self.index.update(key, |entry| fresh = !std::mem::replace(&mut entry.damaged, true));
        if fresh {
            self.corrupt_found.fetch_add(1, Ordering::Relaxed);
            counter!("hfcache_damaged_shards_total").increment(1);
            tracing::error!(shard = %key, "found damaged shard; rebuilding it: {why}");
            self.damaged.lock().insert(key);
            self.damage.notify_one();
        }
    }

    /// Shards found damaged since the last call.
    pub fn take_damaged(&self) -> BTreeSet<ShardKey> {
        std::mem::take(&mut *self.damaged.lock())
    }

    /// Removes a shard. If that fails, it stays in the index.
    pub async fn remove(&self, key: ShardKey) -> Result<()> {
        let (files, index) = (self.files.clone(), self.index.clone());
        self.writers
            .run(move || {
                let Some(entry) = index.remove(key) else { return Ok(()) };
                let removed = files.remove(entry.disk, key);
                if removed.is_err() {
                    index.insert(key, entry);
                }
                removed
            })
            .await
    }

    /// Reports which shards are here to a node that will delete others based on the reply. Fails unless `same_map`
    /// confirms that both nodes use the same cluster map.
    ///
    /// Otherwise two nodes with different maps could rely on each other, and both could delete their shard. This
    /// function and [`LocalShards::give_up`] exclude each other, and both are bound to one map. So a node that has
    /// confirmed a shard under a newer map cannot finish a deletion that was decided under an older one.
    pub fn confirm(&self, keys: &[ShardKey], same_map: impl FnOnce() -> bool) -> Result<Vec<bool>> {
        let _gate = self.gate.lock();
        if !same_map() {
            return Err(Error::new(Kind::Unavailable, "this node has another cluster map"));
        }
        Ok(keys.iter().map(|key| self.index.has(*key)).collect())
    }

    /// Removes shards that other nodes have confirmed to hold, unless this node's map has changed since.
    pub async fn give_up(&self, keys: &[ShardKey], same_map: impl FnOnce() -> bool) -> Result<()> {
        let taken: Vec<(ShardKey, Entry)> = {
            let _gate = self.gate.lock();
            if !same_map() {
                return Err(Error::new(Kind::Unavailable, "the cluster map has changed"));
            }
            keys.iter().filter_map(|key| Some((*key, self.index.remove(*key)?))).collect()
        };
        for (key, entry) in taken {
            let files = self.files.clone();
            let removed = self.writers.run(move || files.remove(entry.disk, key)).await;
            if removed.is_err() {
                self.index.insert(key, entry);
            }
            removed?;
        }
        Ok(())
    }

    /// All disks that were not removed.
    pub async fn disks(&self) -> Result<Vec<DiskStatus>> {
        let (files, index) = (self.files.clone(), self.index.clone());
        self.readers
            .run(move || {
                let held = index.by_disk();
                let disks =
                    files.disks().into_iter().enumerate().filter(|(_, (_, how))| *how != DiskUse::Removed);
                let status = |(at, (dir, how))| {
                    let (shards, bytes) = held.get(&at).copied().unwrap_or_default();
                    let Space { total, free } = match how {
                        DiskUse::Unusable(_) => Space::default(),
                        _ => files.space_of(at),
                    };
                    DiskStatus { dir, how, shards, bytes, capacity: total, free }
                };
                Ok(disks.map(status).collect())
            })
            .await
    }

    /// Disks that cannot be used, and why.
    pub fn unusable_disks(&self) -> BTreeMap<PathBuf, String> {
        let why = |(dir, how)| match how {
            DiskUse::Unusable(why) => Some((dir, why)),
            _ => None,
        };
        self.files.disks().into_iter().filter_map(why).collect()
    }

    /// Starts to use a disk, with the shards that it has.
    pub async fn add_disk(&self, root: PathBuf) -> Result<()> {
        let (files, index, now) = (self.files.clone(), self.index.clone(), self.clock.now());
        self.writers
            .run(move || {
                if files.disks().contains(&(root.clone(), DiskUse::Normal)) {
                    return Ok(());
                }
                let (at, mut scan) = (files.add(&root)?, Scan::default());
                // It may be a new disk in the place of one that has failed.
                index.forget_disk(at);
                files.scan_one(at, &mut scan)?;
                add_found(&files, &index, scan.shards, now)
            })
            .await
    }

    fn number_of(&self, root: &Path) -> Result<usize> {
        let is_it = |(dir, how): &(PathBuf, DiskUse)| dir == root && *how != DiskUse::Removed;
        let at = self.files.disks().iter().position(is_it);
        at.ok_or_else(|| Error::new(Kind::NotFound, format!("{} is not a disk of this node", root.display())))
    }

    /// Moves all shards of a disk to the others. It gets no new ones from now on. `progress` gets the number of shards that
    /// were moved. Fails if the others are full; a later call continues.
    pub async fn drain_disk(&self, root: &Path, progress: impl Fn(u64)) -> Result<()> {
        let at = self.number_of(root)?;
        self.files.set_use(at, DiskUse::Draining);
        let (mut after, mut moved) = (None, 0);
        loop {
            let keys = self.index.on_disk(at, after, MOVES);
            let Some(last) = keys.last() else {
                // What was written while this began is left, and damaged shards, which are rebuilt elsewhere.
                match self.index.on_disk(at, None, 1).is_empty() {
                    true => return Ok(()),
                    false => after = None,
                }
                progress(moved);
                self.clock.sleep(REST).await;
                continue;
            };
            after = Some(*last);
            for key in keys {
                let all = match self.read(key, 0, 0).await {
                    Ok((header, _)) => self.read(key, 0, header.crcs.len() as u32).await,
                    Err(e) => Err(e),
                };
                match all {
                    Ok((header, data)) => {
                        self.put(header, vec![data]).await?;
                        moved += 1;
                    }
                    // It is rebuilt on another disk, or was deleted.
                    Err(e) if matches!(e.kind(), Kind::Corrupt | Kind::Io | Kind::NotFound) => {}
                    Err(e) => return Err(e),
                }
            }
            progress(moved);
        }
    }

    /// Stops to use a disk. Shards that it still has are rebuilt elsewhere.
    pub fn remove_disk(&self, root: &Path) -> Result<()> {
        let at = self.number_of(root)?;
        self.files.set_use(at, DiskUse::Removed);
        self.index.forget_disk(at);
        Ok(())
    }

    /// Removes all shards of a chunk; returns how many.
    pub async fn remove_chunk(&self, chunk: ChunkId) -> Result<u64> {
        let all = self.index.of_chunk(chunk);
        for (key, _) in &all {
            self.remove(*key).await?;
        }
        Ok(all.len() as u64)
    }

    /// Whether there is enough space for a shard, so that it is worth fetching.
    pub async fn fits(&self, len: u32) -> bool {
        let files = self.files.clone();
        self.writers.run(move || Ok(files.fits(len))).await.unwrap_or(false)
    }

    /// What writers can still fill, and that plus what shards already use.
    pub async fn space(&self) -> Result<Space> {
        let files = self.files.clone();
        let free = self.readers.run(move || Ok(files.free())).await?;
        Ok(Space { total: free.saturating_add(self.index.counts().bytes), free })
    }
}
