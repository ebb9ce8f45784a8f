//! Accidents in a cluster that is well otherwise. It must endure them without lasting consequences.

use crate::clients;
use crate::faults::{freeze, start_maintenance};
use crate::seeded_rng::SeededRng;
use crate::world::{DATA, Machine, Running, World};
use hfcache_base::limits::OPERATION_TIMEOUT;
use hfcache_base::meta::Op;
use hfcache_base::seam::Disk;
use hfcache_base::{InodeId, Kind, NodeState, Result};
use hfcache_raft::consensus::Survivor;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// A time that is enough for an election, or a change of voters.
const TIMEOUT: Duration = Duration::from_secs(5);

const DAY: i64 = 86_400;

pub async fn inject(world: &Arc<World>, rng: &SeededRng) {
    start_maintenance(world);
    wrong_clock(world).await;
    all_clocks_jump(world, if rng.happens(500) { 365 * DAY } else { -365 * DAY }).await;
    match world.replicas() {
        [] | [_] => {}
        // The first one is the only voter. Without it, operations fail, but sessions go on.
        [voter, _] => {
            let time = OPERATION_TIMEOUT + rng.millis(1_000..10_000);
            freeze(voter, time);
            tokio::time::sleep(time + TIMEOUT).await;
        }
        machines => {
            let at = rng.below(machines.len());
            let others: Vec<_> = (1..machines.len()).map(|n| &machines[(at + n) % machines.len()]).collect();
            if let Err(e) = leave(world, &machines[at], &others).await {
                world.wrong(|| {
                    format!("{} cannot leave while {} is down: {e}", machines[at].id, others[0].id)
                });
            }
        }
    }
}

/// A power cut damages the metadata of some replicas, but not of all. The administrator follows the manual.
pub async fn damaged_metadata(world: &Arc<World>, rng: &SeededRng) -> Result<()> {
    let mut replicas = Vec::from_iter(world.replicas());
    let first = rng.below(replicas.len());
    replicas.rotate_left(first);
    let (survivor, damaged) = (replicas[0], &replicas[1..=rng.below(replicas.len())]);
    let raft = Path::new(DATA).join("raft");
    for machine in &world.machines {
        machine.is_away(OPERATION_TIMEOUT);
        machine.power_off();
    }
    let sound = Survivor::open(Arc::new(survivor.disk()), &raft)?;
    let voters = sound.voters()?;
    let lost = damaged.iter().filter(|machine| voters.contains(&machine.id)).count();
    let rejoining = if lost * 2 < voters.len() {
        drop(sound);
        damaged
    } else if world.light_members().is_empty() {
        sound.recover(survivor.id).await?;
        &replicas[1..]
    } else {
        // After a recovery, light members have to join again, which they cannot do here.
        drop(sound);
        &[]
    };
    tracing::info!(survivor = %survivor.id, lost, rejoining = rejoining.len(), "a power cut has damaged metadata");
    for machine in rejoining {
        let disk = machine.disk();
        disk.list(&raft)?.iter().try_for_each(|file| disk.remove(&raft.join(file)))?;
        disk.sync_dir(&raft)?;
    }
    world.machines.iter().for_each(|machine| world.restart(machine, true));
    Ok(())
}

/// The site gets another subnet while all machines are off. At first, nobody tells the nodes about it. Then
/// the administrator sets `peers`, until the cluster has recorded the new addresses.
pub async fn new_addresses(world: &Arc<World>) -> Result<()> {
    tracing::info!("all replicas get new addresses");
    let address_of = |machine: &Machine| SocketAddr::from(([10, 1, 0, machine.id.0 as u8], 7_946));
    let power_cut = async || {
        for machine in &world.machines {
            machine.is_away(OPERATION_TIMEOUT);
            world.restart(machine, true);
        }
        tokio::time::sleep(4 * TIMEOUT).await;
    };
    let addresses = &world.wires.addresses;
    world.replicas().iter().for_each(|machine| addresses.move_to(machine.id, address_of(machine)));
    power_cut().await;
    addresses.set_peers(true);
    power_cut().await;
    for machine in world.replicas() {
        let addr = Some(address_of(machine));
        let node = machine.running().ok_or(Kind::Unavailable)?;
        node.meta.commit(Op::UpdateNode { id: machine.id, addr, capacity: None, state: None }).await?;
    }
    tokio::time::sleep(TIMEOUT).await;
    for node in world.running().values() {
        node.net.set_members(node.meta.map().epoch, node.meta.map().members());
    }
    addresses.set_peers(false);
    power_cut().await;
    Ok(())
}

/// The clock of the leader is a day ahead, until somebody sets it right.
async fn wrong_clock(world: &World) {
    let leader = world.running().values().find_map(|node| node.meta.status().leader);
    let Some(machine) = world.machines.iter().find(|machine| Some(machine.id) == leader) else { return };
    tracing::info!(node = %machine.id, "its wall clock is a day ahead");
    machine.clock.set_ahead(DAY);
    tokio::time::sleep(TIMEOUT).await;
    machine.clock.set_ahead(0);
}

/// The time server is wrong for a moment. The cluster time must not follow.
async fn all_clocks_jump(world: &World, seconds: i64) {
    tracing::info!(seconds, "all wall clocks jump");
    let time = || world.states().values().find_map(|node| node.time());
    let before = time();
    world.machines.iter().for_each(|machine| machine.clock.set_ahead(seconds));
    tokio::time::sleep(TIMEOUT).await;
    if let Some((before, after)) = before.zip(time())
        && Duration::from_nanos(after.0.abs_diff(before.0)) > Duration::from_hours(100 * 24)
    {
        world.wrong(|| format!("the cluster time has jumped from {before:?} to {after:?}"));
    }
    world.machines.iter().for_each(|machine| machine.clock.set_ahead(0));
}

/// A node begins to leave while another one is down, and stays after all.
async fn leave(world: &Arc<World>, leaving: &Machine, others: &[&Arc<Machine>]) -> Result<()> {
    let [down, healthy, ..] = others else { return Ok(()) };
    let node = healthy.running().ok_or(Kind::Unavailable)?;
    tracing::info!(leaving = %leaving.id, down = %down.id, "a node leaves while another one is down");
    down.kill();
    tokio::time::sleep(TIMEOUT).await;
    set_state(&node, leaving, NodeState::Leaving).await?;
    // The leader changes the voters.
    tokio::time::sleep(TIMEOUT).await;
    clients::write_file(&node, InodeId::ROOT, "ordeal", b"done").await?;
    set_state(&node, leaving, NodeState::Active).await?;
    world.restart(down, false);
    Ok(())
}

async fn set_state(node: &Running, of: &Machine, state: NodeState) -> Result<()> {
    let op = Op::UpdateNode { id: of.id, addr: None, capacity: None, state: Some(state) };
    node.meta.commit(op).await.map(drop)
}
