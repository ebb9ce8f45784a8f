//! Starts and stops scrubbing on all nodes, and collects its progress.

use crate::handlers::prelude::*;
use crate::running::call::{Question, ask_for};
use crate::running::node_info::NodeInfo;
use futures::future::join_all;
use hfcache_base::NodeId;
use hfcache_base::meta::Timestamp;
use hfcache_storage::{ScrubOrder, ScrubProgress};

/// Time for each node to reply.
const DEADLINE: Duration = Duration::from_secs(2);

/// Gives all storage nodes an order, if there is one, and shows how far they are.
#[derive(Serialize, Deserialize)]
pub struct Scrub {
    pub order: Option<ScrubOrder>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScrubbedNode {
    pub node: NodeId,
    pub name: String,
    /// When it replied.
    pub now: Timestamp,
    /// Size of its stored data.
    pub stored_bytes: u64,
    /// `None` if it did not reply, or its version does not scrub.
    pub scrub: Option<ScrubProgress>,
}

impl AdminRequest for Scrub {
    const OP: &str = "scrub";
    type Reply = Vec<ScrubbedNode>;

    /// Lets other users than root only see the progress.
    fn for_user(self, _user: &User) -> Result<Self> {
        match self.order {
            None => Ok(self),
            Some(_) => Err(Error::new(Kind::NotPermitted, "only root may do this; use sudo")),
        }
    }

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Vec<ScrubbedNode>> {
        if let Some(order) = self.order {
            tracing::info!(?order, "scrub");
        }
        let map = node.meta.map();
        let net = node.net.as_ref();
        // Nodes reply with their status after they have followed the order.
        let request = &self.order.map_or(Question::Info, Question::Scrub);
        let asked = map.storage_nodes().map(|member| async move {
            let info: NodeInfo = ask_for(net, member.id, request, DEADLINE).await.unwrap_or_default();
            ScrubbedNode {
                node: member.id,
                name: member.name.clone(),
                now: info.wall,
                stored_bytes: info.shards.map_or(0, |shards| shards.bytes),
                scrub: info.scrub,
            }
        });
        // The others only have local copies to check.
        let others = map.nodes.values().filter(|member| !member.storage && self.order.is_some());
        let text = others.map(|member| ask_for::<NodeInfo>(net, member.id, request, DEADLINE));
        Ok(tokio::join!(join_all(asked), join_all(text)).0)
    }
}
