//! Judges the health of a cluster; pure.

#[cfg(test)]
mod tests;

use super::report::{
    LeaderStatus, MountStatus, NodeStatus, RedundancyStatus, Role, State, Status, StoredTotals,
};
use super::{
    copies, dates, disks, domains, gateways, margins, mounts, planned, quorum, slow, versions, writes,
};
use crate::running::clocks;
use crate::running::member_names::argument;
use crate::running::node_info::{LeaveProgress, NodeInfo, ShardStatus, repair_seconds_left};
use crate::running::quotas::CacheQuota;
use crate::units::{count, rough, utc};
use hfcache_base::limits::CHUNK_TARGET;
use hfcache_base::meta::{RaftStatus, Timestamp, Totals};
use hfcache_base::seam::{Health, Space};
use hfcache_base::{ClusterMap, Node, NodeId, NodeState, Scheme};
use hfcache_storage::SchemeCounts;
use hfcache_storage::scheme_for;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const IN_OUTAGE: &str = "cached models still load from local copies, or if enough storage nodes are left";

/// Input of [`assess`].
#[derive(Clone, Debug)]
pub struct HealthInput {
    pub cluster: String,
    pub me: NodeId,
    pub map: Arc<ClusterMap>,
    pub raft: RaftStatus,
    pub quorum: bool,
    /// The reports of all members that responded.
    pub facts: BTreeMap<NodeId, NodeInfo>,
    pub health: BTreeMap<NodeId, Health>,
    /// How long ago unreachable members were last heard.
    pub silence: BTreeMap<NodeId, Duration>,
    pub totals: Totals,
    pub trash: u64,
    pub space: Space,
    pub schemes: SchemeCounts,
    pub quotas: Vec<CacheQuota>,
    /// Nodes that are expected to be away, and until when.
    pub maintenance: BTreeMap<NodeId, Timestamp>,
}

impl HealthInput {
    /// Trusts the network only if it says `Refuses`: a connected member may still hang.
    fn health_of(&self, node: NodeId) -> Health {
        match self.health.get(&node) {
            _ if self.facts.contains_key(&node) => Health::Up,
            Some(Health::Refuses) => Health::Refuses,
            _ => Health::Suspect,
        }
    }
}

pub fn assess(input: HealthInput) -> Status {
    let leader =
        input.raft.leader.map(|id| LeaderStatus { id, addr: input.map.nodes.get(&id).map(|n| n.addr) });
    let mut nodes: Vec<NodeStatus> = input.map.nodes.values().map(|n| member(n, &input)).collect();
    let clocks = clocks::ahead(&input.facts.iter().map(|(node, info)| (*node, info.wall)).collect());
    nodes.iter_mut().for_each(|node| node.clock_offset_seconds = clocks.get(&node.id).copied());
    let redundancy = redundancy(&input, &nodes);
    let mut problems = Vec::new();
    if leader.is_none() || !input.quorum {
        let what = if leader.is_none() { "no leader" } else { "no quorum" };
        let missing = quorum::missing(&input.raft, &input.map, |node| input.health_of(node));
        problems.push(format!("{what}: {missing}"));
    }
    problems.extend(quorum::majority_lost(&input.raft, input.quorum, |node| input.health_of(node)));
    for node in nodes.iter().filter(|n| n.counts() && !n.is_away_as_planned()) {
        let name = || input.map.nodes.get(&node.id).map(|n| argument(&input.map, n)).unwrap_or_default();
        match node.state {
            State::Up => {}
            State::Suspect => problems.push(format!("{} ({}) is not responding", node.name, node.addr)),
            State::Down => {
                let silent = node.silent_seconds.map(|s| format!(" for {}", rough(s)));
                let silent = format!("{} has not responded{}", node.name, silent.unwrap_or_default());
                problems.push(if input.quorum {
                    format!(
                        "{silent}. Start it again, or look at its log. If it is gone for good, run: hfcache node remove {}",
                        name()
                    )
                } else {
                    // Removing a node needs a quorum.
                    silent
                });
            }
            State::Joined => problems.push(format!(
                "{} has joined but was never started. Start it, or run: hfcache node remove {}",
                node.name,
                name()
            )),
            State::Leaving => {
                let progress = node.facts.as_ref().and_then(|f| f.leaving.as_ref());
                let how = progress.map(LeaveProgress::describe).unwrap_or_default();
                problems.push(format!("{} is leaving: {how}", node.name));
            }
            State::Drained => problems.extend(planned::draining(&input.map, node)),
        }
    }
    // It responds, but its mount is not ready: it is starting, or restarting because it was disconnected for
    // too long.
    let serves = |n: &&NodeStatus| n.facts.as_ref().is_none_or(|f| f.mounted && f.session.is_some());
    let idle: Vec<_> = nodes.iter().filter(|n| n.storage && !serves(n)).collect();
    // Without a majority, no node has a session.
    if input.quorum {
        for node in &idle {
            problems.push(format!("{} ({}) is starting; its mount is not ready yet", node.name, node.addr));
        }
    }
    let few_voters = quorum::few_voters(&nodes, input.raft.changing_voters);
    problems.extend(few_voters.clone());
    let has_space = writes::has_space(&input.map, &nodes);
    let full: Vec<_> = nodes.iter().filter_map(|node| disks::problem(node, has_space)).collect();
    problems.extend(full.iter().cloned());
    let refused = writes::problems(&nodes, input.me, has_space, &input.quotas);
    problems.extend(refused.iter().cloned());
    let mut broken: Vec<_> = nodes.iter().flat_map(|node| disks::broken(&input.map, node)).collect();
    broken.extend(nodes.iter().filter(|n| n.counts() || n.id == input.me).filter_map(disks::data_problem));
    broken.extend(nodes.iter().filter_map(NodeStatus::endpoint_problem));
    problems.extend(broken.iter().cloned());
    let different = copies::problems(&nodes, input.raft.leader);
    problems.extend(different.iter().cloned());
    let shards = || nodes.iter().filter_map(NodeStatus::shards);
    let lost: u64 = shards().map(|s| s.lost).sum();
    if lost > 0 {
        let missing = count(lost, "missing shard", "missing shards");
        problems.push(format!(
            "{missing} cannot be rebuilt, because too few others are left. `hfcache fsck` lists the files that cannot be read"
        ));
    }
    let rebuilding: u64 = shards().map(ShardStatus::rebuilding).sum();
    if rebuilding > 0 {
        let left = redundancy.repair_seconds_left.map(|left| format!(", about {} left", rough(left)));
        let missing = count(rebuilding, "missing shard", "missing shards");
        problems.push(format!("rebuilding {missing}{}", left.unwrap_or_default()));
    }
    if redundancy.below_parity > 0 {
        problems.push(format!("adding redundancy to {}", count(redundancy.below_parity, "chunk", "chunks")));
    }
    if redundancy.older_scheme > 0 {
        let chunks = count(redundancy.older_scheme, "chunk", "chunks");
        problems.push(format!("encoding {chunks} again for the current number of storage nodes"));
    }
    if redundancy.fragile > 0 {
        let chunks = count(redundancy.fragile, "chunk", "chunks");
        problems.push(format!(
            "encoding {chunks} again, which may not survive the loss of another node until then"
        ));
    }
    // While a node is away, others keep data for it, and are never done.
    let is_planned = nodes.iter().any(NodeStatus::is_away_as_planned);
    if redundancy.too_few_nodes > 0 && !is_planned {
        let chunks = count(redundancy.too_few_nodes, "chunk has", "chunks have");
        problems
            .push(format!("{chunks} less redundancy until the missing nodes are back, or others are added"));
    }
    if redundancy.unchecked_nodes > 0 && !is_planned {
        let one = "node is still checking its data";
        let many = "nodes are still checking their data";
        problems.push(count(redundancy.unchecked_nodes, one, many));
    }
    let own = input.facts.get(&input.me).cloned().unwrap_or_default();
    let works = leader.is_some()
        && input.quorum
        && idle.is_empty()
        && few_voters.is_none()
        && full.is_empty()
        && refused.is_empty()
        && broken.is_empty()
        && different.is_empty()
        && nodes.iter().all(|n| !n.counts() || n.is_fine());
    Status {
        light_members: Default::default(),
        light: None,
        healthy: works && (redundancy.full || (is_planned && redundancy.lacks_nothing())),
        checking: works && redundancy.is_only_unchecked(),
        writes_fail: !refused.is_empty(),
        downloads_fail: false,
        backup_overdue: false,
        problems,
        notes: quorum::single_loss(&nodes)
            .into_iter()
            .chain(own.serves_in_outage.then(|| IN_OUTAGE.to_owned()))
            .chain(dates::jump(&nodes))
            .chain(versions::notes(&nodes, input.map.version()))
            .chain(domains::notes(&input.map))
            .chain(mounts::note(&nodes))
            .chain(nodes.iter().filter_map(disks::note))
            .chain(nodes.iter().filter_map(disks::partly_exhausted))
            .chain(nodes.iter().flat_map(disks::without_copies))
            .chain(nodes.iter().flat_map(dates::notes))
            .chain(dates::tokens(&nodes))
            .chain(slow::notes(&nodes, &nodes))
            .chain(nodes.iter().filter_map(gateways::note))
            .chain(nodes.iter().filter_map(|node| planned::note(&input.map, node)))
            .collect(),
        cluster: input.cluster,
        node: input.me,
        leader,
        quorum: input.quorum,
        term: input.raft.term,
        applied: input.raft.applied,
        epoch: input.map.epoch,
        nodes,
        redundancy,
        totals: StoredTotals {
            inodes: input.totals.inodes,
            bytes: input.totals.bytes,
            saved: input.totals.saved,
            chunks: input.totals.chunks,
            trash: input.trash,
            capacity: input.space.total,
            free: input.space.free,
        },
        mount: MountStatus {
            path: own.mount,
            ready: own.mounted,
            session: input.raft.session,
            leased: input.raft.leased,
        },
        version: crate::version::NUMBER.into(),
        commit: own.commit,
        cluster_version: input.map.version(),
    }
}

fn member(node: &Node, input: &HealthInput) -> NodeStatus {
    let info = input.facts.get(&node.id);
    let state = match (node.state, info, input.health.get(&node.id)) {
        (NodeState::Leaving, Some(info), _) if info.leaving.is_some() => State::Leaving,
        (NodeState::Leaving, Some(_), _) => State::Drained,
        (_, Some(_), _) => State::Up,
        (NodeState::Joined, None, _) => State::Joined,
        (_, None, Some(Health::Up)) => State::Suspect,
        (_, None, _) => State::Down,
    };
    let role = if input.raft.leader == Some(node.id) {
        Role::Leader
    } else if input.raft.voters.contains(&node.id) {
        Role::Voter
    } else if input.raft.learners.contains(&node.id) {
        Role::Learner
    } else {
        Role::None
    };
    let rights = input.map.rights_of(node.id);
    NodeStatus {
        id: node.id,
        name: node.name.clone(),
        addr: node.addr,
        domain: node.domain.clone(),
        storage: node.storage,
        state,
        silent_seconds: if info.is_none() {
            input.silence.get(&node.id).map(Duration::as_secs)
        } else {
            None
        },
        role,
        allowed: rights.allowed,
        users: rights.users.map(|users| users.to_string()),
        capacity: info.map_or(node.capacity, |f| f.capacity),
        used: info.and_then(|f| f.shards.as_ref()).map_or(0, |s| s.bytes),
        clock_offset_seconds: None,
        maintenance_until: input.maintenance.get(&node.id).copied().map(utc),
        facts: info.cloned(),
    }
}

fn redundancy(input: &HealthInput, nodes: &[NodeStatus]) -> RedundancyStatus {
    let storage: Vec<_> = nodes.iter().filter(|n| n.storage).collect();
    let shards = || storage.iter().filter_map(|n| n.shards());
    let takes = input.map.storage_nodes().count();
    let full = storage.iter().filter(|n| n.shards_full()).count();
    let takes_new = takes.saturating_sub(shards().filter(|s| s.no_disk).count());
    let scheme = scheme_for(takes_new, takes_new.saturating_sub(full), CHUNK_TARGET);
    let scheme = scheme.unwrap_or_else(|| Scheme::choose(takes, CHUNK_TARGET));
    // What a node outside the placement holds, others hold too or rebuild.
    let placed = |n: &NodeStatus| input.map.nodes.get(&n.id).is_some_and(Node::takes_shards);
    let down: Vec<_> = storage.iter().filter(|n| n.facts.is_none() && placed(n)).collect();
    // Estimated from the other nodes, because an unreachable node cannot be asked.
    let held: u64 = shards().map(|s| s.bytes).sum();
    let answering = shards().count() as u64;
    let at_risk_bytes = held.checked_div(answering).unwrap_or(input.totals.bytes) * down.len() as u64;
    let unchecked = shards().filter(|s| !s.checked || s.epoch != input.map.epoch).count() as u64;
    let mut r = RedundancyStatus {
        full: false,
        scheme: scheme.to_string(),
        tolerates: scheme.parity,
        may_be_off: 0,
        may_be_lost: 0,
        missing_shards: shards().map(|s| s.missing).sum(),
        missing_bytes: shards().map(|s| s.repair.missing_bytes).sum(),
        repair_bytes_per_second: shards().map(|s| s.repair.bytes_per_second).sum(),
        repair_seconds_left: repair_seconds_left(shards()),
        misplaced_shards: shards().map(|s| s.surplus).sum(),
        unchecked_nodes: unchecked,
        down_nodes: down.len() as u64,
        at_risk_bytes,
        below_parity: input.schemes.below_parity,
        older_scheme: input.schemes.older_scheme,
        fragile: input.schemes.fragile,
        too_few_nodes: input.schemes.too_few_nodes,
        damaged: shards().map(|s| s.damaged).sum(),
    };
    r.full = takes > 0 && unchecked == 0 && r.seems_full();
    r.may_be_off = margins::may_be_off(nodes, &r);
    r.may_be_lost = margins::may_be_lost(&r);
    r
}
