//! Disks that fail in a running node are noticed without any read or write of a user. The disks are
//! simulated, and so is time unless a disk hangs.

#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use crate::harness::Cluster;
use hfcache_base::meta::ChunkRef;
use hfcache_base::seam::{Disk, DiskFile, Space};
use hfcache_base::{ChunkId, ClusterMap, Error, Kind, Result};
use hfcache_sim::disk::SimDisk;
use hfcache_storage::Store;
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const ONE: &str = "/disk1";
const TWO: &str = "/disk2";

#[derive(Clone, Copy, Default, PartialEq)]
enum Faults {
    #[default]
    None,
    ReadOnly,
    NoInodes,
    Hangs,
}

/// The disks of node 3. Tests break the one at [`ONE`].
#[derive(Default)]
struct Rack {
    one: Mutex<SimDisk>,
    rest: SimDisk,
    faults: Mutex<Faults>,
    changed: Condvar,
}

impl Rack {
    fn set(&self, faults: Faults) {
        *self.faults.lock() = faults;
        self.changed.notify_all();
    }

    fn of(&self, path: &Path, changes: bool) -> Result<SimDisk> {
        if !path.starts_with(ONE) {
            return Ok(self.rest.clone());
        }
        let mut faults = self.faults.lock();
        self.changed.wait_while(&mut faults, |faults| *faults == Faults::Hangs);
        match *faults {
            Faults::ReadOnly if changes => Err(Error::new(Kind::Io, "read-only file system")),
            _ => Ok(self.one.lock().clone()),
        }
    }

    fn shards(&self, root: &str) -> Vec<PathBuf> {
        let disk = if root == ONE { self.one.lock().clone() } else { self.rest.clone() };
        let partitions = (1..=CHUNKS as u64).map(|id| ClusterMap::partition(ChunkId(id)).0);
        let dir = |partition| Path::new(root).join(format!("shards/{partition:03x}"));
        BTreeSet::from_iter(partitions).into_iter().flat_map(|at| disk.list(&dir(at)).unwrap()).collect()
    }
}

impl Disk for Rack {
    fn open(&self, path: &Path, create: bool) -> Result<Box<dyn DiskFile>> {
        if create && path.starts_with(ONE) && *self.faults.lock() == Faults::NoInodes {
            return Err(Kind::NoSpace.into());
        }
        self.of(path, true)?.open(path, create)
    }
    fn open_to_read(&self, path: &Path) -> Result<Box<dyn DiskFile>> {
        self.of(path, false)?.open(path, false)
    }
    fn open_alone(&self, path: &Path) -> Result<Box<dyn DiskFile>> {
        self.of(path, true)?.open_alone(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.of(from, true)?.rename(from, to)
    }
    fn remove(&self, path: &Path) -> Result<()> {
        self.of(path, true)?.remove(path)
    }
    fn create_dir(&self, path: &Path) -> Result<()> {
        self.of(path, true)?.create_dir(path)
    }
    fn list(&self, path: &Path) -> Result<Vec<PathBuf>> {
        self.of(path, false)?.list(path)
    }
    fn sync_dir(&self, path: &Path) -> Result<()> {
        self.of(path, true)?.sync_dir(path)
    }
    fn space(&self, path: &Path) -> Result<Space> {
        self.of(path, false)?.space(path)
    }
}

const CHUNKS: usize = 12;

/// Three nodes. The third one has a shard of each chunk, some of them on [`ONE`].
struct World {
    cluster: Cluster,
    rack: Arc<Rack>,
    store: Arc<Store>,
    chunks: Vec<ChunkRef>,
}

impl World {
    async fn new(disks: &[&str]) -> Self {
        let mut cluster = Cluster::new(2).await;
        let rack = Arc::new(Rack::default());
        let open = cluster.open(3, |options| {
            options.disk = rack.clone();
            options.disks = disks.iter().map(PathBuf::from).collect();
            options.throttle.probe = Duration::from_millis(300);
        });
        let store = open.await;
        cluster.attach(3, store.clone(), true);
        let mut chunks = Vec::new();
        for _ in 0..CHUNKS {
            chunks.push(cluster.put(1, (1 << 20) + 9).await);
        }
        cluster.settle().await;
        assert!(rack.shards(ONE).len() >= 3);
        Self { cluster, rack, store, chunks }
    }

    async fn until_unusable(&self, reason: &str) {
        let is_named =
            |_: &_| self.store.unusable_disks().get(Path::new(ONE)).is_some_and(|it| it.contains(reason));
        self.cluster.until(reason, is_named).await;
    }

    async fn until_usable(&self) {
        self.cluster.until("the disk is used again", |_| self.store.unusable_disks().is_empty()).await;
        self.cluster.settle().await;
    }

    async fn until_all_are_on(&self, root: &str) {
        self.cluster.until("all shards are there", |_| self.rack.shards(root).len() == CHUNKS).await;
        self.cluster.settle().await;
    }

    /// Without node 1, each chunk needs its shard of node 3.
    async fn check(mut self) {
        self.cluster.kill(1).await;
        for chunk in &self.chunks {
            self.cluster.check(2, *chunk).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_disk_is_rebuilt_and_used_again_when_it_is_back() {
    let world = World::new(&[ONE, TWO]).await;
    world.rack.one.lock().set_failing(true);
    world.until_unusable("the simulated disk fails").await;
    world.until_all_are_on(TWO).await;
    world.rack.one.lock().set_failing(false);
    world.until_usable().await;
    assert_eq!((world.rack.shards(ONE).len(), world.rack.shards(TWO).len()), (0, CHUNKS));
    world.check().await;
}

#[tokio::test(start_paused = true)]
async fn the_shards_of_the_only_disk_are_missing_until_it_is_back() {
    let world = World::new(&[ONE]).await;
    world.rack.one.lock().set_failing(true);
    world.until_unusable("the simulated disk fails").await;
    assert_eq!(world.store.redundancy().missing, CHUNKS as u64);
    let space_status = world.store.space_status().await.unwrap();
    assert!(space_status.no_disk && !space_status.shards_full, "{space_status:?}");
    let meanwhile = world.cluster.put(1, 2 << 20).await;
    world.rack.one.lock().set_failing(false);
    world.until_usable().await;
    assert!(world.store.redundancy().rebuilt <= 1, "only {meanwhile:?} is new");
    world.check().await;
}

#[tokio::test(start_paused = true)]
async fn neither_an_empty_mount_point_nor_another_disk_is_used() {
    let world = World::new(&[ONE, TWO]).await;
    let shard = world.rack.shards(ONE).remove(0);
    let below = SimDisk::default();
    below.create_dir(Path::new(ONE)).unwrap();
    *world.rack.one.lock() = below.clone();
    world.until_unusable("unmounted").await;
    world.until_all_are_on(TWO).await;
    assert_eq!(below.list(Path::new(ONE)).unwrap(), Vec::<PathBuf>::new());

    // As from another cluster, whose files have the same names.
    for file in [&shard, &Path::new(ONE).join("tmp/probe")] {
        below.create_dir(file.parent().unwrap()).unwrap();
        below.open(file, true).unwrap().write_at(&[7; 4_096], 0).unwrap();
    }
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!((world.store.unusable_disks().len(), world.rack.shards(ONE)), (1, vec![shard]));

    *world.rack.one.lock() = SimDisk::default();
    world.store.add_disk(ONE.into()).await.unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(world.store.unusable_disks().is_empty());
    world.rack.one.lock().set_failing(true);
    world.until_unusable("the simulated disk fails").await;
    world.check().await;
}

#[tokio::test(start_paused = true)]
async fn shard_files_that_were_deleted_are_all_found_at_once() {
    let world = World::new(&[ONE]).await;
    world.rack.shards(ONE).iter().for_each(|shard| world.rack.remove(shard).unwrap());
    world.cluster.until("it is noticed", |_| world.store.redundancy().corrupt_found > 0).await;
    assert_eq!(world.store.redundancy().corrupt_found, CHUNKS as u64);
    world.until_all_are_on(ONE).await;
    assert!(world.store.unusable_disks().is_empty());
    world.check().await;
}

#[tokio::test(start_paused = true)]
async fn a_read_only_disk_hands_its_shards_to_another_one() {
    let world = World::new(&[ONE, TWO]).await;
    world.rack.set(Faults::ReadOnly);
    world.until_unusable("read-only").await;
    world.until_all_are_on(TWO).await;
    assert_eq!(world.store.redundancy().rebuilt, 0, "they were never missing");
    world.rack.set(Faults::None);
    world.until_usable().await;
    assert!(world.rack.shards(ONE).is_empty());
    world.check().await;
}

#[tokio::test(start_paused = true)]
async fn the_only_disk_is_still_read_when_it_is_read_only() {
    let world = World::new(&[ONE]).await;
    world.rack.set(Faults::ReadOnly);
    world.until_unusable("read-only").await;
    assert_eq!(world.store.redundancy().missing, 0);
    world.check().await;
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_is_not_broken() {
    let world = World::new(&[ONE]).await;
    let is_full = async || {
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert!(world.store.unusable_disks().is_empty() && world.store.redundancy().missing == 0);
        world.store.space_status().await.unwrap().shards_full
    };
    world.rack.set(Faults::NoInodes);
    assert!(is_full().await);
    world.rack.set(Faults::None);
    assert!(!is_full().await);
    world.rack.one.lock().leave_free(0);
    assert!(is_full().await);
    world.check().await;
}

/// Lets the threads go, also if the test fails.
struct Release(Arc<Rack>);

impl Drop for Release {
    fn drop(&mut self) {
        self.0.set(Faults::None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_hangs_is_rebuilt_although_it_has_blocked_all_threads() {
    let world = World::new(&[ONE, TWO]).await;
    let release = Release(world.rack.clone());
    world.rack.set(Faults::Hangs);
    // The store has two threads of each kind.
    for _ in 0..2 {
        let reader = world.store.clone();
        let writer = world.store.clone();
        tokio::spawn(async move { reader.capacity().await });
        tokio::spawn(async move { writer.add_disk(Path::new(ONE).join("more")).await });
    }
    world.until_unusable("does not respond").await;
    world.until_all_are_on(TWO).await;
    for chunk in &world.chunks {
        world.cluster.check(3, *chunk).await;
    }
    drop(release);
    world.until_usable().await;
    world.check().await;
}
