//! Keeps what a node has to know while it cannot ask: the withdrawals, and the names and groups of its users.

use super::{Next, Worker};
use crate::accounts::{ACCOUNTS, LastAnswers};
use crate::data::json_file;
use crate::running::RunningNode;
use hfcache_base::{Error, Kind, Result, blocking};
use hfcache_cache::HeardWithdrawals;
use hfcache_layout::Withdrawal;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// A light member stops hearing of what it has not read for two seconds.
const INTERVAL: Duration = Duration::from_secs(1);

/// The content of the file in the data directory.
#[derive(Serialize, Deserialize)]
struct LastKnown {
    withdrawals: Vec<Withdrawal>,
    accounts: LastAnswers,
}

pub struct KeepLastKnown {
    node: Arc<RunningNode>,
    saved: (HeardWithdrawals, Arc<LastAnswers>),
}

impl KeepLastKnown {
    pub fn new(node: Arc<RunningNode>) -> Self {
        Self { node, saved: Default::default() }
    }

    /// Continues with what the last process has known. Call this before the node serves files.
    pub fn resume(node: &RunningNode) -> anyhow::Result<()> {
        if let Some(LastKnown { withdrawals, accounts }) =
            json_file::read_or_discard(&node.data.last_known())?
        {
            node.access_control()?.resume_withdrawals(withdrawals);
            ACCOUNTS.resume(accounts);
        }
        Ok(())
    }
}

impl Worker for KeepLastKnown {
    const NAME: &str = "keep-last-known";

    async fn step(&mut self) -> Result<Next> {
        let (withdrawals, accounts) =
            (self.node.access_control()?.hear_of_withdrawals().await?, ACCOUNTS.last_answers());
        if withdrawals != self.saved.0 || !Arc::ptr_eq(&accounts, &self.saved.1) {
            let (data, now) = (self.node.data.clone(), (withdrawals.clone(), Arc::clone(&accounts)));
            let write = move || {
                let known = LastKnown { withdrawals: now.0.parts(), accounts: now.1.as_ref().clone() };
                data.write_atomic(&data.last_known(), &serde_json::to_vec(&known)?, 0o600)
            };
            match blocking::run(move || write().map_err(|error| Error::new(Kind::Io, format!("{error:#}"))))
                .await
            {
                Ok(()) => self.saved = (withdrawals, accounts),
                // `status` reports a disk that is full or broken, and the node has to go on listening.
                Err(error) => tracing::debug!(%error, "save the last known withdrawals and accounts"),
            }
        }
        Ok(Next::Every(INTERVAL))
    }
}
