//! Nodes that are not trusted with everything, and try it anyway.

#![expect(clippy::unwrap_used, reason = "a failure ends the test")]

use super::harness::{Cluster, create, lookup};
use hfcache_base::limits::CALL_TIMEOUT;
use hfcache_base::meta::{Command, Op};
use hfcache_base::seam::{Call, Meta, Net, ServiceId};
use hfcache_base::{Allowed, Kind, NodeId, Result, Rights, SessionId, wire};
use hfcache_raft::consensus::{Batch, MetaCall, Proposed};

/// Four nodes, the last of which may only store data.
async fn with_a_limited_node() -> Cluster {
    let cluster = Cluster::founded(4).await;
    let node = cluster.node(1);
    cluster.wait("the cluster version", || node.map().version() == wire::VERSION).await;
    let rights = Rights { allowed: Allowed::Store, users: None };
    node.commit(Op::SetRights { node: NodeId(4), rights }).await.unwrap();
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_not_trusted_any_more_does_not_vote() {
    let cluster = Cluster::founded(4).await;
    let status = || cluster.node(1).status();
    cluster.wait("the cluster version", || cluster.node(1).map().version() == wire::VERSION).await;
    let voter = *status().voters.iter().find(|voter| **voter != NodeId(1)).unwrap();
    let rights = Rights { allowed: Allowed::Store, users: None };
    cluster.node(1).commit(Op::SetRights { node: voter, rights }).await.unwrap();
    let is_replaced = || status().voters.len() == 3 && !status().voters.contains(&voter);
    cluster.wait("another voter", is_replaced).await;
    // It still takes part in everything else.
    cluster.node(voter.0).commit(create("f")).await.unwrap();
    lookup(cluster.node(1), "f").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_node_cannot_use_the_session_of_another_or_speak_for_the_cluster() {
    let cluster = with_a_limited_node().await;
    let leader = cluster.leader().unwrap();
    let net = cluster.wires.tap(NodeId(4));
    let propose = async |session, op| -> Result<Proposed> {
        let command = Command { session, sequence: 1 << 40, acknowledged: 0, op };
        let call = MetaCall::Propose(Batch::new(vec![command]));
        let call = Call::new(ServiceId::Meta, wire::encode(&call));
        wire::decode(&net.call(leader, call, CALL_TIMEOUT).await?.head)
    };
    let own = cluster.node(4).status().session.unwrap();
    let other = cluster.node(1).status().session.unwrap();
    let refused = async |session, op| propose(session, op).await.unwrap_err().kind();
    assert_eq!(refused(other, create("forged")).await, Kind::Unauthorized);
    assert_eq!(refused(SessionId(0), Op::CloseSessions(vec![other])).await, Kind::Unauthorized);
    assert_eq!(refused(SessionId(0), Op::RemoveNode(NodeId(1))).await, Kind::Unauthorized);
    let open = Op::OpenSession { node: NodeId(1), nonce: 7 };
    assert_eq!(refused(SessionId(0), open).await, Kind::Unauthorized);
    // A session that does not exist yet.
    let replies = propose(SessionId(1 << 30), create("early")).await.unwrap().replies;
    assert_eq!(replies.0, [Err(Kind::Fenced)]);
    assert!(propose(own, create("honest")).await.unwrap().replies.0[0].is_ok());
    for name in ["forged", "early"] {
        assert_eq!(lookup(cluster.node(1), name).await.unwrap_err().kind(), Kind::NotFound);
    }
}
