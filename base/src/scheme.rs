//! Redundancy of a chunk: `k` data and `m` parity shards, or `m + 1` copies (`k = 1`).

use crate::limits::CELL;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Recorded with each chunk. Only its parity can change, and only to a higher value. If the cluster shrinks,
/// it may be more than the nodes store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Scheme {
    /// Data shards (`k`). With 1, every shard is a copy of the chunk.
    pub data: u8,
    /// Parity shards (`m`): how many shards can be lost.
    pub parity: u8,
}

impl Scheme {
    pub const fn total(self) -> u8 {
        self.data + self.parity
    }

    /// How many lost nodes new data must survive in a cluster of this size.
    pub const fn parity_for(nodes: usize) -> u8 {
        match nodes {
            0 | 1 => 0,
            2 | 3 => 1,
            4..=10 => 2,
            _ => 3,
        }
    }

    /// The scheme for a new chunk of `len` bytes with `nodes` storage nodes available. Never puts two shards
    /// on one node. Uses copies if there are too few nodes for erasure coding.
    pub const fn choose(nodes: usize, len: u32) -> Self {
        let parity = Self::parity_for(nodes);
        let most = match nodes {
            0..=2 => 1,
            3 | 4 => 2,
            5 => 3,
            6..=10 => 4,
            _ => 8,
        };
        // More data shards than cells would be empty, and still cost a file each.
        let cells = len.saturating_sub(1) / CELL + 1;
        let data = if cells < most { cells } else { most } as u8;
        Self { data, parity }
    }

    /// Whether a chunk should get more parity in a cluster with this many storage nodes. Its other shards
    /// stay as they are.
    pub const fn is_low(self, nodes: usize) -> bool {
        let parity = Self::parity_for(nodes);
        self.parity < parity && self.data as usize + parity as usize <= nodes
    }

    /// Whether losing one node can destroy a chunk. With more shards than nodes, some node holds several of
    /// them.
    pub const fn is_fragile(self, nodes: usize) -> bool {
        nodes > 1 && self.total() as usize > nodes && self.data as usize >= nodes
    }

    /// Whether a chunk has to be encoded again to be as safe as new ones: it has too many data shards for the
    /// parity that it should have, so that not every shard would get a node.
    pub const fn is_outdated(self, nodes: usize) -> bool {
        nodes > 1 && self.data > 1 && self.data as usize + Self::parity_for(nodes) as usize > nodes
    }

    /// Length of shard `index` of a chunk of `len` bytes. Parity shards are as long as shard 0. Cells are
    /// striped: cell `c` of the chunk is cell `c / k` of shard `c % k`.
    pub const fn shard_len(self, len: u32, index: u8) -> u32 {
        let k = self.data as u32;
        let index = if k == 1 || index >= self.data { 0 } else { index as u32 };
        let cells = len.div_ceil(CELL);
        if cells == 0 {
            return 0;
        }
        // The last cell of this shard may be the last of the chunk, which can be short.
        let mine = (cells + k - 1 - index) / k;
        if mine == 0 {
            return 0;
        }
        let last = (mine - 1) * k + index;
        let tail = if last == cells - 1 { len - last * CELL } else { CELL };
        (mine - 1) * CELL + tail
    }
}

impl fmt::Display for Scheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_lengths_add_up_to_the_chunk() {
        for k in 1..=8u8 {
            let scheme = Scheme { data: k, parity: 2 };
            for len in [0, 1, CELL - 1, CELL, CELL + 1, 5 * CELL + 7, 16 * CELL, 17 * CELL - 1] {
                let sum: u32 = (0..k).map(|i| scheme.shard_len(len, i)).sum();
                assert_eq!(sum, len, "k={k} len={len}");
                assert_eq!(scheme.shard_len(len, k), scheme.shard_len(len, 0));
            }
        }
    }

    #[test]
    fn new_chunks_have_no_empty_shards() {
        for (len, data) in [(1, 1), (CELL, 1), (CELL + 1, 2), (3 * CELL, 3), (16 * CELL, 8)] {
            assert_eq!(Scheme::choose(12, len), Scheme { data, parity: 3 }, "{len}");
        }
    }

    #[test]
    fn chunks_get_the_parity_of_new_ones_if_there_are_enough_nodes() {
        let is_low = |data, parity, nodes| Scheme { data, parity }.is_low(nodes);
        assert!(is_low(1, 0, 2) && is_low(1, 1, 4) && is_low(2, 1, 4) && is_low(4, 2, 11));
        assert!(!is_low(2, 1, 3) && !is_low(2, 2, 4) && !is_low(3, 1, 4));
    }

    #[test]
    fn a_chunk_for_more_nodes_is_fragile_where_one_node_holds_too_many_shards() {
        let scheme = |data, parity| Scheme { data, parity };
        for (scheme, nodes, fragile) in [
            (scheme(2, 1), 3, false),
            (scheme(2, 1), 2, true),
            (scheme(2, 2), 3, false),
            (scheme(2, 2), 2, true),
            (scheme(1, 1), 2, false),
            (scheme(4, 2), 5, false),
            // A single node has no redundancy anyway.
            (scheme(2, 1), 1, false),
        ] {
            assert_eq!(scheme.is_fragile(nodes), fragile, "{scheme} on {nodes}");
        }
    }

    #[test]
    fn what_new_chunks_get_is_never_outdated() {
        for nodes in 1..40 {
            for len in [1, CELL + 1, 16 * CELL] {
                assert!(!Scheme::choose(nodes, len).is_outdated(nodes), "{nodes}");
            }
            // Nor is anything that only needs more parity.
            let old = Scheme::choose(nodes, 16 * CELL);
            for more in nodes..40 {
                assert!(!(old.is_outdated(more) && old.is_low(more)), "{old} on {more}");
            }
        }
        let is_outdated = |data, parity, nodes| Scheme { data, parity }.is_outdated(nodes);
        assert!(is_outdated(2, 1, 2) && is_outdated(3, 2, 4) && is_outdated(4, 2, 5));
        // With ten nodes, two losses are enough, and three shards may be lost.
        assert!(!is_outdated(8, 3, 10) && !is_outdated(1, 2, 2) && !is_outdated(2, 1, 1));
    }

    #[test]
    fn a_cluster_never_needs_more_shards_than_nodes() {
        for nodes in 1..40 {
            for len in [1, CELL, CELL + 1, CELL * 16] {
                let s = Scheme::choose(nodes, len);
                assert!(usize::from(s.total()) <= nodes.max(1), "{nodes} nodes: {s}");
                assert_eq!(s.parity, Scheme::parity_for(nodes));
            }
        }
    }
}
