//! Checks that large packets get from this node to the others, and back.

use super::Finding;
use crate::admin::client::{self, RequestError};
use crate::admin::{AdminRequest, Progress};
use crate::data::DataDir;
use crate::running::RunningNode;
use futures::StreamExt;
use hfcache_base::Result;
use hfcache_base::seam::MtuFault;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// Most paths that are probed at once.
const PROBES_MAX: usize = 64;

/// Returns the nodes whose path loses large packets, with their names and addresses.
#[derive(Serialize, Deserialize)]
pub struct CheckMtu {}

impl AdminRequest for CheckMtu {
    const OP: &str = "check-mtu";
    type Reply = Vec<(String, MtuFault)>;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Self::Reply> {
        let map = node.meta.map();
        let members: Vec<_> =
            map.nodes.values().map(|n| (n.id, format!("{} ({})", n.name, n.addr))).collect();
        let probes = futures::stream::iter(members)
            .map(|(id, name)| async move { Some((name, node.net.check_mtu(id).await?)) })
            .buffered(PROBES_MAX);
        progress.during(async { Ok(probes.filter_map(std::future::ready).collect().await) }).await
    }
}

pub(super) fn examine(data: &DataDir) -> Vec<Finding> {
    let reply = match client::ask(data, CheckMtu {}, Duration::from_secs(15), |_| ()) {
        // The caller is an ordinary user, or the node runs an older version.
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
