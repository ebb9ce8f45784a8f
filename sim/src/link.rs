//! One program reads a cold file over a fast link with a long delay, and then writes one. The files and the
//! limits of [`Tuning`] are the real ones. The link and the disk for copies are models, and processors take no time.

use crate::clock::SimClock;
use crate::mini::chunks::Store;
use crate::mini::{ROOT, USER, World};
use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::interval::IntervalSet;
use hfcache_base::limits::{CELL, CHUNK_TARGET, GIB, Tuning};
use hfcache_base::meta::ChunkRef;
use hfcache_base::seam::{Chunks, Fetched, LocalFile, LocalKey, Space};
use hfcache_base::{ChunkId, HandoverLog, InodeId, Kind, Result, Scheme};
use hfcache_files::{Files, FilesOptions, OpenMode, Position, WriteFlags};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};

const GBIT: f64 = 200.0;
const ROUND_TRIP: Duration = Duration::from_millis(2);
/// What the disk for copies writes: one NVMe device.
const DISK_GBIT: f64 = 16.0;
const HOLDERS: usize = 3;
const SIZE: u64 = 16 * GIB;
const WRITTEN: u64 = 2 * GIB;
/// The time that a holder takes to sync a shard.
const SYNC: Duration = Duration::from_millis(5);
/// Everything takes this many times as long, because timers have steps of a millisecond.
const SLOW_MOTION: u32 = 10;

#[derive(Debug, Serialize, Deserialize)]
pub struct LinkUse {
    /// Requested from holders and not yet received.
    pub most_mib_in_flight: usize,
    /// Received, and not yet dropped.
    pub most_mib_in_memory: usize,
    pub gbit_per_second: f64,
    /// What the writer has sent and is not synced yet, with parity.
    pub most_mib_unsynced: usize,
    pub written_gbit_per_second: f64,
}

struct Link {
    /// The connections to each holder. Each carries one cell at a time.
    connections: [Semaphore; HOLDERS],
    busy_until: Mutex<Instant>,
    disk_busy_until: Mutex<Instant>,
    most_in_flight: Mutex<usize>,
    /// Cells that the reader has not dropped yet.
    in_memory: Mutex<Vec<Weak<()>>>,
    most_in_memory: AtomicUsize,
    unsynced: AtomicUsize,
    most_unsynced: AtomicUsize,
    cell: Bytes,
    store: Arc<Store>,
}

impl Link {
    /// When the reply arrives to a call that moves so many bytes.
    fn call(&self, bytes: usize) -> Instant {
        let transfer = Duration::from_secs_f64(bytes as f64 * 8e-9 / GBIT);
        let mut busy_until = self.busy_until.lock();
        *busy_until = (Instant::now() + ROUND_TRIP * SLOW_MOTION).max(*busy_until) + transfer * SLOW_MOTION;
        *busy_until
    }
}

struct Counted {
    bytes: Bytes,
    alive: Arc<()>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

fn gbit_since(began: Instant, bytes: u64) -> f64 {
    bytes as f64 * 8e-9 / (began.elapsed() / SLOW_MOTION).as_secs_f64()
}

#[async_trait]
impl Chunks for Link {
    async fn get(&self, _: ChunkRef, range: Range<u32>) -> Result<Fetched> {
        let _connection = self.connections[(range.start / CELL) as usize % HOLDERS].acquire().await;
        let arrival = {
            let idle: usize = self.connections.iter().map(Semaphore::available_permits).sum();
            let mut most = self.most_in_flight.lock();
            *most = (HOLDERS * Tuning::get().connections - idle).max(*most);
            self.call(range.len())
        };
        sleep_until(arrival).await;
        let cell = Counted { bytes: self.cell.slice(..range.len()), alive: Arc::default() };
        let mut in_memory = self.in_memory.lock();
        in_memory.retain(|cell| cell.strong_count() > 0);
        in_memory.push(Arc::downgrade(&cell.alive));
        self.most_in_memory.fetch_max(in_memory.len(), Relaxed);
        Ok(Fetched { data: Bytes::from_owner(cell), from_disk: 0, crc: None })
    }

    async fn fill(&self, file: Arc<dyn LocalFile>, cell: Fetched, offset: u64, direct: bool) -> Result<()> {
        let written = {
            let transfer = Duration::from_secs_f64(cell.data.len() as f64 * 8e-9 / DISK_GBIT);
            let mut busy_until = self.disk_busy_until.lock();
            *busy_until = Instant::now().max(*busy_until) + transfer * SLOW_MOTION;
            *busy_until
        };
        sleep_until(written).await;
        file.fill_fetched(&cell, offset, direct)
    }

    fn local(&self, _: LocalKey, _: u64) -> Result<Arc<dyn LocalFile>> {
        Ok(Arc::new(Zeros::default()))
    }

    async fn put(&self, id: ChunkId, data: Vec<Bytes>) -> Result<ChunkRef> {
        let len: usize = data.iter().map(Bytes::len).sum();
        let shards = len * 3 / 2;
        // One shard goes to each holder, so all have as many connections in use.
        let _connection = self.connections[0].acquire().await;
        self.most_unsynced.fetch_max(self.unsynced.fetch_add(shards, Relaxed) + shards, Relaxed);
        sleep_until(self.call(shards) + SYNC * SLOW_MOTION).await;
        self.unsynced.fetch_sub(shards, Relaxed);
        // The metadata only takes chunks that exist.
        self.store.chunks.lock().insert(id, Bytes::new());
        Ok(ChunkRef { id, len: len as u32, scheme: Scheme { data: 2, parity: 1 }, compressed: None })
    }

    fn stage(&self) -> Result<Arc<dyn LocalFile>> {
        Ok(Arc::new(Zeros::default()))
    }

    fn forget(&self, _: ChunkId) {}

    fn publish(&self, _: Arc<dyn LocalFile>, _: LocalKey) {}

    fn space(&self) -> Space {
        Space::default()
    }
}

/// The copy of a file of zeros, which only has to know what is present.
#[derive(Default)]
struct Zeros(Mutex<IntervalSet>);

impl LocalFile for Zeros {
    fn missing(&self, range: Range<u64>) -> Vec<Range<u64>> {
        self.0.lock().gaps(&range)
    }

    fn read_at(&self, buf: &mut [u8], _: u64) -> Result<usize> {
        buf.fill(0);
        Ok(buf.len())
    }

    fn fill_at(&self, data: &[u8], offset: u64) -> Result<()> {
        self.zero(offset..offset + data.len() as u64)
    }

    fn zero(&self, range: Range<u64>) -> Result<()> {
        self.0.lock().insert(range);
        Ok(())
    }

    fn write_at(&self, data: &[u8], offset: u64) -> Result<()> {
        self.fill_at(data, offset)
    }

    fn set_len(&self, _: u64) -> Result<()> {
        Err(Kind::ReadOnly.into())
    }
}

/// Makes a file that repeats one chunk.
async fn large_file(files: &Arc<Files>) -> Result<InodeId> {
    let mode = OpenMode { write: true, ..OpenMode::default() };
    let handle = files.create(USER, ROOT, b"model", 0o444, mode, true).await?.1.handle;
    files.write(&handle, 0, &vec![0; CHUNK_TARGET as usize], WriteFlags::default()).await?;
    let at = |offset| Position { handle: &handle, offset };
    let mut len = u64::from(CHUNK_TARGET);
    while len < SIZE {
        len += files.copy(USER, at(0), at(len), len).await?;
    }
    Ok(handle.ino())
}

/// Chooses the [`Tuning`] of this process, so it works only once. Needs a runtime whose time is paused.
pub async fn measure(in_flight: usize) -> Result<LinkUse> {
    Tuning { in_flight, connections: Tuning::connections_for(in_flight), ..Tuning::get() }.choose();
    let world = World::empty();
    let writer = world.node();
    let ino = large_file(&writer.files).await?;
    let began = Instant::now();
    let link = Arc::new(Link {
        connections: std::array::from_fn(|_| Semaphore::new(Tuning::get().connections)),
        busy_until: Mutex::new(began),
        disk_busy_until: Mutex::new(began),
        most_in_flight: Mutex::new(0),
        in_memory: Mutex::default(),
        most_in_memory: AtomicUsize::new(0),
        unsynced: AtomicUsize::new(0),
        most_unsynced: AtomicUsize::new(0),
        store: Arc::clone(&world.store),
        cell: vec![0; CELL as usize].into(),
    });
    let options = FilesOptions {
        read_only: false,
        atime: false,
        write_back: None,
        handover: HandoverLog::unread(),
        clock: SimClock::exact(),
        runtime: tokio::runtime::Handle::current(),
    };
    let files = Files::new(options, world.node().meta, link.clone())?;
    let handle = files.open(USER, ino, OpenMode::default()).await?.handle;
    let mut bytes = 0;
    for at in (0..SIZE).step_by(CELL as usize) {
        bytes += files.read(&handle, at, CELL).await?.size();
    }
    let gbit_per_second = gbit_since(began, bytes);

    let mode = OpenMode { write: true, ..OpenMode::default() };
    let handle = files.create(USER, ROOT, b"checkpoint", 0o644, mode, true).await?.1.handle;
    let began = Instant::now();
    for at in (0..WRITTEN).step_by(CELL as usize) {
        files.write(&handle, at, &link.cell, WriteFlags::default()).await?;
    }
    files.fsync(&handle).await?;
    Ok(LinkUse {
        most_mib_in_flight: *link.most_in_flight.lock(),
        most_mib_in_memory: link.most_in_memory.load(Relaxed),
        gbit_per_second,
        most_mib_unsynced: link.most_unsynced.load(Relaxed) >> 20,
        written_gbit_per_second: gbit_since(began, WRITTEN * 3 / 2),
    })
}
