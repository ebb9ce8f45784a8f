//! Corrects the shards of chunks on this node. Missing shards are fetched from another holder or rebuilt from
//! the other shards. Surplus shards are deleted once every node that should hold a shard of the chunk has
//! confirmed it.

use super::compare::{Difference, compare, margin};
use super::throttle::CHUNKS_KIB;
use crate::format::codec;
use crate::format::condition::assigned_nodes;
use crate::format::shard::{Cells, Header, ShardKey};
use crate::local::LocalShards;
use crate::local::pool::IoPool;
use crate::transfer::fetch::Fetcher;
use crate::transfer::holders::{Holders, Purpose};
use futures::stream::{self, StreamExt};
use hfcache_base::limits::{CALL_TIMEOUT, CELL};
use hfcache_base::meta::ChunkRef;
use hfcache_base::seam::Meta;
use hfcache_base::{ClusterMap, Epoch, Error, Kind, NodeId, Result, Scheme};
use metrics::histogram;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Semaphore;
use tracing::instrument;

pub struct Repairer {
    pub holders: Arc<Holders>,
    pub local: Arc<LocalShards>,
    pub fetcher: Arc<Fetcher>,
    /// The threads for encoding.
    pub pool: Arc<IoPool>,
    /// Shards restored since the start.
    pub rebuilt: AtomicU64,
    pub rebuilt_bytes: AtomicU64,
}

impl Repairer {
    /// Compares the shards of a chunk here with what should be here.
    pub fn compare(&self, map: &ClusterMap, chunk: ChunkRef) -> Difference {
        let have = self.local.index.of_chunk(chunk.id).into_iter().map(|(key, entry)| (key, !entry.damaged));
        compare(map, self.holders.me(), chunk, &have.collect::<Vec<_>>())
    }

    /// Asks which nodes have which of these shards.
    async fn locate(
        &self,
        ask: HashMap<NodeId, Vec<ShardKey>>,
        by: Option<Epoch>,
    ) -> HashMap<ShardKey, Vec<NodeId>> {
        let answers: Vec<(Vec<ShardKey>, NodeId, Result<Vec<bool>>)> = stream::iter(ask)
            .map(|(node, keys)| async move {
                let has = self.holders.has(node, &keys, by, CALL_TIMEOUT).await;
                (keys, node, has)
            })
            .buffer_unordered(8)
            .collect()
            .await;
        let mut found: HashMap<ShardKey, Vec<NodeId>> = HashMap::new();
        for (keys, node, has) in answers {
            for (key, has) in keys.into_iter().zip(has.unwrap_or_default()) {
                if has {
                    found.entry(key).or_default().push(node);
                }
            }
        }
        found
    }

    /// Sorts chunks by their [`margin`], which is returned with each. Those that only have surplus shards
    /// here come last.
    pub async fn by_urgency(&self, map: &ClusterMap, chunks: Vec<ChunkRef>) -> Vec<(i32, ChunkRef)> {
        let (missing, others): (Vec<_>, Vec<_>) =
            chunks.into_iter().partition(|chunk| self.compare(map, *chunk).missing.is_some());
        // The map cannot tell: the nodes that have replaced lost ones are up, but may have nothing yet.
        let mut ask: HashMap<NodeId, Vec<ShardKey>> = HashMap::new();
        for (node, key) in missing.iter().flat_map(|chunk| assigned_nodes(map, *chunk)) {
            if node != self.holders.me() && self.holders.alive(node) {
                ask.entry(node).or_default().push(key);
            }
        }
        let found = self.locate(ask, None).await;
        let has = |node, key| found.get(&key).is_some_and(|nodes| nodes.contains(&node));
        let mut order: Vec<_> = missing.into_iter().map(|chunk| (margin(map, chunk, has), chunk)).collect();
        order.sort_by_key(|(margin, _)| *margin);
        order.extend(others.into_iter().map(|chunk| (i32::MAX, chunk)));
        order
    }

    /// Restores missing shards of these chunks, until `stopped`. Processes at most `at_once` at the same
    /// time. Returns for how many of them too few shards are left.
    pub async fn repair(
        &self,
        map: &ClusterMap,
        chunks: &[ChunkRef],
        at_once: usize,
        stopped: impl Fn() -> bool,
    ) -> u64 {
        let me = self.holders.me();
        let missing: Vec<(ChunkRef, ShardKey)> =
            chunks.iter().filter_map(|c| Some((*c, self.compare(map, *c).missing?))).collect();
        if missing.is_empty() {
            return 0;
        }
        let keys: Vec<ShardKey> = missing.iter().map(|(_, key)| *key).collect();
        let others = map.nodes.values().filter(|n| n.storage && n.id != me && self.holders.alive(n.id));
        let found = self.locate(others.map(|n| (n.id, keys.clone())).collect(), None).await;
        let count = missing.len();
        let before = self.rebuilt.load(Ordering::Relaxed);
        let memory = Semaphore::new(CHUNKS_KIB);
        let lost = AtomicU64::new(0);
        stream::iter(missing)
            .for_each_concurrent(at_once.max(1), |(chunk, key)| {
                let holders = found.get(&key).map_or(&[][..], Vec::as_slice);
                let stopped = &stopped;
                let memory = &memory;
                let lost = &lost;
                async move {
                    let _room = memory.acquire_many((chunk.len >> 10).max(1)).await;
                    let len = chunk.shard_len(key.index.0);
                    if stopped() || !self.local.fits(len).await {
                        return;
                    }
                    let began = self.holders.clock.now();
                    if let Err(e) = self.rebuild(chunk, key, holders).await {
                        tracing::warn!(shard = %key, "cannot rebuild shard: {e}");
                        lost.fetch_add(u64::from(e.kind() == Kind::Corrupt), Ordering::Relaxed);
                        return;
                    }
                    histogram!("hfcache_rebuild_seconds").record(self.holders.clock.now().since(began));
                    self.rebuilt.fetch_add(1, Ordering::Relaxed);
                    self.rebuilt_bytes.fetch_add(u64::from(len), Ordering::Relaxed);
                }
            })
            .await;
        let rebuilt = self.rebuilt.load(Ordering::Relaxed) - before;
        if rebuilt > 0 {
            tracing::info!("rebuilt {rebuilt} of {count} missing shards");
        }
        lost.into_inner()
    }

    /// Fetches a shard from another holder, or rebuilds it from the rest of the chunk.
    #[instrument(level = "debug", skip_all, fields(shard = %key))]
    async fn rebuild(&self, chunk: ChunkRef, key: ShardKey, holders: &[NodeId]) -> Result<()> {
        for node in holders {
            if let Ok(cells) = self.read_shard(*node, chunk, key).await {
                let header = Header::with_lens(key, chunk, cells.crcs, cells.lens)?;
                return self.local.put(header, vec![cells.data]).await;
            }
        }
        let cells = self.fetcher.get_stored(chunk).await?;
        // No parity after the missing shard is needed.
        let scheme = Scheme { parity: (key.index.0 + 1).saturating_sub(key.data), ..chunk.scheme };
        let made = self.pool.run(move || codec::encode_cells(scheme, cells, &[])).await?;
        let shard = made
            .into_iter()
            .nth(usize::from(key.index.0))
            .ok_or_else(|| Error::new(Kind::Internal, format!("no shard {key}")))?;
        self.local.put(Header::of_shard(key, chunk, &shard)?, shard.parts()).await
    }

    async fn read_shard(&self, node: NodeId, chunk: ChunkRef, key: ShardKey) -> Result<Cells> {
        let cells = chunk.scheme.shard_len(chunk.len, key.index.0).div_ceil(CELL);
        let read = self.holders.get(node, chunk, key, 0..cells, Purpose::Repair).await;
        read.inspect_err(|e| tracing::debug!(shard = %key, %node, "cannot fetch shard: {e}"))
    }

    /// Reads shards. A holder that finds damage rebuilds its shard.
    async fn are_intact(&self, chunk: ChunkRef, shards: &[(NodeId, ShardKey)]) -> bool {
        for (node, key) in shards {
            if self.read_shard(*node, chunk, *key).await.is_err() {
                return false;
            }
        }
        true
    }

    /// Deletes shards of these chunks that are not needed here.
    pub async fn prune(&self, meta: &dyn Meta, chunks: &[ChunkRef]) {
        let map = meta.map();
        let me = self.holders.me();
        let mut ask: HashMap<NodeId, Vec<ShardKey>> = HashMap::new();
        let mut surplus = Vec::new();
        for chunk in chunks {
            let difference = self.compare(&map, *chunk);
            for key in difference.useless {
                report(key, self.local.remove(&[key]).await);
            }
            let assigned_nodes = assigned_nodes(&map, *chunk);
            // If one of them is down, there is no point in asking the others.
            let askable = assigned_nodes.iter().all(|(node, _)| self.holders.alive(*node));
            if difference.surplus.is_empty() || difference.missing.is_some() || !askable {
                continue;
            }
            for (node, key) in assigned_nodes.iter().filter(|(node, _)| *node != me) {
                ask.entry(*node).or_default().push(*key);
            }
            surplus.push((*chunk, assigned_nodes, difference.surplus));
        }
        let found = self.locate(ask, Some(map.epoch)).await;
        for (chunk, assigned_nodes, keys) in surplus {
            let confirmed = |(node, key): &(NodeId, ShardKey)| {
                *node == me || found.get(key).is_some_and(|nodes| nodes.contains(node))
            };
            // Holders confirm shards without reading them. That is not enough if none of them can be spared.
            let has_spare = assigned_nodes.len() > usize::from(chunk.scheme.data);
            if assigned_nodes.iter().all(confirmed)
                && (has_spare || self.are_intact(chunk, &assigned_nodes).await)
            {
                for key in keys {
                    report(key, self.local.give_up(&[key], || meta.map().epoch == map.epoch).await);
                }
            }
        }
    }
}

fn report(key: ShardKey, gone: Result<()>) {
    match gone {
        Ok(()) => tracing::debug!(shard = %key, "deleted surplus shard"),
        Err(e) => tracing::warn!(shard = %key, "cannot delete surplus shard: {e}"),
    }
}
