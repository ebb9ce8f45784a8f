//! The redundancy of a chunk: which shards it should have, where they belong, and how well it is protected.
//! Pure.
//!
//! Repair, `status`, `fsck` and `why` all use this, so they cannot contradict each other.

use super::shard::ShardKey;
use hfcache_base::meta::ChunkRef;
use hfcache_base::{ClusterMap, NodeId, NodeState, Scheme};
use std::collections::BTreeSet;

/// How well a chunk is protected. If several apply, it is the last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The chunk is as safe as a new one, and each shard is on its assigned node.
    Full,
    /// There are enough nodes for more parity, which the leader adds.
    LowParity,
    /// Some shards have no assigned node until nodes that are away return, or are removed.
    TooFewNodes,
    /// The chunk has too many data shards for this cluster, and is encoded again.
    Outdated,
    /// The chunk is encoded again, and until then may not survive the loss of one node.
    Fragile,
    /// The chunk can be read, but an assigned node lacks its shard.
    Incomplete,
    /// Too few shards are left to read it.
    Lost,
}

/// Storage nodes that stay in the cluster. Includes those that are away, because they may come back.
pub(crate) fn members(map: &ClusterMap) -> usize {
    map.nodes.values().filter(|n| n.storage && n.state != NodeState::Leaving).count()
}

/// The shards that a chunk should have. Its recorded parity never falls, so after the cluster has shrunk, it
/// may have more than a new chunk would get. The last shards are then surplus: the others do not depend on
/// them.
pub fn wanted(map: &ClusterMap, chunk: ChunkRef) -> Scheme {
    let placed = map.assigned_nodes(chunk.id).len();
    // Most chunks need no count of the members. Without any placed node, nothing may be given up.
    if chunk.scheme.parity <= Scheme::parity_for(placed) || placed == 0 {
        return chunk.scheme;
    }
    Scheme { parity: chunk.scheme.parity.min(Scheme::parity_for(members(map))), ..chunk.scheme }
}

/// Which node should hold which shard of a chunk. Fewer than [`wanted`] if there are too few nodes.
pub fn assigned_nodes(map: &ClusterMap, chunk: ChunkRef) -> Vec<(NodeId, ShardKey)> {
    let row = map.assigned_nodes(chunk.id).iter().take(usize::from(wanted(map, chunk).total()));
    row.zip(0..).map(|(node, place)| (*node, ShardKey::at(chunk.id, chunk.scheme, place))).collect()
}

/// The different pieces of a chunk among these shards. Copies count once for each node, coded shards once for
/// each index.
pub(crate) fn pieces(chunk: ChunkRef, shards: impl IntoIterator<Item = (NodeId, ShardKey)>) -> BTreeSet<u64> {
    let Scheme { data, .. } = chunk.scheme;
    let useful = shards.into_iter().filter(|(_, key)| key.data == data && key.index.0 < chunk.scheme.total());
    useful.map(|(node, key)| if data == 1 { node.0 } else { u64::from(key.index.0) }).collect()
}

/// Assesses the chunks of a cluster.
pub struct RedundancyCheck<'m> {
    map: &'m ClusterMap,
    /// Nodes that take shards.
    placed: usize,
    members: usize,
}

impl<'m> RedundancyCheck<'m> {
    pub fn new(map: &'m ClusterMap) -> Self {
        Self { map, placed: map.storage_nodes().count(), members: members(map) }
    }

    /// `found` are the intact shards of the chunk. Without them, it is taken to have what its assigned nodes
    /// should have: each node knows what it lacks of that.
    pub fn condition(&self, chunk: ChunkRef, found: Option<&[(NodeId, ShardKey)]>) -> Condition {
        if let Some(found) = found {
            if pieces(chunk, found.iter().copied()).len() < usize::from(chunk.scheme.data) {
                return Condition::Lost;
            }
            if !assigned_nodes(self.map, chunk).iter().all(|assigned_node| found.contains(assigned_node)) {
                return Condition::Incomplete;
            }
        }
        let scheme = wanted(self.map, chunk);
        if scheme.is_fragile(self.placed) {
            Condition::Fragile
        } else if scheme.is_outdated(self.members) {
            Condition::Outdated
        } else if usize::from(scheme.total()) > self.placed && self.placed < self.members {
            Condition::TooFewNodes
        } else if scheme.is_low(self.placed) {
            Condition::LowParity
        } else {
            Condition::Full
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use hfcache_base::{ChunkId, Node};

    /// A cluster with so many storage nodes, and `out` more that have been away for long.
    pub fn map(nodes: u64, out: u64) -> ClusterMap {
        let mut map = ClusterMap::default();
        for i in 1..=nodes + out {
            let node = Node {
                id: NodeId(i),
                key: [0; 32],
                name: format!("node{i}"),
                addr: ([127, 0, 0, 1], 7000).into(),
                domain: String::new(),
                storage: true,
                capacity: 1,
                state: if i <= nodes { NodeState::Active } else { NodeState::Out },
            };
            map.nodes.insert(node.id, node);
        }
        map.rebuild();
        map
    }

    pub fn chunk(data: u8, parity: u8) -> ChunkRef {
        ChunkRef { id: ChunkId(9), len: 3 << 20, scheme: Scheme { data, parity }, compressed: None }
    }

    #[test]
    fn a_chunk_keeps_no_more_parity_than_the_members_call_for() {
        for ((data, parity), (nodes, out), kept) in [
            ((2, 2), (3, 0), 1),
            ((1, 2), (3, 0), 1),
            ((8, 3), (10, 0), 2),
            ((1, 1), (1, 0), 0),
            ((2, 1), (4, 0), 1),
            ((2, 2), (3, 1), 2),
            ((1, 1), (1, 1), 1),
            ((1, 1), (0, 0), 1),
        ] {
            let wanted = wanted(&map(nodes, out), chunk(data, parity));
            assert_eq!(wanted, Scheme { data, parity: kept }, "{data}+{parity} on {nodes} and {out}");
        }
    }

    #[test]
    fn the_worst_condition_counts() {
        for ((data, parity), (nodes, out), condition) in [
            ((2, 2), (3, 0), Condition::Full),
            ((2, 1), (4, 0), Condition::LowParity),
            ((2, 2), (3, 1), Condition::TooFewNodes),
            ((3, 2), (4, 1), Condition::TooFewNodes),
            ((3, 2), (4, 0), Condition::Outdated),
            ((2, 1), (2, 0), Condition::Fragile),
            ((2, 1), (2, 1), Condition::Fragile),
        ] {
            let map = map(nodes, out);
            let chunk = chunk(data, parity);
            let redundancy_check = RedundancyCheck::new(&map);
            let all = assigned_nodes(&map, chunk);
            let what = format!("{data}+{parity} on {nodes} and {out}");
            assert_eq!(redundancy_check.condition(chunk, None), condition, "{what}");
            assert_eq!(redundancy_check.condition(chunk, Some(&all)), condition, "{what}");
            assert_eq!(redundancy_check.condition(chunk, Some(&all[..1])), Condition::Lost, "{what}");
            let on_one: Vec<_> = all.iter().map(|(_, key)| (all[0].0, *key)).collect();
            assert_eq!(redundancy_check.condition(chunk, Some(&on_one)), Condition::Incomplete, "{what}");
        }
    }
}
