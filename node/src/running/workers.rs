//! What the rest of a node knows about its [workers](crate::workers).

use super::node_info::{WorkerState, WorkerStatus};
use hfcache_base::{Error, Kind, Result};
use std::collections::BTreeMap;
use tokio::sync::watch;

#[derive(Clone, Default)]
pub struct Workers {
    /// The workers by name, each with the last round that it has finished.
    all: watch::Sender<BTreeMap<&'static str, (WorkerStatus, u64)>>,
    /// A new round tells all workers to catch up.
    round: watch::Sender<u64>,
}

impl Workers {
    pub fn statuses(&self) -> Vec<WorkerStatus> {
        self.all.borrow().values().map(|(status, _)| status.clone()).collect()
    }

    pub fn show(&self, name: &'static str, state: WorkerState, error: Option<String>, finished: u64) {
        let status = WorkerStatus { name: name.into(), state, error };
        self.all.send_modify(|all| drop(all.insert(name, (status, finished))));
    }

    pub fn rounds(&self) -> watch::Receiver<u64> {
        self.round.subscribe()
    }

    /// Returns when each periodic worker has begun and finished a step. Fails if one of these steps has.
    pub async fn catch_up(&self) -> Result<()> {
        self.round.send_modify(|round| *round += 1);
        let round = *self.round.borrow();
        let mut all = self.all.subscribe();
        let all = all.wait_for(|all| all.values().all(|(_, finished)| *finished >= round)).await;
        for (status, _) in all.map_err(|_| Kind::Canceled)?.values() {
            if let Some(error) = &status.error {
                return Err(Error::new(Kind::Io, format!("the worker {} has failed: {error}", status.name)));
            }
        }
        Ok(())
    }
}
