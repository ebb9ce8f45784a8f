//! What nodes report about themselves, for `status`. Missing fields get their default, so that nodes of
//! different versions understand each other.

use super::activity::{Flow, TrafficStatus};
use super::call::{Question, ask_for};
use super::joins::{RefusedJoin, TokenInUse};
use super::orders::KeptStatus;
use super::repair_speed::RepairStatus;
use crate::data::superseded::StateSummary;
use crate::units::{count, list, rough};
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::Net;
use hfcache_base::{Epoch, NodeId, Result, SessionId};
use hfcache_gateway::UpstreamFault;
use hfcache_storage::{ScrubProgress, SpaceStatus, Store};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeInfo {
    pub version: String,
    pub commit: Option<String>,
    /// The newest cluster version that its program supports.
    pub max_cluster_version: u8,
    /// How many of the light members that it serves lack its newest cluster version.
    pub older_light_members: u64,
    /// The names of the first of them.
    pub older_light_names: Vec<String>,
    pub pid: u32,
    pub uptime_seconds: u64,
    pub mount: PathBuf,
    /// Whether it has mounted, and has then started its endpoint.
    pub mounted: bool,
    pub session: Option<SessionId>,
    /// Whether it has a read lease.
    pub leased: bool,
    /// How long it has had none, which means no quorum; `None` if it has one.
    pub seconds_without_lease: Option<u64>,
    /// Whether it has no quorum, and serves the managed cache from its last known state.
    pub serves_in_outage: bool,
    pub applied: u64,
    /// The node's clock when it replied.
    pub wall: Timestamp,
    /// The time that it goes by.
    pub cluster_time: Timestamp,
    /// Why the disk of its data directory takes no writes.
    pub data_disk_fault: Option<String>,
    /// Disk capacity in bytes.
    pub capacity: u64,
    /// Free disk space in bytes.
    pub free: u64,
    /// Set while it is leaving the cluster.
    pub leaving: Option<LeaveProgress>,
    /// The disk with its metadata is nearly full.
    pub disk_full: bool,
    /// Programs on it cannot write files, because the disk of its data directory is too full.
    pub staging_full: bool,
    /// Whether the node's copy of the metadata differs from the leader's.
    pub metadata_differs: bool,
    /// Disks for stored data that cannot be used, and why.
    pub unusable_disks: BTreeMap<PathBuf, String>,
    /// The directories whose disks have free space but take no new files, mostly for lack of inodes.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub exhausted_disks: BTreeSet<PathBuf>,
    /// Directories for local copies that cannot be used, and why.
    pub unusable_copy_dirs: BTreeMap<PathBuf, String>,
    /// Whether the kernel reads its local copies by itself; `None` while it has not mounted.
    pub passthrough: Option<bool>,
    /// The node's standing orders.
    pub kept: Vec<KeptStatus>,
    /// The URL of its Hub endpoint, or why there is none.
    pub hub: String,
    /// Why its Hub endpoint cannot have its port.
    pub hub_fault: Option<String>,
    /// When the certificate of the Hub endpoint expires; `None` if it has none.
    pub certificate_expires: Option<Timestamp>,
    /// The token that ends first among the lasting ones with which this node has admitted others.
    pub token_in_use: Option<TokenInUse>,
    /// The last time that it has turned a machine away whose token has run out.
    pub refused_join: Option<RefusedJoin>,
    /// The state from which the last recovery has continued, if it knows that.
    pub recovery: Option<StateSummary>,
    /// The nodes from which it reads much more slowly than from the others.
    pub slow_holders: Vec<NodeId>,
    /// Whether it downloads from an upstream Hub.
    pub gateway: bool,
    /// A gateway's last fault on the way to its upstream Hub, unless that has worked since.
    pub upstream_fault: Option<UpstreamFault>,
    /// `None` for a node without storage.
    pub shards: Option<ShardStatus>,
    /// How far it has checked its stored data.
    pub scrub: Option<ScrubProgress>,
    /// Traffic of the last seconds.
    pub traffic: Flow,
    /// Counters since the start, by the names in docs/reference/metrics.md.
    pub counters: BTreeMap<String, u64>,
    pub workers: Vec<WorkerStatus>,
}

/// Background work of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerStatus {
    pub name: String,
    pub state: WorkerState,
    /// Why its last step has failed.
    pub error: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WorkerState {
    Working,
    Waiting,
    Done,
}

impl NodeInfo {
    /// Version and commit.
    pub fn program(&self) -> String {
        match &self.commit {
            Some(commit) => format!("{} ({commit})", self.version),
            None => self.version.clone(),
        }
    }

    /// Traffic since the start.
    pub fn totals(&self) -> Flow {
        Flow::of_counters(&self.counters)
    }
}

/// The shards of a storage node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShardStatus {
    pub held: u64,
    pub bytes: u64,
    /// Shards that should be here but are not yet.
    pub missing: u64,
    /// Missing shards that cannot be rebuilt, because too few others are left.
    pub lost: u64,
    /// Shards that belong elsewhere, and are kept until they have been moved.
    pub surplus: u64,
    /// Whether all chunks have been checked against the cluster map of `epoch` and no work is left. Briefly
    /// unset when new chunks arrive.
    pub checked: bool,
    pub epoch: Epoch,
    /// Damaged shards found since the start.
    pub damaged: u64,
    /// Shards fetched or rebuilt since the start.
    pub rebuilt: u64,
    /// Whether the node's disks are too full for more shards.
    pub full: bool,
    /// None of its disks can be used for new shards.
    pub no_disk: bool,
    pub repair: RepairStatus,
}

impl ShardStatus {
    /// The state of this node's shards, without the speed of their repair.
    pub fn of(store: &Store, space: &SpaceStatus) -> Self {
        let redundancy = store.redundancy();
        Self {
            held: redundancy.shards,
            bytes: redundancy.bytes,
            missing: redundancy.missing,
            lost: store.lost_shards().min(redundancy.missing),
            surplus: redundancy.surplus,
            checked: redundancy.passes > 0 && redundancy.idle,
            epoch: Epoch(redundancy.epoch),
            damaged: redundancy.corrupt_found,
            rebuilt: redundancy.rebuilt,
            full: space.shards_full,
            no_disk: space.no_disk,
            repair: RepairStatus::default(),
        }
    }

    /// How many shards it is rebuilding. The other missing ones need help.
    pub fn rebuilding(&self) -> u64 {
        if self.full || self.no_disk { 0 } else { self.missing.saturating_sub(self.lost) }
    }
}

/// How long it takes until these nodes miss nothing. They work at the same time. `None` if that is unknown
/// for one of them.
pub fn repair_seconds_left<'a>(nodes: impl IntoIterator<Item = &'a ShardStatus>) -> Option<u64> {
    let busy = nodes.into_iter().filter(|shards| shards.rebuilding() > 0);
    let left: Option<Vec<u64>> = busy.map(|shards| shards.repair.seconds_left).collect();
    left?.into_iter().max()
}

/// How far a node has come with leaving the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaveProgress {
    /// Shards that other nodes still have to fetch or rebuild.
    pub missing: u64,
    /// The highest value of `missing` so far.
    pub most: u64,
    /// Nodes that have not checked their shards against the new cluster map yet.
    pub unchecked: u64,
    pub down: Vec<NodeId>,
    /// Chunks that would be unreadable without this node.
    pub held_up: u64,
    /// Estimated from the speed so far.
    pub seconds_left: Option<u64>,
}

impl LeaveProgress {
    /// Whether nothing is left to do, except on nodes that are down.
    pub fn is_done(&self) -> bool {
        self.missing == 0 && self.unchecked == 0
    }

    pub fn describe(&self) -> String {
        let shards = || count(self.most, "shard", "shards");
        let done = self.most.saturating_sub(self.missing);
        match self {
            Self { missing: 1.., seconds_left: Some(left), .. } => {
                format!("moved {done} of {}, about {} left", shards(), rough(*left))
            }
            Self { missing: 1.., .. } => format!("moved {done} of {}", shards()),
            Self { held_up: 1.., down, .. } if down.is_empty() => {
                format!("{} only on this node", count(self.held_up, "chunk exists", "chunks exist"))
            }
            Self { held_up: 1.., down, .. } => {
                let chunks = count(self.held_up, "chunk", "chunks");
                format!("{chunks} cannot be moved while {} is down", list(down))
            }
            Self { unchecked: 1.., .. } => count(
                self.unchecked,
                "node is still checking its data",
                "nodes are still checking their data",
            ),
            _ => "waiting for another node to take over its vote".to_owned(),
        }
    }
}

pub async fn ask(net: &dyn Net, node: NodeId, deadline: Duration) -> Result<NodeInfo> {
    ask_for(net, node, &Question::Info, deadline).await
}

/// Asks several nodes at the same time. Leaves out those that do not respond.
pub async fn ask_traffic(
    net: &dyn Net,
    nodes: impl IntoIterator<Item = NodeId>,
    deadline: Duration,
) -> BTreeMap<NodeId, TrafficStatus> {
    let request = Question::Traffic;
    let ask = async |node| Some((node, ask_for(net, node, &request, deadline).await.ok()?));
    let asked = nodes.into_iter().map(ask);
    futures::future::join_all(asked).await.into_iter().flatten().collect()
}

/// Asks several nodes at the same time.
pub async fn ask_all(
    net: &dyn Net,
    nodes: impl IntoIterator<Item = NodeId>,
    deadline: Duration,
) -> BTreeMap<NodeId, Result<NodeInfo>> {
    let asked = nodes.into_iter().map(|node| async move { (node, ask(net, node, deadline).await) });
    futures::future::join_all(asked).await.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn facts_of_another_version_are_understood() {
        let old: NodeInfo = serde_json::from_str(r#"{"version":"0.0.9"}"#).unwrap();
        assert_eq!(old, NodeInfo { version: "0.0.9".into(), ..NodeInfo::default() });
        let new = r#"{"version":"9","colour":"red","shards":{"held":3,"speed":1}}"#;
        let new: NodeInfo = serde_json::from_str(new).unwrap();
        assert_eq!(new.shards.unwrap().held, 3);
    }

    #[test]
    fn the_slowest_node_decides_how_long_it_takes() {
        let node = |missing, seconds_left| {
            let repair = RepairStatus { seconds_left, ..RepairStatus::default() };
            ShardStatus { missing, repair, ..ShardStatus::default() }
        };
        let done = node(0, None);
        let fast = node(3, Some(9));
        let slow = node(3, Some(80));
        let new = node(3, None);
        let full = ShardStatus { full: true, ..new.clone() };
        assert_eq!(repair_seconds_left([&done, &fast, &slow, &full]), Some(80));
        assert_eq!(repair_seconds_left([&fast, &new]), None);
        assert_eq!(repair_seconds_left([&done]), None);
    }

    #[test]
    fn how_far_it_is_can_be_told() {
        let now =
            LeaveProgress { missing: 30, most: 120, seconds_left: Some(200), ..LeaveProgress::default() };
        assert_eq!(now.describe(), "moved 90 of 120 shards, about 3 minutes left");
        let now = LeaveProgress { held_up: 4, down: vec![NodeId(3)], ..LeaveProgress::default() };
        assert_eq!(now.describe(), "4 chunks cannot be moved while n3 is down");
        assert_eq!(LeaveProgress::default().describe(), "waiting for another node to take over its vote");
    }
}
