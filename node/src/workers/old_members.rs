//! Removes the old memberships of this machine. If a machine loses its disk, or has none, it joins as a new
//! node, and the old one cannot return.

use super::{Next, Worker};
use crate::admin::QUORUM_TIMEOUT;
use crate::handlers::members::remove::{check_gone, remove};
use crate::units::count;
use hfcache_base::seam::{Meta, Net};
use hfcache_base::{ClusterMap, Error, Kind, Node, Result};
use hfcache_storage::losses;
use std::sync::Arc;
use std::time::Duration;

/// How often a node tries to remove its old membership.
const REPLACE_INTERVAL: Duration = Duration::from_secs(15);

pub struct RemoveOldMembers {
    pub meta: Arc<dyn Meta>,
    pub net: Arc<dyn Net>,
}

impl Worker for RemoveOldMembers {
    const NAME: &str = "old-memberships";

    fn retry_after(&self) -> Duration {
        REPLACE_INTERVAL
    }

    async fn step(&mut self) -> Result<Next> {
        let map = self.meta.map();
        let mut result = Ok(Next::Done);
        for node in map.nodes.get(&self.net.me()).map(|me| old_memberships(&map, me)).unwrap_or_default() {
            if let Err(e) = replace(self.meta.as_ref(), self.net.as_ref(), &node).await {
                result = Err(e.context("cannot remove the old membership of this machine yet"));
            }
        }
        result
    }
}

/// Finds older members with this node's name and address. They are gone, because only this node can use the
/// address.
fn old_memberships(map: &ClusterMap, me: &Node) -> Vec<Node> {
    let same = |n: &&Node| n.id < me.id && n.name == me.name && n.addr == me.addr;
    map.nodes.values().filter(same).cloned().collect()
}

async fn replace(meta: &dyn Meta, net: &dyn Net, node: &Node) -> Result<()> {
    meta.read_point(QUORUM_TIMEOUT).await?;
    check_gone(meta, net, node).await?;
    if node.storage {
        let losses = losses(net, &meta.map(), &|| meta.read_stale(), node.id, false, &[], &|_| ()).await?;
        if losses.lost_chunks > 0 {
            let files = count(losses.lost_files, "file", "files");
            let reason =
                format!("{files} would become unreadable; see `hfcache node remove {} --dry-run`", node.id);
            return Err(Error::new(Kind::NotPermitted, reason));
        }
    }
    remove(meta, node).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::NodeId;
    use hfcache_base::NodeState;

    #[test]
    fn only_an_older_member_with_the_same_name_and_address_is_replaced() {
        let mut map = ClusterMap::default();
        for (id, name, addr) in [(1, "a", 1), (2, "a", 2), (3, "b", 1), (4, "a", 1), (5, "a", 1)] {
            let node = Node {
                id: NodeId(id),
                key: [0; 32],
                name: name.into(),
                addr: format!("10.0.0.{addr}:7946").parse().unwrap(),
                domain: String::new(),
                storage: true,
                capacity: 1,
                state: NodeState::Active,
            };
            map.nodes.insert(node.id, node);
        }
        let old: Vec<NodeId> = old_memberships(&map, &map.nodes[&NodeId(4)]).iter().map(|n| n.id).collect();
        assert_eq!(old, [NodeId(1)]);
    }
}
