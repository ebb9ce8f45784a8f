//! Raft membership, voters and placement: pure planning from the cluster map and what the leader sees.
//!
//! All cluster members are in the Raft group. There are 1, 3 or 5 voters, preferably storage nodes in
//! different failure domains. Only nodes that are caught up and recently heard from become voters. A voter
//! that is down is only replaced after minutes of silence and if a spare is ready, or when it is removed from
//! the cluster. No step leads to a group without a live majority.

use hfcache_base::planted::{Bug, planted};
use hfcache_base::{ClusterMap, Node, NodeId, NodeState};
use std::collections::BTreeSet;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    AddLearners(BTreeSet<NodeId>),
    /// Sets the exact set of voters.
    SetVoters(BTreeSet<NodeId>),
    /// Removes nodes from the group.
    Remove(BTreeSet<NodeId>),
}

/// The current group.
#[derive(Clone, Debug, Default)]
pub struct Group {
    pub voters: BTreeSet<NodeId>,
    pub learners: BTreeSet<NodeId>,
    /// Caught up and recently heard from.
    pub ready: BTreeSet<NodeId>,
    /// Silent for so long that a spare should replace them.
    pub silent: BTreeSet<NodeId>,
}

impl Group {
    /// Whether these voters have a live majority.
    fn lives(&self, voters: &BTreeSet<NodeId>) -> bool {
        voters.intersection(&self.ready).count() > voters.len() / 2
    }
}

/// Number of storage nodes that may be out of the placement in any cluster. Large clusters allow up to a
/// quarter.
const OUT_MIN: usize = 1;

/// How many voters a cluster of this size should have.
fn wanted(nodes: usize) -> usize {
    match nodes {
        0..=2 => 1,
        3 | 4 => 3,
        _ => 5,
    }
}

pub fn plan(map: &ClusterMap, group: &Group) -> Option<MembershipChange> {
    let known = |id: &NodeId| group.voters.contains(id) || group.learners.contains(id);
    let new: BTreeSet<NodeId> = map.nodes.keys().copied().filter(|id| !known(id)).collect();
    if !new.is_empty() {
        return Some(MembershipChange::AddLearners(new));
    }
    let stays =
        |id: &NodeId| map.trusts(*id) && map.nodes.get(id).is_some_and(|n| n.state != NodeState::Leaving);
    let kept: BTreeSet<NodeId> = group.voters.iter().copied().filter(stays).collect();
    let removed = kept.len() < group.voters.len();
    let (silent, mut voters): (BTreeSet<NodeId>, BTreeSet<NodeId>) =
        kept.iter().copied().partition(|id| group.silent.contains(id) && !group.ready.contains(id));
    let mut candidates: Vec<&Node> = group
        .learners
        .iter()
        .filter(|id| group.ready.contains(id) && stays(id))
        .filter_map(|id| map.nodes.get(id))
        .collect();
    // Mount-only nodes help to reach three voters, but not five.
    let storage = voters.iter().filter_map(|id| map.nodes.get(id)).filter(|n| n.storage).count()
        + candidates.iter().filter(|n| n.storage).count();
    let all = voters.len() + candidates.len();
    let target = wanted(storage).max(wanted(all.min(4))).max(wanted(kept.len()));
    while voters.len() < target {
        let used: Vec<&str> =
            voters.iter().filter_map(|id| map.nodes.get(id)).map(|n| n.domain.as_str()).collect();
        let best = candidates.iter().enumerate().min_by_key(|(_, n)| {
            let shared = used.iter().filter(|d| **d == n.domain).count();
            (!n.storage, shared, n.id)
        });
        let Some((at, _)) = best else { break };
        voters.insert(candidates.remove(at).id);
    }
    // A silent voter without a replacement keeps its vote: it may come back.
    for id in silent {
        if voters.len() < target.min(kept.len()) {
            voters.insert(id);
        }
    }
    if !group.lives(&voters) && !planted(Bug::LostQuorum) {
        voters.retain(|id| group.ready.contains(id));
    }
    // An even number of voters tolerates no more failures than one less, but needs one more reply per write.
    let useful = voters.len() % 2 == 1 || removed;
    if !voters.is_empty() && voters != group.voters && useful && group.lives(&group.voters) {
        return Some(MembershipChange::SetVoters(voters));
    }
    let gone: BTreeSet<NodeId> =
        group.learners.iter().copied().filter(|id| !map.nodes.contains_key(id)).collect();
    (!gone.is_empty()).then_some(MembershipChange::Remove(gone))
}

/// Member states that should change. `running` nodes have a session; `silent` ones have been unreachable for
/// so long that others should take over their shards.
pub fn new_states(
    map: &ClusterMap,
    running: &BTreeSet<NodeId>,
    silent: &BTreeSet<NodeId>,
) -> Vec<(NodeId, NodeState)> {
    let mut changes = Vec::new();
    let storage = map.nodes.values().filter(|n| n.storage).count();
    let mut out = map.nodes.values().filter(|n| n.state == NodeState::Out).count();
    for node in map.nodes.values() {
        let is_silent = silent.contains(&node.id);
        match node.state {
            NodeState::Joined | NodeState::Out if running.contains(&node.id) && !is_silent => {
                changes.push((node.id, NodeState::Active));
            }
            // If many nodes are silent, the network is probably at fault, and moving their shards would only
            // add load.
            NodeState::Joined | NodeState::Active
                if node.storage && is_silent && out < OUT_MIN.max(storage / 4) =>
            {
                out += 1;
                changes.push((node.id, NodeState::Out));
            }
            _ => {}
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: impl IntoIterator<Item = u64>) -> BTreeSet<NodeId> {
        ids.into_iter().map(NodeId).collect()
    }

    fn map(nodes: &[(u64, &str, bool)]) -> ClusterMap {
        let mut map = ClusterMap::default();
        for (id, domain, storage) in nodes {
            let node = Node {
                id: NodeId(*id),
                key: [0; 32],
                name: format!("node{id}"),
                addr: ([127, 0, 0, 1], 7000).into(),
                domain: (*domain).to_owned(),
                storage: *storage,
                capacity: 0,
                state: NodeState::Active,
            };
            map.nodes.insert(node.id, node);
        }
        map
    }

    fn uniform(n: u64) -> ClusterMap {
        let nodes: Vec<(u64, &str, bool)> = (1..=n).map(|id| (id, "d", true)).collect();
        map(&nodes)
    }

    fn group(voters: &[u64], learners: &[u64], ready: &[u64]) -> Group {
        Group {
            voters: ids(voters.iter().copied()),
            learners: ids(learners.iter().copied()),
            ready: ids(ready.iter().copied()),
            silent: BTreeSet::new(),
        }
    }

    #[test]
    fn voters_grow_from_one_to_three_to_five_and_no_further() {
        assert_eq!(plan(&uniform(2), &group(&[1], &[], &[1])), Some(MembershipChange::AddLearners(ids([2]))));
        assert_eq!(plan(&uniform(2), &group(&[1], &[2], &[1, 2])), None);
        let three = Some(MembershipChange::SetVoters(ids([1, 2, 3])));
        assert_eq!(plan(&uniform(3), &group(&[1], &[2, 3], &[1, 2, 3])), three);
        assert_eq!(plan(&uniform(4), &group(&[1, 2, 3], &[4], &[1, 2, 3, 4])), None);
        let five = Some(MembershipChange::SetVoters(ids([1, 2, 3, 4, 5])));
        assert_eq!(plan(&uniform(5), &group(&[1, 2, 3], &[4, 5], &[1, 2, 3, 4, 5])), five);
        assert_eq!(plan(&uniform(9), &group(&[1, 2, 3, 4, 5], &[6, 7, 8, 9], &[6, 7, 8, 9])), None);
    }

    #[test]
    fn only_ready_nodes_become_voters() {
        assert_eq!(plan(&uniform(3), &group(&[1], &[2, 3], &[1, 2])), None);
    }

    #[test]
    fn a_voter_that_is_down_stays_and_a_removed_one_is_replaced() {
        assert_eq!(plan(&uniform(4), &group(&[1, 2, 3], &[4], &[1, 2, 4])), None);
        let mut map = uniform(4);
        map.nodes.remove(&NodeId(3));
        let replaced = Some(MembershipChange::SetVoters(ids([1, 2, 4])));
        assert_eq!(plan(&map, &group(&[1, 2, 3], &[4], &[1, 2, 4])), replaced);
        let left = group(&[1, 2, 4], &[3], &[1, 2, 4]);
        assert_eq!(plan(&map, &left), Some(MembershipChange::Remove(ids([3]))));
    }

    #[test]
    fn a_removed_voter_without_a_replacement_just_goes() {
        let mut map = uniform(3);
        map.nodes.remove(&NodeId(3));
        assert_eq!(
            plan(&map, &group(&[1, 2, 3], &[], &[1, 2])),
            Some(MembershipChange::SetVoters(ids([1, 2])))
        );
        assert_eq!(plan(&map, &group(&[1, 2], &[], &[1, 2])), None);
    }

    #[test]
    fn a_voter_that_is_silent_for_long_gives_way_to_a_spare() {
        let mut with_spare = group(&[1, 2, 3], &[4], &[1, 2, 4]);
        with_spare.silent = ids([3]);
        assert_eq!(plan(&uniform(4), &with_spare), Some(MembershipChange::SetVoters(ids([1, 2, 4]))));
        let mut alone = group(&[1, 2, 3], &[], &[1, 2]);
        alone.silent = ids([3]);
        assert_eq!(plan(&uniform(3), &alone), None);
        let mut five = group(&[1, 2, 3, 4, 5], &[6], &[1, 2, 3, 6]);
        five.silent = ids([4, 5]);
        assert_eq!(plan(&uniform(6), &five), Some(MembershipChange::SetVoters(ids([1, 2, 3, 4, 6]))));
    }

    #[test]
    fn who_leaves_while_another_is_down_does_not_take_the_quorum_away() {
        let mut map = uniform(3);
        map.nodes.get_mut(&NodeId(2)).unwrap().state = NodeState::Leaving;
        // With voters 1 and 3, nothing could be committed.
        assert_eq!(plan(&map, &group(&[1, 2, 3], &[], &[1, 2])), Some(MembershipChange::SetVoters(ids([1]))));
    }

    /// Tries every group of up to five voters and two learners, with any of them down, leaving, removed or
    /// silent.
    #[test]
    fn no_step_leads_from_a_living_quorum_to_a_dead_one() {
        let chosen = |bits: u32, of: &BTreeSet<NodeId>| -> BTreeSet<NodeId> {
            of.iter().copied().filter(|id| bits >> id.0 & 1 == 1).collect()
        };
        let mut steps = 0;
        for (voters, learners) in [(1, 0), (1, 2), (3, 0), (3, 1), (3, 2), (5, 0), (5, 1)] {
            let all = ids(1..=voters + learners);
            for bits in 0..1u32 << (2 * all.len()) {
                let ready = chosen(bits << 1, &all);
                let going = chosen(bits >> all.len() << 1, &all);
                let group = Group {
                    voters: ids(1..=voters),
                    learners: ids(voters + 1..=voters + learners),
                    silent: all.difference(&ready).copied().collect(),
                    ready,
                };
                if !group.lives(&group.voters) {
                    continue;
                }
                for removed in [false, true] {
                    let mut map = uniform(voters + learners);
                    for id in &going {
                        if removed {
                            map.nodes.remove(id);
                        } else if let Some(node) = map.nodes.get_mut(id) {
                            node.state = NodeState::Leaving;
                        }
                    }
                    if let Some(MembershipChange::SetVoters(next)) = plan(&map, &group) {
                        assert!(group.lives(&next), "{group:?} with {going:?} going: {next:?}");
                        steps += 1;
                    }
                }
            }
        }
        assert!(steps > 1_000);
    }

    #[test]
    fn a_silent_storage_node_is_taken_out_and_comes_back() {
        let changes = |map: &ClusterMap, running: &[u64], silent: &[u64]| {
            new_states(map, &ids(running.iter().copied()), &ids(silent.iter().copied()))
        };
        let mut map = uniform(4);
        assert_eq!(changes(&map, &[1, 2, 3], &[]), []);
        assert_eq!(changes(&map, &[1, 2, 3], &[4]), [(NodeId(4), NodeState::Out)]);
        assert_eq!(changes(&map, &[1, 2], &[3, 4]).len(), 1, "not half of the cluster");
        map.nodes.get_mut(&NodeId(4)).unwrap().state = NodeState::Out;
        assert_eq!(changes(&map, &[1, 2, 3], &[4]), []);
        assert_eq!(changes(&map, &[1, 2, 3, 4], &[]), [(NodeId(4), NodeState::Active)]);
        map.nodes.get_mut(&NodeId(4)).unwrap().state = NodeState::Leaving;
        assert_eq!(changes(&map, &[1, 2, 3], &[4]), []);
    }

    #[test]
    fn storage_nodes_and_other_domains_come_first() {
        let map = map(&[(1, "a", true), (2, "a", true), (3, "a", false), (4, "b", true), (5, "c", true)]);
        let step = plan(&map, &group(&[1], &[2, 3, 4, 5], &[1, 2, 3, 4, 5]));
        assert_eq!(step, Some(MembershipChange::SetVoters(ids([1, 4, 5]))));
    }

    #[test]
    fn mount_only_nodes_help_to_three_but_not_to_five() {
        let map = map(&[(1, "a", true), (2, "a", false), (3, "a", false), (4, "a", false), (5, "a", false)]);
        let step = plan(&map, &group(&[1], &[2, 3, 4, 5], &[1, 2, 3, 4, 5]));
        assert_eq!(step, Some(MembershipChange::SetVoters(ids([1, 2, 3]))));
    }

    #[test]
    fn nobody_left_is_no_plan() {
        assert_eq!(plan(&ClusterMap::default(), &group(&[1], &[], &[1])), None);
    }
}
