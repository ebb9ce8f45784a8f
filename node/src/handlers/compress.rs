//! Starts and stops the compression of existing data on all storage nodes, and collects its progress.

use crate::handlers::prelude::*;
use crate::running::call::{Question, ask_for};
use futures::future::join_all;
use hfcache_base::NodeId;
use hfcache_base::limits::CALL_TIMEOUT;
use hfcache_storage::{CompressOrder, CompressProgress};

#[derive(Serialize, Deserialize)]
pub struct Compress {
    pub order: CompressOrder,
}

#[derive(Serialize, Deserialize)]
pub struct CompressingNode {
    pub node: NodeId,
    pub name: String,
    /// `None` if it did not reply.
    pub compress: Option<CompressProgress>,
}

impl AdminRequest for Compress {
    const OP: &str = "compress";
    type Reply = Vec<CompressingNode>;

    /// Lets other users than root only see the progress.
    fn for_user(self, _user: &User) -> Result<Self> {
        match self.order {
            CompressOrder::Status => Ok(self),
            _ => Err(Error::new(Kind::NotPermitted, "only root may do this; use sudo")),
        }
    }

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Vec<CompressingNode>> {
        let map = node.meta.map();
        if self.order != CompressOrder::Status && !map.trusts(node.net.me()) {
            return Err(Error::new(Kind::NotPermitted, "this node may not give orders; run this on a voter"));
        }
        let request = &Question::Compress(self.order);
        let asked = map.storage_nodes().map(|member| async move {
            let compress = ask_for(node.net.as_ref(), member.id, request, CALL_TIMEOUT).await.ok();
            CompressingNode { node: member.id, name: member.name.clone(), compress }
        });
        Ok(join_all(asked).await)
    }
}
