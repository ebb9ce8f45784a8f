//! Tasks that notice when a node cannot continue.

use crate::consensus::machine::database::DatabaseFile;
use crate::consensus::machine::store::Store;
use crate::consensus::machine::{FLUSH_INTERVAL, Raft};
use crate::member::Failure;
use hfcache_base::seam::Clock;
use openraft::async_runtime::WatchReceiver;
use std::sync::Arc;
use tokio::sync::watch;

pub(crate) async fn flush_often(
    store: Arc<Store>,
    clock: Arc<dyn Clock>,
    failure: watch::Sender<Option<Failure>>,
) {
    loop {
        store.is_dirty().await;
        clock.sleep(FLUSH_INTERVAL).await;
        if let Err(e) = store.flush().await {
            tracing::error!(error = %e, "cannot sync state");
            failure.send_replace(Some(Failure::Raft(format!("cannot sync state: {e}"))));
            return;
        }
    }
}

/// Reports if the Raft core ends: it never recovers from that. After a panic in the state machine it only says
/// that it has stopped, so this task must be aborted before a shutdown.
pub(crate) async fn watch_raft(raft: Raft, failure: watch::Sender<Option<Failure>>) {
    let mut metrics = raft.metrics();
    loop {
        let state = metrics.borrow_and_update().running_state.clone();
        let reason = state.err().map(|fatal| fatal.to_string());
        let gone = reason.is_none() && metrics.changed().await.is_err();
        let reason = match (reason, gone) {
            (Some(reason), _) => reason,
            (None, true) => "the core stopped".to_owned(),
            (None, false) => continue,
        };
        tracing::error!(why = %reason, "Raft failed");
        failure.send_replace(Some(Failure::Raft(reason)));
        return;
    }
}

pub(crate) async fn check_pages(
    file: Arc<DatabaseFile>,
    clock: Arc<dyn Clock>,
    failure: watch::Sender<Option<Failure>>,
) {
    if let Err(e) = file.check_in_background(clock.as_ref()).await {
        tracing::error!(error = %e, "cannot use the metadata");
        failure.send_replace(Some(Failure::Raft(e.to_string())));
    }
}
