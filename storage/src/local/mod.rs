//! The shards of this node: combines files, index and threads. Queues damaged shards for repair.

pub(crate) mod direct_io;
pub(crate) mod disk;
pub(crate) mod files;
pub(crate) mod index;
mod listing;
mod page_cache;
pub(crate) mod pool;
pub(crate) mod probe;
pub(crate) mod space_monitor;

use crate::format::shard::{Cells, Header, ShardKey};
use crate::format::{codec, compressed};
use crate::status::{DiskStatus, DiskUse};
use bytes::Bytes;
use files::{Fault, ShardDisk, ShardFiles, no_disk};
use futures::stream::{self, StreamExt};
use hfcache_base::error::Context;
use hfcache_base::seam::{Clock, MonotonicTime, Space};
use hfcache_base::{ChunkId, Error, Kind, Result, Scheme};
use index::{Entry, Index};
use listing::{Listing, add_found, remove_extra};
use metrics::counter;
use parking_lot::Mutex;
use pool::IoPool;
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
const DRAIN_PAUSE: Duration = Duration::from_secs(1);
/// How long after a read users are expected to read more.
const READING: Duration = Duration::from_secs(2);
/// Cells to read at a time when checking a shard.
const CHECK_STEP: u32 = 8;
/// Shards to remove with one job, and jobs at a time. Other threads stay free for writers.
const REMOVALS: usize = 64;
const REMOVERS: usize = 4;

/// Removes the file of a shard that was taken from the index, or else puts it back.
fn remove_file(files: &ShardFiles, index: &Index, key: ShardKey, entry: Entry) -> Result<()> {
    files.remove(entry.disk, key).inspect_err(|_| {
        index.insert(key, entry);
    })
}

fn abandoned() -> Error {
    Error::new(Kind::TimedOut, "a disk of this node does not respond")
}

pub struct LocalShards {
    pub(crate) files: Arc<ShardFiles>,
    pub index: Arc<Index>,
    /// Separate threads for reading and for writing with sync, so that a slow sync does not delay reads.
    readers: Arc<IoPool>,
    writers: Arc<IoPool>,
    pub(crate) clock: Arc<dyn Clock>,
    listing: Listing,
    /// Damaged shards found since the start.
    pub corrupt_found: AtomicU64,
    /// When users last read something: through this node, or from what is stored here.
    last_read: Mutex<Option<MonotonicTime>>,
    /// Signalled when a damaged shard is found.
    pub damage: Notify,
    damaged: Mutex<BTreeSet<ShardKey>>,
    /// See [`LocalShards::confirm`].
    gate: Mutex<()>,
    /// See [`LocalShards::abandon_calls`].
    hang: Notify,
}

impl LocalShards {
    /// Knows no shards until they are listed, see [`LocalShards::list_all`].
    pub fn new(files: ShardFiles, readers: Arc<IoPool>, writers: Arc<IoPool>, clock: Arc<dyn Clock>) -> Self {
        Self {
            files: Arc::new(files),
            index: Arc::default(),
            readers,
            writers,
            clock,
            listing: Listing::default(),
            corrupt_found: AtomicU64::new(0),
            last_read: Mutex::default(),
            damage: Notify::new(),
            damaged: Mutex::default(),
            gate: Mutex::default(),
            hang: Notify::new(),
        }
    }

    /// Runs a job that changes disks. It continues even if this fails because a disk hangs.
    async fn change<T: Send + 'static>(&self, job: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
        tokio::select! {
            biased;
            () = self.hang.notified() => Err(abandoned()),
            done = self.writers.run(job) => done,
        }
    }

    /// A disk hangs, and may have blocked all threads. Starts new ones for the other disks, and ends the
    /// waiting for changes. With `reads`, the same for reads from that disk.
    pub(crate) fn abandon_calls(&self, reads: bool) {
        let renewed = if reads { self.readers.renew() } else { Ok(()) };
        if let Err(e) = renewed.and(self.writers.renew()) {
            tracing::warn!(error = %e, "replace the threads that wait for a disk");
        }
        self.hang.notify_waiters();
    }

    async fn until_hangs(&self, at: usize) {
        loop {
            self.hang.notified().await;
            if self.files.hangs(at) {
                return;
            }
        }
    }

    /// Stores a shard durably.
    #[instrument(name = "store_shard", level = "debug", skip_all, fields(shard = %header.key))]
    pub async fn put(&self, header: Header, parts: Vec<Bytes>) -> Result<()> {
        self.list([header.key.chunk]).await?;
        let files = self.files.clone();
        let index = self.index.clone();
        let since = self.clock.now();
        self.change(move || {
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
    pub fn record_read(&self) {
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
        Ok(header.cells(first, count, data))
    }

    /// Reads a cell for a node that verifies it anyway.
    #[instrument(name = "read_shard", level = "debug", skip_all, fields(shard = %key))]
    pub async fn get_unverified(&self, key: ShardKey, row: u32) -> Result<Cells> {
        let (header, data) =
            self.access(key, move |files, at| files.read_unverified(at, key, row, 1)).await?;
        Ok(header.cells(row, 1, data))
    }

    /// The length of the chunk of a data shard, and the plain bytes of one of its cells.
    pub async fn plain_cell(&self, key: ShardKey, row: u32) -> Result<(u32, Bytes)> {
        let cells = self.get(key, row, 1).await?;
        let chunk_len = cells.chunk_len;
        if !cells.is_compressed() {
            return Ok((chunk_len, cells.data));
        }
        let len = codec::cell_len(Scheme { data: key.data, parity: 0 }, chunk_len, key.index.0, row);
        let decompress = move || compressed::decompress(&cells.data, len as usize);
        Ok((chunk_len, self.readers.run(decompress).await?.0))
    }

    /// See [`ShardFiles::plain_checksum`].
    pub async fn checksum(&self, key: ShardKey, row: u32) -> Result<(u32, u32)> {
        self.access(key, move |files, at| files.plain_checksum(at, key, row)).await
    }

    /// Whether there is an intact shard with the same key but other content. A shard never changes, so no
    /// node may replace it.
    pub async fn has_other(&self, header: &Header) -> Result<bool> {
        self.list([header.key.chunk]).await?;
        let is_other = |(old, _): (Header, _)| old.chunk_len != header.chunk_len || old.crcs != header.crcs;
        Ok(self.index.has(header.key) && self.read(header.key, 0, 0).await.is_ok_and(is_other))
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

    async fn read(&self, key: ShardKey, first: u32, count: u32) -> Result<(Header, Bytes)> {
        self.access(key, move |files, at| files.read(at, key, first, count)).await
    }

    /// Runs a read on the disk of a shard. Damage ([`Kind::Corrupt`]) is also counted, logged and queued for
    /// repair.
    async fn access<T: Send + 'static>(
        &self,
        key: ShardKey,
        read: impl FnOnce(&ShardFiles, usize) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.list([key.chunk]).await?;
        let entry =
            self.index.get(key).ok_or_else(|| Error::new(Kind::NotFound, format!("no shard {key} here")))?;
        let files = self.files.clone();
        let read = tokio::select! {
            biased;
            () = self.until_hangs(entry.disk) => Err(abandoned()),
            read = self.readers.run(move || read(&files, entry.disk)) => read.doing(|| format!("read shard {key}")),
        };
        read.inspect_err(|e| {
            // Removed or moved to another disk during the read, or an invalid request: no damage.
            let same = self.index.get(key).is_some_and(|now| now.disk == entry.disk);
            if same
                && matches!(e.kind(), Kind::Corrupt | Kind::Io | Kind::NotFound)
                && self.mark_damaged(key, entry)
            {
                tracing::error!(shard = %key, "found damaged shard; rebuilding it: {e}");
            }
        })
    }

    /// Queues a shard for repair, unless it was replaced since it was `seen`. Returns whether the damage is
    /// news.
    fn mark_damaged(&self, key: ShardKey, seen: Entry) -> bool {
        let mut fresh = false;
        self.index.update(key, |entry| {
            if (entry.disk, entry.since) == (seen.disk, seen.since) {
                fresh = !std::mem::replace(&mut entry.damaged, true);
            }
        });
        if fresh {
            self.corrupt_found.fetch_add(1, Ordering::Relaxed);
            counter!("hfcache_damaged_shards_total").increment(1);
            self.damaged.lock().insert(key);
            self.damage.notify_one();
        }
        fresh
    }

    /// A probe could not read this shard from a disk that works otherwise. If its file is gone, others
    /// probably are, too.
    pub(crate) async fn examine(&self, at: usize, key: ShardKey, error: &Error) -> Result<()> {
        // It may have been removed or moved in the meantime.
        if !self.index.get(key).is_some_and(|entry| entry.disk == at && !entry.damaged) {
            return Ok(());
        }
        if error.kind() != Kind::NotFound {
            return self.check(key).await.map(drop);
        }
        let files = self.files.clone();
        let index = self.index.clone();
        let find = move || {
            let known = index.on_disk(at, None, usize::MAX).into_iter();
            let mut gone: BTreeMap<_, _> = known.filter_map(|key| Some((key, index.get(key)?))).collect();
            for (key, _) in files.scan_one(at)?.shards {
                gone.remove(&key);
            }
            Ok(gone)
        };
        let gone = self.change(find).await?;
        let gone = gone.into_iter().filter(|(key, seen)| seen.disk == at && self.mark_damaged(*key, *seen));
        match gone.count() {
            0 => {}
            shards => tracing::error!(shards, "shard files have disappeared; rebuilding them"),
        }
        Ok(())
    }

    /// Uses the shards of a disk again that had a fault. `fault` is what is still wrong with it.
    pub(crate) async fn take_back(
        &self,
        at: usize,
        disk: Arc<ShardDisk>,
        fault: Option<Fault>,
    ) -> Result<()> {
        self.until_listed().await;
        let files = self.files.clone();
        let index = self.index.clone();
        let now = self.clock.now();
        self.change(move || {
            let scan = files.scan_one(at)?;
            let mut is_back = false;
            let trust = || {
                is_back = index.trust_disk(at);
                disk.set_fault(fault);
            };
            if files.while_used(at, &disk, trust) {
                remove_extra(&files, &index, add_found(&index, scan, now, is_back));
            }
            Ok(())
        })
        .await
    }

    /// Shards found damaged since the last call.
    pub fn take_damaged(&self) -> BTreeSet<ShardKey> {
        std::mem::take(&mut *self.damaged.lock())
    }

    /// Removes shards. Those for which that fails stay in the index; one of their errors is returned.
    pub async fn remove(&self, keys: &[ShardKey]) -> Result<()> {
        let batches: Vec<Vec<ShardKey>> = keys.chunks(REMOVALS).map(<[_]>::to_vec).collect();
        let jobs = stream::iter(batches).map(|keys| {
            let files = self.files.clone();
            let index = self.index.clone();
            self.change(move || {
                let mut result = Ok(());
                for key in keys {
                    let Some(entry) = index.remove(key) else { continue };
                    result = result.and(remove_file(&files, &index, key, entry));
                }
                result
            })
        });
        jobs.buffer_unordered(REMOVERS).collect::<Vec<_>>().await.into_iter().collect()
    }

    /// Reports which shards are here to a node that will delete others based on the reply. Fails unless
    /// `same_map` confirms that both nodes use the same cluster map.
    ///
    /// Otherwise two nodes with different maps could rely on each other, and both could delete their shard.
    /// This function and [`LocalShards::give_up`] exclude each other, and both are bound to one map. So a
    /// node that has confirmed a shard under a newer map cannot finish a deletion that was decided under an
    /// older one.
    pub async fn confirm(&self, keys: &[ShardKey], same_map: impl FnOnce() -> bool) -> Result<Vec<bool>> {
        self.list(Vec::from_iter(keys.iter().map(|key| key.chunk))).await?;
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
            let index = self.index.clone();
            self.change(move || remove_file(&files, &index, key, entry)).await?;
        }
        Ok(())
    }

    /// All disks that were not removed.
    pub async fn disks(&self) -> Result<Vec<DiskStatus>> {
        self.until_listed().await;
        let files = self.files.clone();
        let index = self.index.clone();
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
        let reason = |(dir, how)| match how {
            DiskUse::Unusable(reason) => Some((dir, reason)),
            _ => None,
        };
        self.files.disks().into_iter().filter_map(reason).collect()
    }

    /// Replaces the reason for which a disk cannot be read.
    pub fn explain_unusable_disk(&self, root: &Path, reason: String) -> Result<()> {
        self.files.explain(self.number_of(root)?, reason);
        Ok(())
    }

    /// Starts to use a disk, with the shards that it has.
    pub async fn add_disk(&self, root: PathBuf) -> Result<()> {
        self.until_listed().await;
        let files = self.files.clone();
        let index = self.index.clone();
        let now = self.clock.now();
        self.change(move || {
            if files.disks().contains(&(root.clone(), DiskUse::Normal)) {
                return Ok(());
            }
            let at = files.add(&root)?;
            // It may be a new disk in the place of one that has failed.
            index.forget_disk(at);
            remove_extra(&files, &index, add_found(&index, files.scan_one(at)?, now, false));
            Ok(())
        })
        .await
    }

    fn number_of(&self, root: &Path) -> Result<usize> {
        let is_it = |(dir, how): &(PathBuf, DiskUse)| dir == root && *how != DiskUse::Removed;
        let at = self.files.disks().iter().position(is_it);
        at.ok_or_else(|| Error::new(Kind::NotFound, format!("{} is not a disk of this node", root.display())))
    }

    /// Moves all shards of a disk to the others. It gets no new ones from now on. `progress` gets the number
    /// of shards that were moved. Fails if the others are full; a later call continues.
    pub async fn drain_disk(&self, root: &Path, progress: impl Fn(u64)) -> Result<()> {
        let at = self.number_of(root)?;
        self.files.set_use(at, DiskUse::Draining);
        self.move_all(at, progress).await
    }

    /// Moves all shards of a disk that takes no new ones.
    pub(crate) async fn move_all(&self, at: usize, progress: impl Fn(u64)) -> Result<()> {
        self.until_listed().await;
        let mut after = None;
        let mut moved = 0;
        loop {
            let keys = self.index.on_disk(at, after, MOVES);
            let Some(last) = keys.last() else {
                // What was written while this began is left, and damaged shards, which are rebuilt elsewhere.
                if self.index.on_disk(at, None, 1).is_empty() {
                    return Ok(());
                } else {
                    after = None;
                }
                progress(moved);
                self.clock.sleep(DRAIN_PAUSE).await;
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
        self.require_listed()?;
        let at = self.number_of(root)?;
        self.files.set_use(at, DiskUse::Removed);
        self.index.forget_disk(at);
        Ok(())
    }

    /// Removes all shards of these chunks; returns how many.
    pub async fn remove_chunks(&self, chunks: &[ChunkId]) -> Result<u64> {
        self.list(chunks.iter().copied()).await?;
        let all = chunks.iter().flat_map(|chunk| self.index.of_chunk(*chunk));
        let keys: Vec<ShardKey> = all.map(|(key, _)| key).collect();
        self.remove(&keys).await.map(|()| keys.len() as u64)
    }

    /// Whether there is enough space for a shard, so that it is worth fetching.
    pub async fn fits(&self, len: u32) -> bool {
        let files = self.files.clone();
        self.change(move || Ok(files.fits(len))).await.unwrap_or(false)
    }

    /// What writers can still fill. Fails without a usable disk, so that this node does not count as full.
    pub async fn free(&self) -> Result<u64> {
        if self.files.has_writable() { Ok(self.space().await?.free) } else { Err(no_disk()) }
    }

    /// What writers can still fill, and that plus what shards already use. After a start, the first full pass
    /// finds that out.
    pub async fn space(&self) -> Result<Space> {
        let files = self.files.clone();
        let free = self.readers.run(move || Ok(files.free())).await?;
        Ok(Space { total: free.saturating_add(self.index.counts().bytes), free })
    }
}
