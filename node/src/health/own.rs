//! What a light member finds out about itself. Its serving replica only knows how the cluster is.

use super::report::{LightStatus, NodeStatus, Role, State, Status};
use super::{INFO_TIMEOUT, dates, disks, mounts, slow};
use crate::running::RunningNode;
use crate::running::clocks::ahead;
use crate::running::node_info::{NodeInfo, ask_all};
use crate::units::list;
use futures::future::join_all;
use hfcache_base::limits::SESSION_LEASE;
use hfcache_base::meta::Timestamp;
use hfcache_base::{NodeId, Scheme};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// What calls from this node to all storage nodes show.
pub struct Routes {
    /// The clocks of those that have answered, and of this machine.
    clocks: BTreeMap<NodeId, Timestamp>,
    silent: Vec<NodeId>,
}

impl Routes {
    pub async fn test(node: &RunningNode) -> Self {
        let me = node.net.me();
        let mut routes =
            Self { clocks: [(me, node.cluster_clock.machine_time())].into(), silent: Vec::new() };
        let map = node.meta.map();
        let others = map.nodes.values().filter(|other| other.storage && other.id != me).map(|other| other.id);
        for (other, reply) in ask_all(node.net.as_ref(), others, INFO_TIMEOUT).await {
            match reply {
                Ok(info) => drop(routes.clocks.insert(other, info.wall)),
                Err(_) => routes.silent.push(other),
            }
        }
        routes
    }
}

/// Whether nothing comes back from any storage node, not even the news that its program does not run.
async fn is_cut_off(node: &RunningNode) -> bool {
    let map = node.meta.map();
    let others: Vec<_> =
        map.nodes.values().filter(|other| other.storage && other.id != node.net.me()).collect();
    let refuses = async |addr: SocketAddr| {
        let socket = UdpSocket::bind((if addr.is_ipv4() { "0.0.0.0" } else { "::" }, 0)).await?;
        socket.connect(addr).await?;
        socket.send(&[0]).await?;
        socket.ready(Interest::ERROR).await?;
        socket.take_error()
    };
    let is_there = async |addr| {
        let answer = node.clock.within(INFO_TIMEOUT, refuses(addr)).await;
        matches!(answer, Some(Ok(Some(e)) | Err(e)) if e.kind() == ErrorKind::ConnectionRefused)
    };
    // A storage node may be the last one that works.
    if node.config.storage || others.is_empty() {
        return false;
    }
    let (routes, machines) = tokio::join!(
        Routes::test(node),
        join_all(others.iter().map(|other| is_there(other.addr)).collect::<Vec<_>>())
    );
    routes.silent.len() == others.len() && !machines.contains(&true)
}

/// Why jobs fail on this node although they work on others. Asks no other node for its opinion.
pub async fn fault(node: &RunningNode, info: &NodeInfo) -> Option<String> {
    if let Some(reason) = &info.data_disk_fault {
        return Some(format!("the disk of {} does not work: {reason}", node.data.path().display()));
    }
    if info.hub_fault.is_some() {
        return info.hub_fault.clone();
    }
    // Without a majority, nobody ends the sessions of nodes that are down.
    if !info.leased {
        let is_cut_off = info.seconds_without_lease.is_some_and(|seconds| seconds >= SESSION_LEASE.as_secs())
            && is_cut_off(node).await;
        return is_cut_off
            .then(|| "no machine of a storage node answers this one; check its network".to_owned());
    }
    let mut silent = Routes::test(node).await.silent;
    let map = node.meta.map();
    if silent.len() <= Scheme::parity_for(map.storage_nodes().count()).into() {
        return None;
    }
    let sessions = node.look(node.meta.read_known(|view| view.sessions())).await.unwrap_or_default();
    silent.retain(|other| sessions.iter().any(|session| session.node == *other));
    let names = silent.iter().filter_map(|other| map.nodes.get(other)).map(|other| &other.name);
    (!silent.is_empty()).then(|| format!("this node cannot reach {}, which the others reach", list(names)))
}

/// Adds what concerns this member to the status of its cluster.
pub fn add_to(status: &mut Status, node: &RunningNode, home: NodeId, info: NodeInfo, routes: &Routes) {
    let own = NodeStatus {
        id: node.net.me(),
        name: node.config.name.clone(),
        addr: node.config.listen,
        domain: node.config.domain.clone(),
        storage: false,
        state: State::Up,
        silent_seconds: None,
        role: Role::None,
        allowed: Default::default(),
        users: None,
        capacity: 0,
        used: 0,
        clock_offset_seconds: own_offset(routes, node.net.me()),
        maintenance_until: None,
        facts: Some(info.clone()),
    };
    let is_out_of_reach = |other: &&NodeStatus| other.facts.is_some() && routes.silent.contains(&other.id);
    let out_of_reach: Vec<_> = status.nodes.iter().filter(is_out_of_reach).collect();
    let unreachable = out_of_reach.iter().map(|other| other.id).collect();
    let mut problems: Vec<_> = out_of_reach.iter().map(|NodeStatus { name, addr, .. }| {
        format!("{name} ({addr}) is unreachable from this node, but not from others. Check the routes and firewalls")
    }).collect();
    let cannot_write = disks::data_problem(&own).or_else(|| {
        let name = &own.name;
        info.staging_full
            .then(|| format!("writes fail on {name}: free space on the disk of its data directory"))
    });
    status.writes_fail |= cannot_write.is_some();
    problems.extend(cannot_write);
    problems.extend(own.endpoint_problem());
    if !status.mount.ready {
        problems.push(format!("{} is starting; its mount is not ready yet", own.name));
    }
    status.healthy &= problems.is_empty();
    status.checking &= problems.is_empty();
    status.problems.splice(..0, problems);
    status.notes.extend(disks::partly_exhausted(&own));
    status.notes.extend(disks::without_copies(&own).chain(dates::notes(&own)));
    status.notes.extend(slow::notes(&status.nodes, std::slice::from_ref(&own)));
    // The serving replica has named a difference among the replicas already.
    if mounts::note(&status.nodes).is_none() {
        status.notes.extend(mounts::note(status.nodes.iter().chain([&own])));
    }
    let clock_offset_seconds = own.clock_offset_seconds;
    status.light = Some(LightStatus { home, facts: info, unreachable, clock_offset_seconds });
}

/// The clock of this machine has no say in the median, because it does not vote.
fn own_offset(routes: &Routes, me: NodeId) -> Option<f64> {
    let mut others = routes.clocks.clone();
    let own = others.remove(&me)?;
    let (other, offset) = ahead(&others).pop_first()?;
    Some((own.0.saturating_sub(others[&other].0) / 1_000_000) as f64 / 1_000.0 + offset)
}
