//! Tasks that notice when a node cannot continue.

use super::follower::SessionState;
use crate::consensus::machine::database::DatabaseFile;
use crate::consensus::machine::store::Store;
use crate::consensus::machine::{FLUSH_EVERY, Raft};
use crate::locks::LocalLocks;
use hfcache_base::seam::Clock;
use openraft::async_runtime::WatchReceiver;
use std::sync::Arc;
use tokio::sync::watch;

/// Why this node cannot continue. The process should exit and be restarted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    Raft(String),
    /// The session has ended: locks and open files of this run are invalid.
    SessionLost,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Raft(why) => write!(f, "Raft failed: {why}"),
            Self::SessionLost => {
                write!(f, "this node was unreachable for too long and its session was closed")
            }
        }
    }
}

pub(crate) async fn flush_often(
    store: Arc<Store>,
    clock: Arc<dyn Clock>,
    failure: watch::Sender<Option<Failure>>,
) {
    loop {
        store.is_dirty().await;
        clock.sleep(FLUSH_EVERY).await;
        if let Err(e) = store.flush().await {
            tracing::error!(error = %e, "cannot sync state");
            failure.send_replace(Some(Failure::Raft(format!("cannot sync state: {e}"))));
            return;
        }
    }
}

/// Reports if the Raft core panicked or lost its store: it never recovers from that.
pub(crate) async fn watch_raft(raft: Raft, failure: watch::Sender<Option<Failure>>) {
    let mut metrics = raft.metrics();
    loop {
        let state = metrics.borrow_and_update().running_state.clone();
        let why = match state {
            Err(openraft::error::Fatal::Stopped) => return,
            Err(fatal) => Some(fatal.to_string()),
            Ok(()) => None,
        };
        let gone = why.is_none() && metrics.changed().await.is_err();
        let why = match (why, gone) {
            (Some(why), _) => why,
            (None, true) => "the core stopped".to_owned(),
            (None, false) => continue,
        };
        tracing::error!(%why, "Raft failed");
        failure.send_replace(Some(Failure::Raft(why)));
        return;
    }
}

pub(crate) async fn watch_session(
    mut session: watch::Receiver<SessionState>,
    locks: LocalLocks,
    failure: watch::Sender<Option<Failure>>,
) {
    if session.wait_for(|s| s.lost).await.is_ok() {
        locks.set_session(None);
        if !session.borrow().closing {
            failure.send_replace(Some(Failure::SessionLost));
        }
    }
}

pub(crate) async fn check_pages(
    file: Arc<DatabaseFile>,
    clock: Arc<dyn Clock>,
    failure: watch::Sender<Option<Failure>>,
) {
    if let Err(e) = file.check_rest(clock.as_ref()).await {
        tracing::error!(error = %e, "cannot use the metadata");
        failure.send_replace(Some(Failure::Raft(e.to_string())));
    }
}
