//! Accidents that a cluster must survive unnoticed: returning leaders, wrong clocks, late messages.

use super::continues::flock;
use super::harness::{Cluster, create, lookup};
use hfcache_base::limits::{OPERATION_TIMEOUT, ORPHAN_GRACE, SESSION_LEASE};
use hfcache_base::meta::{Op, Reply, Timestamp};
use hfcache_base::seam::{Clock, Meta, ServiceId};
use hfcache_base::{InodeId, Kind, NodeId, NodeState, SessionId};
use hfcache_sim::clock::SimClock;
use hfcache_sim::power::Power;
use hfcache_sim::seeded_rng::SeededRng;
use std::collections::BTreeMap;
use std::time::Duration;

fn sessions(cluster: &Cluster) -> BTreeMap<NodeId, Option<SessionId>> {
    cluster.nodes.iter().map(|(id, node)| (*id, node.status().session)).collect()
}

pub fn unlink(name: &str) -> Op {
    Op::Unlink { parent: InodeId::ROOT, name: name.as_bytes().to_vec(), hold: false }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_comes_back_ends_no_session_of_the_others() {
    let cluster = Cluster::founded(3).await;
    cluster.wait_leased().await;
    let old = cluster.leader().unwrap();
    let mut before = sessions(&cluster);
    before.remove(&old);
    cluster.wires.isolate(old, cluster.nodes.keys().copied());
    let others: Vec<_> = cluster.nodes.iter().filter(|(id, _)| **id != old).map(|(_, n)| n.clone()).collect();
    cluster.wait("another leader", || others[0].status().leader.is_some_and(|l| l != old)).await;
    // The old leader has been cut off for longer than a session lasts, and had time to react.
    cluster.clock.skip(SESSION_LEASE * 2);
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.wires.heal();
    others[0].commit(create("after")).await.unwrap();
    lookup(&cluster.nodes[&old], "after").await.unwrap();
    // Anything it proposed in the meantime would have arrived by now.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut after = sessions(&cluster);
    after.remove(&old);
    assert_eq!(after, before);
}

#[tokio::test(start_paused = true)]
async fn a_late_request_of_a_dead_process_does_not_end_the_session_of_the_next() {
    let mut cluster = Cluster::founded(2).await;
    cluster.kill(NodeId(2)).await;
    let first = cluster.open(2).await;
    cluster.wait("it knows the leader", || first.status().leader.is_some()).await;
    cluster.wires.script.hold(ServiceId::Meta, NodeId(1));
    tokio::time::timeout(Duration::from_millis(300), first.member.open_session()).await.unwrap_err();
    drop(first);
    cluster.kill(NodeId(2)).await;
    cluster.wires.script.overtake();
    let next = cluster.open(2).await;
    let session = next.member.open_session().await.unwrap().id;
    cluster.wires.script.let_go();
    tokio::time::sleep(Duration::from_millis(500)).await;
    next.commit(create("after")).await.unwrap();
    assert_eq!(next.status().session, Some(session));
}

#[tokio::test(start_paused = true)]
async fn a_machine_that_was_suspended_keeps_its_session() {
    let cluster = Cluster::founded(1).await;
    cluster.wait_leased().await;
    let before = sessions(&cluster);
    for _ in 0..5 {
        cluster.clock.skip(Duration::from_secs(3_600));
        tokio::time::sleep(Duration::from_millis(700)).await;
        cluster.wait_leased().await;
        assert_eq!(sessions(&cluster), before);
    }
    cluster.node(1).commit(create("awake")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_released_during_a_long_interruption_is_free_afterwards() {
    let cluster = Cluster::founded(3).await;
    cluster.wait_leased().await;
    let leader = cluster.leader().unwrap();
    let others: Vec<_> =
        cluster.nodes.iter().filter(|(id, _)| **id != leader).map(|(_, n)| n.clone()).collect();
    let holder = others[0].clone();
    let next = others[1].clone();
    let Reply::Entry { attr, .. } = holder.commit(create("f")).await.unwrap() else { panic!() };
    holder.locks().lock(attr.ino, flock(1), false).await.unwrap();
    // From now on, the state knows this lock, so the holder has to ask for its release.
    assert_eq!(next.locks().lock(attr.ino, flock(2), false).await.unwrap_err().kind(), Kind::WouldBlock);

    let before = sessions(&cluster);
    for node in cluster.nodes.keys() {
        cluster.wires.isolate(*node, cluster.nodes.keys().copied());
    }
    cluster.clock.skip(SESSION_LEASE);
    let release = tokio::spawn(async move { holder.locks().unlock(attr.ino, flock(1)).await });
    tokio::time::sleep(Duration::from_millis(300)).await;
    cluster.wires.heal();
    release.await.unwrap().unwrap();
    assert_eq!(sessions(&cluster), before, "its session has ended, which releases everything");
    cluster.wait_leased().await;
    next.locks().lock(attr.ino, flock(2), false).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_deleted_file_is_kept_while_a_node_that_may_have_it_open_is_cut_off() {
    let cluster = Cluster::founded(2).await;
    let leader = cluster.node(1);
    let Reply::Entry { attr, .. } = leader.commit(create("f")).await.unwrap() else { panic!() };
    cluster.wires.isolate(NodeId(2), [NodeId(1)]);
    leader.commit(unlink("f")).await.unwrap();
    // The leader is suspended, which does not count against the other session.
    cluster.clock.skip(ORPHAN_GRACE);
    cluster.wait("the file to be freed", || leader.read_stale().attr(attr.ino).is_err()).await;
    assert_eq!(leader.read_stale().sessions().unwrap().len(), 1, "the other node still has its session");
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_is_a_day_ahead_affects_nobody_else() {
    let mut cluster = Cluster::founded(2).await;
    let token = |n| super::harness::add_node(n);
    cluster.node(1).commit_for_cluster(token(3)).await.unwrap();
    let clock = SimClock::exact();
    clock.machine.set_ahead(86_400);
    let wrong = cluster.open_with(3, clock).await;
    wrong.member.open_session().await.unwrap();
    cluster.wait("three voters", || wrong.status().voters.len() == 3).await;
    wrong.commit(create("by the wrong one")).await.unwrap();
    let Reply::Entry { attr, .. } = cluster.node(1).commit(create("f")).await.unwrap() else { panic!() };
    let hour = 3_600 * 1_000_000_000;
    let Timestamp(now) = cluster.clock.wall();
    assert!(attr.ctime.0 < now + hour, "the state's time is {} h ahead", (attr.ctime.0 - now) / hour);
    cluster.node(1).commit(unlink("f")).await.unwrap();
    cluster.clock.skip(ORPHAN_GRACE);
    let freed = || cluster.node(1).read_stale().attr(attr.ino).is_err_and(|e| e.kind() == Kind::NotFound);
    cluster.wait("the deleted file to be freed", freed).await;
}

/// Two nodes; the first is the leader. The second was told that removing the file `f` failed, but the command
/// is still in flight, and everything it sends from now on overtakes it.
async fn with_a_late_command() -> Cluster {
    let cluster = Cluster::founded(2).await;
    cluster.wait_leased().await;
    let other = cluster.node(2).clone();
    assert_eq!(cluster.leader(), Some(NodeId(1)));
    other.commit(create("f")).await.expect("create");
    cluster.wires.script.hold(ServiceId::Meta, NodeId(1));
    let removing = tokio::spawn(async move { other.commit(unlink("f")).await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    cluster.clock.skip(OPERATION_TIMEOUT);
    assert_eq!(removing.await.expect("join").map_err(|e| e.kind()), Err(Kind::TimedOut));
    cluster.wires.script.overtake();
    cluster
}

#[tokio::test(start_paused = true)]
async fn what_was_reported_as_failed_does_not_happen_later() {
    let cluster = with_a_late_command().await;
    let leader = cluster.node(1).clone();
    let other = cluster.node(2).clone();
    // The caller retries until it works, then creates a new file.
    cluster.wait("a session that holds", || other.status().session.is_some()).await;
    other.commit(unlink("f")).await.unwrap();
    other.commit(create("f")).await.unwrap();
    cluster.wires.script.let_go();
    tokio::time::sleep(Duration::from_millis(300)).await;
    leader.commit(create("later")).await.unwrap();
    lookup(&leader, "f").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn what_failed_does_not_happen_later_though_its_node_does_nothing_more() {
    let cluster = with_a_late_command().await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.wires.script.let_go();
    tokio::time::sleep(Duration::from_millis(300)).await;
    cluster.node(1).commit(create("later")).await.unwrap();
    lookup(cluster.node(1), "f").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_silent_storage_node_gives_its_place_away_and_gets_it_back() {
    let mut cluster = Cluster::new();
    cluster.down_out = Duration::from_secs(2);
    cluster.found(4).await;
    let state = |cluster: &Cluster| cluster.node(1).map().nodes[&NodeId(4)].state;
    cluster.wait("an active node", || state(&cluster) == NodeState::Active).await;
    cluster.kill(NodeId(4)).await;
    cluster.wait("the silent node to be out", || state(&cluster) == NodeState::Out).await;
    let map = cluster.node(1).map();
    assert!(map.table.iter().all(|row| !row.contains(&NodeId(4))));
    cluster.open(4).await.member.open_session().await.unwrap();
    cluster.wait("the node to be back", || state(&cluster) == NodeState::Active).await;
}

/// The only voter is elected before it has applied its log again, whose entries are ahead of its clock.
#[tokio::test(start_paused = true)]
async fn the_cluster_time_goes_on_after_a_power_cut() {
    let created = async |cluster: &Cluster, name| match cluster.node(1).commit(create(name)).await.unwrap() {
        Reply::Entry { attr, .. } => attr.ctime,
        other => panic!("{other:?}"),
    };
    let mut cluster = Cluster::founded(1).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    // The cluster time would not follow a larger jump at once.
    cluster.clock.machine.set_ahead(3_000);
    let ahead = created(&cluster, "ahead").await;
    cluster.disks[&1].restarted(Power::default(), Some(&SeededRng::new(1, "power cut")));
    cluster.kill_all().await;
    cluster.clock.machine.set_ahead(0);
    assert!(ahead > cluster.clock.wall());

    cluster.open(1).await.member.open_session().await.unwrap();
    tokio::time::sleep(Duration::from_secs(10)).await;
    let passed = created(&cluster, "later").await.0 - ahead.0;
    assert!(passed > 1_000_000_000, "only {passed} ns have passed");
}
