//! Accidents in a cluster that is well otherwise. It must endure them without lasting consequences.

use crate::clients;
use crate::faults::{freeze, start_maintenance};
use crate::seeded_rng::SeededRng;
use crate::world::{Machine, Running, World};
use hfcache_base::limits::OPERATION_TIMEOUT;
use hfcache_base::meta::Op;
use hfcache_base::{InodeId, Kind, NodeState, Result};
use std::sync::Arc;
use std::time::Duration;

/// Enough for an election, or a change of voters.
const TIMEOUT: Duration = Duration::from_secs(5);

const DAY: i64 = 86_400;

pub async fn inject(world: &Arc<World>, rng: &SeededRng) {
    start_maintenance(world);
    wrong_clock(world).await;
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

/// The clock of the leader is a day ahead, until somebody sets it right.
async fn wrong_clock(world: &World) {
    let leader = world.running().values().find_map(|node| node.meta.status().leader);
    let Some(machine) = world.machines.iter().find(|machine| Some(machine.id) == leader) else { return };
    tracing::info!(node = %machine.id, "its wall clock is a day ahead");
    machine.clock.set_ahead(DAY);
    tokio::time::sleep(TIMEOUT).await;
    machine.clock.set_ahead(0);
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
