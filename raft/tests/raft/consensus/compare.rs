//! Nodes notice if their states differ.

use super::harness::{Cluster, DIR, create};
use hfcache_base::NodeId;
use hfcache_base::seam::Meta;
use hfcache_raft::consensus::Store;
use hfcache_raft::kv::Table;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Lets the time pass after which nodes compare their states.
async fn compare(cluster: &Cluster) {
    cluster.clock.skip(Duration::from_secs(10));
    tokio::time::sleep(Duration::from_millis(300)).await;
    cluster.wait_leased().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_state_has_changed_on_disk_is_noticed() {
    let mut cluster = Cluster::founded(3).await;
    cluster.wait_leased().await;
    let leader = cluster.leader().unwrap();
    let others: Vec<NodeId> = cluster.nodes.keys().copied().filter(|id| *id != leader).collect();
    compare(&cluster).await;
    cluster.nodes[&leader].commit(create("f")).await.unwrap();

    cluster.kill(others[0]).await;
    let store = Arc::new(Store::open(cluster.disk(others[0].0), Path::new(DIR)).unwrap());
    let change = store.write(|state| {
        state.put(Table::Xattr, b"12345678user.x", b"damage")?;
        Ok(((), Vec::new(), None))
    });
    change.await.unwrap();
    store.flush().await.unwrap();
    drop(store);
    cluster.open(others[0].0).await.member.open_session().await.unwrap();

    cluster.nodes[&leader].commit(create("g")).await.unwrap();
    compare(&cluster).await;
    let differs = |id: &NodeId| cluster.nodes[id].status().differs;
    cluster.wait("the difference", || differs(&others[0])).await;
    assert!(!differs(&others[1]) && !differs(&leader));
    // The leader has followed each change, and the checksum is still that of the whole state.
    for id in [leader, others[1]] {
        let kept = cluster.nodes[&id].newest_checksum().await.unwrap();
        assert_eq!(kept, Some(cluster.nodes[&id].digest().unwrap()), "{id}");
    }
}
