//! HEALTHY means that jobs work: if no job on a node has succeeded for longer than the documented pause, its
//! status names a problem. The simulator causes one random fault after the other.

use super::assess::{HealthInput, assess};
use super::report::Status;
use super::{INFO_TIMEOUT, QUORUM_TIMEOUT};
use crate::running::node_info::{NodeInfo, ShardStatus, ask_all};
use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::limits::MIB;
use hfcache_base::seam::{Answer, Chunks, Disk, Service, ServiceId};
use hfcache_base::{InodeId, NodeId, Result};
use hfcache_sim::clients::{read_file, write_file};
use hfcache_sim::faults;
use hfcache_sim::seeded_rng::SeededRng;
use hfcache_sim::world::{DATA, Machine, Running, World};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The longest pause that docs/limits.md allows, with some time for the job itself.
const PAUSE: Duration = Duration::from_secs(15);
/// How long a job may need to notice that a fault has ended.
const CATCH_UP: Duration = Duration::from_secs(5);
const FAULTS: usize = 6;

/// Tells other nodes about a machine, as its daemon would.
struct Reporter(Arc<Machine>);

async fn info(machine: &Machine, node: &Running) -> NodeInfo {
    let raft = node.meta.status();
    let space = node.store.space_status().await.unwrap_or_default();
    NodeInfo {
        mounted: true,
        session: raft.session,
        leased: raft.leased,
        disk_full: raft.disk_full,
        staging_full: space.staging_full,
        metadata_differs: raft.differs,
        data_disk_fault: machine.disk().list(DATA.as_ref()).err().map(|error| error.to_string()),
        unusable_disks: node.store.unusable_disks(),
        shards: Some(ShardStatus::of(&node.store, &space)),
        ..NodeInfo::default()
    }
}

#[async_trait]
impl Service for Reporter {
    async fn serve(&self, _: NodeId, _: Bytes, _: Bytes) -> Result<Answer> {
        let node = self.0.running().ok_or(hfcache_base::Kind::Unavailable)?;
        let head = serde_json::to_vec(&info(&self.0, &node).await).expect("JSON").into();
        Ok(Answer { head, body: Bytes::new() })
    }
}

async fn status(machine: &Machine, node: &Running) -> Result<Status> {
    let map = node.meta.map();
    let others = map.nodes.keys().copied().filter(|other| *other != machine.id);
    let (quorum, replies) =
        tokio::join!(node.meta.read_point(QUORUM_TIMEOUT), ask_all(node.net.as_ref(), others, INFO_TIMEOUT));
    let mut facts =
        BTreeMap::from_iter(replies.into_iter().filter_map(|(id, reply)| Some((id, reply.ok()?))));
    facts.insert(machine.id, info(machine, node).await);
    let schemes = node.store.schemes(node.meta.as_ref()).await?;
    Ok(assess(HealthInput {
        cluster: String::new(),
        me: machine.id,
        raft: node.meta.status(),
        quorum: quorum.is_ok(),
        facts,
        health: map.nodes.keys().map(|id| (*id, node.net.health(*id))).collect(),
        silence: BTreeMap::new(),
        totals: node.meta.read_stale().totals()?,
        trash: 0,
        space: node.store.space(),
        schemes,
        quotas: Vec::new(),
        maintenance: BTreeMap::new(),
        map,
    }))
}

#[derive(Default)]
struct Jobs {
    next: AtomicU64,
    /// The newest file that a job has saved, usually on another node.
    saved: Mutex<Option<String>>,
    /// How often a status was right about jobs that did not work, and about jobs that did.
    warnings: AtomicU64,
    healthy: AtomicU64,
}

impl Jobs {
    async fn run_one(&self, node: &Running) -> Result<()> {
        let saved = self.saved.lock().clone();
        if let Some(name) = saved {
            read_file(node, InodeId::ROOT, &name).await?;
        }
        let name = self.next.fetch_add(1, Ordering::Relaxed).to_string();
        write_file(node, InodeId::ROOT, &name, &[7; 100_000]).await?;
        node.files.fsync_names(InodeId::ROOT).await?;
        *self.saved.lock() = Some(name);
        Ok(())
    }

    /// Runs jobs and compares them with the status, until the program of the machine ends.
    async fn watch(&self, world: &World, machine: &Machine, node: &Running) {
        let worked = Mutex::new(Instant::now());
        let work = async {
            loop {
                if self.run_one(node).await.is_ok() {
                    *worked.lock() = Instant::now();
                }
                sleep(Duration::from_secs(3)).await;
            }
        };
        let check = async {
            let mut warned = Instant::now();
            loop {
                let status = status(machine, node).await;
                let stalled = worked.lock().elapsed();
                if status.as_ref().is_ok_and(|status| status.healthy) {
                    self.healthy.fetch_add(1, Ordering::Relaxed);
                    if stalled > PAUSE && warned.elapsed() > CATCH_UP {
                        world.wrong(|| format!("{} is HEALTHY after {stalled:?} without a job", machine.id));
                    }
                } else {
                    warned = Instant::now();
                    self.warnings.fetch_add((stalled > PAUSE).into(), Ordering::Relaxed);
                    if stalled > PAUSE && status.is_ok_and(|status| status.problems.is_empty()) {
                        world.wrong(|| format!("the status of {} names no cause", machine.id));
                    }
                }
                sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! { () = work => {}, () = check => {} }
    }
}

async fn simulate(seed: u64, jobs: &Arc<Jobs>) -> Option<String> {
    let rng = SeededRng::new(seed, "status");
    let world = World::found(seed, (rng.within(3..6), 0), false).await.expect("found a cluster");
    *jobs.saved.lock() = None;
    for machine in world.machines.clone() {
        let world = Arc::clone(&world);
        let jobs = Arc::clone(jobs);
        tokio::spawn(async move {
            loop {
                if let Some(node) = machine.running() {
                    node.net.serve(ServiceId::Status, Arc::new(Reporter(Arc::clone(&machine))));
                    node.power.run(jobs.watch(&world, &machine, &node)).await;
                }
                sleep(Duration::from_millis(100)).await;
            }
        });
    }
    for _ in 0..FAULTS {
        sleep(PAUSE).await;
        if rng.happens(250) {
            rng.pick(&world.machines).disk().leave_free(rng.within(0..100) * MIB);
        } else {
            faults::inject(&world, &rng, Duration::from_millis(1), 200).await;
        }
        sleep(2 * PAUSE).await;
        faults::repair(&world);
    }
    world.first_wrong()
}

#[test]
fn healthy_means_that_jobs_work() {
    let jobs = Arc::new(Jobs::default());
    let seeds = std::env::var("HFCACHE_SIM_SEEDS").map_or(10, |seeds| seeds.parse().expect("a number"));
    for seed in 1..=seeds {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().expect("a runtime");
        assert_eq!(runtime.block_on(simulate(seed, &jobs)), None, "seed {seed}");
        runtime.shutdown_background();
    }
    let seen = [&jobs.warnings, &jobs.healthy].map(|count| count.load(Ordering::Relaxed));
    assert!(!seen.contains(&0), "the faults must both harm jobs and end: {seen:?}");
}
