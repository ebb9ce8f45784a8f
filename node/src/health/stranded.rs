//! Finds the tokens and light members that can no longer reach the cluster. They only trust the nodes that they know.

use crate::running::RunningNode;
use crate::running::light_traffic::contacts;
use crate::units::list;
use aws_lc_rs::digest::{SHA256, digest};
use hfcache_base::meta::{Timestamp, Token};
use hfcache_base::{ClusterMap, Node, NodeId, NodeState, Result};
use hfcache_layout::etag::hex;
use hfcache_net::Seed;
use std::time::Duration;

/// A token that lasts longer than this may be in a boot image.
pub const LASTING: Duration = Duration::from_hours(24);
/// Most members that a warning names.
const NAMED_MAX: usize = 5;
/// The letter in the ID of a lasting token that is followed by a fingerprint of each node that the token
/// names. The cluster only stores the ID, and so any node can tell whether the token still works.
const SEPARATOR: char = 'n';
const FINGERPRINT_DIGITS: usize = 4;

fn fingerprint(seed: &Seed) -> String {
    let hash = digest(&SHA256, &[seed.key.as_slice(), seed.addr.to_string().as_bytes()].concat());
    hex(&hash.as_ref()[..FINGERPRINT_DIGITS / 2])
}

pub fn id_with_fingerprints(id: &str, seeds: &[Seed]) -> String {
    let fingerprints: String = seeds.iter().map(fingerprint).collect();
    format!("{id}{SEPARATOR}{fingerprints}")
}

/// How many nodes a token names, and those that are still members with the same key and address. `None` if its ID
/// does not tell.
pub fn named_nodes<'a>(id: &str, map: &'a ClusterMap) -> Option<(usize, Vec<&'a Node>)> {
    let (_, fingerprints) = id.split_once(SEPARATOR)?;
    let named: Vec<&[u8]> = fingerprints.as_bytes().chunks(FINGERPRINT_DIGITS).collect();
    let is_named =
        |node: &&Node| named.contains(&fingerprint(&Seed { addr: node.addr, key: node.key }).as_bytes());
    Some((named.len(), map.nodes.values().filter(is_named).collect()))
}

pub fn is_valid_at(token: &Token, time: Timestamp) -> bool {
    !token.revoked && token.uses > 0 && token.expires > time
}

/// Notes for `status` about tokens and light members that are stranded. Nodes are also lost without `node
/// leave`: by a reinstallation, a new key or a new address.
pub async fn notes(this: &RunningNode) -> Result<Vec<String>> {
    let now = this.clock.wall();
    let tokens = this.meta.read_stale().tokens()?;
    let map = this.meta.map();
    let valid = tokens.iter().filter(|token| is_valid_at(token, now));
    let mut notes: Vec<String> = valid.filter_map(|token| token_note(&token.id, &map)).collect();
    let Ok(all) = this.map_with_light_members(false).await else { return Ok(notes) };
    let mut off = off_and_older(&all, None);
    if !off.is_empty() {
        let heard = contacts(this).await;
        off.retain(|member| !heard.contains_key(&member.id));
    }
    if !off.is_empty() {
        notes.push(format!(
            "these light members are off, and may know none of today's storage nodes: {}. If one does not get its \
             mount, repeat its `hfcache node join` with a new token. If it is gone for good, run `hfcache node remove` for it",
            some_names(&off)
        ));
    }
    Ok(notes)
}

fn token_note(id: &str, map: &ClusterMap) -> Option<String> {
    let (named, left) = named_nodes(id, map)?;
    let state = match left.as_slice() {
        [] => "no longer works, because all nodes that it names have been replaced".to_owned(),
        [last] if named > 1 => {
            format!(
                "only works through {}, because the other nodes that it names have been replaced",
                last.name
            )
        }
        _ => return None,
    };
    Some(format!(
        "the join token {id} {state}. If it is in a boot image, put a new one from `hfcache token create` there. Then \
         run: hfcache token revoke {id}"
    ))
}

pub fn some_names(members: &[&Node]) -> String {
    let names = list(members.iter().take(NAMED_MAX).map(|member| &member.name));
    if members.len() > NAMED_MAX { format!("{names} and {} more", members.len() - NAMED_MAX) } else { names }
}

/// The light members that are off, and have joined before all replicas that stay.
pub fn off_and_older(map: &ClusterMap, leaving: Option<NodeId>) -> Vec<&Node> {
    let oldest = map.nodes.keys().find(|other| Some(**other) != leaving && !other.is_light());
    // Both kinds of members get their numbers from one counter.
    let is_older = |id: NodeId| oldest.is_none_or(|oldest| id.0 - NodeId::FIRST_LIGHT.0 < oldest.0);
    let off = map.nodes.values().filter(|member| member.id.is_light() && member.state != NodeState::Active);
    off.filter(|member| is_older(member.id)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_reported_before_its_last_node_is_replaced() {
        let node = |id: u8, key: u8| Node {
            id: NodeId(id.into()),
            key: [key; 32],
            name: format!("node{id}"),
            addr: ([10, 0, 0, id], 7946).into(),
            domain: String::new(),
            storage: true,
            capacity: 1,
            state: NodeState::Active,
        };
        let seeds = [1, 2, 3].map(|id| node(id, id)).map(|node| Seed { addr: node.addr, key: node.key });
        let id = id_with_fingerprints("3f9a12bc00", &seeds);
        let note = |id: &str, nodes: [Node; 3]| {
            token_note(
                id,
                &ClusterMap { nodes: nodes.map(|node| (node.id, node)).into(), ..ClusterMap::default() },
            )
        };
        assert_eq!(note(&id, [node(1, 1), node(2, 2), node(3, 9)]), None);
        // One has a new key, and one a new address.
        assert!(
            note(&id, [node(1, 1), node(2, 8), node(4, 3)]).unwrap().contains("only works through node1")
        );
        assert!(note(&id, [node(1, 7), node(2, 8), node(3, 9)]).unwrap().contains("no longer works"));
        assert_eq!(note("3f9a12bc00", [node(1, 7), node(2, 8), node(3, 9)]), None);
    }
}
