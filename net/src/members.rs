//! Who may connect, by public key: the members in this node's copy of the cluster map, and those that they
//! introduce.
//!
//! The copy can be out of date: the node was away while others joined, or has only just joined itself. If it
//! only accepted members in its copy, a leader that joined later could never send it the new map. So when a
//! node with an unknown key connects, this node asks some members about it. If one of them has it in a newer
//! map, the unknown node becomes an *introduced member*. It is treated like a member until this node's own
//! map is as new, or until the member that introduced it is removed. The same helps a member that has a new
//! key.

use hfcache_base::{Epoch, Member, NodeId, versioned};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A member's reply about a key in its copy of the map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Introduction {
    node: NodeId,
    /// The epoch of that copy.
    epoch: Epoch,
}

/// `None`: not a member.
#[derive(Serialize, Deserialize)]
pub(crate) struct WhoReply(pub(crate) Option<Introduction>);

versioned!(3: WhoReply);

struct IntroducedMember {
    introduction: Introduction,
    by: NodeId,
}

#[derive(Default)]
pub(crate) struct Members {
    epoch: Epoch,
    known: BTreeMap<[u8; 32], NodeId>,
    introduced_members: BTreeMap<[u8; 32], IntroducedMember>,
    /// Members whose introductions do not count, because they could introduce themselves as the leader.
    limited: BTreeSet<NodeId>,
}

impl Members {
    /// Replaces the copy of the map. Returns the nodes that may no longer connect.
    pub(crate) fn replace(&mut self, epoch: Epoch, members: &[Member]) -> BTreeSet<NodeId> {
        let before = self.all();
        self.epoch = epoch;
        self.known = members.iter().map(|m| (m.key, m.id)).collect();
        let known: BTreeSet<NodeId> = self.known.values().copied().collect();
        self.introduced_members.retain(|_, introduced| {
            let newer = introduced.introduction.epoch > epoch;
            newer && known.contains(&introduced.by)
        });
        &before - &self.all()
    }

    fn all(&self) -> BTreeSet<NodeId> {
        let introduced_members = self.introduced_members.values().map(|g| g.introduction.node);
        self.known.values().copied().chain(introduced_members).collect()
    }

    /// The node with this key, if it may connect.
    pub(crate) fn node_of(&self, key: &[u8; 32]) -> Option<NodeId> {
        self.known.get(key).copied().or_else(|| Some(self.introduced_members.get(key)?.introduction.node))
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.known.values().any(|n| *n == node)
            || self.introduced_members.values().any(|g| g.introduction.node == node)
    }

    /// The reply to other nodes that ask about a key. Excludes introduced members, because this node only
    /// knows them from others.
    pub(crate) fn introduce(&self, key: &[u8; 32]) -> Option<Introduction> {
        self.known.get(key).map(|node| Introduction { node: *node, epoch: self.epoch })
    }

    pub(crate) fn set_limited(&mut self, nodes: BTreeSet<NodeId>) {
        self.introduced_members.retain(|_, introduced| !nodes.contains(&introduced.by));
        self.limited = nodes;
    }

    /// Whether a member's word about others counts.
    pub(crate) fn introduces(&self, node: NodeId) -> bool {
        self.known.values().any(|known| *known == node) && !self.limited.contains(&node)
    }

    /// Handles a member's reply about a key.
    pub(crate) fn add_introduced(&mut self, key: [u8; 32], introduction: Introduction, by: NodeId) {
        if introduction.epoch > self.epoch && self.introduces(by) {
            self.introduced_members.insert(key, IntroducedMember { introduction, by });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64) -> Member {
        Member { id: NodeId(id), addr: ([127, 0, 0, 1], 7_000).into(), key: [id as u8; 32] }
    }

    fn members(ids: &[u64]) -> Vec<Member> {
        ids.iter().copied().map(member).collect()
    }

    fn says(node: u64, epoch: u64) -> Introduction {
        Introduction { node: NodeId(node), epoch: Epoch(epoch) }
    }

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn only_keys_in_the_map_may_connect() {
        let mut all = Members::default();
        assert_eq!(all.replace(Epoch(3), &members(&[1, 2, 5])), ids(&[]));
        assert_eq!(all.node_of(&[5; 32]), Some(NodeId(5)));
        assert!(all.contains(NodeId(2)) && !all.contains(NodeId(3)) && !all.contains(NodeId(6)));
        assert_eq!(all.introduce(&[2; 32]), Some(says(2, 3)));
        assert_eq!((all.node_of(&[6; 32]), all.introduce(&[6; 32])), (None, None));
        assert_eq!(all.replace(Epoch(4), &members(&[1, 2])), ids(&[5]));
        assert_eq!(all.node_of(&[5; 32]), None);
    }

    #[test]
    fn a_guest_stays_until_the_own_map_is_as_new() {
        let mut all = Members::default();
        all.replace(Epoch(3), &members(&[1, 2]));
        all.add_introduced([7; 32], says(7, 9), NodeId(2));
        assert_eq!(all.node_of(&[7; 32]), Some(NodeId(7)));
        // Introductions are not passed on.
        assert_eq!(all.introduce(&[7; 32]), None);
        assert_eq!(all.replace(Epoch(5), &members(&[1, 2, 4])), ids(&[]));
        assert!(all.contains(NodeId(7)));
        // The map is new enough to decide: the node is a member, or was removed.
        assert_eq!(all.replace(Epoch(9), &members(&[1, 2, 4, 7])), ids(&[]));
        assert_eq!(all.introduce(&[7; 32]), Some(says(7, 9)));
        all.add_introduced([8; 32], says(8, 12), NodeId(2));
        assert_eq!(all.replace(Epoch(12), &members(&[1, 2])), ids(&[4, 7, 8]));
    }

    #[test]
    fn a_member_with_a_new_key_is_introduced_like_a_guest() {
        let mut all = Members::default();
        all.replace(Epoch(3), &members(&[1, 2]));
        all.add_introduced([9; 32], says(2, 5), NodeId(1));
        assert_eq!((all.node_of(&[2; 32]), all.node_of(&[9; 32])), (Some(NodeId(2)), Some(NodeId(2))));
        let changed = [member(1), Member { key: [9; 32], ..member(2) }];
        assert_eq!(all.replace(Epoch(5), &changed), ids(&[]));
        assert_eq!((all.node_of(&[2; 32]), all.node_of(&[9; 32])), (None, Some(NodeId(2))));
    }

    #[test]
    fn only_members_with_a_newer_map_introduce_guests() {
        let mut all = Members::default();
        all.replace(Epoch(5), &members(&[1, 2]));
        all.set_limited(ids(&[1]));
        // From a removed node; from one whose map is not newer; from one that is not trusted.
        all.add_introduced([7; 32], says(7, 9), NodeId(3));
        all.add_introduced([7; 32], says(7, 5), NodeId(2));
        all.add_introduced([7; 32], says(7, 9), NodeId(1));
        assert_eq!(all.node_of(&[7; 32]), None);
        // An introduced member is removed with the member that introduced it, whatever epoch that one
        // claimed.
        all.add_introduced([7; 32], says(7, u64::MAX), NodeId(2));
        assert!(all.contains(NodeId(7)));
        assert_eq!(all.replace(Epoch(6), &members(&[1])), ids(&[2, 7]));
    }
}
