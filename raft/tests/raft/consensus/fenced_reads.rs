//! Reads fail once a node cannot vouch for them: its session has ended, or its disk has failed. The time is
//! simulated.

#![expect(clippy::unwrap_used, reason = "a test may fail")]

use super::harness::{Cluster, create, lookup};
use super::light::add_light_member;
use futures::future::join_all;
use hfcache_base::limits::{MIB, READ_LEASE, SESSION_LEASE};
use hfcache_base::seam::{Meta, MetaView};
use hfcache_base::{InodeId, Kind, NodeId, Result};
use hfcache_raft::consensus::LogRetention;
use std::time::Duration;
use tokio::time::sleep;

const LEADER: NodeId = NodeId(1);
const DEADLINE: Duration = Duration::from_secs(120);
const FENCED: [Result<(), Kind>; 3] = [Err(Kind::Fenced); 3];
/// What [`reads`] gives on a healthy node.
const ANSWERED: [Result<(), Kind>; 3] = [Ok(()), Err(Kind::NotFound), Err(Kind::NotSupported)];

/// Reads a value, a missing name and another error, all at once.
async fn reads(meta: &dyn Meta) -> Vec<Result<(), Kind>> {
    let reads: [fn(&dyn MetaView) -> Result<()>; 3] = [
        |view| view.lookup(InodeId::ROOT, b"file").map(drop),
        |view| view.lookup(InodeId::ROOT, b"missing").map(drop),
        |view| view.lookup(InodeId::ROOT, b"file").and(Err(Kind::NotSupported.into())),
    ];
    let results = join_all(reads.map(|read| meta.read(DEADLINE, read))).await;
    results.into_iter().map(|result| result.map_err(|e| e.kind())).collect()
}

/// One voter and one learner, with a short log.
async fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.log_keep = LogRetention { entries: 50, bytes: MIB };
    cluster.found(2).await;
    cluster.node(1).commit(create("file")).await.unwrap();
    cluster.wait_leased().await;
    cluster
}

/// Waits until the leader has closed a session, makes some changes, and repairs the network.
async fn heal_too_late(cluster: &Cluster, node: NodeId, changes: usize) {
    let leader = cluster.node(1);
    let is_closed = || leader.read_stale().sessions().unwrap().iter().all(|session| session.node != node);
    cluster.wait("the end of the session", is_closed).await;
    for n in 0..changes {
        leader.commit(create(&format!("later{n}"))).await.unwrap();
    }
    cluster.wires.heal();
}

/// After many changes, the node gets a snapshot, and so never applies the end of its session.
#[tokio::test(start_paused = true)]
async fn a_read_of_a_replica_fails_if_it_outlasts_the_session() {
    for changes in [0, 300] {
        let cluster = cluster().await;
        cluster.wires.isolate(NodeId(2), [LEADER]);
        sleep(2 * READ_LEASE).await;
        let (results, ()) =
            tokio::join!(reads(&**cluster.node(2)), heal_too_late(&cluster, NodeId(2), changes));
        assert_eq!(results, FENCED, "after {changes} changes");
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_of_a_light_member_fails_if_it_outlasts_the_session() {
    let cluster = cluster().await;
    let (id, light) = add_light_member(&cluster).await;
    // The reads begin with a lease, and wait for names that are not cached.
    light.read_point(DEADLINE).await.unwrap();
    cluster.wires.isolate(id, [LEADER, NodeId(2)]);
    let (results, ()) = tokio::join!(reads(&*light), heal_too_late(&cluster, id, 0));
    assert_eq!(results, FENCED);
}

/// Without a majority, nobody can end a session.
#[tokio::test(start_paused = true)]
async fn a_read_succeeds_after_an_outage_that_the_session_survives() {
    let cluster = Cluster::founded(3).await;
    cluster.node(1).commit(create("file")).await.unwrap();
    cluster.wires.isolate(LEADER, [NodeId(2), NodeId(3)]);
    cluster.wires.isolate(NodeId(2), [NodeId(3)]);
    sleep(3 * READ_LEASE).await;
    let heal = async {
        sleep(2 * SESSION_LEASE).await;
        assert_eq!(cluster.node(2).status().session, None, "the node cannot know yet");
        cluster.wires.heal();
    };
    assert_eq!(tokio::join!(reads(&**cluster.node(2)), heal).0, ANSWERED);
}

/// The database may give up changes that it has already shown.
#[tokio::test(start_paused = true)]
async fn nothing_is_read_from_a_state_that_could_not_be_written() {
    let cluster = Cluster::founded(1).await;
    let node = cluster.node(1);
    node.commit(create("file")).await.unwrap();
    lookup(node, "file").await.unwrap();
    cluster.disks[&1].set_failing(true);
    cluster.wait("the state to be withheld", || node.read_stale().settles_at() == Some(u64::MAX)).await;
    assert_ne!(lookup(node, "file").await.unwrap_err().kind(), Kind::NotFound);
}
