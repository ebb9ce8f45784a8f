//! The simulator judges a lost session by the time when it was closed, however late its node learns of that.

use hfcache_sim::world::World;
use std::time::Duration;
use tokio::time::sleep;

/// Cuts a node off until long after the end of its session. Returns the violation.
async fn lose_session(is_excused: bool) -> Option<String> {
    let world = World::found(1, (2, 0), false).await.expect("found a cluster");
    let machine = &world.machines[1];
    let first_run = machine.running().expect("it runs");
    if is_excused {
        machine.is_away(Duration::from_secs(10));
    }
    world.wires.isolate(machine.id, [world.machines[0].id]);
    sleep(Duration::from_secs(45)).await;
    world.wires.heal();
    sleep(Duration::from_secs(20)).await;
    assert!(!first_run.power.is_on(), "the node has not started again");
    world.first_wrong()
}

#[tokio::test(start_paused = true)]
async fn only_a_session_that_ends_without_a_fault_is_a_violation() {
    assert_eq!(lose_session(true).await, None);
    assert!(lose_session(false).await.is_some_and(|wrong| wrong.contains("session was closed")));
}
