//! Reports gateways that cannot download. The cluster stays healthy, because it still serves what it has.

use super::report::NodeStatus;
use crate::units::rough;

pub fn note(node: &NodeStatus) -> Option<String> {
    let info = node.facts.as_ref()?;
    let fault = info.upstream_fault.as_ref()?;
    let age = rough((info.cluster_time.0.saturating_sub(fault.time.0).max(0) / 1_000_000_000).unsigned_abs());
    Some(format!(
        "{}: this gateway has trouble with its upstream Hub, last {age} ago: {}. `hfcache doctor` there tries again",
        node.name, fault.message
    ))
}
