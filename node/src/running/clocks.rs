//! The time that a node goes by, and how the clocks of nodes compare.

use async_trait::async_trait;
use hfcache_base::NodeId;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::{Clock, MonotonicTime};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::Duration;

/// The distance from the cluster time within which the machine's clock is more exact than what the node has
/// heard.
const TOLERANCE: Duration = Duration::from_secs(30);

/// The clock of the machine, or the cluster time if the two are far apart. Ages and deadlines are compared with
/// times from other nodes, so a wrong clock would delete what those are working on.
pub struct ClusterClock {
    machine: Arc<dyn Clock>,
    /// The cluster time minus the monotonic time, in nanoseconds.
    offset: AtomicI64,
}

fn offset(time: Timestamp, now: MonotonicTime) -> i64 {
    time.0.saturating_sub(now.0.as_nanos() as i64)
}

impl ClusterClock {
    /// Creates a clock that trusts the machine's clock as that is now, until it hears the cluster time.
    pub fn new(machine: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { offset: AtomicI64::new(offset(machine.wall(), machine.now())), machine })
    }

    pub fn hear(&self, time: Timestamp) {
        self.offset.store(offset(time, self.now()), Relaxed);
    }

    pub fn cluster_time(&self) -> Timestamp {
        Timestamp(self.offset.load(Relaxed).saturating_add(self.now().0.as_nanos() as i64))
    }

    pub fn machine_time(&self) -> Timestamp {
        self.machine.wall()
    }

    pub fn is_machine_wrong(&self) -> bool {
        are_apart(self.machine_time(), self.cluster_time())
    }
}

pub fn are_apart(one: Timestamp, other: Timestamp) -> bool {
    Duration::from_nanos(one.0.abs_diff(other.0)) > TOLERANCE
}

#[async_trait]
impl Clock for ClusterClock {
    fn now(&self) -> MonotonicTime {
        self.machine.now()
    }

    fn wall(&self) -> Timestamp {
        let machine = self.machine_time();
        let cluster = self.cluster_time();
        if are_apart(machine, cluster) { cluster } else { machine }
    }

    async fn sleep(&self, d: Duration) {
        self.machine.sleep(d).await;
    }

    async fn tick(&self, period: Duration) {
        self.machine.tick(period).await;
    }
}

/// How many seconds each clock is ahead of the median; negative if it is behind. To a millisecond, because it
/// takes some time to ask for a clock.
pub fn ahead(clocks: &BTreeMap<NodeId, Timestamp>) -> BTreeMap<NodeId, f64> {
    let mut sorted: Vec<i64> = clocks.values().map(|wall| wall.0).collect();
    sorted.sort_unstable();
    // Of two clocks the lower one, as for the cluster time.
    let median = sorted.get(sorted.len().saturating_sub(1) / 2).copied().unwrap_or_default();
    let milliseconds = |wall: &Timestamp| wall.0.saturating_sub(median) / 1_000_000;
    clocks.iter().map(|(node, wall)| (*node, milliseconds(wall) as f64 / 1_000.0)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_are_compared_with_the_median() {
        let ahead = |clocks: &[i64]| -> Vec<f64> {
            let clocks = clocks.iter().enumerate();
            let clocks = clocks.map(|(node, ms)| (NodeId(node as u64), Timestamp(ms * 1_000_000))).collect();
            ahead(&clocks).into_values().collect()
        };
        assert_eq!(ahead(&[5_000, 5_250, 65_000]), [-0.25, 0.0, 59.75]);
        assert_eq!(ahead(&[5_000, 9_000]), [0.0, 4.0]);
        assert_eq!(ahead(&[5_000]), [0.0]);
        assert!(ahead(&[]).is_empty());
    }
}
