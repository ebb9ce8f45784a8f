//! Tells the serving replica of a light member about its traffic and its local copies.

use super::{Next, Worker};
use crate::metrics;
use crate::running::RunningNode;
use crate::running::activity::{Busy, Flow, TrafficSum};
use crate::running::call::{Question, ask_for};
use crate::running::light_traffic::{BUSY_INTERVAL, IDLE_INTERVAL};
use hfcache_base::Result;
use hfcache_base::seam::MonotonicTime;
use std::sync::Arc;

pub struct ReportToReplica {
    node: Arc<RunningNode>,
    /// What it said last, and when.
    reported: Option<(Flow, MonotonicTime)>,
}

impl ReportToReplica {
    pub const fn new(node: Arc<RunningNode>) -> Self {
        Self { node, reported: None }
    }
}

impl Worker for ReportToReplica {
    const NAME: &str = "tell-home";

    async fn step(&mut self) -> Result<Next> {
        let node = &self.node;
        let per_second = self.node.activity.now();
        let is_known = |(reported, at): (Flow, MonotonicTime)| {
            reported == per_second
                && per_second == Flow::default()
                && node.clock.now().since(at) < IDLE_INTERVAL
        };
        if let Some(serving_replica) =
            node.meta.status().serving_replica.filter(|_| !self.reported.is_some_and(is_known))
        {
            // This also keeps cached where the local copies belong, which decides what is evicted first.
            let info = node.traffic().await;
            let busy = Busy { per_second, total: Flow::of_counters(&metrics::counters()) };
            let request =
                Question::ReportTraffic { sum: TrafficSum::of(&info, busy), program: node.info().program() };
            match ask_for(node.net.as_ref(), serving_replica, &request, BUSY_INTERVAL).await {
                Ok(()) => self.reported = Some((per_second, node.clock.now())),
                Err(e) => tracing::debug!(error = %e, "report the traffic"),
            }
        }
        Ok(Next::Every(BUSY_INTERVAL))
    }
}
