//! What differs between replicas and light members: how they reach the leader, and from where they know the
//! state.

use super::query::Query;
use super::session::OwnSession;
use crate::consensus::rpc::calls::Proposed;
use crate::consensus::types::Batch;
use crate::kv::Memory;
use crate::state::LockRecord;
use async_trait::async_trait;
use hfcache_base::meta::{Op, SharedMap};
use hfcache_base::seam::Rng;
use hfcache_base::{InodeId, Result};
use std::time::Duration;

const BACKOFF_MIN: Duration = Duration::from_millis(2);
const BACKOFF_MAX: Duration = Duration::from_millis(100);

#[async_trait]
pub trait Route: Send + Sync + 'static {
    fn session(&self) -> &OwnSession;
    fn map(&self) -> SharedMap;
    /// Fails if the voters have no room for this.
    fn admit(&self, op: &Op) -> Result<()>;
    /// Proposes commands once. After a transient error they may or may not be committed.
    async fn propose_once(&self, batch: &Batch) -> Result<Proposed>;
    /// Waits until the entry of a reply shows here. The reply implies that it is settled.
    async fn wait_applied(&self, index: u64);
    /// Backs off before a retry.
    async fn pause(&self, tries: u32);
    /// Whether this node holds a read lease.
    fn is_leased(&self) -> bool;
    /// See [`hfcache_base::seam::Meta::read_point`].
    async fn read_point(&self, deadline: Duration) -> Result<()>;
    /// The index at which everything visible here is settled; `None` if it already is.
    fn unsettled(&self) -> Option<u64>;
    fn is_settled(&self, index: u64) -> bool;
    /// See [`hfcache_base::seam::Meta::settled`].
    async fn settled(&self, index: u64, deadline: Duration) -> Result<()>;
    /// The locks of an inode, as applied here.
    fn locks(&self, ino: InodeId) -> Result<LockRecord>;
    /// Waits until [`Route::locks`] knows these inodes.
    async fn load(&self, _inodes: Vec<InodeId>) -> Result<()> {
        Ok(())
    }
    /// The rows that answer a query, from a state that has everything that this node was told.
    async fn query(&self, query: Query) -> Result<Memory>;
}

/// How long to wait before a retry.
pub(crate) fn backoff(tries: u32, rng: &dyn Rng) -> Duration {
    let most = BACKOFF_MIN.saturating_mul(1 << tries.min(8)).min(BACKOFF_MAX);
    most / 2 + Duration::from_micros(rng.next_u64() % (most.as_micros() as u64 / 2 + 1))
}
