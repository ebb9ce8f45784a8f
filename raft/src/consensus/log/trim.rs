//! Trims the Raft log.

use super::LogStore;
use crate::consensus::machine::Raft;
use crate::consensus::types::LogId;
use hfcache_base::seam::Clock;
use openraft::async_runtime::WatchReceiver;
use std::sync::Arc;
use std::time::Duration;

/// Minimum time between purges, because each needs a sync of the state.
const INTERVAL: Duration = Duration::from_millis(50);
/// How long a purge waits for the sync of the state.
const SYNC_TIMEOUT: Duration = Duration::from_secs(1);

/// Purges surplus entries until Raft stops.
pub async fn run(raft: Raft, log: LogStore, clock: Arc<dyn Clock>) {
    let mut metrics = raft.metrics();
    loop {
        let upto = log.surplus().await;
        let is_saved = |at: Option<LogId>| at.is_some_and(|at| at.index >= upto);
        if !is_saved(metrics.borrow_and_update().snapshot) {
            if raft.trigger().snapshot().await.is_err() {
                return;
            }
            let saved = async {
                loop {
                    let at = metrics.borrow_and_update().snapshot;
                    if is_saved(at) || metrics.changed().await.is_err() {
                        return;
                    }
                }
            };
            tokio::select! {
                () = saved => {}
                // Some entries may not be applied yet; purge the others.
                () = clock.sleep(SYNC_TIMEOUT) => {}
            }
        }
        if raft.trigger().purge_log(upto).await.is_err() {
            return;
        }
        clock.sleep(INTERVAL).await;
    }
}
