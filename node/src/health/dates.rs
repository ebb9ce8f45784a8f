//! Reports wrong clocks and certificates that expire soon. Neither makes the cluster unhealthy.

use super::report::NodeStatus;
use crate::hub::expiry;
use crate::units::rough;
use std::iter::chain;

/// With larger differences, file times look wrong.
pub const CLOCK_OFFSET_MAX: f64 = 2.0;

pub fn notes(node: &NodeStatus) -> impl Iterator<Item = String> {
    chain(clock(node), certificate(node))
}

fn clock(node: &NodeStatus) -> Option<String> {
    let offset = node.clock_offset_seconds.filter(|offset| offset.abs() > CLOCK_OFFSET_MAX)?;
    Some(format!(
        "{}: its clock is {} {} the others, so files written there get wrong times. Synchronise it with chrony or \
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
