//! Compares the state of this node with the leader's. The same log gives the same state, but only if `apply`
//! has no defect, all programs agree, and no memory or disk has changed a bit.

use super::checksums::Comparison;
use crate::consensus::replica::follower::Follower;
use crate::consensus::rpc::calls::MetaCall;
use hfcache_base::Result;
use hfcache_base::limits::CALL_TIMEOUT;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const COMPARE_INTERVAL: Duration = Duration::from_secs(10);

impl Follower {
    /// Compares the state with the leader's from time to time, forever.
    pub async fn run_comparisons(self: Arc<Self>) {
        let mut compared = None;
        loop {
            self.clock.sleep(COMPARE_INTERVAL).await;
            let applied = self.store.applied_index();
            if compared == Some(applied) {
                continue;
            }
            match self.compare_once().await {
                Ok(Comparison::Unknown) => {}
                Ok(comparison) => {
                    compared = Some(applied);
                    self.compared(comparison);
                }
                // Expected without a leader.
                Err(e) if e.kind().is_transient() => {
                    tracing::debug!(error = %e, "cannot compare the state with the leader's");
                }
                Err(e) => tracing::warn!(error = %e, "cannot compare the state with the leader's"),
            }
        }
    }

    /// The leader only computes its own checksum, so that it can reply to others.
    async fn compare_once(&self) -> Result<Comparison> {
        let checksums = self.store.newest_checksums().await?;
        let leader = self.known_leader()?;
        if leader == self.me {
            return Ok(Comparison::Same);
        }
        self.ask(leader, &MetaCall::Compare(checksums), CALL_TIMEOUT).await
    }

    fn compared(&self, comparison: Comparison) {
        let differs = matches!(comparison, Comparison::Different(_));
        if !self.differs.swap(differs, Ordering::Relaxed) && differs {
            tracing::error!(?comparison, "this node's copy of the metadata differs from the leader's");
        }
    }
}
