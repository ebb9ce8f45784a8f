//! A node that lost its majority for good continues alone, with everything it knew.

#![expect(clippy::unwrap_used, reason = "a test may fail")]

use super::harness::{Cluster, DIR, create, lookup};
use hfcache_base::meta::{Op, Reply};
use hfcache_base::seam::{Meta, MetaView};
use hfcache_base::{Allowed, ChunkId, InodeId, Kind, NodeId, Rights};
use hfcache_raft::consensus::Survivor;
use std::path::Path;

/// Recovers and starts a node that was killed.
async fn recover(cluster: &mut Cluster, n: u64) {
    let survivor = Survivor::open(cluster.disk(n), Path::new(DIR)).unwrap();
    assert!(!survivor.voters().unwrap().is_empty() && survivor.last() > 0);
    survivor.recover(NodeId(n)).await.unwrap();
    // The command is a process of its own.
    cluster.restart_disk(n);
    let node = cluster.open(n).await;
    node.member.open_session().await.unwrap();
    assert_eq!(node.status().voters, [NodeId(n)]);
}

async fn next_chunk(cluster: &Cluster, n: u64) -> u64 {
    match cluster.node(n).commit(Op::AllocateChunks { count: 1 }).await.unwrap() {
        Reply::Chunks { first, .. } => first.0,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_survivor_goes_on_alone_and_others_join_it() {
    // One of three voters, and the learner in a cluster of two.
    for (nodes, survivor) in [(3, 2), (2, 2)] {
        let mut cluster = Cluster::founded(nodes).await;
        for i in 0..20 {
            cluster.node(1 + i % nodes).commit(create(&format!("f{i}"))).await.unwrap();
        }
        let chunk = next_chunk(&cluster, 1).await;
        let rights = Rights { allowed: Allowed::Store, users: None };
        cluster.node(1).commit(Op::SetRights { node: NodeId(survivor), rights }).await.unwrap();
        cluster.wait("what it may do", || !cluster.node(survivor).map().trusts(NodeId(survivor))).await;
        cluster.kill_all().await;
        recover(&mut cluster, survivor).await;
        assert!(cluster.node(survivor).map().trusts(NodeId(survivor)), "nobody else is left");
        for i in 0..20 {
            lookup(cluster.node(survivor), &format!("f{i}")).await.unwrap();
        }
        assert_eq!(lookup(cluster.node(survivor), "other").await.unwrap_err().kind(), Kind::NotFound);
        cluster.node(survivor).commit(create("after")).await.unwrap();
        // Ids that other nodes may have allocated since are skipped.
        let new = next_chunk(&cluster, survivor).await;
        assert!(new > chunk + 1_000_000);
        let has_allocated = |id| cluster.node(survivor).read_stale().has_allocated(ChunkId(id)).unwrap();
        assert_eq!([chunk + 1, new, new + 1].map(has_allocated), [false, true, false]);

        // A member that lost its copy of the namespace gets this one.
        cluster.disks.remove(&1);
        let again = cluster.open(1).await;
        again.member.open_session().await.unwrap();
        lookup(&again, "after").await.unwrap();
        lookup(&again, "f7").await.unwrap();
        // Everything survives a restart.
        cluster.kill_all().await;
        let node = cluster.open(survivor).await;
        node.member.open_session().await.unwrap();
        lookup(&node, "after").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn entries_that_were_only_in_the_log_are_kept() {
    let mut cluster = Cluster::founded(3).await;
    cluster.node(2).commit(create("before")).await.unwrap();
    // Like after a crash, the state is older than the log.
    cluster.kill(NodeId(3)).await;
    let old = cluster.read(3, "state.redb");
    cluster.open(3).await.member.open_session().await.unwrap();
    for i in 0..300 {
        cluster.node(1).commit(create(&format!("late{i}"))).await.unwrap();
    }
    let last = cluster.node(1).applied_index();
    cluster.wait("node 3 has all", || cluster.node(3).applied_index() >= last).await;
    cluster.kill_all().await;
    cluster.write(3, "state.redb", &old);
    // The administrator decides by what is shown before the recovery.
    let shown = Survivor::open(cluster.disk(3), Path::new(DIR)).unwrap();
    assert!(shown.view().lookup(InodeId::ROOT, b"late299").is_ok());
    drop(shown);
    cluster.restart_disk(3);
    recover(&mut cluster, 3).await;
    for name in ["before", "late0", "late299"] {
        lookup(cluster.node(3), name).await.unwrap();
    }
}
