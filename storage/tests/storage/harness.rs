#![expect(clippy::unwrap_used, reason = "this is test code")]
//! Several stores in one process, with the network and the namespace of the simulator. Their files are real,
//! so that tests can damage them.

use bytes::Bytes;
use hfcache_base::meta::*;
use hfcache_base::seam::*;
use hfcache_base::*;
use hfcache_sim::clock::SimClock;
use hfcache_sim::mini::meta::{self, NodeMeta};
use hfcache_sim::net::Wires;
use hfcache_sim::power::Power;
use hfcache_sim::seeded_rng::SeededRng;
use hfcache_storage::{RealDisk, Redundancy, ShardKey, Store, StoreOptions, UpkeepThrottle};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tempfile::TempDir;

/// The real disk, but tests can make it full, slow, or unable to delete shards.
#[derive(Default)]
pub struct FullableDisk {
    pub full: AtomicBool,
    pub keeps_all: AtomicBool,
    /// Overrides the free space.
    pub left: Mutex<Option<u64>>,
    /// Listing the shards of the first partition does not return.
    pub lists_slowly: AtomicBool,
    /// The names that files got, in order. Their timestamps are too coarse to tell that.
    pub named: Mutex<Vec<PathBuf>>,
}

struct FullableFile(Box<dyn DiskFile>, Arc<FullableDisk>);

impl DiskFile for FullableFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        self.0.read_at(buf, offset)
    }
    fn write_at(&self, data: &[u8], offset: u64) -> Result<()> {
        if self.1.full.load(Ordering::Relaxed) {
            return Err(Kind::NoSpace.into());
        }
        self.0.write_at(data, offset)
    }
    fn write_new(&self, parts: &[&[u8]]) -> Result<()> {
        if self.1.full.load(Ordering::Relaxed) {
            return Err(Kind::NoSpace.into());
        }
        self.0.write_new(parts)
    }
    fn sync(&self) -> Result<()> {
        self.0.sync()
    }
    fn len(&self) -> Result<u64> {
        self.0.len()
    }
    fn set_len(&self, len: u64) -> Result<()> {
        self.0.set_len(len)
    }
    fn extend(&self, by: u64) -> Result<()> {
        self.0.extend(by)
    }
    fn punch(&self, offset: u64, len: u64) -> Result<()> {
        self.0.punch(offset, len)
    }
}

pub struct SharedDisk(pub Arc<FullableDisk>);

impl Disk for SharedDisk {
    fn open(&self, path: &Path, create: bool) -> Result<Box<dyn DiskFile>> {
        Ok(Box::new(FullableFile(RealDisk.open(path, create)?, self.0.clone())))
    }
    fn open_alone(&self, path: &Path) -> Result<Box<dyn DiskFile>> {
        RealDisk.open_alone(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.0.named.lock().push(to.to_owned());
        RealDisk.rename(from, to)
    }
    fn remove(&self, path: &Path) -> Result<()> {
        if self.0.keeps_all.load(Ordering::Relaxed) {
            return Err(Error::new(Kind::Io, "the disk is read-only"));
        }
        RealDisk.remove(path)
    }
    fn create_dir(&self, path: &Path) -> Result<()> {
        RealDisk.create_dir(path)
    }
    fn list(&self, path: &Path) -> Result<Vec<PathBuf>> {
        while path.ends_with("shards/000") && self.0.lists_slowly.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(5));
        }
        RealDisk.list(path)
    }
    fn sync_dir(&self, path: &Path) -> Result<()> {
        RealDisk.sync_dir(path)
    }
    fn space(&self, path: &Path) -> Result<Space> {
        match *self.0.left.lock() {
            Some(free) => Ok(Space { total: free, free }),
            None => RealDisk.space(path),
        }
    }
}

/// In memory, unless `HFCACHE_TEST_DIR` names another place.
pub fn temp_dir() -> TempDir {
    let base = std::env::var_os("HFCACHE_TEST_DIR").map_or_else(|| "/dev/shm".into(), PathBuf::from);
    TempDir::new_in(base).or_else(|_| TempDir::new()).unwrap()
}

pub struct Cluster {
    pub wires: Arc<Wires>,
    pub state: Arc<meta::Cluster>,
    metas: BTreeMap<u64, Arc<NodeMeta>>,
    pub stores: BTreeMap<u64, Arc<Store>>,
    pub disks: BTreeMap<u64, Arc<FullableDisk>>,
    /// How long nodes that start from now on keep shards of unknown chunks.
    pub grace: Duration,
    dir: TempDir,
}

impl Cluster {
    pub async fn new(nodes: u64) -> Self {
        Self::within(temp_dir(), nodes).await
    }

    /// With all directories below `dir`.
    pub async fn within(dir: TempDir, nodes: u64) -> Self {
        let grace = Duration::from_millis(100);
        let (metas, stores, disks) = Default::default();
        let wires = Wires::reliable();
        let state = Arc::new(meta::Cluster::new(None));
        let mut cluster = Self { wires, state, metas, stores, disks, grace, dir };
        for node in 1..=nodes {
            cluster.join(node).await;
        }
        cluster
    }

    pub async fn join(&mut self, node: u64) {
        self.start(node, true).await;
    }

    pub fn dir(&self, node: u64) -> PathBuf {
        self.dir.path().join(node.to_string())
    }

    /// A new node must have the next number.
    pub async fn start(&mut self, node: u64, storage: bool) {
        let store = self.open(node, |options| options.storage = storage).await;
        self.attach(node, store, storage);
    }

    /// The first half of a start: the store responds, but has no namespace yet.
    pub async fn open(&mut self, node: u64, change: impl FnOnce(&mut StoreOptions)) -> Arc<Store> {
        let net = self.wires.plug(NodeId(node), Power::default());
        let disk = self.disks.entry(node).or_default().clone();
        let mut options = StoreOptions::new(
            self.dir(node),
            Arc::new(SharedDisk(disk)),
            net,
            SimClock::exact(),
            Arc::new(SeededRng::new(node, "store")),
        );
        options.threads = 2;
        options.reserve = 1 << 20;
        options.copies_floor = 1 << 20;
        options.throttle = UpkeepThrottle {
            retry_min: Duration::from_millis(20),
            retry_max: Duration::from_millis(50),
            grace: self.grace,
            freed_delay: Duration::from_millis(10),
            full_pass: Duration::from_millis(300),
            ..UpkeepThrottle::default()
        };
        change(&mut options);
        Store::open(options).await.unwrap()
    }

    pub fn attach(&mut self, node: u64, store: Arc<Store>, storage: bool) {
        // Only now, so that nobody calls it too early.
        let join = || Arc::new(NodeMeta::new(&self.state, SimClock::exact(), storage));
        let meta: Arc<dyn Meta> = self.metas.entry(node).or_insert_with(join).clone();
        store.attach(&meta);
        self.stores.insert(node, store);
    }

    pub fn meta(&self, node: u64) -> Arc<dyn Meta> {
        self.metas[&node].clone()
    }

    /// The network as seen by this node.
    pub fn net(&self, node: u64) -> Arc<dyn Net> {
        self.wires.tap(NodeId(node))
    }

    /// Like SIGKILL: the node stops responding, but its files remain.
    pub async fn kill(&mut self, node: u64) {
        self.wires.unplug(NodeId(node));
        if let Some(store) = self.stores.remove(&node) {
            store.shutdown().await;
        }
    }

    /// Chunks are numbered from 1.
    pub async fn chunk_id(&self, at: u64) -> ChunkId {
        self.metas[&at].chunk_id().await.unwrap()
    }

    /// Stores a chunk that is not part of a file yet.
    pub async fn store(&self, at: u64, len: usize) -> Result<ChunkRef> {
        let id = self.chunk_id(at).await;
        self.stores[&at].put(id, pieces(id.0, len)).await
    }

    /// Makes a file of a chunk that this node has stored.
    pub fn commit(&self, at: u64, chunk: ChunkRef) {
        self.commit_all(at, &[chunk]);
    }

    /// Commits several chunks of one length. The file belongs to the first one.
    pub fn commit_all(&self, at: u64, chunks: &[ChunkRef]) {
        let parent = InodeId::ROOT;
        let name = chunks[0].id.to_string().into_bytes();
        let create = Op::Create {
            parent,
            name,
            node: NewNode::File,
            mode: 0o644,
            umask: 0,
            uid: 0,
            gid: 0,
            exclusive: true,
        };
        let Ok(Reply::Entry { attr, .. }) = self.metas[&at].apply(create) else { panic!("create a file") };
        let len = chunks[0].len;
        let piece = |(n, chunk): (u64, &ChunkRef)| {
            Piece::Chunk(Extent { offset: n * u64::from(len), len, chunk_offset: 0, chunk: *chunk })
        };
        let pieces = (0..).zip(chunks).map(piece).collect();
        let size = chunks.len() as u64 * u64::from(len);
        self.metas[&at].apply(Op::Commit { ino: attr.ino, pieces, size, mtime: None, base: None }).unwrap();
    }

    /// Stops node 1, and gives it so many chunks. Nobody can read them.
    pub async fn fill(&mut self, count: usize, per_file: usize) -> Vec<ChunkRef> {
        self.kill(1).await;
        let scheme = Scheme { data: 1, parity: 0 };
        let mut chunks = Vec::new();
        for _ in 0..count {
            let id = self.chunk_id(1).await;
            let key = ShardKey::at(id, scheme, 0);
            std::fs::write(self.dir(1).join("shards").join(key.directory()).join(key.file_name()), "x")
                .unwrap();
            chunks.push(ChunkRef { id, len: 1, scheme, compressed: None });
        }
        chunks.chunks(per_file).for_each(|file| self.commit_all(1, file));
        chunks
    }

    pub async fn put(&self, at: u64, len: usize) -> ChunkRef {
        let chunk = self.store(at, len).await.unwrap();
        self.commit(at, chunk);
        chunk
    }

    /// Makes a file of these bytes, which arrive in uneven pieces.
    pub async fn put_bytes(&self, at: u64, data: &[u8]) -> ChunkRef {
        let pieces = data.chunks(1_700_001).map(Bytes::copy_from_slice).collect();
        let chunk = self.stores[&at].put(self.chunk_id(at).await, pieces).await.unwrap();
        self.commit(at, chunk);
        chunk
    }

    /// Deletes the file of a chunk.
    pub fn free(&self, id: ChunkId) {
        self.metas[&1]
            .apply(Op::Unlink { parent: InodeId::ROOT, name: id.to_string().into_bytes(), hold: false })
            .unwrap();
        self.state.reap();
    }

    /// What this node has stored can no longer become part of a file.
    pub fn end_session(&self, at: u64) {
        self.state.run(Op::CloseSessions(vec![self.metas[&at].status().session.unwrap()]));
    }

    /// Reads the whole chunk on a node and compares it.
    pub async fn check(&self, at: u64, chunk: ChunkRef) {
        let got = self.stores[&at].get(chunk, 0..chunk.len).await.unwrap().data;
        assert!(got == bytes(chunk.id.0, chunk.len as usize), "{chunk:?} read on {at}");
    }

    /// Shard files of a chunk on a node.
    pub fn files(&self, node: u64, id: u64) -> BTreeSet<PathBuf> {
        let dir = self.dir(node).join("shards").join(format!("{:03x}", ClusterMap::partition(ChunkId(id)).0));
        let Ok(entries) = std::fs::read_dir(dir) else { return BTreeSet::new() };
        let prefix = format!("{id:016x}.");
        entries
            .map(|e| e.unwrap().path())
            .filter(|p| p.file_name().unwrap().to_str().unwrap().starts_with(&prefix))
            .collect()
    }

    /// Waits until no store has anything left to do.
    pub async fn settle(&self) {
        for store in self.stores.values() {
            store.check_now();
        }
        self.until("all is where it belongs", |c| {
            c.stores.values().all(|s| {
                let Redundancy { idle, missing, surplus, .. } = s.redundancy();
                idle && missing + surplus == 0
            })
        })
        .await;
    }

    pub async fn until(&self, what: &str, done: impl Fn(&Self) -> bool) {
        for _ in 0..30_000 {
            if done(self) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let states: Vec<_> = self.stores.iter().map(|(n, s)| (n, s.redundancy())).collect();
        panic!("timed out waiting until {what}: {states:#?}");
    }
}

pub fn bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut x = seed;
    let mut out = vec![0u8; len];
    for part in out.chunks_mut(8) {
        x = placement::mix(x);
        part.copy_from_slice(&x.to_le_bytes()[..part.len()]);
    }
    out
}

pub fn pieces(seed: u64, len: usize) -> Vec<Bytes> {
    let mut rest = Bytes::from(bytes(seed, len));
    let mut out = Vec::new();
    while !rest.is_empty() {
        let n = rest.len().min(700_001);
        out.push(rest.split_to(n));
    }
    out
}
