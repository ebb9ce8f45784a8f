//! Nodes that are away or empty on purpose.

use super::report::{NodeStatus, State};
use crate::running::member_names::argument;
use crate::units::count;
use hfcache_base::ClusterMap;

/// What to type for a node.
fn name(map: &ClusterMap, node: &NodeStatus) -> String {
    map.nodes.get(&node.id).map(|member| argument(map, member)).unwrap_or_default()
}

/// How far the draining of a node has come.
pub fn draining(map: &ClusterMap, node: &NodeStatus) -> Option<String> {
    let held = node.shards().map_or(0, |shards| shards.held);
    (held > 0).then(|| {
        let shards = count(held, "shard", "shards");
        format!(
            "{} is being drained: {shards} left. To stop that: hfcache node undrain {}",
            node.name,
            name(map, node)
        )
    })
}

pub fn note(map: &ClusterMap, node: &NodeStatus) -> Option<String> {
    if let Some(until) = &node.maintenance_until {
        let end = format!("To end that: hfcache node maintenance {} --end", name(map, node));
        return Some(format!("{} is in maintenance until {until}. {end}", node.name));
    }
    (node.state == State::Drained && node.is_fine()).then(|| {
        format!(
            "{} is drained and stores no data. To use it again: hfcache node undrain {}",
            node.name,
            name(map, node)
        )
    })
}
