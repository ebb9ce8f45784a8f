//! Tells systemd how the node is, for `systemctl status`. Only uses what this node knows: asking all others,
//! as `hfcache status` does, would be too much for a line that is updated all the time.

use super::systemd;
use crate::data::members::FirstMembers;
use crate::health::quorum;
use crate::running::RunningNode;
use crate::units::{count, list};
use hfcache_base::meta::RaftStatus;
use hfcache_base::seam::{Health, Meta, Net};
use hfcache_base::{NodeId, NodeState};
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Whether this node can reach a majority of the voters.
pub fn reaches_majority(meta: &dyn Meta, net: &dyn Net, me: NodeId) -> bool {
    let RaftStatus { voters, replica_has_quorum, .. } = meta.status();
    let heard = voters.iter().filter(|v| **v == me || net.health(**v) == Health::Up).count();
    replica_has_quorum || heard > voters.len() / 2
}

/// Reports changes for as long as the node runs.
pub async fn report(node: Arc<RunningNode>) {
    let mut told = String::new();
    loop {
        let now = describe(&node);
        if now != told {
            systemd::notify(&format!("STATUS={now}"));
            told = now;
        }
        node.clock.tick(POLL_INTERVAL).await;
    }
}

fn describe(node: &RunningNode) -> String {
    let me = node.net.me();
    let map = node.meta.map();
    let raft = node.meta.status();
    if node.metadata.is_light() {
        return if raft.leased {
            format!("healthy: light member, mounted at {}", node.config.mount.point.display())
        } else {
            format!(
                "files cannot be opened: {}",
                quorum::no_serving_replica(&raft, &FirstMembers::addresses(&node.data))
            )
        };
    }
    let health = |id| if id == me { Health::Up } else { node.net.health(id) };
    if raft.leader.is_none() || !reaches_majority(node.meta.as_ref(), node.net.as_ref(), me) {
        return format!("no quorum, so files cannot be opened: {}", quorum::missing(&raft, &map, health));
    }
    let members = map.nodes.values();
    let silent = members.filter(|n| n.state != NodeState::Joined && health(n.id) != Health::Up);
    let silent: Vec<&str> = silent.map(|n| n.name.as_str()).collect();
    let missing = node.store.redundancy().missing;
    if !silent.is_empty() {
        format!("degraded: no response from {}", list(silent))
    } else if !node.store.unusable_disks().is_empty() {
        "degraded: this node cannot use all of its disks".into()
    } else if node.space.lock().shards_full && !node.exhausted_disks().is_empty() {
        "degraded: a disk of this node has no free inodes or quota".into()
    } else if node.space.lock().shards_full {
        "degraded: the disks of this node are full".into()
    } else if missing > 0 {
        format!("degraded: rebuilding {}", count(missing, "shard", "shards"))
    } else {
        let nodes = count(map.nodes.len() as u64, "node", "nodes");
        format!("healthy: {nodes}, mounted at {}", node.config.mount.point.display())
    }
}
