//! Whether new data can be written, and what to do if not.

use super::report::NodeStatus;
use super::room;
use crate::running::quotas::{CacheQuota, used_up};
use crate::units::{escape, list};
use hfcache_base::limits::CHUNK_TARGET;
use hfcache_base::{ClusterMap, Node, NodeId};
use hfcache_storage::scheme_for;

const EVICT: &str = "Remove unused repositories with `hfcache evict --unused-for 30d`";

/// Whether the nodes that respond can store a new chunk.
pub fn has_space(map: &ClusterMap, nodes: &[NodeStatus]) -> bool {
    let placed = nodes.iter().filter(|n| map.nodes.get(&n.id).is_some_and(Node::takes_shards));
    let placed: Vec<_> = placed.filter_map(NodeStatus::shards).collect();
    let live = placed.iter().filter(|shards| !shards.no_disk).count();
    let full = placed.iter().filter(|shards| !shards.no_disk && shards.full).count();
    // If none responds, that is the problem to report.
    scheme_for(live, live - full, CHUNK_TARGET).is_some() && (live > 0 || placed.is_empty())
}

/// Why writes fail. A node that only mounts is no problem for the others, so it only counts if it is the one
/// that was asked.
pub fn problems(nodes: &[NodeStatus], me: NodeId, has_space: bool, quotas: &[CacheQuota]) -> Vec<String> {
    let mut problems = Vec::new();
    let cannot_stage = |n: &&NodeStatus| n.facts.as_ref().is_some_and(|f| f.staging_full);
    let (members, others): (Vec<_>, Vec<_>) = nodes.iter().filter(cannot_stage).partition(|n| n.storage);
    let capacities: Vec<_> = nodes.iter().filter(|n| n.storage).map(|n| n.capacity).collect();
    let make_room = format!("{EVICT}, delete files, or {}", room::advice(&capacities));
    if !has_space && !nodes.iter().any(NodeStatus::shards_full) {
        problems.push("writes fail: no node has a usable disk".into());
    } else if !has_space && nodes.iter().filter(|node| node.shards_full()).all(NodeStatus::is_only_exhausted)
    {
        problems.push("writes fail until new files can be created on the disks again".into());
    } else if !has_space || nodes.iter().any(NodeStatus::stops_growth) {
        problems.push(format!("writes fail: the disks are too full for new data. {make_room}"));
    } else if !members.is_empty() {
        let names = list(members.iter().map(|n| &n.name));
        problems.push(format!(
            "writes fail on {names}: there is no space for the files being written. {make_room}"
        ));
    }
    if let Some(node) = others.iter().find(|n| n.id == me) {
        problems.push(format!("writes fail on {}: free space on the disk of its data directory", node.name));
    }
    for CacheQuota { path, quota } in quotas {
        let Some(used) = used_up(quota) else { continue };
        let path = escape(path);
        problems.push(format!(
            "writes fail: the quota of {path} is used up ({used}), so nobody can download. {EVICT}, or raise it with `hfcache \
             quota set {path} --bytes SIZE`"
        ));
    }
    problems
}
