//! The end of sessions.

use hfcache_base::Kind;
use hfcache_base::seam::roll_call::answer_of;
use hfcache_sim::clock::SimClock;
use hfcache_sim::world::World;
use std::time::Duration;
use tokio::time::{Instant, sleep};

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

/// The simulator judges a lost session by the time when it was closed, however late its node learns of that.
#[tokio::test(start_paused = true)]
async fn only_a_session_that_ends_without_a_fault_is_a_violation() {
    assert_eq!(lose_session(true).await, None);
    assert!(lose_session(false).await.is_some_and(|wrong| wrong.contains("session was closed")));
}

#[tokio::test(start_paused = true)]
async fn a_question_waits_for_the_answer_or_the_end_of_the_session() {
    let world = World::found(1, (2, 0), false).await.expect("found a cluster");
    let (meta, other) = (world.machines[0].running().expect("it runs").meta, &world.machines[1]);
    let meta: &dyn hfcache_base::seam::Meta = meta.as_ref();
    let sessions = meta.read_stale().sessions().expect("list the sessions");
    let session = sessions.iter().find(|session| session.node == other.id).expect("it has a session");
    // The node fails to answer for so many seconds. Also returns how many the question has taken.
    let ask = async |silence: u64| {
        let began = Instant::now();
        let answer = |_| async move {
            if began.elapsed().as_secs() < silence { Err(Kind::TimedOut.into()) } else { Ok("answer") }
        };
        let answer = answer_of(session, meta, SimClock::exact().as_ref(), answer).await;
        (answer.map_err(|error| error.kind()), began.elapsed().as_secs())
    };
    assert_eq!(ask(0).await, (Ok(Some("answer")), 0));
    assert_eq!(ask(20).await, (Ok(Some("answer")), 20));
    assert_eq!(ask(u64::MAX).await, (Err(Kind::Unavailable), 30), "silence is no answer");
    other.is_away(Duration::from_secs(60));
    world.wires.isolate(other.id, [world.machines[0].id]);
    let (answer, seconds) = ask(u64::MAX).await;
    assert!(answer == Ok(None) && (9..15).contains(&seconds), "{answer:?} after {seconds} s");
}
