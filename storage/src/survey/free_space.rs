//! Free space of the whole cluster. Every node asks all storage nodes for their free disk space, so that `statfs` is answered
//! from memory: often while somebody wants to know, otherwise rarely. Full and unreachable nodes do not count.

use crate::local::room::is_full;
use crate::transfer::holders::Holders;
use crate::transfer::put::scheme_for;
use futures::stream::{self, StreamExt};
use hfcache_base::NodeId;
use hfcache_base::limits::{CHUNK_TARGET, CONNECT_DEADLINE};
use hfcache_base::seam::Moment;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// Most nodes to ask at once.
const ASKED_AT_ONCE: usize = 32;
/// How many rounds a reply stays valid.
const ROUNDS: u32 = 3;
/// How long to wait for a new round.
const PATIENCE: Duration = Duration::from_millis(500);
/// Time between two rounds while nobody wants to know.
const IDLE: Duration = Duration::from_secs(300);

pub struct FreeSpace {
    pub holders: Arc<Holders>,
    /// Least time between two rounds.
    pub every: Duration,
    /// Free bytes of each node, and how many rounds ago it reported them.
    pub said: Mutex<BTreeMap<NodeId, (u64, u32)>>,
    /// Somebody has asked since the last round.
    pub wanted: Notify,
    /// When the last round ended.
    pub asked: watch::Sender<Moment>,
}

impl FreeSpace {
    /// Runs forever.
    pub async fn run(&self) {
        loop {
            self.ask().await;
            self.asked.send_replace(self.holders.clock.now());
            self.holders.clock.sleep(self.every).await;
            tokio::select! {
                () = self.wanted.notified() => {}
                () = self.holders.clock.sleep(IDLE) => {}
            }
        }
    }

    /// Waits for a new round if the last one was a while ago. Nodes that do not answer must not delay the caller.
    pub async fn refresh(&self) {
        let mut asked = self.asked.subscribe();
        let last = *asked.borrow_and_update();
        if self.holders.clock.now().since(last) > self.every * 2 {
            self.wanted.notify_one();
            tokio::select! {
                _ = asked.changed() => {}
                () = self.holders.clock.sleep(PATIENCE) => {}
            }
        }
    }

    /// Asks every storage node that seems to be up.
    pub async fn ask(&self) {
        let Ok(map) = self.holders.map() else { return };
        let nodes: Vec<NodeId> =
            map.storage_nodes().map(|n| n.id).filter(|n| self.holders.alive(*n)).collect();
        let answers = stream::iter(nodes)
            .map(|node| async move { (node, self.holders.free(node, CONNECT_DEADLINE).await) });
        let mut answers = std::pin::pin!(answers.buffer_unordered(ASKED_AT_ONCE));
        self.said.lock().retain(|_, (_, rounds)| {
            *rounds += 1;
            *rounds <= ROUNDS
        });
        while let Some((node, free)) = answers.next().await {
            match free {
                Ok(free) => drop(self.said.lock().insert(node, (free, 0))),
                Err(e) => tracing::debug!(%node, "cannot get free space: {e}"),
            }
        }
    }

    /// Whether too few nodes have space for new chunks.
    pub fn is_full(&self) -> bool {
        let said = self.said.lock();
        let usable = said.values().filter(|(free, _)| !is_full(*free)).count();
        scheme_for(said.len(), usable, CHUNK_TARGET).is_none()
    }

    /// Bytes of data that the cluster can still store.
    pub fn left(&self) -> u64 {
        self.wanted.notify_one();
        fitting(self.said.lock().values().map(|(free, _)| *free).collect())
    }
}

/// Bytes of data that fit on nodes with this much free space. Shards are spread evenly. Once a node is full, the others
/// are used, as long as they are enough for the promised redundancy.
fn fitting(mut free: Vec<u64>) -> u64 {
    free.sort_unstable();
    let (live, mut data, mut filled) = (free.len(), 0u64, 0);
    for (full, free) in free.into_iter().enumerate() {
        let Some(scheme) = scheme_for(live, live - full, CHUNK_TARGET) else { break };
        let raw = (free - filled).saturating_mul((live - full) as u64);
        data = data.saturating_add(raw / u64::from(scheme.total()) * u64::from(scheme.data));
        filled = free;
    }
    data
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_fits_depends_on_the_smallest_disks_too() {
        assert_eq!((fitting(vec![]), fitting(vec![100]), fitting(vec![100, 100])), (0, 100, 100));
        assert_eq!(fitting(vec![300, 300, 300]), 600);
        // A copy on each of the two with space; one alone is not redundant.
        assert_eq!((fitting(vec![0, 300, 300]), fitting(vec![0, 0, 300])), (300, 0));
        assert_eq!(fitting(vec![300, 100, 300]), 200 + 200);
        assert_eq!(fitting(vec![u64::MAX; 3]), u64::MAX / 3 * 2);
    }
}
