//! Checks that large packets get from this node to the others, and back.

use crate::handlers::prelude::*;
use futures::StreamExt;
use hfcache_base::seam::MtuFault;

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
