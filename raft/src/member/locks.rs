//! Connects the lock table of this node ([`crate::locks`]) with the replicated state.

use super::route::Route;
use super::session::session_ended;
use crate::locks::{LocalLocks, Replica};
use crate::state::LockRecord;
use async_trait::async_trait;
use hfcache_base::limits::{CALL_TIMEOUT, READ_LEASE};
use hfcache_base::meta::{Applied, Change};
use hfcache_base::seam::ChangeSink;
use hfcache_base::{InodeId, Result};
use std::sync::Arc;

pub(crate) struct LockReplica(pub Arc<dyn Route>);

#[async_trait]
impl Replica for LockReplica {
    fn locks(&self, ino: InodeId) -> Result<LockRecord> {
        self.0.locks(ino)
    }

    fn leased(&self) -> bool {
        self.0.is_leased()
    }

    async fn catch_up(&self) -> Result<()> {
        self.0.read_point(CALL_TIMEOUT).await
    }

    async fn renewed(&self) -> Result<()> {
        let session = self.0.session();
        let mut tries = 0;
        while !session.state().lost {
            if session.is_renewed_within(READ_LEASE) {
                return Ok(());
            }
            // An idle node renews its session rarely.
            session.awake.notify_one();
            self.0.pause(tries).await;
            tries += 1;
        }
        Err(session_ended())
    }

    fn newest(&self) -> u64 {
        self.0.unsettled().unwrap_or(0)
    }

    fn is_settled(&self, index: u64) -> bool {
        self.0.is_settled(index)
    }

    async fn settled(&self, index: u64) -> Result<()> {
        self.0.settled(index, CALL_TIMEOUT).await
    }
}

/// Passes applied changes to the lock table, and notices when this node's session is closed.
pub(crate) struct LockChanges {
    pub locks: LocalLocks,
    pub route: Arc<dyn Route>,
}

impl ChangeSink for LockChanges {
    fn applied(&self, batch: &[Applied]) {
        self.locks.on_applied(batch);
        let Some(mine) = self.route.session().state().id else { return };
        let ended = Change::SessionClosed(mine);
        if batch.iter().any(|one| one.changes.contains(&ended)) {
            self.route.session().lost();
        }
    }

    fn replaced(&self) {
        self.locks.on_replaced();
    }

    fn in_use(&self) -> Vec<InodeId> {
        self.locks.inodes()
    }
}
