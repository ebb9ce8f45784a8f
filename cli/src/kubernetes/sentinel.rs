//! A drain ignores the pods of a DaemonSet. So each storage machine also has this pod of a Deployment, whose
//! disruption budget lets one go while all are ready. It cannot come back while its machine is cordoned.

use super::local::LocalNode;
use super::probe;
use anyhow::Result;
use hfcache_node::data::DataDir;
use hfcache_node::health::spare;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(2);

pub async fn run(data: DataDir) -> Result<()> {
    let node = LocalNode::beside(data);
    loop {
        let objection = match node.status().await {
            Ok(status) => spare::objection(&status, None),
            Err(_) => Some("the node of this machine does not respond".into()),
        };
        let explain =
            |reason| format!("drains of storage machines wait, because {reason}; see `hfcache status`");
        probe::report(objection.map(explain).as_deref());
        tokio::time::sleep(INTERVAL).await;
    }
}
