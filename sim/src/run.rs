//! One simulation: clients work while things break. Then everything is repaired, and the cluster must recover
//! completely.

use crate::clients::{self, Client, ClientLog, REGISTERS};
use crate::growth::{self, Growth};
use crate::seeded_rng::SeededRng;
use crate::trees::Trees;
use crate::world::World;
use crate::{accidents, faults};
use hfcache_base::meta::FileKind;
use hfcache_base::seam::Meta;
use hfcache_base::{InodeId, NodeId, Result};
use hfcache_jepsen::history::{Ask, Operation, Outcome};
use hfcache_jepsen::{check, counter};
use hfcache_raft::consensus::{Consensus, StateChecksum};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Time for the cluster to recover after the last fault.
const RECOVERY: Duration = Duration::from_secs(240);
/// The number of clients on each machine.
const CLIENTS: usize = 4;

/// What the clients do.
#[derive(Clone, Copy, Debug, clap::ValueEnum, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Workload {
    /// All nodes use the same files and locks
    Shared,
    /// Nodes work in delegated directories, and others look at them
    Trees,
    /// Unequal disks fill up, links are slow, and nodes join and leave
    Growth,
}

impl Workload {
    /// How long things break by default.
    pub fn trouble(self) -> Duration {
        Duration::from_secs(match self {
            Self::Shared | Self::Growth => 40,
            Self::Trees => 15,
        })
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub seed: u64,
    pub workload: Workload,
    /// Whether some machines are light members.
    pub has_light: bool,
    /// How long things break.
    pub trouble: Duration,
}

/// What a simulation did.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report {
    pub seed: u64,
    /// The first violation.
    pub wrong: Option<String>,
    pub nodes: u64,
    pub simulated: Duration,
    pub faults: usize,
    /// The operations that were acknowledged to the clients. Failed ones prove little.
    pub operations: usize,
    pub messages: u64,
    /// Equal for runs that took the same course.
    pub trace: u64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { wrong, seed, nodes, simulated, faults, operations, messages, trace } = self;
        let simulated = simulated.as_secs();
        write!(f, "seed {seed}: {nodes} nodes, {simulated} s, {faults} faults, {operations} operations, ")?;
        write!(f, "{messages} messages, trace {trace:016x}")?;
        wrong.iter().try_for_each(|wrong| write!(f, "\nVIOLATION {wrong}"))
    }
}

/// Runs one simulation.
pub async fn simulate(plan: Plan) -> Report {
    let rng = SeededRng::new(plan.seed, "plan");
    let nodes = match plan.workload {
        Workload::Shared => *rng.pick(&[1, 2, 2, 3, 3, 3, 4, 5]),
        Workload::Trees => *rng.pick(&[2, 2, 3, 3, 3, 4]),
        Workload::Growth => growth::MACHINES,
    };
    let is_growth = matches!(plan.workload, Workload::Growth);
    let members = if is_growth { growth::FIRST_MEMBERS } else { nodes };
    let light =
        if plan.has_light && !is_growth { SeededRng::new(plan.seed, "light").within(1..4) } else { 0 };
    // Old kernels cannot do that. The clients of `shared` end with their process, and would never release
    // their locks.
    let keeps_mounts =
        matches!(plan.workload, Workload::Trees) && SeededRng::new(plan.seed, "mounts").happens(700);
    let world = match World::found_with(plan.seed, (nodes, light), keeps_mounts, members).await {
        Ok(world) => world,
        Err(e) => {
            let wrong = Some(format!("cannot found a cluster: {e}"));
            return Report { wrong, seed: plan.seed, nodes, ..Report::default() };
        }
    };
    if light > 0 {
        tokio::spawn(audit(world.clone()));
    }
    let (faults, operations) = match plan.workload {
        Workload::Trees => work_in_trees(&world, &rng, plan).await,
        Workload::Growth => grow(&world, &rng, plan).await,
        Workload::Shared => work(&world, &rng, plan).await.unwrap_or_else(|e| {
            world.wrong(|| format!("cannot prepare the files: {e}"));
            (0, 0)
        }),
    };
    Report {
        wrong: world.first_wrong(),
        seed: plan.seed,
        nodes: nodes + light,
        simulated: world.elapsed(),
        faults,
        operations,
        messages: world.wires.messages(),
        trace: world.wires.trace(),
    }
}

/// Compares the caches of light members with the replicas, forever.
async fn audit(world: Arc<World>) {
    loop {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let Some(state) = world.states().into_values().max_by_key(|state| state.applied_index()) else {
            continue;
        };
        for (id, light) in world.running().into_iter().filter_map(|(id, node)| Some((id, node.light?))) {
            // A replica whose disk fails shows nothing to anybody.
            if let Ok(Some(part)) = light.difference_from(&state)
                && state.read_stale().settles_at() != Some(u64::MAX)
            {
                world.wrong(|| format!("the cache of {id} differs from the state: {part}"));
            }
        }
    }
}

/// Returns the numbers of changes and operations.
async fn grow(world: &Arc<World>, rng: &SeededRng, plan: Plan) -> (usize, usize) {
    let growth = Growth::new(world, plan.seed);
    // A step takes two seconds on average.
    let (changes, (files, operations)) =
        tokio::join!(growth.change(2 * plan.trouble), growth.work(plan.trouble.as_secs()));
    world.machines.iter().for_each(|machine| machine.disk().enlarge());
    recover(world, "disks", growth::waste).await;
    recover(world, "the data", not_whole).await;
    growth.check_slow_node().await;
    for (number, size) in files {
        growth.check(rng, number, size).await;
    }
    (changes, operations)
}

/// Returns the numbers of faults and operations.
async fn work_in_trees(world: &Arc<World>, rng: &SeededRng, plan: Plan) -> (usize, usize) {
    let (trees, mut clients) = Trees::start(world, plan.seed);
    let only_kills = rng.happens(if world.keeps_mounts { 300 } else { 150 });
    let loses_journals = only_kills && world.keeps_mounts && rng.happens(500);
    let faults = if only_kills {
        faults::kill(world, rng, plan.trouble, loses_journals).await
    } else {
        faults::inject(world, rng, plan.trouble, 4_000).await
    };
    faults::repair(world);
    trees.stop();
    while clients.join_next().await.is_some() {}
    recover(world, "the nodes", not_ready).await;
    recover(world, "the data", not_whole).await;
    if world.first_wrong().is_none()
        && let Some(reason) =
            trees.evaluate(!only_kills || loses_journals).await.or(different_states(&world.states()).await)
    {
        world.wrong(|| reason);
    }
    (faults, trees.steps())
}

/// Returns the numbers of faults and operations.
async fn work(world: &Arc<World>, rng: &SeededRng, plan: Plan) -> Result<(usize, usize)> {
    let client_log = &Arc::new(ClientLog::default());
    let first = world.machines[0].running().ok_or(hfcache_base::Kind::Unavailable)?;
    clients::prepare(&first, client_log).await?;
    let client = |name: &str, id: usize| Client {
        world: world.clone(),
        machine: world.machines[id % world.machines.len()].clone(),
        client_log: client_log.clone(),
        rng: SeededRng::new(plan.seed, &format!("{name} {id}")),
        id,
    };
    let trouble = async {
        let faults = faults::inject(world, rng, plan.trouble, 6_000).await;
        faults::repair(world);
        faults
    };
    let faults = run_with_faults(world, client_log, |id| client("client", id), trouble).await;
    if world.first_wrong().is_none() {
        run_with_faults(world, client_log, |id| client("later client", id), accidents::inject(world, rng))
            .await;
    }
    // The clients have stopped, because a recovery may lose what only the damaged replicas had.
    if world.first_wrong().is_none() && rng.happens(500) {
        if let Some(reason) = different_states(&world.states()).await {
            world.wrong(|| reason);
        }
        if let Err(e) = accidents::damaged_metadata(world, rng).await {
            world.wrong(|| format!("cannot mend damaged metadata: {e}"));
        }
        recover(world, "the nodes", not_ready).await;
        recover(world, "the data", not_whole).await;
    }
    if world.first_wrong().is_none() && SeededRng::new(plan.seed, "addresses").happens(300) {
        if let Err(e) = accidents::new_addresses(world).await {
            world.wrong(|| format!("cannot announce new addresses: {e}"));
        }
        recover(world, "the nodes", not_ready).await;
        recover(world, "the data", not_whole).await;
    }
    let is_acknowledged = |operation: &&Operation| matches!(operation.outcome, Outcome::Ok(_));
    let operations = client_log.operations.lock().iter().filter(is_acknowledged).count()
        + client_log.increments.lock().len();
    if world.first_wrong().is_none() {
        if let [_, .., last] = world.replicas() {
            faults::damage(last, rng);
        }
        evaluate(world, client_log, &client("judge", 0)).await;
    }
    Ok((faults, operations))
}

/// Lets clients work while something goes wrong. Then everything must recover.
async fn run_with_faults<T>(
    world: &World,
    client_log: &ClientLog,
    client: impl Fn(usize) -> Client,
    accidents: impl Future<Output = T>,
) -> T {
    client_log.stop.store(false, Ordering::Relaxed);
    let clients = world.machines.len() * CLIENTS;
    let working: Vec<_> = (0..clients).map(|id| tokio::spawn(client(id).run())).collect();
    let done = accidents.await;
    recover(world, "the nodes", not_ready).await;
    client_log.stop.store(true, Ordering::Relaxed);
    for client in working {
        // It waits for its last operation, which may take until a deadline.
        let _panicked = client.await;
    }
    recover(world, "the data", not_whole).await;
    recover(world, "the data", crowded).await;
    recover(world, "disks", not_freed).await;
    done
}

/// Waits until nothing is missing any more, or something else has gone wrong.
async fn recover(world: &World, what: &str, missing: fn(&World) -> Option<String>) {
    let end = world.elapsed() + RECOVERY;
    while world.first_wrong().is_none()
        && let Some(missing) = missing(world)
    {
        if world.elapsed() > end {
            return world.wrong(|| format!("{what} do not recover: {missing}"));
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// A node that cannot serve its users.
fn not_ready(world: &World) -> Option<String> {
    world.machines.iter().find_map(|machine| {
        let Some(node) = machine.running() else { return Some(format!("{} is not ready", machine.id)) };
        let status = node.meta.status();
        (node.power.frozen_since().is_some() || !status.leased || status.session.is_none())
            .then(|| format!("{} may not answer: {status:?}", machine.id))
    })
}

/// A node that lacks shards, or holds shards of others.
fn not_whole(world: &World) -> Option<String> {
    world.running().into_iter().filter(|(id, _)| !id.is_light()).find_map(|(id, node)| {
        let redundancy = node.store.redundancy();
        let whole = redundancy.idle && redundancy.missing == 0 && redundancy.surplus == 0;
        (!whole).then(|| format!("{id} has work to do: {redundancy:?}"))
    })
}

/// Most files in a simulation.
const FILES: usize = 1 << 20;

/// A deleted file that still has data.
fn not_freed(world: &World) -> Option<String> {
    let states = world.states();
    let view = states.values().next()?.read_stale();
    let listed = view.readdir(InodeId::ROOT, 0, FILES).and_then(|names| {
        let mut named: BTreeSet<InodeId> = names.iter().map(|name| name.attr.ino).collect();
        for dir in names.iter().filter(|name| name.attr.kind == FileKind::Directory) {
            named.extend(view.readdir(dir.attr.ino, 0, FILES)?.iter().map(|name| name.attr.ino));
        }
        let extents = view.extents((InodeId(0), 0), FILES)?;
        Ok(extents.into_iter().find(|(ino, ..)| !named.contains(ino)))
    });
    match listed {
        Ok(left) => left.map(|(ino, _, chunk)| {
            let mut sessions = view.sessions().unwrap_or_default();
            sessions.retain(|session| view.kept_for(session.id).is_ok_and(|kept| kept.contains(&ino)));
            let nodes: Vec<NodeId> = sessions.iter().map(|session| session.node).collect();
            format!("{ino} is deleted, but still has chunk {chunk}. Nodes that keep it: {nodes:?}")
        }),
        Err(e) => Some(format!("cannot list all files: {e}")),
    }
}

/// Looks for violations after the end.
async fn evaluate(world: &World, client_log: &ClientLog, client: &Client) {
    let running = world.running();
    for node in running.values() {
        for key in 0..REGISTERS {
            if !client.read_register(node, key).await {
                return world.wrong(|| "a register cannot be read after the end of all faults".into());
            }
        }
        for of in 0..world.machines.len() {
            client.check_mark(node, of).await;
        }
    }
    let operations = lasting(world, &client_log.operations.lock());
    if let Some(reason) = check::linearizable(&operations) {
        return world.wrong(|| reason);
    }
    for node in running.values() {
        let count = client.read(node, "counter").await;
        let log = client.read(node, "log").await;
        let (Some(count), Some(log)) = (count.as_deref().and_then(clients::number), log) else {
            return world
                .wrong(|| "the counter or the log cannot be read after the end of all faults".into());
        };
        let increments = client_log.increments.lock().clone();
        if let Some(reason) =
            counter::evaluate(&increments, client_log.unknown.load(Ordering::Relaxed), count)
        {
            return world.wrong(|| reason);
        }
        if let Some(reason) = wrong_log(&log, client_log) {
            return world.wrong(|| reason);
        }
    }
    if let Some(reason) = different_states(&world.states()).await {
        world.wrong(|| reason);
    }
}

/// Leaves out what was only seen on the machine that had written it, before that lost power. Unless `fsync`
/// has confirmed it, such a change may be gone.
fn lasting(world: &World, operations: &[Operation]) -> Vec<Operation> {
    let machine = |by: &Operation| by.client % world.machines.len();
    let unconfirmed: BTreeMap<u64, usize> = operations
        .iter()
        .filter_map(|operation| match (operation.ask, operation.outcome) {
            (Ask::Write(value), Outcome::Info) => Some((value, machine(operation))),
            _ => None,
        })
        .collect();
    let is_gone = |operation: &&Operation| match (operation.ask, operation.outcome) {
        (Ask::Read, Outcome::Ok(value)) if unconfirmed.get(&value) == Some(&machine(operation)) => {
            world.machines[machine(operation)].lost_power_after(Duration::from_nanos(operation.answered))
        }
        _ => false,
    };
    operations.iter().filter(|operation| !is_gone(operation)).cloned().collect()
}

fn wrong_log(log: &[u8], client_log: &ClientLog) -> Option<String> {
    let text = String::from_utf8_lossy(log);
    let mut found: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for record in text.split_inclusive('>') {
        let inner = record.strip_prefix('<').and_then(|record| record.strip_suffix('>'));
        let parsed = inner.and_then(|inner| inner.split_once(' '));
        match parsed.map(|(writer, number)| (writer.parse(), number.parse())) {
            Some((Ok(writer), Ok(number))) => found.entry(writer).or_default().push(number),
            _ => return Some(format!("the log contains {record:?}")),
        }
    }
    for (writer, (acknowledged, _)) in client_log.logged.lock().iter() {
        let there = found.remove(writer).unwrap_or_default();
        if !there.is_sorted_by(|a, b| a < b) {
            return Some(format!("the records of writer {writer} are out of order or doubled: {there:?}"));
        }
        if let Some(lost) = acknowledged.iter().find(|number| !there.contains(number)) {
            return Some(format!("record {lost} of writer {writer} is lost"));
        }
    }
    None
}

/// Replicas must agree at the same position of the log.
async fn different_states(running: &BTreeMap<NodeId, Arc<Consensus>>) -> Option<String> {
    for _ in 0..100 {
        let mut states = BTreeMap::new();
        for (id, node) in running {
            match node.digest() {
                Ok(StateChecksum { index, sum }) => {
                    states.entry(index).or_insert_with(Vec::new).push((*id, sum))
                }
                Err(e) => return Some(format!("{id} cannot read its state: {e}")),
            }
        }
        for (index, sums) in &states {
            if sums.iter().any(|(_, sum)| *sum != sums[0].1) {
                return Some(format!("the states differ at index {index}: {sums:x?}"));
            }
        }
        if let (1, Some((index, sums))) = (states.len(), states.first_key_value()) {
            return wrong_checksum(running, *index, sums[0].1).await;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Some("the nodes never reach the same index".into())
}

/// The checksum that each node keeps up to date must be that of its state, and so must its index.
async fn wrong_checksum(running: &BTreeMap<NodeId, Arc<Consensus>>, index: u64, sum: u64) -> Option<String> {
    for (id, node) in running {
        match node.newest_checksum().await {
            Ok(Some(kept)) if kept.index == index && kept.sum != sum => {
                return Some(format!(
                    "{id} keeps the checksum {:x} at index {index}, but it is {sum:x}",
                    kept.sum
                ));
            }
            Ok(_) => {}
            Err(e) => return Some(format!("{id} cannot read its state: {e}")),
        }
        if let Some(difference) = node.index_difference().unwrap_or_else(|e| Some(e.to_string())) {
            return Some(format!("the index of {id} is wrong: {difference}"));
        }
    }
    None
}

/// A node that holds two shards of a chunk, which would both be lost with it.
fn crowded(world: &World) -> Option<String> {
    for machine in world.replicas() {
        let Some(node) = machine.running() else { return Some(format!("{} is not ready", machine.id)) };
        let shards = match machine.shards() {
            Ok(shards) => shards,
            Err(e) => return Some(format!("{} cannot list its shards: {e}", machine.id)),
        };
        let mut seen = BTreeMap::new();
        for key in shards {
            // What belongs to no file is kept for a while.
            let in_use = || matches!(node.meta.read_stale().chunk(key.chunk), Ok(Some(_)));
            if let Some(other) = seen.insert(key.chunk, key)
                && in_use()
            {
                return Some(format!("{} holds two shards of a chunk: {key} and {other}", machine.id));
            }
        }
    }
    None
}
