//! Reports wrong clocks and certificates that expire soon. Neither makes the cluster unhealthy.

use super::report::NodeStatus;
use crate::hub::expiry;
use crate::running::clocks::are_apart;
use crate::units::rough;
use hfcache_base::limits::CLOCK_JUMP_DELAY;
use std::iter::chain;

/// With larger differences, file times look wrong.
pub const CLOCK_OFFSET_MAX: f64 = 2.0;

pub fn notes(node: &NodeStatus) -> impl Iterator<Item = String> {
    chain(clock(node), certificate(node))
}

/// Describes clocks that agree with each other, but not with the cluster time.
pub fn jump(nodes: &[NodeStatus]) -> Option<String> {
    let is_typical =
        |node: &&NodeStatus| node.clock_offset_seconds.is_some_and(|off| off.abs() <= CLOCK_OFFSET_MAX);
    let info = nodes.iter().filter(|node| node.votes()).find(is_typical)?.facts.as_ref()?;
    let time = info.cluster_time.filter(|time| are_apart(*time, info.wall))?;
    Some(format!(
        "the clocks of the nodes are {} {} the cluster time. Check the time server. The cluster follows a large \
         jump once it has lasted for {}",
        rough(time.0.abs_diff(info.wall.0) / 1_000_000_000),
        if info.wall > time { "ahead of" } else { "behind" },
        rough(CLOCK_JUMP_DELAY.as_secs())
    ))
}

fn clock(node: &NodeStatus) -> Option<String> {
    let offset = node.clock_offset_seconds.filter(|offset| offset.abs() > CLOCK_OFFSET_MAX)?;
    Some(format!(
        "{}: its clock is {} {} the others. Synchronise it with chrony or \
         systemd-timesyncd",
        node.name,
        rough(offset.abs() as u64),
        if offset > 0.0 { "ahead of" } else { "behind" }
    ))
}

fn certificate(node: &NodeStatus) -> Option<String> {
    let info = node.facts.as_ref()?;
    let expiry = expiry(info.certificate_expires?, info.wall)?;
    Some(format!(
        "{}: the certificate of its Hub endpoint {expiry}. `hfcache doctor` there names the files to replace",
        node.name
    ))
}
