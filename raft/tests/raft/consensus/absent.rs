//! Members that are switched off, and their return. The time is simulated.

#![expect(clippy::unwrap_used, reason = "a test may fail")]

use super::harness::{Cluster, DIR, add_node, create, lookup};
use hfcache_base::NodeId;
use hfcache_base::limits::MIB;
use hfcache_base::meta::{Op, Reply, XattrMode};
use hfcache_base::seam::{Meta, ServiceId};
use hfcache_sim::net::Fault;
use std::path::Path;
use std::time::Duration;
use tokio::time::{sleep, timeout};

#[tokio::test(start_paused = true)]
async fn a_member_that_is_off_is_rarely_called_and_catches_up_at_its_return() {
    // It needs a snapshot, or only entries.
    for keep in [10, 10_000] {
        let mut cluster = Cluster::new();
        cluster.log_keep.entries = keep;
        cluster.found(2).await;
        cluster.kill(NodeId(2)).await;
        for n in 0..100 {
            cluster.node(1).commit(create(&format!("f{n}"))).await.unwrap();
        }
        sleep(Duration::from_secs(20)).await;
        cluster.wires.script.take_calls(ServiceId::Raft);
        sleep(Duration::from_secs(60)).await;
        let calls = cluster.wires.script.take_calls(ServiceId::Raft);
        assert!(calls <= 7, "{calls} calls in a minute with a log of {keep} entries");

        let back = cluster.open(2).await;
        timeout(Duration::from_secs(3), back.member.open_session()).await.unwrap().unwrap();
        lookup(&back, "f99").await.unwrap();
    }
}

/// The lengths of a node's snapshot files.
fn snapshot_files(cluster: &mut Cluster, n: u64) -> Vec<u64> {
    let disk = cluster.disk(n);
    let files = disk.list(&Path::new(DIR).join("snapshots")).unwrap();
    files.iter().map(|file| disk.open(file, false).unwrap().len().unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn two_snapshots_are_sent_at_a_time_and_take_no_space_on_the_leader() {
    let mut cluster = Cluster::new();
    cluster.log_keep.entries = 10;
    cluster.found(1).await;
    let leader = cluster.node(1).clone();
    for n in 0..60 {
        let Reply::Entry { attr, .. } = leader.commit(create(&format!("f{n}"))).await.unwrap() else {
            panic!()
        };
        let name = b"user.large".to_vec();
        let value = vec![n; 60 << 10];
        let mode = XattrMode::Any;
        leader.commit(Op::SetXattr { ino: attr.ino, name, value, mode, kill_sgid: false }).await.unwrap();
    }
    sleep(Duration::from_secs(2)).await;
    for n in 2..=6 {
        leader.commit_for_cluster(add_node(n)).await.unwrap();
        cluster.wires.script.inject(n, Fault::Slow(Duration::from_millis(100)));
        cluster.open(n).await;
    }
    let last = leader.applied_index();
    let mut most = 0;
    for _ in 0..1_000 {
        let arriving = (2..=6).flat_map(|n| snapshot_files(&mut cluster, n)).filter(|len| *len < 3 * MIB);
        most = most.max(arriving.count());
        assert_eq!(snapshot_files(&mut cluster, 1), [0u64; 0]);
        sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(most, 2);
    assert!(cluster.nodes.values().all(|node| node.applied_index() >= last));
}
