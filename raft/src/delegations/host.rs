//! What delegations need from a node, and what differs between a replica and a light member.

use super::pending::PendingRows;
use crate::kv::Read;
use async_trait::async_trait;
use futures::future::BoxFuture;
use hfcache_base::meta::{Applied, Op};
use hfcache_base::{InodeId, Result};
use std::collections::BTreeSet;
use std::time::Duration;

/// A snapshot of the state with the decisions of this node. On a light member, reads fail with
/// [`hfcache_base::Kind::NotSupported`] for rows that it never has.
pub(crate) trait DecidedState: Read + Send + Sync {
    /// Returns a future that fetches the rows that reads have missed, for the next snapshot. The results of
    /// those reads mean nothing.
    fn fetch_missing(&self) -> Option<BoxFuture<'static, Result<()>>> {
        None
    }
}

pub(crate) type PendingChange = Box<dyn FnOnce(&mut PendingRows)>;

#[async_trait]
pub(crate) trait DelegationHost: Send + Sync + 'static {
    fn state(&self) -> Box<dyn DecidedState>;
    /// Whether its result for this operation is the one that the log will have.
    fn can_decide(&self, op: &Op) -> bool;
    fn change_pending(&self, change: PendingChange);
    /// Notifies the sinks of a decision.
    fn notify(&self, applied: &Applied);
    /// Makes the sinks drop everything they remember.
    async fn forget_caches(&self);
    /// Waits until none of these directories is delegated to another node.
    async fn recall(&self, dirs: &BTreeSet<InodeId>) -> Result<()>;
    /// Waits until the other nodes have recorded their decisions, except those that do not answer in time.
    async fn collect_journals(&self, deadline: Duration) -> Result<()>;
}

impl dyn DelegationHost {
    /// Reads until nothing is missing.
    pub async fn read<T>(&self, read: impl Fn(&dyn DecidedState) -> Result<T>) -> Result<T> {
        loop {
            let fetch = {
                let state = self.state();
                let value = read(state.as_ref());
                match state.fetch_missing() {
                    Some(fetch) => fetch,
                    None => return value,
                }
            };
            fetch.await?;
        }
    }
}
