//! Free space of the whole cluster. Every node keeps a table of the free disk space of all storage nodes, so
//! that `statfs` is answered from memory. It is renewed often while somebody wants to know, otherwise rarely.
//! Full and unreachable nodes do not count.
//!
//! Asking each of them takes a connection to each. So a node that stores nothing copies the table of one
//! storage node, and if these are many, they copy that of the first.

use crate::local::space_monitor::is_full;
use crate::transfer::free_table::{FreeTable, ROUND_TIMEOUT};
use crate::transfer::holders::Holders;
use crate::transfer::put::scheme_for;
use futures::FutureExt;
use futures::stream::{self, StreamExt};
use hfcache_base::NodeId;
use hfcache_base::limits::{CHUNK_TARGET, CONNECT_TIMEOUT, PARTITION_WIDTH_MAX};
use hfcache_base::placement::mix;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Most nodes to ask at once.
const CONCURRENT_ASKED: usize = 32;
/// How many nodes to ask for their table before each is asked for its own space.
const SOURCES: usize = 2;
/// How many rounds a reply stays valid.
const ROUNDS: u32 = 3;
/// Time between two rounds while nobody wants to know.
const IDLE: Duration = Duration::from_secs(300);
/// After files have grown or shrunk by this part of the whole space, the table may only be so old.
const CHANGE_SHARE: u64 = 200;
const CHANGED_AGE_MAX: Duration = Duration::from_millis(250);

pub struct FreeSpace {
    pub holders: Arc<Holders>,
    /// Time between two rounds while somebody wants to know.
    pub every: Duration,
    pub table: Arc<FreeTable>,
    /// Somebody has asked since the last round.
    pub wanted: Notify,
    /// The bytes of all files before the last two rounds. The disks may lag behind in the first after a
    /// change.
    pub used: Mutex<[u64; 2]>,
}

impl FreeSpace {
    /// Runs forever.
    pub async fn run(&self) {
        let clock = &self.holders.clock;
        loop {
            // This round will do for all who are waiting.
            self.table.awaited.notified().now_or_never();
            let began = clock.now();
            let used = self.used_now();
            self.ask(if self.has_changed() { CHANGED_AGE_MAX } else { self.every }).await;
            self.compare_own_space();
            let last = self.used.lock()[1];
            *self.used.lock() = [last, used];
            self.table.asked.send_replace(Some(began));
            let wanted = async {
                clock.sleep(self.every).await;
                self.wanted.notified().await;
            };
            tokio::select! {
                biased;
                () = self.table.awaited.notified() => {}
                () = wanted => {}
                () = clock.sleep(IDLE) => {}
            }
        }
    }

    /// Waits for a new round if the last one was a while ago.
    pub async fn refresh(&self) {
        let age_max = if self.has_changed() { CHANGED_AGE_MAX } else { Duration::MAX };
        self.table.refresh(self.holders.clock.as_ref(), age_max.min(self.every * 2)).await;
    }

    fn compare_own_space(&self) {
        let Some(local) = &self.holders.local else { return };
        let all = self.table.free();
        let Some(&(_, here)) = all.iter().find(|(node, _)| *node == self.holders.me()) else { return };
        let left = all.into_iter().map(|(_, free)| free.saturating_sub(here));
        local.files.compare_space(here, fitting(left.collect()));
    }

    fn used_now(&self) -> u64 {
        let totals = self.holders.namespace.get().and_then(|meta| meta.read_stale().totals());
        totals.map_or(0, |totals| totals.bytes)
    }

    /// The size of the cluster is the sum of used and free space. It would jump if only one of them were new.
    fn has_changed(&self) -> bool {
        let used = self.used_now();
        let size = used.saturating_add(self.fitting());
        self.used.lock().iter().any(|before| before.abs_diff(used) > size / CHANGE_SHARE)
    }

    /// Renews the table. That of another node will do if it is not older than this.
    pub async fn ask(&self, age_max: Duration) {
        let Ok(map) = self.holders.map() else { return };
        let nodes: Vec<NodeId> =
            map.storage_nodes().map(|n| n.id).filter(|n| self.holders.alive(*n)).collect();
        for node in self.sources(&nodes).into_iter().take(SOURCES) {
            match self.holders.free_of_all(node, age_max, CONNECT_TIMEOUT + ROUND_TIMEOUT).await {
                Ok(all) => {
                    let members = all.into_iter().filter(|(node, _)| map.nodes.contains_key(node));
                    *self.table.said.lock() = members.map(|(node, free)| (node, (free, 0))).collect();
                    return;
                }
                Err(e) => tracing::debug!(%node, "cannot get the free space of all nodes: {e}"),
            }
        }
        let answers = stream::iter(nodes)
            .map(|node| async move { (node, self.holders.free(node, CONNECT_TIMEOUT).await) });
        let mut answers = std::pin::pin!(answers.buffer_unordered(CONCURRENT_ASKED));
        self.table.said.lock().retain(|_, (_, rounds)| {
            *rounds += 1;
            *rounds <= ROUNDS
        });
        while let Some((node, free)) = answers.next().await {
            match free {
                Ok(free) => drop(self.table.said.lock().insert(node, (free, 0))),
                Err(e) => tracing::debug!(%node, "cannot get free space: {e}"),
            }
        }
    }

    /// The storage nodes among these whose table this node may copy, best first.
    fn sources(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        let me = self.holders.me();
        let mut sources = nodes.to_vec();
        if self.holders.local.is_none() {
            sources.sort_by_key(|node| mix(mix(me.0) ^ node.0));
        } else {
            // Only lower ones, so that no two wait for each other.
            sources.retain(|node| *node < me && nodes.len() > PARTITION_WIDTH_MAX);
        }
        sources
    }

    /// Whether too few nodes have space for new chunks.
    pub fn is_full(&self) -> bool {
        let said = self.table.said.lock();
        let usable = said.values().filter(|(free, _)| !is_full(*free)).count();
        scheme_for(said.len(), usable, CHUNK_TARGET).is_none()
    }

    /// Bytes of data that the cluster can still store.
    pub fn left(&self) -> u64 {
        self.wanted.notify_one();
        self.fitting()
    }

    fn fitting(&self) -> u64 {
        fitting(self.table.said.lock().values().map(|(free, _)| *free).collect())
    }
}

/// Bytes of data that fit on nodes with this much free space. Shards are spread evenly. Once a node is full,
/// the others are used, as long as they are enough for the promised redundancy.
fn fitting(mut free: Vec<u64>) -> u64 {
    free.sort_unstable();
    let live = free.len();
    let mut data = 0u64;
    let mut filled = 0;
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
