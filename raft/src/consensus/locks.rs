//! Connects the lock table of this node ([`crate::locks`]) with those of other nodes. They are asked
//! directly, bypassing the leader, to reply when a lock is released.

use super::machine::store::Store;
use super::rpc::calls::reply;
use crate::locks::{LocalLocks, Neighbours};
use crate::state::StateView;
use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::limits::OPERATION_TIMEOUT;
use hfcache_base::meta::LockHolder;
use hfcache_base::seam::{Answer, Call, Net, Service, ServiceId};
use hfcache_base::{Error, InodeId, Kind, NodeId, Result, versioned, wire};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Returns `true` once `holder`, on the called node, has released the lock that `next`, on the calling node,
/// waits for.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct UntilReleased {
    pub ino: InodeId,
    pub holder: LockHolder,
    pub next: LockHolder,
}

versioned!(3: UntilReleased);

/// Most pending calls of this node. Other waiters get their locks through the replicated state alone.
const CALLS_MAX: usize = 64;

pub(crate) struct LockCalls {
    net: Arc<dyn Net>,
    store: Arc<Store>,
    permits: Semaphore,
}

impl LockCalls {
    pub fn new(net: Arc<dyn Net>, store: Arc<Store>) -> Self {
        Self { net, store, permits: Semaphore::new(CALLS_MAX) }
    }
}

#[async_trait]
impl Neighbours for LockCalls {
    async fn until_given_up(&self, ino: InodeId, holder: LockHolder, next: LockHolder) -> Result<bool> {
        let Ok(_permit) = self.permits.try_acquire() else { return Ok(false) };
        let node = StateView::new(self.store.reader()).node_of(holder.session)?;
        if node.is_light() {
            return Ok(false);
        }
        let call = Call::new(ServiceId::Locks, wire::encode(&UntilReleased { ino, holder, next }));
        wire::decode(&self.net.call(node, call, OPERATION_TIMEOUT).await?.head)
    }
}

/// Handles the calls of other nodes.
pub(crate) struct LockService {
    pub locks: LocalLocks,
    pub store: Arc<Store>,
}

#[async_trait]
impl Service for LockService {
    async fn serve(&self, from: NodeId, head: Bytes, _body: Bytes) -> Result<Answer> {
        let UntilReleased { ino, holder, next } = wire::decode(&head)?;
        if StateView::new(self.store.reader()).node_of(next.session)? != from {
            return Err(Error::new(Kind::Unauthorized, "lock request for another node"));
        }
        Ok(reply(&self.locks.until_given_up(ino, holder).await))
    }
}
