//! Reports storage nodes that are much slower than the others. Reads do without them, so the cluster stays healthy.

use super::report::NodeStatus;
use crate::units::list;

/// `readers` are the nodes whose experience counts.
pub fn notes(nodes: &[NodeStatus], readers: &[NodeStatus]) -> Vec<String> {
    let describe = |slow: &NodeStatus| {
        let has_found = |reader: &&NodeStatus| {
            reader.facts.as_ref().is_some_and(|info| info.slow_holders.contains(&slow.id))
        };
        let names = Vec::from_iter(readers.iter().filter(has_found).map(|reader| &reader.name));
        (!names.is_empty()).then(|| {
            format!("{} is slow: reads on {} take much longer from it than from other nodes. Check its link and its disks", slow.name, list(names))
        })
    };
    nodes.iter().filter(|node| node.facts.is_some()).filter_map(describe).collect()
}
