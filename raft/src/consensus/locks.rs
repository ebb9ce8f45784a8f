//! Connects the lock table of this node ([`crate::locks`]) with proposals, the replicated state, and the lock tables of
//! other nodes. Those are asked directly, bypassing the leader, to reply when a lock is released.

use super::machine::store::Store;
use super::replica::follower::Follower;
use super::replica::propose::Proposer;
use super::rpc::calls::reply;
use crate::delegations::Delegations;
use crate::locks::{LocalLocks, Neighbours, Propose, Replica};
use crate::state::{LockRecord, StateView};
use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::limits::{CALL_DEADLINE, OPERATION_DEADLINE};
use hfcache_base::meta::{Applied, Change, LockHolder, Op, Reply};
use hfcache_base::seam::{Answer, Call, ChangeSink, Net, Service, ServiceId};
use hfcache_base::{Error, InodeId, Kind, NodeId, Result, versioned, wire};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tokio::sync::Semaphore;

pub(crate) struct LockPropose {
    pub proposer: Arc<Proposer>,
    pub delegations: Arc<Delegations>,
}

#[async_trait]
impl Propose for LockPropose {
    async fn propose(&self, op: Op) -> Result<Reply> {
        // Whoever gets the lock next must see what was changed under it.
        while let Err(e) = self.delegations.recorded().await {
            if !e.kind().is_transient() {
                return Err(e);
            }
        }
        self.proposer.commit_patiently(op).await
    }
}

pub(crate) struct LockReplica {
    pub store: Arc<Store>,
    pub follower: Arc<Follower>,
}

#[async_trait]
impl Replica for LockReplica {
    fn locks(&self, ino: InodeId) -> Result<LockRecord> {
        StateView::new(self.store.reader()).locks(ino)
    }

    fn leased(&self) -> bool {
        self.follower.leased_until().is_some()
    }

    async fn catch_up(&self) -> Result<()> {
        self.follower.read_point(CALL_DEADLINE).await
    }

    async fn renewed(&self) -> Result<()> {
        self.follower.session_renewed().await
    }

    fn newest(&self) -> u64 {
        self.store.settling().newest().unwrap_or(0)
    }

    fn is_settled(&self, index: u64) -> bool {
        self.store.settling().is_settled(index)
    }

    async fn settled(&self, index: u64) -> Result<()> {
        self.follower.settled(index, CALL_DEADLINE).await
    }
}

/// Passes applied changes to the lock table, and notices when this node's session is closed.
pub(crate) struct LockChanges {
    pub locks: LocalLocks,
    pub follower: Arc<Follower>,
}

impl ChangeSink for LockChanges {
    fn applied(&self, batch: &[Applied]) {
        self.locks.on_applied(batch);
        let Some(mine) = self.follower.session().borrow().id else { return };
        let ended = Change::SessionClosed(mine);
        if batch.iter().any(|one| one.changes.contains(&ended)) {
            self.follower.session_lost();
        }
    }

    fn replaced(&self) {
        self.locks.on_replaced();
    }
}

/// Returns `true` once `holder`, on the called node, has released the lock that `next`, on the calling node, waits for.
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
        let call = Call::new(ServiceId::Locks, wire::encode(&UntilReleased { ino, holder, next }));
        wire::decode(&self.net.call(node, call, OPERATION_DEADLINE).await?.head)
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
