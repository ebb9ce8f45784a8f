//! Returns directories to the nodes that ask for them, and records decisions for those that have to see them.

use super::Delegations;
use crate::consensus::rpc::calls::reply;
use crate::state::StateView;
use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::seam::{Answer, Service};
use hfcache_base::{InodeId, NodeId, Result, versioned, wire};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// Answered once the called node has recorded its decisions, and returned those of these directories that it
/// has.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Recall(pub Vec<InodeId>);

versioned!(8: Recall);

impl Delegations {
    /// Waits until none of these directories is delegated to another node.
    pub async fn recall(&self, dirs: &BTreeSet<InodeId>) -> Result<()> {
        self.host.recall(dirs).await
    }

    /// Waits until the state has the decisions of all nodes that answer in time.
    pub async fn catch_up(&self, deadline: Duration) -> Result<()> {
        self.route.read_point(deadline).await?;
        tokio::try_join!(self.recorded(), self.host.collect_journals(deadline))?;
        self.route.read_point(deadline).await
    }

    /// Gives back directories that another node needs, as far as this one has them, and records its
    /// decisions.
    pub async fn give_up(&self, dirs: &[InodeId]) -> Result<()> {
        for dir in dirs {
            // What a light member has not cached is recalled through the log.
            let session = StateView::new(self.host.state()).session_of(*dir).unwrap_or_default();
            let mut own = self.own.lock();
            let is_returned = own.open.returned.contains(dir) || own.recording.returned.contains(dir);
            // The last process may have got it while it stopped. Then only the state knows.
            let is_own = session.is_some() && session == own.session && !is_returned;
            if is_own || own.held.contains_key(dir) {
                own.recalled(*dir, self.clock.now());
            }
        }
        self.recorded().await
    }
}

#[async_trait]
impl Service for Delegations {
    async fn serve(&self, _from: NodeId, head: Bytes, _body: Bytes) -> Result<Answer> {
        let Recall(dirs) = wire::decode(&head)?;
        Ok(reply(&self.give_up(&dirs).await?))
    }
}
