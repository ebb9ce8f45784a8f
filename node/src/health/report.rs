//! The status of a cluster: what `status --json` prints, and how it is shown on a terminal.

use crate::running::node_info::{NodeInfo, ShardStatus};
use hfcache_base::{Allowed, Epoch, NodeId, SessionId};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::PathBuf;

/// Output of `status --json`. Scripts depend on it: add fields, but never remove any.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// Whether there is a leader with a quorum, all storage nodes and voters are up, redundancy is full,
    /// writes work, and a gateway answers if there is any.
    pub healthy: bool,
    /// Nothing is wrong, but nodes are still checking new data, as they do while much is written.
    pub checking: bool,
    /// New data is refused on some or all nodes, because disks are full or the quota of the cache is used up.
    pub writes_fail: bool,
    /// The cluster has gateways, and none of them answers.
    #[serde(default)]
    pub downloads_fail: bool,
    /// The last backup of the cache is old, or there is none although some content cannot be downloaded again.
    #[serde(default)]
    pub backup_overdue: bool,
    /// What is wrong and what to do, in words.
    pub problems: Vec<String>,
    pub cluster: String,
    /// Limitations that do not make the cluster unhealthy.
    pub notes: Vec<String>,
    /// The node that created this report.
    pub node: NodeId,
    pub leader: Option<LeaderStatus>,
    /// Whether a quorum responded just now.
    pub quorum: bool,
    pub term: u64,
    /// Newest log index applied on this node.
    pub applied: u64,
    /// Version of the cluster map.
    pub epoch: Epoch,
    /// All members except light ones.
    pub nodes: Vec<NodeStatus>,
    pub light_members: LightCounts,
    /// Set if the reporting node is a light member.
    pub light: Option<LightStatus>,
    pub redundancy: RedundancyStatus,
    pub totals: StoredTotals,
    pub mount: MountStatus,
    pub version: String,
    pub commit: Option<String>,
    /// The one in use.
    pub cluster_version: u8,
}

impl Status {
    /// For ordinary users. The errors of background work can name any file or repository.
    pub fn without_names(mut self) -> Self {
        let of_nodes = self.nodes.iter_mut().filter_map(|node| node.facts.as_mut());
        for facts in of_nodes.chain(self.light.as_mut().map(|light| &mut light.facts)) {
            let of_workers = facts.workers.iter_mut().map(|worker| &mut worker.error);
            for error in of_workers.chain(facts.kept.iter_mut().map(|order| &mut order.error)).flatten() {
                *error = "only root can see this error".into();
            }
        }
        self
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LightCounts {
    pub running: u64,
    pub off: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LightStatus {
    /// The replica from which it gets the metadata.
    pub home: NodeId,
    pub facts: NodeInfo,
    /// Storage nodes that its serving replica reaches, but it does not.
    pub unreachable: Vec<NodeId>,
    /// How far its clock is ahead of the median of the storage nodes.
    pub clock_offset_seconds: Option<f64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderStatus {
    pub id: NodeId,
    pub addr: Option<SocketAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Up,
    /// Responded until a moment ago.
    Suspect,
    Down,
    /// Has joined but was never started.
    Joined,
    Leaving,
    /// The node's data moves to other nodes, or has done so, and it stays a member.
    Drained,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Leader,
    Voter,
    Learner,
    /// Not part of the Raft group yet.
    None,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    pub id: NodeId,
    pub name: String,
    pub addr: SocketAddr,
    pub domain: String,
    pub storage: bool,
    pub state: State,
    /// How long the reporting node has not heard from it, if it does not respond.
    pub silent_seconds: Option<u64>,
    pub role: Role,
    /// What it may do, see `hfcache node allow`.
    pub allowed: Allowed,
    /// As which users it may change files; `None` for all.
    pub users: Option<String>,
    /// Disk capacity in bytes.
    pub capacity: u64,
    /// Bytes used by shards.
    pub used: u64,
    /// How far its clock is ahead of the median of all nodes; negative if it is behind.
    pub clock_offset_seconds: Option<f64>,
    /// Until when it is expected to be away, see `hfcache node maintenance`.
    pub maintenance_until: Option<String>,
    /// `None` if it does not respond.
    pub facts: Option<NodeInfo>,
}

impl NodeStatus {
    pub(super) fn endpoint_problem(&self) -> Option<String> {
        Some(format!("on {}, {}", self.name, self.facts.as_ref()?.hub_fault.as_ref()?))
    }

    pub fn is_away_as_planned(&self) -> bool {
        self.facts.is_none() && self.maintenance_until.is_some()
    }

    /// Whether it is as it should be.
    pub fn is_fine(&self) -> bool {
        let is_drained = self.state == State::Drained && self.shards().is_some_and(|shards| shards.held == 0);
        self.state == State::Up || is_drained || self.is_away_as_planned()
    }

    /// Whether the cluster is degraded without it: it stores data or votes.
    pub fn counts(&self) -> bool {
        self.storage || self.votes()
    }

    pub fn votes(&self) -> bool {
        matches!(self.role, Role::Leader | Role::Voter)
    }

    /// Whether its disks are too full for more shards.
    pub fn shards_full(&self) -> bool {
        self.shards().is_some_and(|shards| shards.full)
    }

    /// Whether it takes no new data although it has free space; see [`NodeInfo::exhausted_disks`].
    pub fn is_only_exhausted(&self) -> bool {
        let is_exhausted = self.facts.as_ref().is_some_and(|info| !info.exhausted_disks.is_empty());
        is_exhausted && self.shards_full() && !self.stops_growth()
    }

    /// Whether the disk with its metadata is so full that nothing can be created in the cluster.
    pub fn stops_growth(&self) -> bool {
        self.votes() && self.facts.as_ref().is_some_and(|info| info.disk_full)
    }

    pub fn limits(&self) -> Option<String> {
        let users = self.users.as_ref().map(|users| format!(" as {users}")).unwrap_or_default();
        (self.allowed != Allowed::All).then(|| format!("{}{users}", self.allowed))
    }

    /// The node's shards; `None` if it does not respond, or stores nothing.
    pub fn shards(&self) -> Option<&ShardStatus> {
        self.facts.as_ref()?.shards.as_ref()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedundancyStatus {
    /// Every chunk has all its shards, each on the node where it belongs.
    pub full: bool,
    /// Scheme of new large chunks, as "k+m".
    pub scheme: String,
    /// How many lost nodes new data survives.
    pub tolerates: u8,
    /// How many more nodes may be off while jobs go on. Nodes in maintenance count as off.
    pub may_be_off: u8,
    /// How many more nodes may be lost for good without the loss of a file.
    pub may_be_lost: u8,
    pub missing_shards: u64,
    pub missing_bytes: u64,
    /// How fast missing data is being rebuilt.
    pub repair_bytes_per_second: u64,
    /// Estimated time until nothing is missing; `None` if that is unknown.
    pub repair_seconds_left: Option<u64>,
    pub misplaced_shards: u64,
    /// Storage nodes that are still checking which shards they should have.
    pub unchecked_nodes: u64,
    /// Unreachable storage nodes. Their shards count as lost until they return.
    pub down_nodes: u64,
    /// Estimated bytes on unreachable nodes.
    pub at_risk_bytes: u64,
    /// Chunks that are getting more redundancy: they were written when there were fewer nodes, or some were
    /// away.
    pub below_parity: u64,
    /// Chunks that are being encoded again, because their scheme is for another number of nodes.
    pub older_scheme: u64,
    /// Chunks that may not survive the loss of one node: they were written when there were more nodes, and
    /// now some node holds several of their shards.
    pub fragile: u64,
    /// Chunks with more shards than there are nodes for them, while nodes have been away for long.
    pub too_few_nodes: u64,
    /// Damaged shards found since the nodes started.
    pub damaged: u64,
}

impl RedundancyStatus {
    /// Whether the nodes that respond have all shards that they should have.
    pub fn lacks_nothing(&self) -> bool {
        [self.missing_shards, self.below_parity, self.older_scheme, self.fragile] == [0; 4]
    }

    /// Whether no chunk is known to lack anything, counting the nodes that are away.
    pub fn seems_full(&self) -> bool {
        self.down_nodes == 0 && self.too_few_nodes == 0 && self.lacks_nothing()
    }

    /// Whether everything would be fine if all nodes had checked their shards.
    pub fn is_only_unchecked(&self) -> bool {
        self.unchecked_nodes > 0 && self.seems_full()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredTotals {
    /// Files, directories and links.
    pub inodes: u64,
    pub bytes: u64,
    /// The part of `bytes` that takes no space, because of compression.
    pub saved: u64,
    pub chunks: u64,
    /// Entries in the trash. They are included in `bytes` and `chunks`.
    pub trash: u64,
    /// Bytes the cluster can hold, net of redundancy.
    pub capacity: u64,
    /// Bytes that can still be written, net of redundancy.
    pub free: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountStatus {
    pub path: PathBuf,
    pub ready: bool,
    pub session: Option<SessionId>,
    /// Whether this node has a read lease.
    pub leased: bool,
}

impl State {
    pub fn word(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Suspect => "suspect",
            Self::Down => "down",
            Self::Joined => "joined",
            Self::Leaving => "leaving",
            Self::Drained => "drained",
        }
    }
}

impl Role {
    pub fn word(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Voter => "voter",
            Self::Learner => "learner",
            Self::None => "-",
        }
    }
}
