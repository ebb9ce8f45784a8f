//! Nodes whose copy of the metadata differs from that of the others.

use super::report::NodeStatus;
use hfcache_base::NodeId;

/// Reports nodes whose metadata is wrong. Each node compares itself with the leader; if most of them differ
/// from it, the leader is the one with the wrong copy.
pub fn problems(nodes: &[NodeStatus], leader: Option<NodeId>) -> Vec<String> {
    let others = nodes.iter().filter(|node| Some(node.id) != leader);
    let compared = others.filter_map(|node| Some((node, node.facts.as_ref()?.metadata_differs)));
    let (different, same): (Vec<_>, Vec<_>) = compared.partition(|(_, differs)| *differs);
    let is_leader_wrong = different.len() > same.len().max(1);
    let wrong: Vec<&NodeStatus> = if is_leader_wrong {
        nodes.iter().filter(|node| Some(node.id) == leader).collect()
    } else {
        different.into_iter().map(|(node, _)| node).collect()
    };
    let tell = |node: &NodeStatus| {
        let name = &node.name;
        format!(
            "{name}: its copy of the metadata differs from that of other nodes, so programs there may see wrong files. Check its \
             memory and disks, run on {name}: hfcache node leave, and let it join again"
        )
    };
    wrong.into_iter().map(tell).collect()
}
