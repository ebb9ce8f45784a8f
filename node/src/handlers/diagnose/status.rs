//! The health of the cluster, and the status and metrics of this node.

use crate::handlers::prelude::*;
use crate::health::overview::{Collected, Overview, StatusViewer};
use crate::health::report::Status;
use crate::health::{collect, own};
use crate::running::node_info::NodeInfo;

#[derive(Default, Serialize, Deserialize)]
pub struct GetOverview {
    #[serde(skip)]
    user: Option<User>,
}

impl AdminRequest for GetOverview {
    const OP: &str = "overview";
    type Reply = Overview;

    fn for_user(self, user: &User) -> hfcache_base::Result<Self> {
        Ok(Self { user: Some(user.clone()) })
    }

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> hfcache_base::Result<Overview> {
        let viewer = self.user.as_ref().map_or(StatusViewer::Operator, |user| StatusViewer::User(Some(user)));
        Collected::new(node).await?.show(node, viewer).await
    }
}

#[derive(Serialize, Deserialize)]
pub struct GetMetrics {}

impl AdminRequest for GetMetrics {
    const OP: &str = "metrics";
    type Reply = String;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<String> {
        Ok(node.metrics().await)
    }
}

#[derive(Default, Serialize, Deserialize)]
pub struct GetStatus {
    #[serde(skip)]
    is_for_user: bool,
}

impl AdminRequest for GetStatus {
    const OP: &str = "status";
    type Reply = Status;

    fn for_user(self, _: &User) -> Result<Self> {
        Ok(Self { is_for_user: true })
    }

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Status> {
        let status = collect(node).await?;
        Ok(if self.is_for_user { status.without_names() } else { status })
    }
}

/// What the node itself knows.
#[derive(Serialize, Deserialize)]
pub struct GetNodeInfo {}

impl AdminRequest for GetNodeInfo {
    const OP: &str = "facts";
    type Reply = NodeInfo;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<NodeInfo> {
        Ok(node.info())
    }
}

/// Why jobs fail on this node although they work on others.
#[derive(Serialize, Deserialize)]
pub struct GetOwnFault {}

impl AdminRequest for GetOwnFault {
    const OP: &str = "own-fault";
    type Reply = Option<String>;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Option<String>> {
        Ok(own::fault(node, &node.fresh_info().await).await)
    }
}

/// Whether the node reaches a majority within the time of an election.
#[derive(Serialize, Deserialize)]
pub struct HasMajority {}

impl AdminRequest for HasMajority {
    const OP: &str = "has-majority";
    type Reply = bool;

    fn for_user(self, _: &User) -> Result<Self> {
        Ok(self)
    }

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<bool> {
        let asked = node.meta.read(std::time::Duration::from_secs(4), |_| Ok(()));
        Ok(node.meta.read_local().is_some() || asked.await.is_ok())
    }
}

#[derive(Serialize, Deserialize)]
pub struct IsLeader {}

impl AdminRequest for IsLeader {
    const OP: &str = "is-leader";
    type Reply = bool;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<bool> {
        Ok(node.meta.status().leader == Some(node.net.me()))
    }
}
