//! Reports whether large packets get from this node to the others, and back.

use super::Finding;
use hfcache_base::seam::MtuFault;
use hfcache_node::admin::client::{self, RequestError};
use hfcache_node::data::DataDir;
use hfcache_node::handlers::diagnose::mtu::CheckMtu;
use std::time::Duration;

pub(super) fn examine(data: &DataDir) -> Vec<Finding> {
    let reply = match client::ask(data, CheckMtu {}, Duration::from_secs(15), |_| ()) {
        // The caller is an ordinary user.
        Err(RequestError::Refused(_)) => return Vec::new(),
        reply => reply.map_err(anyhow::Error::from),
    };
    match reply.and_then(client::parse::<Vec<(String, MtuFault)>>) {
        Ok(faults) if faults.is_empty() => vec![Finding::ok("mtu", "no large packets were lost")],
        Ok(faults) => faults.iter().map(|(name, fault)| describe(name, *fault)).collect(),
        Err(e) => vec![Finding::warn("mtu", format!("not checked: {e:#}"), "check the log of the node")],
    }
}

fn describe(name: &str, MtuFault { mtu, passes }: MtuFault) -> Finding {
    let passes = passes.map(|bytes| format!("; packets of {bytes} bytes arrive")).unwrap_or_default();
    Finding::warn(
        "mtu",
        format!("large packets to or from {name} are lost: the MTU of this machine is {mtu}{passes}"),
        "set the same MTU on both machines and on all switches between them; until then, transfers are slower",
    )
}
