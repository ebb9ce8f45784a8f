//! Whether a node may be taken away for a moment; pure. That asks less than health: a full cache is no reason
//! to wait, and neither is checking new data, which never ends while jobs write.

use super::quorum;
use super::report::{NodeStatus, Status};
use crate::units::count;
use hfcache_base::NodeId;

/// A node that lacks more entries of the log may not know yet which shards it misses.
const LAG_MAX: u64 = 1_000;

/// Why the others cannot rely on this node.
pub fn shortfall(status: &Status, node: &NodeStatus) -> Option<String> {
    let name = &node.name;
    let Some(info) = &node.facts else { return Some(format!("{name} does not respond")) };
    if !info.mounted || info.session.is_none() || info.applied + LAG_MAX < status.applied {
        return Some(format!("{name} is catching up"));
    }
    let shards = node.shards()?;
    if shards.missing > 0 {
        return Some(format!("{name} lacks {}", count(shards.missing, "shard", "shards")));
    }
    (shards.epoch != status.epoch).then(|| format!("{name} is checking its data"))
}

/// Why the cluster cannot spare this node, or with `None`, any one node.
pub fn objection(status: &Status, spared: Option<NodeId>) -> Option<String> {
    let mut others = status.nodes.iter().filter(|node| node.counts() && Some(node.id) != spared);
    let weak = status.redundancy.below_parity.max(status.redundancy.fragile);
    others
        .find_map(|node| shortfall(status, node))
        .or_else(|| (!status.quorum).then(|| "there is no quorum".to_owned()))
        .or_else(|| quorum::few_voters(&status.nodes, false))
        .or_else(|| (weak > 0).then(|| format!("{} redundancy", count(weak, "chunk lacks", "chunks lack"))))
}
