//! Three and more nodes: any node can commit and read everything acknowledged elsewhere, and
//! nothing acknowledged is lost or applied twice.

#![expect(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

use super::continues::flock;
use super::harness::{Cluster, create, lookup};
use hfcache_base::limits::{RAFT_ELECTION_MIN, RAFT_HEARTBEAT, READ_LEASE, SESSION_LEASE};
use hfcache_base::meta::{Op, Reply, XattrMode};
use hfcache_base::seam::{Meta, MetaView, ServiceId, Unlocked};
use hfcache_base::{InodeId, Kind, NodeId};
use hfcache_raft::member::Failure;
use hfcache_sim::net::Wires;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

fn names(view: &dyn MetaView) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut after = 0;
    loop {
        let page = view.readdir(InodeId::ROOT, after, 500).unwrap();
        let Some(last) = page.last() else { return names };
        after = last.cookie;
        for entry in page {
            assert!(names.insert(String::from_utf8(entry.name).unwrap()), "a name twice");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn any_node_commits_and_all_see_it_at_once() {
    let cluster = Cluster::founded(3).await;
    cluster.wait_leased().await;
    for round in 0..30 {
        for (id, node) in &cluster.nodes {
            let name = format!("f{round}-{}", id.0);
            node.commit(create(&name)).await.unwrap();
            for other in cluster.nodes.values() {
                // Must be found immediately, without a retry.
                lookup(other, &name).await.unwrap();
            }
        }
    }
    let error = cluster.node(2).commit(create("f0-1")).await.unwrap_err();
    assert_eq!(error.kind(), Kind::Exists);
    assert_eq!(cluster.node(3).map().nodes.len(), 3);
    let ids: Vec<_> = futures::future::join_all((0..600).map(|_| cluster.node(2).chunk_id())).await;
    let ids: BTreeSet<_> = ids.into_iter().map(|id| id.unwrap()).collect();
    assert_eq!(ids.len(), 600, "a chunk id was handed out twice");
    cluster
        .wait("active nodes", || {
            cluster.node(1).map().nodes.values().all(|n| n.state == hfcache_base::NodeState::Active)
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn the_leader_may_die_in_the_middle_of_a_thousand_creates() {
    let mut cluster = Cluster::founded(3).await;
    let leader = cluster.leader().unwrap();
    let writers: Vec<_> = cluster.nodes.iter().filter(|(id, _)| **id != leader).collect();
    let done = Arc::new(AtomicU64::new(0));
    let mut tasks = Vec::new();
    for (w, (_, node)) in writers.into_iter().enumerate() {
        for lane in 0..10 {
            let node = node.clone();
            let done = done.clone();
            tasks.push(tokio::spawn(async move {
                let mut acknowledged = Vec::new();
                for n in 0..50 {
                    let name = format!("w{w}-{lane}-{n}");
                    // O_EXCL: a create that was applied twice would fail because the name exists.
                    match node.commit(create(&name)).await.unwrap() {
                        Reply::Entry { created: true, .. } => acknowledged.push(name),
                        other => panic!("{other:?}"),
                    }
                    done.fetch_add(1, Ordering::Relaxed);
                    // Otherwise all would be done before any time has passed.
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                acknowledged
            }));
        }
    }
    cluster.wait("half of the creates", || done.load(Ordering::Relaxed) >= 300).await;
    let killed = Instant::now();
    cluster.kill(leader).await;
    let before = done.load(Ordering::Relaxed);
    cluster.wait("creates to go on", || done.load(Ordering::Relaxed) > before + 40).await;
    assert!(killed.elapsed() < Duration::from_secs(3), "writes have stalled for {:?}", killed.elapsed());
    let mut acknowledged = BTreeSet::new();
    for task in tasks {
        acknowledged.extend(task.await.unwrap());
    }
    assert_eq!(acknowledged.len(), 1_000);
    for node in cluster.nodes.values() {
        node.read_point(Duration::from_secs(10)).await.unwrap();
        assert_eq!(names(&*node.read_stale()), acknowledged);
    }
}

#[tokio::test(start_paused = true)]
async fn everything_acknowledged_survives_a_restart_of_all() {
    let mut cluster = Cluster::founded(3).await;
    let mut expected = BTreeSet::new();
    for n in 0..60u64 {
        let name = format!("f{n}");
        cluster.node(1 + n % 3).commit(create(&name)).await.unwrap();
        expected.insert(name);
    }
    cluster.kill_all().await;
    for n in 1..=3 {
        let node = cluster.open(n).await;
        assert!(node.had_state());
    }
    for n in 1..=3 {
        cluster.node(n).member.open_session().await.unwrap();
    }
    for node in cluster.nodes.values() {
        node.read_point(Duration::from_secs(10)).await.unwrap();
        assert_eq!(names(&*node.read_stale()), expected);
    }
    cluster.node(2).commit(create("after")).await.unwrap();
    assert_eq!(
        cluster.node(1).initialize(super::harness::add_node(1)).await.unwrap_err().kind(),
        Kind::Exists
    );
}

#[tokio::test(start_paused = true)]
async fn a_node_that_comes_late_gets_a_snapshot_while_writes_go_on() {
    let mut cluster = Cluster::new();
    cluster.log_keep.entries = 10;
    cluster.found(1).await;
    for n in 0..300 {
        cluster.node(1).commit(create(&format!("f{n}"))).await.unwrap();
    }
    let before = cluster.wires.script.bodies.load(Ordering::Relaxed);
    let first = cluster.node(1).clone();
    let writer = tokio::spawn(async move {
        for n in 300..400 {
            first.commit(create(&format!("f{n}"))).await.unwrap();
        }
    });
    let late = cluster.join(2).await;
    writer.await.unwrap();
    late.read_point(Duration::from_secs(10)).await.unwrap();
    assert_eq!(names(&*late.read_stale()).len(), 400);
    assert!(cluster.wires.script.bodies.load(Ordering::Relaxed) > before, "no snapshot was sent");
    late.commit(create("by the late one")).await.unwrap();
    lookup(cluster.node(1), "by the late one").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn large_entries_do_not_make_the_log_grow_without_end() {
    let mut cluster = Cluster::new();
    cluster.log_keep.bytes = 256 << 10;
    cluster.found(1).await;
    let node = cluster.node(1).clone();
    let Reply::Entry { attr, .. } = node.commit(create("f")).await.unwrap() else { panic!("no file") };
    for n in 0..100u8 {
        let name = b"user.large".to_vec();
        let value = vec![n; 60 << 10];
        let mode = XattrMode::Any;
        node.commit(Op::SetXattr { ino: attr.ino, name, value, mode, kill_sgid: false }).await.unwrap();
        // The log is trimmed in the background, at most twenty times a second.
        cluster.wait("the log is trimmed", || node.log_bytes() <= 2 * cluster.log_keep.bytes).await;
    }
    let len = cluster.read(1, "log.redb").len();
    assert!(len < 3 << 20, "6 MB of entries made a log of {len} bytes");
}

#[tokio::test(start_paused = true)]
async fn a_write_waits_for_a_silent_lease_holder_and_no_longer() {
    let cluster = Cluster::founded(3).await;
    cluster.wait_leased().await;
    let leader = cluster.leader().unwrap();
    let silent = cluster.nodes.keys().copied().find(|id| *id != leader).unwrap();
    let holder = cluster.nodes[&silent].clone();
    // It has a lease when it is cut off, and may read until that expires.
    let (_, until) = loop {
        if let Some(leased) = holder.read_local() {
            break leased;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    };
    cluster.wires.isolate(silent, cluster.nodes.keys().copied());
    cluster.nodes[&leader].commit(create("new")).await.unwrap();
    // Lease holders must see the new file. This one cannot, so it must not read any more.
    if let Some((view, _)) = holder.read_local() {
        view.lookup(InodeId::ROOT, b"new").unwrap();
    }
    let now = hfcache_base::seam::Clock::now(&*cluster.clock);
    assert!(now >= until, "acknowledged {:?} before the holder's lease expired", until.since(now));
    // From now on nobody waits for it.
    let start = Instant::now();
    for n in 0..20 {
        cluster.nodes[&leader].commit(create(&format!("more{n}"))).await.unwrap();
    }
    assert!(start.elapsed() < READ_LEASE, "20 writes took {:?}", start.elapsed());
    let error = holder.read_point(READ_LEASE).await.unwrap_err();
    assert_eq!(error.kind(), Kind::Unavailable);
    cluster.wires.heal();
    lookup(&holder, "more19").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_cut_off_fences_itself_before_its_session_ends() {
    let cluster = Cluster::founded(3).await;
    cluster.wait_leased().await;
    let leader = cluster.leader().unwrap();
    let cut = cluster.nodes.keys().copied().find(|id| *id != leader).unwrap();
    let node = cluster.nodes[&cut].clone();
    let session = node.status().session.unwrap();
    // This node alone decides about the lock.
    let Reply::Entry { attr, .. } = node.commit(create("locked")).await.unwrap() else { panic!() };
    let lock = flock(1);
    node.locks().lock(attr.ino, lock, false).await.unwrap();
    node.locks().unlock(attr.ino, lock).await.unwrap();
    cluster
        .wait("a local lock", || node.locks().lock_local(attr.ino, lock).is_some_and(|done| done.is_ok()))
        .await;
    assert_eq!(node.locks().unlock_local(attr.ino, lock), Unlocked::Here);
    cluster.wires.isolate(cut, cluster.nodes.keys().copied());
    let start = Instant::now();
    tokio::time::sleep(READ_LEASE).await;
    assert!(node.locks().lock_local(attr.ino, lock).is_none(), "it would soon be lost");
    let alive = |id| cluster.nodes[&leader].read_stale().sessions().unwrap().iter().any(|s| s.id == id);
    loop {
        let fenced = node.status().session.is_none();
        if !alive(session) {
            assert!(fenced, "the session ended before its node was fenced");
            break;
        }
        assert!(start.elapsed() < SESSION_LEASE + Duration::from_secs(1), "the session lasts too long");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(start.elapsed() >= SESSION_LEASE - Duration::from_millis(500));
    assert_eq!(node.commit(create("never")).await.unwrap_err().kind(), Kind::Fenced);
    assert!(node.read_local().is_none());
    cluster.wires.heal();
    let mut failure = node.member.failure();
    let reason = failure.wait_for(Option::is_some).await.unwrap().clone();
    assert_eq!(reason, Some(Failure::SessionLost));
    assert_eq!(node.commit(create("never")).await.unwrap_err().kind(), Kind::Fenced);
    // The other nodes are not affected.
    cluster.nodes[&leader].commit(create("still")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn voters_grow_and_a_removed_one_is_replaced() {
    let mut cluster = Cluster::founded(3).await;
    cluster.join(4).await;
    let first = cluster.node(1).clone();
    cluster.wait("a learner", || first.status().learners == [NodeId(4)]).await;
    let leader = cluster.leader().unwrap();
    // Remove the leader itself, the hardest case.
    let gone = leader;
    let first = cluster.nodes.iter().find(|(id, _)| **id != gone && **id != NodeId(4)).unwrap().1.clone();
    first.commit(Op::RemoveNode(gone)).await.unwrap();
    cluster
        .wait("the replacement", || {
            let status = first.status();
            status.voters.len() == 3 && status.voters.contains(&NodeId(4)) && !status.voters.contains(&gone)
        })
        .await;
    cluster.wait("the removed one to be out", || first.status().learners.is_empty()).await;
    cluster.nodes[&NodeId(4)].commit(create("by the new voter")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_vote_only_hears_of_changes() {
    let mut cluster = Cluster::founded(3).await;
    let quiet = cluster.join(4).await;
    let first = cluster.node(1).clone();
    cluster.wait("a learner", || first.status().learners == [NodeId(4)]).await;
    let heard = |wires: &Wires, node| wires.script.calls(ServiceId::Raft, NodeId(node));
    let mut is_silent = false;
    for _ in 0..10 {
        let before = heard(&cluster.wires, 4);
        tokio::time::sleep(RAFT_HEARTBEAT * 5).await;
        is_silent = heard(&cluster.wires, 4) == before;
        if is_silent {
            break;
        }
    }
    assert!(is_silent, "it gets heartbeats");
    let leader = cluster.leader().unwrap();
    let voter = if leader == NodeId(2) { 3 } else { 2 };
    assert!(heard(&cluster.wires, voter) > 5, "voters need heartbeats");

    first.commit(create("a")).await.unwrap();
    cluster.wait("the change", || quiet.read_stale().lookup(InodeId::ROOT, b"a").is_ok()).await;
    // It hears of the next leader, too.
    cluster.nodes.remove(&leader).unwrap().shutdown(false).await.unwrap();
    quiet.commit(create("b")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_orderly_end_of_the_leader_is_hardly_noticed() {
    let mut cluster = Cluster::founded(3).await;
    cluster.wait_leased().await;
    let leader = cluster.leader().unwrap();
    let other = cluster.nodes.iter().find(|(id, _)| **id != leader).unwrap().1.clone();
    let node = cluster.nodes.remove(&leader).unwrap();
    node.shutdown(false).await.unwrap();
    let start = Instant::now();
    other.commit(create("after")).await.unwrap();
    assert!(start.elapsed() < RAFT_ELECTION_MIN, "the first write took {:?}", start.elapsed());
    let sessions = other.read_stale().sessions().unwrap();
    assert!(sessions.iter().all(|s| s.node != leader), "its session still exists");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures"]
async fn speed() {
    let cluster = Cluster::founded(3).await;
    cluster.wait_leased().await;
    let leader = cluster.leader().unwrap();
    let follower = cluster.nodes.iter().find(|(id, _)| **id != leader).unwrap().1.clone();
    for (who, node) in [("leader", cluster.nodes[&leader].clone()), ("follower", follower.clone())] {
        let mut times = Vec::new();
        for n in 0..500 {
            let start = Instant::now();
            node.commit(create(&format!("{who}{n}"))).await.unwrap();
            times.push(start.elapsed());
        }
        times.sort();
        println!("one proposer on {who}: p50 {:?}, p99 {:?}", times[250], times[495]);
    }
    for lanes in [16u64, 256] {
        let start = Instant::now();
        let tasks: Vec<_> = (0..lanes)
            .map(|lane| {
                let node = follower.clone();
                tokio::spawn(async move {
                    for n in 0..(20_000 / lanes) {
                        node.commit(create(&format!("l{lanes}-{lane}-{n}"))).await.unwrap();
                    }
                })
            })
            .collect();
        for task in tasks {
            task.await.unwrap();
        }
        println!("{lanes} proposers on follower: {:.0}/s", 20_000.0 / start.elapsed().as_secs_f64());
    }
    let start = Instant::now();
    for _ in 0..200_000 {
        follower.read_local().unwrap().0.lookup(InodeId::ROOT, b"leader7").unwrap();
    }
    println!("leased look-ups on one thread: {:.0}/s", 200_000.0 / start.elapsed().as_secs_f64());
}
