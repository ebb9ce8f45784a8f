//! Moves the data of a node to the others. A drained node is in the same state as one that leaves, but stays
//! a member.

use super::leave::{LeavePlan, consider, set_state};
use crate::handlers::prelude::*;
use crate::running::member_names::find;
use crate::running::node_info::{NodeInfo, ask};
use hfcache_base::{NodeId, NodeState};

const INFO_TIMEOUT: Duration = Duration::from_secs(2);

async fn info_of(this: &RunningNode, node: NodeId) -> Result<NodeInfo> {
    if node == this.net.me() { Ok(this.info()) } else { ask(this.net.as_ref(), node, INFO_TIMEOUT).await }
}

#[derive(Serialize, Deserialize)]
pub struct Drain {
    pub node: String,
    pub dry_run: bool,
}

impl AdminRequest for Drain {
    const OP: &str = "drain";
    type Reply = LeavePlan;

    async fn handle(self, this: &Arc<RunningNode>, progress: &Progress) -> Result<LeavePlan> {
        this.meta.read_point(QUORUM_TIMEOUT).await.map_err(|e| e.context("drain a node"))?;
        let node = find(&this.meta.map(), &self.node)?.clone();
        let refuse = |reason: String| Err(Error::new(Kind::Invalid, reason));
        if !node.storage {
            return refuse(format!("{} stores no data", node.name));
        }
        if info_of(this, node.id).await.is_err() {
            return refuse(format!(
                "{} does not respond, so its data cannot be moved. If it is gone for good, use `hfcache node remove`",
                node.name
            ));
        }
        let mut plan = consider(this, node.id, progress).await?;
        // There is no --force: with too few nodes, some data could not be moved away.
        let objection = plan.objection.take();
        plan.refusal = plan.refusal.or(objection.map(|reason| format!("{reason}. Add a node first")));
        if self.dry_run {
            return Ok(plan);
        }
        if let Some(reason) = &plan.refusal {
            return refuse(format!("{reason}."));
        }
        set_state(this, node.id, NodeState::Leaving).await?;
        tracing::info!(node = %node.id, name = node.name, "draining a node");
        Ok(plan)
    }
}

#[derive(Serialize, Deserialize)]
pub struct Undrain {
    pub node: String,
    pub dry_run: bool,
}

#[derive(Serialize, Deserialize)]
pub struct Undrained {
    node: NodeId,
    /// Whether it was drained.
    pub changed: bool,
}

impl AdminRequest for Undrain {
    const OP: &str = "undrain";
    type Reply = Undrained;

    async fn handle(self, this: &Arc<RunningNode>, _: &Progress) -> Result<Undrained> {
        this.meta.read_point(QUORUM_TIMEOUT).await.map_err(|e| e.context("use a node again"))?;
        let node = find(&this.meta.map(), &self.node)?.clone();
        if node.state != NodeState::Leaving {
            return Ok(Undrained { node: node.id, changed: false });
        }
        if info_of(this, node.id).await.is_ok_and(|info| info.leaving.is_some()) {
            let reason = format!(
                "{} is leaving the cluster. To keep it, run there: hfcache node leave --cancel",
                node.name
            );
            return Err(Error::new(Kind::Busy, reason));
        }
        if !self.dry_run {
            set_state(this, node.id, NodeState::Active).await?;
            tracing::info!(node = %node.id, name = node.name, "a drained node is used again");
        }
        Ok(Undrained { node: node.id, changed: true })
    }
}
