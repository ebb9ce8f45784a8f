//! Compares the shards of a chunk on this node with what it should have. Pure.

use crate::format::condition::{assigned_nodes, wanted};
use crate::format::shard::ShardKey;
use hfcache_base::meta::ChunkRef;
use hfcache_base::{ClusterMap, NodeId};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Difference {
    /// Should be here, but is not.
    pub missing: Option<ShardKey>,
    /// Belongs on another node, or is more than the cluster calls for. Can be deleted once all assigned nodes
    /// confirm that they have their shards.
    pub surplus: Vec<ShardKey>,
    /// Shards with another scheme than their chunk, left over from a write that had to change the scheme.
    pub useless: Vec<ShardKey>,
}

impl Difference {
    pub fn is_fine(&self) -> bool {
        *self == Self::default()
    }
}

/// Compares the shards of a chunk on node `me`. `have` lists them, with whether they are intact.
pub fn compare(map: &ClusterMap, me: NodeId, chunk: ChunkRef, have: &[(ShardKey, bool)]) -> Difference {
    let assigned_nodes = assigned_nodes(map, chunk);
    let want = assigned_nodes.iter().find(|(node, _)| *node == me).map(|(_, key)| *key);
    let mut difference = Difference {
        missing: want.filter(|want| !have.iter().any(|(key, whole)| key == want && *whole)),
        ..Difference::default()
    };
    // With too few nodes for the scheme, some shards have no assigned node and must be kept.
    let all_are_assigned = assigned_nodes.len() == usize::from(wanted(map, chunk).total());
    for (key, _) in have {
        if key.data != chunk.scheme.data || key.index.0 >= chunk.scheme.total() {
            difference.useless.push(*key);
        } else if Some(*key) != want && all_are_assigned {
            difference.surplus.push(*key);
        }
    }
    difference
}

/// How many more nodes can be lost before the chunk is, if only the shards on their assigned nodes count.
/// Lower is more urgent.
pub fn margin(map: &ClusterMap, chunk: ChunkRef, has: impl Fn(NodeId, ShardKey) -> bool) -> i32 {
    let good = assigned_nodes(map, chunk).into_iter().filter(|(node, key)| has(*node, *key)).count();
    good as i32 - i32::from(chunk.scheme.data)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::condition::tests;
    use crate::format::condition::tests::chunk;
    use hfcache_base::{ChunkId, Scheme};

    fn map(row: &[u64]) -> ClusterMap {
        let row: Vec<NodeId> = row.iter().copied().map(NodeId).collect();
        // The fourth node is away.
        ClusterMap { table: vec![row; 1_024], ..tests::map(3, 1) }
    }

    fn key(data: u8, index: u8) -> ShardKey {
        ShardKey::at(ChunkId(9), Scheme { data, parity: 1 }, index)
    }

    #[test]
    fn each_place_wants_its_shard() {
        let map = map(&[3, 1, 2]);
        let chunk = chunk(2, 1);
        for (node, index) in [(3, 0), (1, 1), (2, 2)] {
            let v = compare(&map, NodeId(node), chunk, &[]);
            assert_eq!(v.missing, Some(key(2, index)));
            assert!(compare(&map, NodeId(node), chunk, &[(key(2, index), true)]).is_fine());
            // Damaged shards count as missing.
            assert_eq!(compare(&map, NodeId(node), chunk, &[(key(2, index), false)]).missing, v.missing);
        }
        assert!(compare(&map, NodeId(4), chunk, &[]).is_fine());
    }

    #[test]
    fn what_is_elsewhere_at_home_is_surplus() {
        let map = map(&[3, 1, 2]);
        let chunk = chunk(2, 1);
        let v = compare(&map, NodeId(4), chunk, &[(key(2, 1), true)]);
        assert_eq!((v.missing, v.surplus), (None, vec![key(2, 1)]));
        let v = compare(&map, NodeId(1), chunk, &[(key(2, 1), true), (key(2, 0), true), (key(1, 0), true)]);
        assert_eq!((v.missing, v.surplus, v.useless), (None, vec![key(2, 0)], vec![key(1, 0)]));
    }

    #[test]
    fn copies_are_interchangeable() {
        let map = map(&[3, 1, 2]);
        let chunk = chunk(1, 1);
        assert!(compare(&map, NodeId(1), chunk, &[(key(1, 0), true)]).is_fine());
        assert!(compare(&map, NodeId(3), chunk, &[(key(1, 0), true)]).is_fine());
        assert_eq!(compare(&map, NodeId(2), chunk, &[(key(1, 0), true)]).surplus, vec![key(1, 0)]);
    }

    #[test]
    fn a_shard_without_a_home_is_kept() {
        let map = map(&[3, 1, 2]);
        let chunk = chunk(2, 2);
        assert!(compare(&map, NodeId(1), chunk, &[(key(2, 1), true), (key(2, 3), true)]).is_fine());
    }

    #[test]
    fn parity_for_a_node_that_was_removed_is_surplus() {
        let map = ClusterMap { table: map(&[3, 1, 2]).table, ..tests::map(3, 0) };
        let have = [(key(2, 0), true), (key(2, 1), true), (key(2, 3), true)];
        assert_eq!(compare(&map, NodeId(1), chunk(2, 2), &have).surplus, [key(2, 0), key(2, 3)]);
        assert_eq!(compare(&map, NodeId(2), chunk(1, 2), &[(key(1, 0), true)]).surplus, [key(1, 0)]);
    }

    #[test]
    fn the_most_endangered_comes_first() {
        let map = map(&[3, 1, 2]);
        let all = |_, _| true;
        assert_eq!(margin(&map, chunk(2, 1), all), 1);
        assert_eq!(margin(&map, chunk(2, 1), |n, _| n.0 != 1), 0);
        assert_eq!(margin(&map, chunk(1, 0), all), 0);
        assert_eq!(margin(&map, chunk(2, 2), all), 1);
    }
}
