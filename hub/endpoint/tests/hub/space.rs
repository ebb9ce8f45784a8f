//! Uses, reservations and eviction on the simulator's machines, with real consensus, storage and files.
//! Invariants: what is in use is never removed, and without faults no write of reserved bytes fails.

mod room;
mod usage;

use async_trait::async_trait;
use hfcache_base::limits::MIB;
use hfcache_base::meta::{Limit, NewNode, Op, RenameMode, Subject};
use hfcache_base::seam::Clock;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_cache::space::long_checks::{CheckProgress, CheckState, CheckedContent, LongChecks};
use hfcache_cache::{AccountNames, CacheSpace, ClusterCache, SpaceHost, SpaceOptions};
use hfcache_files::{Caller, Files, OpenMode, WriteFlags};
use hfcache_gateway::{DOWNLOAD_TIMEOUT, ManagedWriter};
use hfcache_layout::{ManagedSettings, Offer, Replacement, RepoId, RepoKind};
use hfcache_sim::clock::SimClock;
use hfcache_sim::faults::freeze;
use hfcache_sim::seeded_rng::SeededRng;
use hfcache_sim::world::{Machine, Running, World};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::sleep;

const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";
const MODELS: u64 = 24;
/// The gateway needs six seconds to check this model. Random jobs do not load it.
const SLOW_MODEL: u64 = MODELS;
/// Its files are in a tree of the site. Random jobs do not load it either.
const MODEL_IN_PLACE: u64 = MODELS + 1;
const TREE_FILES: u64 = 300;
const QUOTA: u64 = 16 * MIB;
/// Longer than any fault. The models of a node that is away for longer lose their protection.
const UNUSED_FOR: u64 = 40;
const DAY: Duration = Duration::from_secs(300);
/// Tells a child process its seed and its fault.
const SIMULATION: &str = "HFCACHE_SPACE_SIMULATION";

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Fault {
    None,
    Faults,
    /// A planted bug.
    LightMembersDoNotRenew,
}

struct Simulation {
    world: Arc<World>,
    rng: SeededRng,
    fault: Fault,
    /// Stand for the gateway, which downloads each model once.
    downloads: Vec<tokio::sync::Mutex<()>>,
    evicted: Mutex<Vec<String>>,
    jobs: Mutex<u64>,
    looks_at_tree: AtomicU64,
}

struct NoAccounts;

impl AccountNames for NoAccounts {
    fn user_name(&self, _: u32) -> Option<String> {
        None
    }

    fn group(&self, _: &str) -> Option<u32> {
        None
    }
}

fn managed_writer(files: &Files) -> ManagedWriter {
    ManagedWriter::new(&ClusterCache::new(files, InodeId::ROOT), Arc::new(NoAccounts))
}

fn repo(model: u64) -> RepoId {
    RepoId::new(RepoKind::Model, &format!("m{model}")).expect("a name")
}

struct Host(Arc<Simulation>, ManagedWriter, LongChecks<(), ()>);

impl Host {
    /// Checks the tree of [`MODEL_IN_PLACE`], which takes some minutes. One look in the middle fails.
    async fn check_tree(&self) -> Result<()> {
        let check = |progress: CheckProgress| {
            let sim = self.0.clone();
            async move {
                let look = || async {
                    sleep(Duration::from_millis(500)).await;
                    let earlier = sim.looks_at_tree.fetch_add(1, Ordering::Relaxed);
                    if earlier == TREE_FILES / 2 { Err(()) } else { Ok(()) }
                };
                for _ in 0..TREE_FILES {
                    progress.step(look).await.expect("the second look succeeds");
                }
            }
        };
        let content = CheckedContent { files: TREE_FILES, bytes: 0 };
        while let CheckState::Running(_) = self.2.ask((), content, Duration::from_secs(1), check).await? {}
        Ok(())
    }
}

#[async_trait]
impl SpaceHost for Host {
    fn may_change(&self) -> bool {
        true
    }

    fn is_storage_away(&self) -> bool {
        false
    }

    async fn record_use_elsewhere(&self, _: &RepoId, _: &str) -> Result<()> {
        Err(Kind::NotSupported.into())
    }

    async fn ordered(&self) -> Result<BTreeSet<InodeId>> {
        Ok(BTreeSet::new())
    }

    async fn has_gateway(&self) -> bool {
        true
    }

    async fn is_in_place(&self, _: &RepoId, _: &str) -> Result<bool> {
        self.check_tree().await.map(|()| true)
    }

    /// Slow, so that jobs start between the choice of a commit and its removal. For model 0, no answer comes.
    async fn offer(&self, id: &RepoId, _: &str) -> Result<Offer> {
        let time = match id {
            _ if *id == repo(MODEL_IN_PLACE) => return self.check_tree().await.map(|()| Offer::Site),
            _ if *id == repo(0) => DAY,
            _ if *id == repo(SLOW_MODEL) => Duration::from_secs(6),
            _ => self.0.rng.millis(1..3_000),
        };
        sleep(time).await;
        Ok(Offer::Site)
    }

    async fn remove(&self, id: &RepoId, victims: &BTreeMap<String, Replacement>) -> Result<BTreeSet<String>> {
        sleep(self.0.rng.millis(1..2_000)).await;
        let evicted = self.1.evict(id, victims).await?;
        self.0.evicted.lock().extend(evicted.iter().map(|_| id.to_string()));
        Ok(evicted)
    }
}

/// One run of the program on a machine.
struct Node {
    sim: Arc<Simulation>,
    files: Arc<Files>,
    clock: Arc<SimClock>,
    space: Arc<CacheSpace>,
}

impl Node {
    fn new(sim: &Arc<Simulation>, machine: &Machine, running: &Running) -> Self {
        let clock = Arc::new(SimClock { machine: machine.clock.clone(), power: running.power.clone() });
        let options = SpaceOptions {
            node: machine.id,
            meta: running.meta.clone(),
            chunks: running.store.clone(),
            clock: clock.clone(),
            host: Arc::new(Host(
                sim.clone(),
                managed_writer(&running.files),
                LongChecks::new(&running.files),
            )),
            timeout: DOWNLOAD_TIMEOUT,
        };
        let space = CacheSpace::new(&ClusterCache::new(&running.files, InodeId::ROOT), options);
        Self { sim: sim.clone(), files: running.files.clone(), clock, space }
    }

    async fn find(&self, path: &str) -> Result<Option<InodeId>> {
        let mut at = InodeId::ROOT;
        for name in path.split('/') {
            at = match self.files.uncached().lookup(at, name.as_bytes()).await {
                Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale) => return Ok(None),
                found => found?.attr.ino,
            };
        }
        Ok(Some(at))
    }

    async fn dir(&self, path: &str) -> Result<InodeId> {
        let files = self.files.uncached();
        let mut at = InodeId::ROOT;
        for name in path.split('/').map(str::as_bytes) {
            at = match files.lookup(at, name).await {
                Ok(found) => found.attr.ino,
                Err(_) => files.make(Caller::default(), at, name, NewNode::Directory, 0o755).await?.attr.ino,
            };
        }
        Ok(at)
    }

    /// Stores a file as a gateway does.
    async fn put(&self, path: &str, content: &[u8]) -> Result<()> {
        let files = self.files.uncached();
        let (dir, name) = path.rsplit_once('/').expect("a path");
        let dir = self.dir(dir).await?;
        let draft = format!("{name}.gateway.incomplete");
        let mode = OpenMode { write: true, ..OpenMode::default() };
        let (_, opened) = files.create(Caller::default(), dir, draft.as_bytes(), 0o644, mode, false).await?;
        let written = files.write(&opened.handle, 0, content, WriteFlags::default()).await;
        let saved = written.and(files.fsync(&opened.handle).await);
        saved.and(files.close(&opened.handle, false).await)?;
        files
            .rename(Caller::default(), (dir, draft.as_bytes()), (dir, name.as_bytes()), RenameMode::Replace)
            .await
    }

    /// Asks for a model, and downloads it if necessary. Returns the path of its blob.
    async fn load(&self, model: u64, size: u64, is_background: bool) -> Result<String> {
        let _once = self.sim.downloads[model as usize].lock().await;
        let id = repo(model);
        let dir = format!("hub/models--m{model}");
        let hash = format!("{model:064}");
        if !self.space.uses.protect(&id, COMMIT).await? {
            let origin = json!({ "source": "upstream", "url": "", "time": 0 }).to_string();
            self.put(&format!("{dir}/.origins/{COMMIT}.json"), origin.as_bytes()).await?;
            let file = json!({ "size": size, "blob_id": COMMIT, "lfs_sha256": hash });
            let tree = json!({ "format_version": 1, "files": { "weights": file } }).to_string();
            self.put(&format!("{dir}/trees/{COMMIT}.json"), tree.as_bytes()).await?;
        }
        let blob = format!("{dir}/blobs/{hash}");
        if self.find(&blob).await?.is_none() {
            let _room = self.space.reserve_download(&id, COMMIT, "weights", is_background).await?;
            self.clock.sleep(self.sim.rng.millis(1..4_000)).await;
            let stored = self.put(&blob, &vec![7; size as usize]).await;
            if self.sim.fault == Fault::None && stored.is_err() {
                self.sim.world.wrong(|| format!("the reserved bytes of {id} were not stored: {stored:?}"));
            }
            stored?;
        }
        Ok(blob)
    }

    /// Only asks for a model, keeps it open, or opens it from time to time.
    async fn job(&self) -> Result<()> {
        let rng = &self.sim.rng;
        let model = rng.under(MODELS).min(rng.under(MODELS));
        let path = self.load(model, MIB + model % 3 * MIB / 2, false).await?;
        let Some(blob) = self.find(&path).await? else {
            self.sim.world.wrong(|| format!("m{model} was removed while in use"));
            return Ok(());
        };
        let kind = rng.under(6);
        let open = || self.files.open(Caller::default(), blob, OpenMode::default());
        let held = if kind == 0 { Some(open().await?) } else { None };
        for _ in 0..if kind <= 1 { 20 } else { 1 } {
            self.clock.sleep(Duration::from_secs(5)).await;
            if self.find(&path).await.is_ok_and(|found| found != Some(blob)) {
                self.sim.world.wrong(|| format!("m{model} was removed while in use"));
            }
            if kind == 1 {
                self.files.close(&open().await?.handle, false).await?;
            }
        }
        if let Some(held) = held {
            self.files.close(&held.handle, false).await?;
        }
        *self.sim.jobs.lock() += 1;
        Ok(())
    }

    /// Like a worker of a node, it goes on after errors.
    async fn repeat<T, F: Future<Output = Result<T>>>(&self, pause: Duration, step: impl Fn() -> F) {
        loop {
            self.clock.sleep(pause).await;
            let _failed = step().await;
        }
    }

    async fn renew(&self) {
        tokio::join!(
            self.repeat(CacheSpace::RENEW_INTERVAL, || self.space.uses.renew_uses()),
            self.repeat(CacheSpace::RENEW_INTERVAL, || self.space.renew_reservations()),
        );
    }

    async fn work(&self, is_light: bool) {
        let upkeep = async {
            if !is_light {
                tokio::join!(self.renew(), self.repeat(Duration::from_secs(5), || self.space.keep_level()));
            } else if self.sim.fault != Fault::LightMembersDoNotRenew {
                self.renew().await;
            }
        };
        tokio::join!(upkeep, self.repeat(Duration::from_secs(3), || self.job()));
    }
}

async fn found(seed: u64, members: (u64, u64), fault: Fault) -> Node {
    let world = World::found(seed, members, false).await.expect("found a cluster");
    let sim = Arc::new(Simulation {
        world,
        rng: SeededRng::new(seed, "space"),
        fault,
        downloads: (0..=SLOW_MODEL).map(|_| tokio::sync::Mutex::new(())).collect(),
        evicted: Mutex::default(),
        jobs: Mutex::default(),
        looks_at_tree: AtomicU64::new(0),
    });
    let running = sim.world.machines[0].running().expect("it runs");
    let node = Node::new(&sim, &sim.world.machines[0], &running);
    let subject = Subject::Tree(node.dir("hub").await.expect("make the cache"));
    let settings = ManagedSettings { unused_for_seconds: UNUSED_FOR, ..ManagedSettings::default() };
    managed_writer(&node.files).put_settings(&settings).await.expect("manage the cache");
    let limit = Limit { bytes: Some(QUOTA), inodes: None };
    running.meta.commit(Op::SetQuota { subject, limit }).await.expect("set the quota");
    node
}

async fn run_machine(sim: &Arc<Simulation>, machine: &Machine) {
    loop {
        if let Some(running) = machine.running() {
            running.power.run(Node::new(sim, machine, &running).work(machine.id.is_light())).await;
        }
        sleep(Duration::from_millis(200)).await;
    }
}

async fn inject(sim: &Simulation) {
    let Simulation { world, rng, .. } = sim;
    while world.elapsed() < DAY && world.first_wrong().is_none() {
        sleep(rng.millis(5_000..20_000)).await;
        if sim.fault != Fault::Faults {
            continue;
        }
        let machine = rng.pick(&world.machines);
        let time = rng.millis(500..14_000);
        world.machines.iter().for_each(|machine| machine.is_away(time));
        match rng.under(3) {
            0 => freeze(machine, time),
            1 => world.restart(machine, rng.one_in(2)),
            _ => world.wires.isolate(machine.id, world.machines.iter().map(|other| other.id)),
        }
        sleep(time).await;
        world.wires.heal();
    }
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Outcome {
    violation: Option<String>,
    jobs: u64,
    evicted: Vec<String>,
    /// The length of each machine's log.
    applied: Vec<u64>,
}

/// In a process of its own, because hash maps and `select!` take their random numbers from the process.
fn simulate(seed: u64, fault: Fault) -> Outcome {
    let output = Command::new(std::env::current_exe().expect("find this program"))
        .args(["--exact", "space::what_is_in_use_is_never_removed", "--nocapture", "--test-threads=1"])
        .env(SIMULATION, json!([seed, fault]).to_string())
        .output()
        .expect("start a simulation");
    let printed = String::from_utf8_lossy(&output.stderr);
    println!("seed {seed}: {printed}");
    serde_json::from_str(&printed).expect("an outcome")
}

fn simulate_here(seed: u64, fault: Fault) -> Outcome {
    crate::entropy::set_seed(seed);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("start a runtime").block_on(Box::pin(async {
        let sim = found(seed, (3, 2), fault).await.sim;
        let machines = sim.world.machines.iter().map(|machine| Box::pin(run_machine(&sim, machine)));
        tokio::select! {
            biased;
            () = inject(&sim) => {}
            _ = futures::future::join_all(machines) => {}
        }
        let jobs = *sim.jobs.lock();
        let evicted = sim.evicted.lock().clone();
        if jobs < 10 || evicted.is_empty() {
            sim.world.wrong(|| "too little progress".into());
        }
        let running = sim.world.machines.iter().filter_map(|machine| machine.running());
        let applied = running.map(|running| running.meta.status().applied).collect();
        Outcome { violation: sim.world.first_wrong(), jobs, evicted, applied }
    }))
}

#[test]
fn what_is_in_use_is_never_removed() {
    if let Ok(task) = std::env::var(SIMULATION) {
        let (seed, fault) = serde_json::from_str(&task).unwrap();
        return eprintln!("{}", json!(simulate_here(seed, fault)));
    }
    assert_eq!(simulate(1, Fault::None).violation, None);
    assert_eq!(simulate(2, Fault::Faults).violation, None);
}

#[test]
#[ignore = "daily simulation: simulates for some minutes"]
fn many_seeds_remove_nothing_that_is_in_use() {
    for seed in 3..15 {
        assert_eq!(simulate(seed, Fault::Faults).violation, None, "seed {seed}");
    }
}

#[test]
fn a_use_that_is_not_renewed_is_found() {
    let run = |seed| simulate(seed, Fault::LightMembersDoNotRenew);
    let is_found =
        |outcome: &Outcome| outcome.violation.iter().any(|text| text.contains("removed while in use"));
    let (seed, outcome) =
        (1..20).map(|seed| (seed, run(seed))).find(|(_, outcome)| is_found(outcome)).unwrap();
    assert_eq!(run(seed), outcome, "the same seed takes the same course");
}
