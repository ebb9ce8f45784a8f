//! Keeps the record of use, and ends the pins whose time is over.

use super::upkeep::Caretaker;
use super::{Next, Worker};
use crate::running::RunningNode;
use hfcache_base::Result;
use hfcache_base::seam::MonotonicTime;
use hfcache_cache::UsageRecord;
use std::sync::Arc;
use std::time::Duration;

/// How often new rows are written to the data directory.
const SPOOL_INTERVAL: Duration = Duration::from_secs(15);
/// The time limit of a step. Without a majority, it must not keep rows from the data directory for long.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);
const PIN_INTERVAL: Duration = Duration::from_secs(5);

pub struct RecordUsage {
    node: Arc<RunningNode>,
    collected: MonotonicTime,
    saved: MonotonicTime,
    /// The number of the newest rows in the data directory.
    spooled: u64,
    is_hurried: bool,
}

impl RecordUsage {
    pub fn new(node: Arc<RunningNode>) -> Self {
        let now = node.clock.now();
        Self { node, collected: now, saved: now, spooled: 0, is_hurried: false }
    }
}

impl Worker for RecordUsage {
    const NAME: &str = "record-usage";

    fn hurry(&mut self) {
        self.is_hurried = true;
    }

    async fn step(&mut self) -> Result<Next> {
        let (node, now) = (&self.node, self.node.clock.now());
        let record = &node.access_control()?.record;
        // A part that fails does not hold up the others.
        let mut outcome = node.clock.within(STEP_TIMEOUT, record.sort()).await.unwrap_or(Ok(()));
        let is_hurried = std::mem::take(&mut self.is_hurried);
        let is_due = is_hurried || now.since(self.saved) >= UsageRecord::SAVE_INTERVAL;
        if is_due || now.since(self.collected) >= SPOOL_INTERVAL {
            self.collected = now;
            match record.collect(is_hurried) {
                Ok(newest) if newest == self.spooled => {}
                Ok(newest) => outcome = outcome.and(node.spool_usage().await.map(|()| self.spooled = newest)),
                Err(error) => outcome = Err(error),
            }
        }
        if is_due {
            self.saved = now;
            let saved = node.clock.within(STEP_TIMEOUT, node.save_usage()).await.unwrap_or(Ok(()));
            outcome = outcome.and(saved).and(node.spool_usage().await);
        }
        outcome.map(|()| Next::Every(UsageRecord::SORT_INTERVAL))
    }
}

pub struct EndPins {
    pub node: Arc<RunningNode>,
    pub caretaker: Arc<Caretaker>,
}

impl Worker for EndPins {
    const NAME: &str = "end-pins";

    async fn step(&mut self) -> Result<Next> {
        if self.node.cache_space()?.settings().await?.is_some() && self.caretaker.is_me().await {
            self.node.authorized_writer()?.end_pins().await?;
        }
        Ok(Next::Every(PIN_INTERVAL))
    }
}
