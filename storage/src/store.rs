//! The chunk store of one node: connects the parts and implements [`Chunks`] for the mount.

use crate::copies::{CheckMount, CopyDir, CopyStore, CopyStoreOptions, EvictionInfo, EvictionPriority};
use crate::local::LocalShards;
use crate::local::files::ShardFiles;
use crate::local::pool::IoPool;
use crate::local::probe::Prober;
use crate::local::space_monitor::{SpaceMonitor, SpaceStatus};
use crate::namespace::Namespace;
use crate::status::{
    CompressOrder, CompressProgress, DiskStatus, Redundancy, RepairWork, ScanCounts, ScrubOrder,
};
use crate::survey::chunk_counts::{ChunkCounts, SchemeCounts};
use crate::survey::free_space::FreeSpace;
use crate::transfer::fetch::Fetcher;
use crate::transfer::holders::{Holders, Purpose};
use crate::transfer::pass_on::{PassOn, Received};
use crate::transfer::put::ChunkWriter;
use crate::transfer::service::ShardService;
use crate::upkeep::Upkeep;
use crate::upkeep::recode::Recoder;
use crate::upkeep::recompress::Recompressor;
use crate::upkeep::scrub::{ScrubProgress, Scrubber};
use crate::upkeep::throttle::UpkeepThrottle;
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use hfcache_base::interval::IntervalSet;
use hfcache_base::limits::{MIB, Tuning};
use hfcache_base::meta::ChunkRef;
use hfcache_base::seam::{
    Chunks, Clock, Disk, Fetched, LocalFile, LocalKey, Meta, MetaView, Net, Rng, ServiceId, Space,
};
use hfcache_base::{ChunkId, Error, InodeId, Kind, NodeId, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::{JoinHandle, JoinSet};

/// How long to remember the priority of a directory.
const PRIORITY_AGE_MAX: Duration = Duration::from_secs(1);

pub type PriorityOf = Box<dyn Fn(&dyn MetaView, InodeId) -> EvictionPriority + Send + Sync>;

pub struct StoreOptions {
    /// DATA. Local files go to its subdirectory `hot`, and shards too unless `disks` is set.
    pub dir: PathBuf,
    /// Directories for shards, each on its own disk. If empty, `dir` is used.
    pub disks: Vec<PathBuf>,
    /// More such directories that are not there now, and why.
    pub unusable: Vec<(PathBuf, String)>,
    /// Whether this node stores shards.
    pub storage: bool,
    /// Whether it compresses the chunks that it writes.
    pub compression: bool,
    pub disk: Arc<dyn Disk>,
    pub net: Arc<dyn Net>,
    pub clock: Arc<dyn Clock>,
    /// The source of jitter.
    pub rng: Arc<dyn Rng>,
    /// Number of threads for reading, and for writing and syncing.
    pub threads: usize,
    /// Bytes of each disk that are never filled.
    pub reserve: u64,
    /// Most bytes of copies in `hot`, and how much of its disk they leave free.
    pub copies_size: u64,
    pub copies_floor: u64,
    /// Further directories for copies.
    pub copy_dirs: Vec<CopyDir>,
    pub check_mount: CheckMount,
    /// See [`CopyStoreOptions::salt`].
    pub salt: u64,
    /// How much the copies of the files in a directory matter.
    pub priority: PriorityOf,
    pub throttle: UpkeepThrottle,
    /// How often to scrub; `None` for only when ordered.
    pub scrub: Option<Duration>,
    /// How far scrubbing had come.
    pub scrubbed: ScrubProgress,
    /// Whether this process continues with the open files of the last one, until [`Chunks::remove_left`].
    pub continues: bool,
}

impl StoreOptions {
    /// Options with default limits.
    pub fn new(
        dir: PathBuf,
        disk: Arc<dyn Disk>,
        net: Arc<dyn Net>,
        clock: Arc<dyn Clock>,
        rng: Arc<dyn Rng>,
    ) -> Self {
        Self {
            dir,
            disks: Vec::new(),
            unusable: Vec::new(),
            storage: true,
            compression: true,
            disk,
            net,
            clock,
            rng,
            threads: Tuning::get().disk_threads,
            reserve: 64 * MIB,
            copies_size: u64::MAX,
            copies_floor: 1_024 * MIB,
            copy_dirs: Vec::new(),
            check_mount: Box::new(|_| Ok(())),
            salt: 0,
            priority: Box::new(|_, _| EvictionPriority::Ordinary),
            throttle: UpkeepThrottle::default(),
            scrub: None,
            scrubbed: ScrubProgress::default(),
            continues: false,
        }
    }
}

pub struct Store {
    holders: Arc<Holders>,
    chunk_writer: Arc<ChunkWriter>,
    fetcher: Arc<Fetcher>,
    copy_store: Arc<CopyStore>,
    upkeep: Arc<Upkeep>,
    chunk_counts: Arc<ChunkCounts>,
    free_space: Arc<FreeSpace>,
    space_status: SpaceMonitor,
    /// `None` if this node stores no shards.
    scrubber: Option<Arc<Scrubber>>,
    recompressor: Arc<Recompressor>,
    /// Ends after [`Upkeep::stop`].
    upkeep_task: Mutex<Option<JoinHandle<()>>>,
    /// Run until they are dropped.
    tasks: Mutex<JoinSet<()>>,
}

/// Looks up where a file is. The files of a directory share one call of `priority`.
fn eviction_info(
    namespace: Arc<Namespace>,
    priority: PriorityOf,
    clock: Arc<dyn Clock>,
) -> impl Fn(InodeId) -> Option<EvictionInfo> {
    let known = Mutex::new((clock.now(), BTreeMap::new()));
    move |ino| {
        let meta = namespace.get().ok()?;
        let view = meta.read_stale();
        let Ok(dir) = view.directory_of(ino) else {
            return (!view.is_incomplete())
                .then_some(EvictionInfo { dir: InodeId::ROOT, priority: EvictionPriority::Deleted });
        };
        let now = clock.now();
        let mut known = known.lock();
        if now.since(known.0) >= PRIORITY_AGE_MAX {
            *known = (now, BTreeMap::new());
        }
        let priority = known.1.get(&dir).copied().unwrap_or_else(|| priority(view.as_ref(), dir));
        if !view.is_incomplete() {
            known.1.insert(dir, priority);
        }
        Some(EvictionInfo { dir, priority })
    }
}

impl Store {
    /// Opens the directories and starts serving their shards. Chunks can be read and written after
    /// [`Store::attach`].
    pub fn open(options: StoreOptions) -> BoxFuture<'static, Result<Arc<Self>>> {
        // Boxed, so that its tasks are compiled and optimised in this crate.
        Box::pin(Self::start_parts(options))
    }

    async fn start_parts(options: StoreOptions) -> Result<Arc<Self>> {
        let StoreOptions { dir, disks, storage, disk, net, clock, rng, priority, .. } = options;
        let StoreOptions { copies_size, copy_dirs, check_mount, salt, .. } = options;
        let StoreOptions {
            threads,
            reserve,
            copies_floor,
            throttle,
            scrub,
            scrubbed,
            continues,
            unusable,
            ..
        } = options;
        let pool = Arc::new(IoPool::new("read", threads, threads * 32)?);
        let writers = Arc::new(IoPool::new("write", threads, threads * 32)?);
        let readers = pool.clone();
        let shards_clock = clock.clone();
        let primary = CopyDir { path: dir.join("hot"), size: copies_size, keep_free: copies_floor };
        let copy_store = CopyStoreOptions {
            primary,
            others: copy_dirs,
            check_mount,
            reserve: 2 * reserve,
            salt,
            scrub,
            continues,
        };
        let staging_disk = disk.clone();
        let staging = (dir.clone(), copy_store.reserve);
        let open = move || {
            let copy_store = CopyStore::open(&disk, shards_clock.clone(), copy_store)?;
            if !storage {
                return Ok((copy_store, None));
            }
            let roots = if disks.is_empty() && unusable.is_empty() { vec![dir] } else { disks };
            let files = ShardFiles::open(disk, roots, unusable, reserve, Arc::downgrade(&copy_store))?;
            Ok((copy_store, Some(Arc::new(LocalShards::new(files, readers, writers, shards_clock)))))
        };
        let (copy_store, local) = pool.run(open).await?;
        tokio::spawn(CopyStore::watch(Arc::downgrade(&copy_store), pool.clone()));
        let namespace: Arc<Namespace> = Arc::default();
        copy_store.rank_with(eviction_info(namespace.clone(), priority, clock.clone()));
        let received = Arc::<Received>::default();
        let holders = Arc::new(Holders {
            net: net.clone(),
            namespace: namespace.clone(),
            clock: clock.clone(),
            local: local.clone(),
            received: received.clone(),
            avoided: Mutex::default(),
            queued: Mutex::default(),
        });
        // A thread for each core, none of which ever waits for a disk.
        let cores = Tuning::get().threads;
        let coders = Arc::new(IoPool::new("codec", cores, cores * 32)?);
        let fetcher = Arc::new(Fetcher::new(holders.clone(), coders.clone()));
        let chunk_writer = Arc::new(ChunkWriter {
            holders: holders.clone(),
            pool: coders,
            compression: options.compression,
        });
        let pass_on = PassOn { received, pool: pool.clone(), clock: clock.clone() };
        net.serve(ServiceId::Cells, Arc::new(pass_on));
        let space_status = SpaceMonitor {
            local: local.clone(),
            copy_store: copy_store.clone(),
            disk: staging_disk,
            staging,
            pool: pool.clone(),
            clock: clock.clone(),
            shortages: Mutex::default(),
        };
        let upkeep = Arc::new(Upkeep::new(holders.clone(), fetcher.clone(), pool, rng.clone(), throttle));
        let free_space = Arc::new(FreeSpace {
            holders: holders.clone(),
            every: throttle.free_space,
            table: Arc::default(),
            wanted: Notify::new(),
            used: Mutex::default(),
        });
        let scrubber =
            local.clone().map(|local| Arc::new(Scrubber::new(local, clock.clone(), scrub, scrubbed)));
        let mut tasks = JoinSet::new();
        if let Some(local) = local {
            let unlisted = local.clone();
            tasks.spawn(async move { unlisted.list_all().await });
            let prober = Prober { local: local.clone(), upkeep: upkeep.clone(), rng, every: throttle.probe };
            tasks.spawn(async move { prober.run().await });
            let readers = Mutex::default();
            let free = free_space.table.clone();
            let service = ShardService { me: net.me(), local, namespace, readers, free };
            net.serve(ServiceId::Shards, Arc::new(service));
        }
        Ok(Arc::new(Self {
            holders,
            chunk_writer,
            fetcher,
            copy_store,
            upkeep,
            chunk_counts: Arc::default(),
            free_space,
            space_status,
            scrubber,
            recompressor: Arc::default(),
            upkeep_task: Mutex::default(),
            tasks: Mutex::new(tasks),
        }))
    }

    /// Connects the namespace, so that chunks can be read.
    pub fn attach_to_read(&self, meta: &Arc<dyn Meta>) {
        self.holders.namespace.set(Some(meta.clone()));
    }

    /// Connects the store to the metadata, and starts its background tasks. Requires a runtime.
    pub fn attach(&self, meta: &Arc<dyn Meta>) {
        self.attach_to_read(meta);
        meta.subscribe(self.upkeep.clone());
        let upkeep = self.upkeep.clone();
        *self.upkeep_task.lock() = Some(tokio::spawn(async move { upkeep.run().await }));
        let free_space = self.free_space.clone();
        let scrubber = self.scrubber.clone();
        let mut tasks = self.tasks.lock();
        tasks.spawn(async move { free_space.run().await });
        if let Some(scrubber) = scrubber {
            let recoder = Recoder {
                holders: self.holders.clone(),
                fetcher: self.fetcher.clone(),
                chunk_writer: self.chunk_writer.clone(),
                upkeep: self.upkeep.clone(),
                chunk_counts: self.chunk_counts.clone(),
            };
            let recompressor = self.recompressor.clone();
            tasks.spawn(async move {
                futures::future::join(recoder.run(), recompressor.run(&recoder)).await;
            });
            tasks.spawn(async move { scrubber.run().await });
        }
    }

    /// Keeps local files on disk from now on, so that the next process may continue with them.
    pub fn leave_local_files(&self) {
        self.copy_store.leave_files();
    }

    /// Stops the background tasks and releases the namespace. Everything acknowledged is already on disk.
    pub async fn shutdown(&self) {
        self.upkeep.stop();
        self.tasks.lock().abort_all();
        let task = self.upkeep_task.lock().take();
        if let Some(task) = task {
            // It ended normally, or panicked, which was reported then.
            let _ = task.await;
        }
        self.holders.namespace.set(None);
        let copy_store = self.copy_store.clone();
        let save = move || {
            copy_store.save_checksums();
            Ok(())
        };
        // Copies without checksums are only fetched again.
        let _failed = self.space_status.pool.run(save).await;
    }

    /// The nodes from which this one reads much more slowly than from the others.
    pub fn slow_holders(&self) -> Vec<NodeId> {
        self.fetcher.slow_holders()
    }

    pub fn redundancy(&self) -> Redundancy {
        self.upkeep.redundancy()
    }

    /// Counts chunks by how well they are protected. Also works before [`Store::attach`].
    pub async fn schemes(&self, meta: &dyn Meta) -> Result<SchemeCounts> {
        self.chunk_counts.update(meta).await?;
        Ok(self.chunk_counts.counts(&meta.map()))
    }

    pub fn effort(&self) -> ScanCounts {
        ScanCounts { counted: self.chunk_counts.effort(), ..self.upkeep.effort() }
    }

    /// How far scrubbing has come; `None` if this node stores no shards.
    pub fn scrubbed(&self) -> Option<ScrubProgress> {
        self.scrubber.as_ref().map(|scrubber| scrubber.progress())
    }

    /// Passes an order to the scrubbers of shards and of local copies.
    pub fn scrub(&self, order: ScrubOrder) {
        self.copy_store.order_scrub(order);
        if let Some(scrubber) = &self.scrubber {
            scrubber.order(order);
        }
    }

    /// Passes an order to the compression of this node's share of the chunks that are stored plain.
    pub fn compress(&self, order: CompressOrder) -> Result<CompressProgress> {
        self.local()?;
        Ok(self.recompressor.order(order))
    }

    pub fn copy_store(&self) -> &CopyStore {
        &self.copy_store
    }

    /// What this node still has to rebuild.
    pub fn repair_work(&self) -> RepairWork {
        self.upkeep.repair_work()
    }

    /// Space for shards on this node's disks; zero if it stores none.
    pub async fn capacity(&self) -> Result<Space> {
        match &self.holders.local {
            Some(local) => local.space().await,
            None => Ok(Space::default()),
        }
    }

    /// How many of its missing shards cannot be rebuilt, because too few others are left.
    pub fn lost_shards(&self) -> u64 {
        self.upkeep.lost()
    }

    /// Whether this node has space for new data.
    pub async fn space_status(&self) -> Result<SpaceStatus> {
        self.space_status.measure().await
    }

    /// Whether too few nodes have space for new chunks.
    pub async fn is_cluster_full(&self) -> bool {
        self.free_space.refresh().await;
        self.free_space.is_full()
    }

    fn local(&self) -> Result<&Arc<LocalShards>> {
        let none = || Error::new(Kind::Invalid, "this node stores no data");
        self.holders.local.as_ref().ok_or_else(none)
    }

    /// The disks of this node with shards; empty if it stores none.
    pub async fn disks(&self) -> Result<Vec<DiskStatus>> {
        match &self.holders.local {
            Some(local) => local.disks().await,
            None => Ok(Vec::new()),
        }
    }

    /// See [`LocalShards::add_disk`].
    pub async fn add_disk(&self, root: PathBuf) -> Result<()> {
        self.local()?.add_disk(root).await?;
        self.check_now();
        Ok(())
    }

    /// See [`LocalShards::drain_disk`].
    pub async fn drain_disk(&self, root: &Path, progress: impl Fn(u64)) -> Result<()> {
        self.local()?.drain_disk(root, progress).await
    }

    /// See [`LocalShards::remove_disk`].
    pub fn remove_disk(&self, root: &Path) -> Result<()> {
        self.local()?.remove_disk(root)?;
        self.check_now();
        Ok(())
    }

    /// See [`LocalShards::explain_unusable_disk`].
    pub fn explain_unusable_disk(&self, root: &Path, reason: String) -> Result<()> {
        self.local()?.explain_unusable_disk(root, reason)
    }

    /// See [`LocalShards::unusable_disks`].
    pub fn unusable_disks(&self) -> BTreeMap<PathBuf, String> {
        self.holders.local.as_ref().map(|local| local.unusable_disks()).unwrap_or_default()
    }

    /// The disks for shards that have free space, but no inodes left or a quota that is used up.
    pub fn exhausted_disks(&self) -> Vec<PathBuf> {
        self.holders.local.as_ref().map(|local| local.files.exhausted()).unwrap_or_default()
    }

    /// Asks for the free space of all nodes, to update [`Chunks::space`].
    pub async fn ask_space(&self) {
        self.free_space.ask(Duration::ZERO).await;
    }

    /// Starts a full pass now.
    pub fn check_now(&self) {
        self.upkeep.check_now();
    }

    fn cluster_space(&self) -> Result<Space> {
        let used = self.holders.namespace.get()?.read_stale().totals()?.stored();
        let free = self.free_space.left();
        Ok(Space { total: used.saturating_add(free), free })
    }
}

#[async_trait]
impl Chunks for Store {
    async fn put(&self, id: ChunkId, data: Vec<Bytes>) -> Result<ChunkRef> {
        self.put_checked(id, data, &[]).await
    }

    async fn put_checked(&self, id: ChunkId, data: Vec<Bytes>, checksums: &[u32]) -> Result<ChunkRef> {
        self.chunk_writer.put(id, data, checksums).await.map_err(|e| e.context(format!("store chunk {id}")))
    }

    async fn get(&self, chunk: ChunkRef, range: Range<u32>) -> Result<Fetched> {
        if let Some(local) = &self.holders.local {
            local.record_read();
        }
        self.holders.received.expect(chunk, &range);
        let got = self.fetcher.get(chunk, range.clone(), Purpose::User).await;
        match &got {
            Ok(fetched) => self.holders.received.verified(chunk, &range, fetched),
            Err(_) => self.holders.received.failed(chunk, &range),
        }
        got
    }

    fn expect_whole(&self, chunk: ChunkRef) {
        self.holders.received.plans.add(chunk.id);
    }

    fn is_overloaded(&self) -> bool {
        self.holders.is_overloaded()
    }

    fn in_memory(&self, chunk: ChunkRef, range: &Range<u32>, cell: &Arc<Fetched>) {
        self.holders.received.in_memory(chunk, range, cell);
    }

    fn arrived(&self, chunk: ChunkRef, range: &Range<u32>, file: &Arc<dyn LocalFile>, at: u64) {
        self.holders.received.arrived(chunk, range, file, at);
    }

    fn is_sharing(&self) -> bool {
        self.holders.received.is_sharing(self.holders.clock.now())
    }

    fn forget(&self, id: ChunkId) {
        self.upkeep.forget(id);
    }

    fn local(&self, key: LocalKey, len: u64) -> Result<Arc<dyn LocalFile>> {
        self.copy_store.local(key, len)
    }

    fn has_copy(&self, key: LocalKey) -> bool {
        self.copy_store.has(key)
    }

    fn has_any_of(&self, key: LocalKey, len: u64) -> bool {
        self.copy_store.bytes_of(key, len) > 0
    }

    fn not_kept(&self, chunk: ChunkRef, range: &Range<u32>) {
        self.holders.received.not_kept(chunk, range);
    }

    fn stage(&self) -> Result<Arc<dyn LocalFile>> {
        Ok(self.copy_store.stage()?)
    }

    fn staged(&self, name: &str, present: &IntervalSet) -> Result<Arc<dyn LocalFile>> {
        Ok(self.copy_store.staged(name, present)?)
    }

    fn remove_left(&self) {
        self.copy_store.remove_left();
    }

    fn publish(&self, staged: Arc<dyn LocalFile>, key: LocalKey) {
        self.copy_store.publish(staged, key);
    }

    fn space(&self) -> Space {
        self.cluster_space().unwrap_or_else(|e: Error| {
            if e.kind() != Kind::Unavailable {
                tracing::warn!("cannot determine the cluster's free space: {e}");
            }
            Space::default()
        })
    }

    async fn refresh_space(&self) {
        self.free_space.refresh().await;
    }
}
