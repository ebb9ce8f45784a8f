//! What the storage nodes have said about their free space. [`crate::survey::free_space`] fills it, and other
//! nodes can ask for it.

use hfcache_base::NodeId;
use hfcache_base::seam::{Clock, MonotonicTime};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// How long to wait for a new round.
pub const ROUND_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub struct FreeTable {
    /// Free bytes of each node, and how many rounds ago it reported them.
    pub said: Mutex<BTreeMap<NodeId, (u64, u32)>>,
    /// Somebody waits for a new round.
    pub awaited: Notify,
    /// When the last round began that has ended.
    pub asked: watch::Sender<Option<MonotonicTime>>,
}

impl FreeTable {
    /// Waits for a new round if the last one is older than this. Nodes that do not answer must not delay the
    /// caller.
    pub async fn refresh(&self, clock: &dyn Clock, age_max: Duration) {
        let now = clock.now();
        let mut asked = self.asked.subscribe();
        let is_fresh = |began: &Option<MonotonicTime>| began.is_some_and(|began| began.after(age_max) >= now);
        if !is_fresh(&asked.borrow()) {
            self.awaited.notify_one();
            tokio::select! {
                biased;
                _ = asked.wait_for(is_fresh) => {}
                () = clock.sleep(ROUND_TIMEOUT) => {}
            }
        }
    }

    pub fn free(&self) -> Vec<(NodeId, u64)> {
        self.said.lock().iter().map(|(node, (free, _))| (*node, *free)).collect()
    }
}
