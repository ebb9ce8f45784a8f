//! While a change has not reached one node, no other node may return it: readers there wait until all nodes
//! show it.

#![expect(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

use super::harness::{Cluster, create, lookup};
use hfcache_base::meta::{Lock, LockKind};
use hfcache_base::seam::{Meta, ServiceId};
use hfcache_base::{InodeId, NodeId};
use hfcache_raft::consensus::Consensus;
use std::sync::Arc;

/// On a slow machine a lease may expire too early for the nodes to differ. Then try again.
const ATTEMPTS: usize = 40;

/// A cluster of three: the leader, a fast node, and one that is about to be slow.
async fn three() -> (Cluster, [Arc<Consensus>; 3], NodeId) {
    let cluster = Cluster::founded(3).await;
    cluster.wait_leased().await;
    let leader = cluster.leader().unwrap();
    let mut others = cluster.nodes.keys().copied().filter(|id| *id != leader);
    let quick = others.next().unwrap();
    let slow = others.next().unwrap();
    let nodes = [leader, quick, slow].map(|id| cluster.nodes[&id].clone());
    (cluster, nodes, slow)
}

fn shows(node: &Consensus, name: &str) -> bool {
    node.read_stale().lookup(InodeId::ROOT, name.as_bytes()).is_ok()
}

#[tokio::test(start_paused = true)]
async fn a_change_is_told_by_no_node_before_all_show_it() {
    let (cluster, [leader, quick, slow], slow_id) = three().await;
    leader.commit(create("old")).await.unwrap();
    lookup(&quick, "old").await.unwrap();
    let mut apart = 0;
    for n in 0..ATTEMPTS {
        cluster.wait_leased().await;
        let name = format!("new{n}");
        cluster.wires.script.hold(ServiceId::Raft, slow_id);
        let writer = tokio::spawn({
            let leader = leader.clone();
            let name = name.clone();
            async move { leader.commit(create(&name)).await }
        });
        cluster.wait("the quick node", || shows(&quick, &name)).await;
        // The slow node holds a lease and shows the old state, so nobody may return the new one.
        let is_apart =
            slow.read_local().is_some_and(|(view, _)| view.lookup(InodeId::ROOT, name.as_bytes()).is_err());
        if is_apart {
            apart += 1;
            // Results that did not change can be returned immediately.
            let unchanged = {
                let view = quick.read_stale();
                view.lookup(InodeId::ROOT, b"old").unwrap();
                view.settles_at()
            };
            assert_eq!(unchanged, None);
        }
        let told = [lookup(&quick, &name).await, lookup(&leader, &name).await];
        if let Some((view, _)) = slow.read_local() {
            view.lookup(InodeId::ROOT, name.as_bytes()).expect("it was returned before this node showed it");
        }
        cluster.wires.script.let_go();
        assert!(told.iter().all(Result::is_ok), "{told:?}");
        writer.await.unwrap().unwrap();
        lookup(&slow, &name).await.unwrap();
        if apart > 2 {
            return;
        }
    }
    panic!("the nodes never differed");
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_was_let_go_is_told_by_no_node_before_all_show_it() {
    let (cluster, [leader, quick, slow], slow_id) = three().await;
    leader.commit(create("file")).await.unwrap();
    let ino = lookup(&leader, "file").await.unwrap();
    let lock = |owner: u64| Lock {
        kind: LockKind::Posix,
        owner,
        exclusive: true,
        start: owner * 10,
        end: owner * 10 + 9,
        pid: 1,
    };
    // Several nodes hold locks, so they are recorded in the state.
    quick.locks().lock(ino, lock(2), true).await.unwrap();
    slow.locks().lock(ino, lock(3), true).await.unwrap();
    let others = |node: &Arc<Consensus>| {
        let node = node.clone();
        async move { node.locks().lock_test(ino, Lock { owner: 9, ..lock(1) }).await.unwrap().is_some() }
    };
    let mut apart = 0;
    for _ in 0..ATTEMPTS {
        leader.locks().lock(ino, lock(1), true).await.unwrap();
        assert!(others(&quick).await && others(&slow).await);
        cluster.wait_leased().await;
        cluster.wires.script.hold(ServiceId::Raft, slow_id);
        let at = quick.applied_index();
        let unlock = tokio::spawn({
            let leader = leader.clone();
            async move { leader.locks().unlock(ino, lock(1)).await }
        });
        cluster.wait("the quick node", || quick.applied_index() > at).await;
        apart += usize::from(slow.read_local().is_some());
        let told = others(&quick).await;
        if !told && slow.read_local().is_some() {
            assert!(!others(&slow).await, "it was reported free before this node showed it");
        }
        cluster.wires.script.let_go();
        unlock.await.unwrap().unwrap();
        assert!(!others(&slow).await && !others(&quick).await);
        if apart > 2 {
            return;
        }
    }
    panic!("the nodes never differed");
}
