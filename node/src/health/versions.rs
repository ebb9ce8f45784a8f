//! How far an upgrade has come; pure.

use super::report::NodeStatus;
use crate::units::{count, list};
use std::collections::BTreeMap;

pub fn notes(nodes: &[NodeStatus], cluster_version: u8) -> Vec<String> {
    let mut notes: Vec<String> = mixed(nodes).into_iter().chain(older_light_members(nodes)).collect();
    let supported = nodes.iter().map(|node| Some(node.facts.as_ref()?.max_cluster_version)).min().flatten();
    if let Some(newer) = supported.filter(|supported| *supported > cluster_version && notes.is_empty()) {
        notes.push(format!(
            "all nodes support cluster version {newer}, but it is not in use yet. If a node holds the old one, \
             run there: hfcache node hold --release"
        ));
    }
    notes
}

fn mixed(nodes: &[NodeStatus]) -> Option<String> {
    let mut programs: BTreeMap<String, u64> = BTreeMap::new();
    for info in nodes.iter().filter_map(|node| node.facts.as_ref()) {
        *programs.entry(info.program()).or_default() += 1;
    }
    let shares = programs
        .iter()
        .map(|(program, nodes)| format!("{} {program}", count(*nodes, "node runs", "nodes run")));
    (programs.len() > 1).then(|| format!("the versions differ: {}", list(shares)))
}

/// Light members are not in the table of nodes, but keep the cluster version from rising.
pub fn older_light_members(nodes: &[NodeStatus]) -> Option<String> {
    let serving_replicas = || nodes.iter().filter_map(|node| node.facts.as_ref());
    let older = serving_replicas().map(|replica| replica.older_light_members).fold(0, u64::saturating_add);
    let names: Vec<&String> = serving_replicas().flat_map(|replica| &replica.older_light_names).collect();
    let more = if older > names.len() as u64 { " and others" } else { "" };
    let members = count(older, "light member runs", "light members run");
    (older > 0).then(|| format!("{members} an older version: {}{more}", list(names)))
}
