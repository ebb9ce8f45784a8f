//! Explains why there is no quorum, for `status`, the log and systemd.

use super::report::{NodeStatus, State, Status};
use crate::units::{count, list};
use hfcache_base::meta::RaftStatus;
use hfcache_base::seam::Health;
use hfcache_base::{Allowed, ClusterMap, NodeId, wire};
use std::net::SocketAddr;

/// Error for a removed node that is started again.
pub const REMOVED: &str = "this node is no longer a member of its cluster: it left or was removed.\n\
     To use this machine again, join with a new token and a new, empty data directory.";

const NEW_ADDRESSES: &str = "If they have new addresses, name one of them and restart this node: hfcache config set 'peers=[\"HOST\"]'";

/// What to do if this node has a new address, and no majority to which it could announce that.
pub fn moved(status: &Status, listen: SocketAddr) -> Option<String> {
    let old = status.nodes.iter().find(|node| node.id == status.node)?.addr;
    (!status.quorum && old != listen).then(|| {
        format!("this node has moved from {old} to {listen}, and cannot find the others. {NEW_ADDRESSES}")
    })
}

/// Names the unreachable voters and what to do.
pub fn missing(raft: &RaftStatus, map: &ClusterMap, health: impl Fn(NodeId) -> Health) -> String {
    let name = |id: &NodeId| map.nodes.get(id).map_or(id.to_string(), |n| format!("{} ({})", n.name, n.addr));
    let voters = raft.voters.len();
    if raft.voters.iter().filter(|v| health(**v) == Health::Refuses).count() * 2 > voters {
        return REMOVED.replace('\n', " ");
    }
    let silent: Vec<String> = raft.voters.iter().filter(|v| health(**v) != Health::Up).map(name).collect();
    if silent.len() * 2 < voters {
        return "most voters are reachable, but they have not elected a leader yet".into();
    }
    let advice = if map.is_outdated() {
        wire::FULL_STOP
    } else {
        "Start them, or check the network between the nodes"
    };
    format!("{} of {voters} voters unreachable: {}. {advice}", silent.len(), list(&silent))
}

/// Like [`missing`], for a node that has joined but has no cluster map yet.
pub fn unheard(members: &[SocketAddr]) -> String {
    format!(
        "this node has not heard from its cluster since it joined. Check that one of these nodes is running and can \
         reach this one: {}. {NEW_ADDRESSES}",
        list(members)
    )
}

/// Like [`missing`], for a light member with these possible serving replicas.
pub fn no_serving_replica(raft: &RaftStatus, serving_replicas: &[SocketAddr]) -> String {
    match raft.serving_replica {
        Some(_) => {
            "no storage node with a quorum responds. `hfcache status` on one of them shows what to do".into()
        }
        None => {
            format!(
                "no storage node responds. Check that this node can reach one of these: {}. {NEW_ADDRESSES}. \
                 If other machines have replaced them all, stop this node and repeat its `hfcache node join` with a new token",
                list(serving_replicas)
            )
        }
    }
}

/// Warns if three or more nodes are up, but the quorum would not survive the loss of one. The leader promotes
/// voters within seconds, or within minutes after one has died. While it does, a majority of the old voters
/// is needed too.
pub fn few_voters(nodes: &[NodeStatus], changing: bool) -> Option<String> {
    let may_vote = |n: &&NodeStatus| n.state == State::Up && n.allowed == Allowed::All;
    let up: Vec<_> = nodes.iter().filter(may_vote).collect();
    let voters = up.iter().filter(|n| n.votes()).count();
    let risk = "one more loss may stop the cluster";
    match up.len() {
        0..3 => None,
        _ if voters < 3 => {
            let voters = count(voters as u64, "voter is", "voters are");
            Some(format!("only {voters} up; until another node takes over, {risk}"))
        }
        _ => changing.then(|| format!("the voters are being changed; until that is done, {risk}")),
    }
}

/// What to do if the majority never comes back.
pub fn majority_lost(raft: &RaftStatus, quorum: bool, health: impl Fn(NodeId) -> Health) -> Option<String> {
    let count = |wanted| raft.voters.iter().filter(|v| health(**v) == wanted).count();
    let is_lost = !quorum && count(Health::Up) * 2 <= raft.voters.len();
    // Voters that refuse this node are alive; it was removed.
    (is_lost && count(Health::Refuses) == 0).then(|| {
        "if the unreachable voters are gone for good, stop this node and run: hfcache recover".to_owned()
    })
}

/// Warns if the cluster cannot survive the loss of a voter.
pub fn single_loss(nodes: &[NodeStatus]) -> Option<String> {
    let voters: Vec<&str> = nodes.iter().filter(|n| n.votes()).map(|n| n.name.as_str()).collect();
    let who = match voters.as_slice() {
        [one] if nodes.len() > 1 => format!("{one} is the only voter; if it"),
        [one, two] => format!("{one} and {two} are the only voters; if either"),
        _ => return None,
    };
    Some(format!("{who} is lost for good, run `hfcache recover` on another node"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_missing_voters_are_named() {
        let raft = RaftStatus { voters: [1, 2, 3].map(NodeId).to_vec(), ..RaftStatus::default() };
        let only = |up, others| move |node| if node == NodeId(up) { Health::Up } else { others };
        let said = missing(&raft, &ClusterMap::default(), only(2, Health::Suspect));
        assert!(said.starts_with("2 of 3 voters unreachable: n1, n3."), "{said}");
        let said = missing(&raft, &ClusterMap::default(), |node| {
            if node == NodeId(2) { Health::Suspect } else { Health::Up }
        });
        assert!(said.contains("not elected a leader"), "{said}");
        let said = missing(&raft, &ClusterMap::default(), only(3, Health::Refuses));
        assert!(said.contains("was removed") && said.contains("new token"), "{said}");
        let two = RaftStatus { voters: [1, 2].map(NodeId).to_vec(), ..RaftStatus::default() };
        let said = missing(&two, &ClusterMap::default(), only(1, Health::Unknown));
        assert!(said.starts_with("1 of 2 voters unreachable: n2."), "{said}");
    }
}
