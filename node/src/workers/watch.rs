//! Keeps up to date what a node reports about itself.

use super::{Next, Worker};
use crate::data::DataDir;
use crate::metrics;
use crate::running::RunningNode;
use crate::running::activity::{Flow, STEP};
use crate::running::clocks::ahead;
use crate::running::node_info::{ask, ask_all};
use hfcache_base::meta::RaftStatus;
use hfcache_base::seam::{Chunks, Clock, MonotonicTime};
use hfcache_base::{Error, Kind, Result, blocking};
use hfcache_storage::ScrubProgress;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const SAVE_SCRUB_INTERVAL: Duration = Duration::from_secs(60);
const SAVE_MAJORITY_INTERVAL: Duration = Duration::from_secs(60);
const COMPARE_CLOCKS_INTERVAL: Duration = Duration::from_secs(60);
const CLOCK_TIMEOUT: Duration = Duration::from_secs(1);

pub struct WatchDisks(pub Arc<RunningNode>);

impl Worker for WatchDisks {
    const NAME: &str = "disk-space";

    async fn step(&mut self) -> Result<Next> {
        self.0.check_disks().await;
        // The space of a silent node counts for a few more rounds, which only happen while somebody asks. So an idle
        // node would report another capacity than the others for minutes. Light members copy that of a replica.
        if !self.0.metadata.is_light() && !self.0.silent_storage_nodes().is_empty() {
            let _asked = self.0.store.space();
        }
        Ok(Next::Every(CHECK_INTERVAL))
    }
}

pub struct WatchActivity(pub Arc<RunningNode>);

impl Worker for WatchActivity {
    const NAME: &str = "activity";

    async fn step(&mut self) -> Result<Next> {
        let node = &self.0;
        metrics::merge_samples();
        let traffic = node.mount.files().map(|files| files.traffic()).unwrap_or_default();
        let total = Flow::of_counters(&metrics::counters());
        if node.meta.status().leased {
            *node.last_lease.lock() = node.clock.now();
        }
        node.activity.note(node.clock.now(), total, traffic, node.store.repair_work());
        Ok(Next::Every(STEP))
    }
}

/// Keeps the cluster time of this node up to date, and compares the clock of its machine with those of others.
pub struct WatchClock {
    node: Arc<RunningNode>,
    asked: Option<MonotonicTime>,
    compared: Option<MonotonicTime>,
}

impl WatchClock {
    /// Asks at once, so that nothing goes by a wrong clock.
    pub async fn start(node: Arc<RunningNode>) -> Self {
        let mut worker = Self { node, asked: None, compared: None };
        worker.ask_for_time().await;
        worker
    }

    async fn ask_for_time(&mut self) {
        let RunningNode { meta, metadata, net, cluster_clock, .. } = self.node.as_ref();
        let RaftStatus { leader, serving_replica, .. } = meta.status();
        let time = match (metadata.replica().and_then(|replica| replica.time()), serving_replica.or(leader)) {
            (Some(time), _) => Some(time),
            (None, Some(source)) => {
                ask(net.as_ref(), source, CLOCK_TIMEOUT).await.ok().map(|info| info.cluster_time)
            }
            (None, None) => None,
        };
        let Some(time) = time else { return };
        cluster_clock.hear(time);
        metadata.replica().iter().for_each(|replica| replica.hear_time(time));
        self.asked = Some(cluster_clock.now());
    }

    async fn compare_with_voters(&self) {
        let RunningNode { meta, net, cluster_clock, .. } = self.node.as_ref();
        let mut clocks = BTreeMap::from([(net.me(), cluster_clock.machine_time())]);
        let RaftStatus { voters, serving_replica, .. } = meta.status();
        let voters = voters.into_iter().chain(serving_replica).filter(|voter| *voter != net.me());
        let replies = ask_all(net.as_ref(), voters, CLOCK_TIMEOUT).await;
        clocks.extend(replies.into_iter().filter_map(|(node, info)| Some((node, info.ok()?.wall))));
        let offset = if cluster_clock.is_machine_wrong() {
            Some(cluster_clock.machine_time().0.saturating_sub(cluster_clock.cluster_time().0) as f64 / 1e9)
        } else {
            ahead(&clocks).get(&net.me()).copied()
        };
        offset.into_iter().for_each(|offset| ::metrics::gauge!("hfcache_clock_offset_seconds").set(offset));
    }
}

impl Worker for WatchClock {
    const NAME: &str = "clock";

    async fn step(&mut self) -> Result<Next> {
        let clock = self.node.cluster_clock.clone();
        let is_due = |last: Option<MonotonicTime>| {
            last.is_none_or(|last| clock.now().since(last) >= COMPARE_CLOCKS_INTERVAL)
        };
        // The cluster time may follow the clock of this machine at any moment.
        if is_due(self.asked) || clock.is_machine_wrong() {
            self.ask_for_time().await;
        }
        if is_due(self.compared) {
            self.compared = Some(clock.now());
            self.compare_with_voters().await;
        }
        Ok(Next::Every(CHECK_INTERVAL))
    }
}

/// Records when this node last had a majority, also for the next process.
pub struct RecordMajority {
    node: Arc<RunningNode>,
    saved: Option<MonotonicTime>,
}

impl RecordMajority {
    /// Creates the worker and records the majority at once, because the node may lose it before the first
    /// step.
    pub async fn start(node: Arc<RunningNode>) -> Self {
        let mut worker = Self { node, saved: None };
        if let Err(error) = worker.record().await {
            tracing::debug!(%error, "record the majority");
        }
        worker
    }

    async fn record(&mut self) -> Result<()> {
        let RunningNode { clock, data, last_majority, .. } = self.node.as_ref();
        let now = clock.now();
        let wall = clock.wall().0;
        last_majority.store(wall, Relaxed);
        if self.saved.is_none_or(|saved| now.since(saved) >= SAVE_MAJORITY_INTERVAL) {
            self.saved = Some(now);
            save(data.last_majority(), data.clone(), wall.to_string().into()).await?;
        }
        Ok(())
    }
}

impl Worker for RecordMajority {
    const NAME: &str = "majority";

    async fn step(&mut self) -> Result<Next> {
        if self.node.meta.status().leased {
            self.record().await?;
        }
        Ok(Next::Every(STEP))
    }
}

async fn save(file: PathBuf, data: DataDir, text: Vec<u8>) -> Result<()> {
    // A full disk is reported elsewhere.
    blocking::run(move || {
        data.write_atomic(&file, &text, 0o644).map_err(|e| Error::new(Kind::Busy, format!("{e:#}")))
    })
    .await
}

/// Saves how far scrubbing has come, so that the next start continues there.
pub struct SaveScrub {
    pub node: Arc<RunningNode>,
    pub saved: Option<ScrubProgress>,
}

impl Worker for SaveScrub {
    const NAME: &str = "scrub-progress";

    fn retry_after(&self) -> Duration {
        SAVE_SCRUB_INTERVAL
    }

    async fn step(&mut self) -> Result<Next> {
        let now = self.node.store.scrubbed();
        if let Some(progress) = now.filter(|_| now != self.saved) {
            let text = serde_json::to_vec(&progress).unwrap_or_default();
            let data = self.node.data.clone();
            save(data.scrubbed(), data, text).await?;
            self.saved = now;
        }
        Ok(Next::After(SAVE_SCRUB_INTERVAL))
    }
}
