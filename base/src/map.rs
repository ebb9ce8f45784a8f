//! The cluster map: the members, and which nodes hold which partition. It is stored in Raft and versioned by
//! epoch. The table is stored instead of recomputed, so that different program versions agree on it.

use crate::limits::PARTITIONS;
use crate::placement::StorageNode;
use crate::{
    Allowed, ChunkId, Epoch, Error, Feature, GossipKey, Kind, NodeId, Partition, Result, Rights, ShardIndex,
    placement, wire,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The cluster's decision about a member. Whether it is reachable right now is not part of Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeState {
    /// Admitted, but never seen running.
    Joined,
    Active,
    /// Being drained: takes no new shards and moves its own away.
    Leaving,
    /// Silent for so long that its shards moved to others. `Active` again when it returns.
    Out,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub id: NodeId,
    /// SHA-256 of its public key, by which other members identify it.
    pub key: [u8; 32],
    /// Display name; the host name by default.
    pub name: String,
    /// QUIC uses this UDP port, the bulk transport the same TCP port, and gossip the next UDP port.
    pub addr: SocketAddr,
    /// Failure domain (rack, room …): nodes in the same domain may fail together.
    pub domain: String,
    /// Whether it stores shards.
    pub storage: bool,
    /// Bytes its disks offer to the cache.
    pub capacity: u64,
    pub state: NodeState,
}

impl Node {
    pub fn takes_shards(&self) -> bool {
        self.storage && matches!(self.state, NodeState::Joined | NodeState::Active)
    }

    fn member(&self) -> Member {
        Member { id: self.id, addr: self.addr, key: self.key }
    }
}

/// A member without log and state. It has a record of its own, and is not in the cluster map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LightMember {
    pub member: Member,
    pub name: String,
    pub domain: String,
    /// The member's rights, which are at most [`Allowed::Mount`].
    pub rights: Rights,
}

crate::versioned!(9: LightMember);

/// The part of a [`Node`] that the network needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub id: NodeId,
    pub addr: SocketAddr,
    /// SHA-256 of its public key.
    pub key: [u8; 32],
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterMap {
    /// Incremented by every change of the members or the table.
    pub epoch: Epoch,
    pub nodes: BTreeMap<NodeId, Node>,
    /// For each partition the nodes that hold it: shard `i` belongs on the `i`-th. Empty until there is a
    /// storage node.
    pub table: Vec<Vec<NodeId>>,
    /// The newest cluster version that each member's program supports; [`wire::OLDEST`] if missing.
    pub versions: BTreeMap<NodeId, u8>,
    /// What members may do; all others may do everything.
    pub rights: BTreeMap<NodeId, Rights>,
    /// Keys that members are about to use. They are accepted along with their old ones.
    pub next_keys: BTreeMap<NodeId, [u8; 32]>,
    pub gossip_key: GossipKey,
}

impl ClusterMap {
    /// The partition of a chunk. Never changes.
    pub fn partition(chunk: ChunkId) -> Partition {
        Partition((placement::mix(chunk.0) % u64::from(PARTITIONS)) as u16)
    }

    /// The nodes of a chunk's partition, in shard order.
    pub fn assigned_nodes(&self, chunk: ChunkId) -> &[NodeId] {
        self.table.get(usize::from(Self::partition(chunk).0)).map_or(&[], Vec::as_slice)
    }

    /// The node that should hold this shard.
    pub fn holder(&self, chunk: ChunkId, shard: ShardIndex) -> Option<NodeId> {
        self.assigned_nodes(chunk).get(usize::from(shard.0)).copied()
    }

    pub fn storage_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(|n| n.takes_shards())
    }

    /// All members. One that is about to change its key is listed with both.
    pub fn members(&self) -> Vec<Member> {
        let next = self.next_keys.iter();
        let next = next.filter_map(|(id, key)| Some(Member { key: *key, ..self.nodes.get(id)?.member() }));
        self.nodes.values().map(Node::member).chain(next).collect()
    }

    /// The map of a light member has its own rights. Other light members count as readers.
    pub fn rights_of(&self, node: NodeId) -> Rights {
        let allowed = if node.is_light() { Allowed::Read } else { Allowed::All };
        self.rights.get(&node).copied().unwrap_or(Rights { allowed, users: None })
    }

    /// Whether a member may do everything.
    pub fn trusts(&self, node: NodeId) -> bool {
        self.rights_of(node).allowed == Allowed::All
    }

    /// Whether all other members are limited.
    pub fn is_last_trusted(&self, id: NodeId) -> bool {
        !self.nodes.keys().any(|other| *other != id && self.trusts(*other))
    }

    /// The cluster version: the newest one that the programs of all members support. What is stored and sent,
    /// and which operations are proposed, depends on it, so that every member can read everything. It never
    /// falls.
    pub fn version(&self) -> u8 {
        self.lowest(&self.versions)
    }

    fn lowest(&self, versions: &BTreeMap<NodeId, u8>) -> u8 {
        let supported = self.nodes.keys().map(|id| versions.get(id).copied().unwrap_or(wire::OLDEST));
        supported.min().unwrap_or(wire::OLDEST)
    }

    /// Whether the cluster version is below [`wire::PREVIOUS`], so that it has to be raised before the cluster works.
    pub fn is_outdated(&self) -> bool {
        !self.nodes.is_empty() && self.version() < wire::PREVIOUS
    }

    /// Whether the cluster version allows a feature.
    pub fn has(&self, feature: Feature) -> bool {
        feature.is_in(self.version())
    }

    /// Fails with [`Kind::Version`] if a member lacks a feature, and names all those members.
    pub fn require(&self, feature: Feature) -> Result<()> {
        if self.has(feature) {
            return Ok(());
        }
        let is_old =
            |node: &&Node| self.versions.get(&node.id).is_none_or(|version| !feature.is_in(*version));
        let old: Vec<&str> = self.nodes.values().filter(is_old).map(|node| node.name.as_str()).collect();
        let message = format!(
            "this needs a newer version of hfcache on {}; upgrade it there first, or release its hold",
            old.join(", ")
        );
        Err(Error::new(Kind::Version, message))
    }

    /// Fails with [`Kind::Version`] if a program that supports this cluster version is too old to be a
    /// member.
    pub fn admit(&self, version: u8) -> Result<()> {
        let needed = self.version();
        if version >= needed {
            return Ok(());
        }
        let message = format!(
            "this version of hfcache is too old for the cluster: it supports cluster version {version}, but all members \
             use {needed}; install the version that they have"
        );
        let message =
            if version < wire::PREVIOUS { format!("{message}. {}", wire::FULL_STOP) } else { message };
        Err(Error::new(Kind::Version, message))
    }

    /// Records which cluster versions members support. Fails with [`Kind::Version`] if the cluster version
    /// would fall, or if a member is too old to read this record.
    pub fn update_versions(&mut self, supported: &BTreeMap<NodeId, u8>) -> Result<(), Kind> {
        let mut after = self.versions.clone();
        after.extend(supported.iter().filter(|(id, _)| self.nodes.contains_key(id)));
        if self.lowest(&after) < self.version().max(Feature::MemberVersions.version()) {
            return Err(Kind::Version);
        }
        self.versions = after;
        Ok(())
    }

    /// Updates the table and increments the epoch after the storage nodes have changed.
    pub fn rebuild(&mut self) {
        let nodes: Vec<NodeId> = self.storage_nodes().map(|n| n.id).collect();
        self.table = placement::assign(&self.table, &nodes);
        self.rebalance();
    }

    /// Balances the table and increments the epoch after a change that keeps the same storage nodes.
    pub fn rebalance(&mut self) {
        if self.spreads() {
            let place =
                |n: &'_ Node| StorageNode { node: n.id, capacity: n.capacity, domain: n.domain.clone() };
            let places: Vec<StorageNode> = self.storage_nodes().map(place).collect();
            placement::spread(&mut self.table, &places);
        }
        self.epoch.0 += 1;
    }

    /// Whether the table depends on domains and capacities.
    pub fn spreads(&self) -> bool {
        self.has(Feature::FailureDomains)
    }
}
