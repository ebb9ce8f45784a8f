//! Removes a node that is gone for good, after checking that it is really gone and what would be lost with
//! it.

use crate::handlers::chunks_done::ChunksDone;
use crate::handlers::prelude::*;
use crate::running::member_names::find;
use crate::running::node_info::ask;
use hfcache_base::meta::Op;
use hfcache_base::seam::{Meta, Net};
use hfcache_base::{Node, NodeId};
use hfcache_storage::Losses;
use std::net::SocketAddr;

/// How long to wait for a reply before the node counts as gone.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The consequences of removing a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalPlan {
    pub node: NodeId,
    pub name: String,
    pub addr: SocketAddr,
    pub storage: bool,
    /// How long it has not responded.
    pub silent_seconds: Option<u64>,
    /// Empty for a node without storage.
    pub losses: Losses,
    /// Who may not find the cluster without this node.
    pub warnings: Vec<String>,
}

/// Determines the consequences of removing a node.
#[derive(Serialize, Deserialize)]
pub struct Check {
    pub node: String,
}

impl AdminRequest for Check {
    const OP: &str = "remove-check";
    type Reply = RemovalPlan;

    async fn handle(self, this: &Arc<RunningNode>, progress: &Progress) -> Result<RemovalPlan> {
        let node = find_gone(this, &self.node).await?;
        let total = this.meta.read_stale().totals()?.chunks;
        let tell = |chunks| progress.try_send(ChunksDone { chunks, total });
        let losses =
            if node.storage { this.losses(node.id, false, &[], &tell).await? } else { Losses::default() };
        Ok(RemovalPlan {
            node: node.id,
            silent_seconds: this.net.silence(node.id).map(|d| d.as_secs()),
            name: node.name,
            addr: node.addr,
            storage: node.storage,
            losses,
            warnings: super::stranded::stranded_without(this, node.id).await?,
        })
    }
}

/// Removes a node. The others then rebuild its shards.
#[derive(Serialize, Deserialize)]
pub struct Remove {
    pub node: String,
}

impl AdminRequest for Remove {
    const OP: &str = "remove";
    type Reply = NodeId;

    async fn handle(self, this: &Arc<RunningNode>, _: &Progress) -> Result<NodeId> {
        let node = find_gone(this, &self.node).await?;
        remove(this.meta.as_ref(), &node).await?;
        Ok(node.id)
    }
}

pub async fn remove(meta: &dyn Meta, node: &Node) -> Result<()> {
    meta.commit(Op::RemoveNode(node.id)).await.map_err(|e| e.context("remove node"))?;
    tracing::info!(node = %node.id, name = node.name, "removed node from the cluster");
    Ok(())
}

/// Finds a node and checks that it is really gone.
async fn find_gone(this: &RunningNode, text: &str) -> Result<Node> {
    let quorum = this.meta.read_point(QUORUM_TIMEOUT).await;
    quorum.map_err(|e| e.context("cannot remove a node while the cluster has no quorum; try again later"))?;
    let node = find(&this.map_with_light_members(false).await?, text)?.clone();
    check_gone(this.meta.as_ref(), this.net.as_ref(), &node).await.map(|()| node)
}

pub async fn check_gone(meta: &dyn Meta, net: &dyn Net, node: &Node) -> Result<()> {
    let id = node.id;
    let name = &node.name;
    let busy = |message| Err(Error::new(Kind::Busy, message));
    if id == net.me() {
        return busy(format!("{name} is this node: run `hfcache node leave` instead"));
    }
    if ask(net, id, REPLY_TIMEOUT).await.is_ok() {
        return busy(format!(
            "{name} ({id}) is running: run `hfcache node leave` on it, which moves its data away first"
        ));
    }
    if meta.read_stale().sessions()?.iter().any(|s| s.node == id) {
        return busy(format!(
            "{name} ({id}) does not respond, but was connected to the cluster a moment ago. If it is gone, try again in \
             15 seconds"
        ));
    }
    Ok(())
}
