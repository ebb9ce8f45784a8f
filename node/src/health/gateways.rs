//! Reports gateways that cannot download. Trouble with the upstream Hub leaves the cluster healthy, because nobody
//! here can mend it.

use super::report::{NodeStatus, Status};
use crate::running::RunningNode;
use crate::units::{list, rough};

/// Makes it a problem if no gateway answers, even in maintenance, because jobs fail meanwhile.
pub async fn add_outage(status: &mut Status, node: &RunningNode) {
    let facts = || status.nodes.iter().map(|node| node.facts.as_ref());
    // These reports are newer than what the node remembers about its gateways.
    if facts().flatten().any(|info| info.gateway) || facts().all(|info| info.is_some_and(|info| info.mounted))
    {
        return;
    }
    let away = node.unanswering_gateways().await;
    if !away.is_empty() {
        status.problems.push(format!(
            "no gateway answers, so nothing can be downloaded, and jobs that need a new model wait and then fail. \
             Start {}, or set hub.upstream on another node",
            list(&away)
        ));
        (status.healthy, status.checking, status.downloads_fail) = (false, false, true);
    }
}

pub fn note(node: &NodeStatus) -> Option<String> {
    let info = node.facts.as_ref()?;
    let fault = info.upstream_fault.as_ref()?;
    let age = rough((info.cluster_time.0.saturating_sub(fault.time.0).max(0) / 1_000_000_000).unsigned_abs());
    Some(format!(
        "{}: this gateway has trouble with its upstream Hub, last {age} ago: {}. `hfcache doctor` there tries again",
        node.name, fault.message
    ))
}
