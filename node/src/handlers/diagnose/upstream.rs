//! Tries the way from this gateway to its upstream Hub, with the proxy and the environment of the node.

use crate::handlers::prelude::*;
use hfcache_gateway::UpstreamCheck;

#[derive(Serialize, Deserialize)]
pub struct CheckUpstream {}

impl AdminRequest for CheckUpstream {
    const OP: &str = "check-upstream";
    type Reply = Vec<UpstreamCheck>;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Self::Reply> {
        let Some(gateway) = node.endpoint().await.and_then(|hub| hub.gateway.as_ref()) else {
            return Ok(Vec::new());
        };
        progress.during(gateway.try_out()).await
    }
}
