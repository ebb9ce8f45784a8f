//! Voters that start from an old copy of their files. The time is simulated.

#![expect(clippy::unwrap_used, reason = "a test may fail")]

use super::harness::{Cluster, DIR, create, lookup};
use hfcache_base::NodeId;
use hfcache_base::seam::{Meta, ServiceId};
use hfcache_raft::consensus::{STATE_FILES, Survivor};
use std::path::Path;
use std::time::Duration;
use tokio::time::{sleep, timeout};

type Copy = [Vec<u8>; 2];

/// Copies the files of running nodes, like the snapshot of a virtual machine. Then the cluster goes on for a
/// while.
async fn copy<const N: usize>(cluster: &mut Cluster, nodes: [u64; N]) -> [Copy; N] {
    sleep(Duration::from_secs(2)).await;
    let copies = nodes.map(|n| STATE_FILES.map(|name| cluster.read(n, name)));
    cluster.node(1).commit(create("after the copy")).await.unwrap();
    sleep(Duration::from_secs(3)).await;
    assert_eq!(cluster.leader(), Some(NodeId(1)));
    copies
}

async fn roll_back(cluster: &mut Cluster, n: u64, copy: &Copy) {
    cluster.kill(NodeId(n)).await;
    cluster.disks.remove(&n);
    STATE_FILES.iter().zip(copy).for_each(|(name, bytes)| cluster.write(n, name, bytes));
}

async fn open_session(cluster: &Cluster, n: u64) {
    timeout(Duration::from_secs(20), cluster.node(n).member.open_session()).await.unwrap().unwrap();
}

fn failure(cluster: &Cluster, n: u64) -> String {
    cluster.node(n).member.failure().borrow().as_ref().map(ToString::to_string).unwrap_or_default()
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_has_forgotten_a_write_elects_nobody_who_lacks_it() {
    let mut cluster = Cluster::founded(3).await;
    let [old] = copy(&mut cluster, [2]).await;
    let term = cluster.node(3).status().term;
    cluster.kill(NodeId(3)).await;
    cluster.node(1).commit(create("acknowledged")).await.unwrap();
    cluster.kill(NodeId(1)).await;
    roll_back(&mut cluster, 2, &old).await;
    // Node 3 has to remember it across a restart.
    for n in [2, 3] {
        cluster.open(n).await;
    }
    sleep(Duration::from_secs(30)).await;
    assert_eq!(cluster.node(3).status().term, term, "there was an election");

    cluster.open(1).await;
    for n in 1..=3 {
        open_session(&cluster, n).await;
        lookup(cluster.node(n), "acknowledged").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_voter_with_an_old_copy_catches_up_and_votes_again() {
    for nodes in [3, 5] {
        let mut cluster = Cluster::founded(nodes).await;
        let [old] = copy(&mut cluster, [2]).await;
        if nodes == 5 {
            cluster.kill(NodeId(5)).await;
        }
        roll_back(&mut cluster, 2, &old).await;
        cluster.open(2).await;
        open_session(&cluster, 2).await;
        lookup(cluster.node(2), "after the copy").await.unwrap();
        sleep(Duration::from_secs(3)).await;
        // No majority is left without it, and a restart does not bring the doubt back.
        cluster.kill(NodeId(1)).await;
        cluster.kill(NodeId(2)).await;
        cluster.open(2).await;
        open_session(&cluster, 2).await;
        cluster.node(2).commit(create("in the end")).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_vote_catches_up_from_an_old_copy() {
    let mut cluster = Cluster::founded(2).await;
    let [old] = copy(&mut cluster, [2]).await;
    roll_back(&mut cluster, 2, &old).await;
    cluster.open(2).await;
    open_session(&cluster, 2).await;
    lookup(cluster.node(2), "after the copy").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_only_voter_stops_until_the_loss_is_accepted() {
    let mut cluster = Cluster::founded(2).await;
    let [old] = copy(&mut cluster, [1]).await;
    roll_back(&mut cluster, 1, &old).await;
    cluster.open(1).await;
    sleep(Duration::from_secs(20)).await;
    assert!(failure(&cluster, 1).contains("hfcache recover"), "{}", failure(&cluster, 1));
    cluster.node(2).read_stale().lookup(hfcache_base::InodeId::ROOT, b"after the copy").unwrap();

    // It remembers that without the other node.
    cluster.kill_all().await;
    cluster.open(1).await;
    sleep(Duration::from_secs(20)).await;
    assert!(failure(&cluster, 1).contains("old copy"), "{}", failure(&cluster, 1));
    cluster.kill_all().await;
    Survivor::open(cluster.disk(1), Path::new(DIR)).unwrap().recover(NodeId(1)).await.unwrap();
    cluster.restart_disk(1);
    cluster.open(1).await;
    open_session(&cluster, 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_majority_with_old_copies_stops() {
    let mut cluster = Cluster::founded(3).await;
    let [second, third] = copy(&mut cluster, [2, 3]).await;
    roll_back(&mut cluster, 2, &second).await;
    roll_back(&mut cluster, 3, &third).await;
    for n in [2, 3] {
        cluster.open(n).await;
    }
    sleep(Duration::from_secs(20)).await;
    for n in [2, 3] {
        assert!(failure(&cluster, n).contains("hfcache recover"), "{}", failure(&cluster, n));
    }
    assert_eq!(failure(&cluster, 1), "");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_cannot_ask_the_leader_still_gets_its_entries() {
    let mut cluster = Cluster::founded(2).await;
    cluster.kill(NodeId(2)).await;
    cluster.node(1).commit(create("new address")).await.unwrap();
    cluster.wires.script.hold(ServiceId::Raft, NodeId(1));
    let back = cluster.open(2).await;
    sleep(Duration::from_secs(20)).await;
    lookup(&back, "new address").await.unwrap();
}
