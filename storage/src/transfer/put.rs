//! Writes chunks: stores as many shards as the scheme requires, each synced on a different node, even if
//! holders fail in the meantime.
//!
//! Every shard is first sent to its assigned node. If a holder fails, stops responding or is full, the shard
//! goes to the next live node that has none (handoff; [`crate::upkeep`] moves it there later). If there is no
//! such node, the write starts over with a scheme for the remaining nodes. Those that only this node cannot
//! reach still count for the parity that it must have.

use super::holders::Holders;
use crate::format::codec::{self, CellParts, Shard};
use crate::format::compressed;
use crate::format::shard::{Header, ShardKey};
use crate::local::pool::IoPool;
use bytes::Bytes;
use futures::future::try_join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use hfcache_base::limits::{BULK_FROM, CHUNK_MAX, COPY_MAX};
use hfcache_base::meta::ChunkRef;
use hfcache_base::placement::mix;
use hfcache_base::seam::{Health, MonotonicTime};
use hfcache_base::{ChunkId, ClusterMap, Error, Kind, NodeId, Result, Scheme};
use metrics::{counter, histogram};
use std::collections::{BTreeSet, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tracing::instrument;

/// How much longer than a slow disk a live holder may take before another node is asked too.
const HEDGE_DELAY: Duration = Duration::from_millis(1_200);
/// Bytes per second.
const SLOW_DISK: u64 = 20 << 20;
/// Timeout for storing a shard.
const DEADLINE: Duration = Duration::from_secs(10);
/// How often to check on holders.
const TICK: Duration = Duration::from_millis(50);
/// Most attempts per chunk. Each failure excludes a node, so more would mean that something else is wrong.
const ATTEMPTS_MAX: usize = 8;
/// Cells that one thread compresses in a row. Readers wait for the same threads.
const CELLS_PER_JOB: usize = 4;

pub struct ChunkWriter {
    pub holders: Arc<Holders>,
    /// The threads for encoding.
    pub pool: Arc<IoPool>,
    /// Whether to compress new chunks.
    pub compression: bool,
}

/// What was learned while writing a chunk.
#[derive(Default)]
struct Learned {
    /// Nodes that failed.
    out: BTreeSet<NodeId>,
    /// Nodes without free space.
    full: BTreeSet<NodeId>,
    /// Shards already synced, which a later attempt can use.
    stored: HashSet<(ShardKey, NodeId)>,
    last: Option<Error>,
}

/// A shard being sent to a node.
struct Sending {
    place: usize,
    node: NodeId,
    since: MonotonicTime,
    /// Another node has been asked too.
    overtaken: bool,
}

impl ChunkWriter {
    /// Stores a chunk. [`Kind::NoSpace`] if too few nodes have space for the redundancy expected from the
    /// live nodes; [`Kind::Unavailable`] if no node is reachable; [`Kind::Invalid`] for an invalid length.
    /// Here and below, `known` has the checksums of the cells, or is empty.
    #[instrument(level = "debug", skip_all, fields(chunk = %id))]
    pub async fn put(&self, id: ChunkId, data: Vec<Bytes>, known: &[u32]) -> Result<ChunkRef> {
        let began = self.holders.clock.now();
        let len = codec::total_len(&data);
        if len == 0 || len > CHUNK_MAX as usize {
            return Err(Error::new(Kind::Invalid, format!("chunk of {len} bytes")));
        }
        let plain = codec::cut(&data);
        let shrunk = if self.compression { self.compress(&plain, known).await? } else { None };
        let chunk = match shrunk {
            Some(cells) => self.put_cells(id, len as u32, cells, &[]).await?,
            None => self.put_cells(id, len as u32, plain, known).await?,
        };
        histogram!("hfcache_put_seconds").record(self.holders.clock.now().since(began));
        Ok(chunk)
    }

    /// Compresses the cells of a chunk; `None` if it is better left plain.
    pub async fn compress(&self, plain: &[CellParts], known: &[u32]) -> Result<Option<Vec<CellParts>>> {
        let len = codec::total_len(plain.iter().flatten());
        if len < compressed::CHUNK_MIN as usize {
            return Ok(None);
        }
        let count = plain.len();
        let jobs = (0..count).step_by(CELLS_PER_JOB).map(|first| {
            let cells = plain[first..count.min(first + CELLS_PER_JOB)].to_vec();
            let known = known.to_vec();
            let job = move || -> Result<Vec<_>> {
                let cells = cells.iter().zip(first..);
                Ok(cells
                    .map(|(cell, at)| compressed::compress(cell, known.get(at).copied(), at + 1 == count))
                    .collect())
            };
            async move { if len < BULK_FROM { job() } else { self.pool.run(job).await } }
        });
        Ok(compressed::assemble(plain, known, try_join_all(jobs).await?.concat()))
    }

    /// Stores the cells of a chunk of `len` plain bytes. They are compressed if they have fewer.
    pub async fn put_cells(
        &self,
        id: ChunkId,
        len: u32,
        cells: Vec<CellParts>,
        known: &[u32],
    ) -> Result<ChunkRef> {
        let stored = codec::total_len(cells.iter().flatten()) as u32;
        let compressed = (stored < len).then_some(stored);
        let mut learned = Learned::default();
        let mut encoded: Option<(Scheme, Vec<Shard>)> = None;
        let mut has_second_chance = true;
        for _ in 0..ATTEMPTS_MAX {
            let map = self.holders.map()?;
            let nodes = || map.storage_nodes().map(|n| n.id);
            let find_live = |out: &BTreeSet<NodeId>| {
                nodes().filter(|n| self.holders.alive(*n) && !out.contains(n)).collect::<Vec<_>>()
            };
            let mut live = find_live(&learned.out);
            // One lost connection must not cost a chunk its parity, or fail the write.
            if has_second_chance && live.len() < nodes().count().min(2) {
                has_second_chance = false;
                for node in nodes().filter(|node| self.holders.forgive(*node)) {
                    learned.out.remove(&node);
                }
                live = find_live(&learned.out);
            }
            let usable: Vec<NodeId> = live.iter().copied().filter(|n| !learned.full.contains(n)).collect();
            let mut out_of_reach = self.holders.out_of_reach().await?;
            out_of_reach.retain(|node| !live.contains(node));
            let Some(scheme) = scheme_for(live.len() + out_of_reach.len(), usable.len(), len) else {
                if scheme_for(live.len(), usable.len(), len).is_some() {
                    let nodes = out_of_reach.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
                    let reason =
                        format!("the data would lack parity, because this node cannot reach {nodes}");
                    return Err(Error::new(Kind::Unavailable, reason));
                }
                // A node that has only lost a connection may have the space.
                let is_avoided = |node: &NodeId| {
                    !self.holders.alive(*node) && self.holders.net.health(*node) == Health::Up
                };
                if let Some(node) = nodes().filter(|node| !learned.full.contains(node)).find(is_avoided) {
                    return Err(Error::new(
                        Kind::Unavailable,
                        format!("too few nodes have space without {node}"),
                    ));
                }
                let full = learned.full.len();
                let live = live.len();
                let reason = format!("no space for chunk {id}: {full} of {live} live nodes are full");
                return Err(Error::new(Kind::NoSpace, reason));
            };
            if usable.is_empty() {
                let reason = learned.last.unwrap_or_else(|| Error::from(Kind::Unavailable));
                return Err(Error::new(Kind::Unavailable, "no storage node is reachable").with_source(reason));
            }
            let shards = match encoded.take() {
                Some((with, shards)) if with == scheme => shards,
                // Copies only need a checksum, which is cheaper than switching threads.
                _ if scheme.data == 1 && stored <= COPY_MAX => {
                    codec::encode_cells(scheme, cells.clone(), known)?
                }
                _ => {
                    let cells = cells.clone();
                    let known = known.to_vec();
                    self.pool.run(move || codec::encode_cells(scheme, cells, &known)).await?
                }
            };
            let chunk = ChunkRef { id, len, scheme, compressed };
            if self.place(chunk, &shards, places(&map, id, scheme, &usable), &mut learned).await? {
                counter!("hfcache_put_bytes_total").increment(len.into());
                return Ok(chunk);
            }
            counter!("hfcache_put_restarts_total").increment(1);
            encoded = Some((scheme, shards));
        }
        let reason = learned.last.unwrap_or_else(|| Error::from(Kind::Unavailable));
        Err(Error::new(Kind::Unavailable, format!("cannot place chunk {id}")).with_source(reason))
    }

    /// Stores every shard on a different node. Returns `false` if there are not enough nodes.
    async fn place(
        &self,
        chunk: ChunkRef,
        shards: &[Shard],
        (first, mut spare): (Vec<NodeId>, VecDeque<NodeId>),
        learned: &mut Learned,
    ) -> Result<bool> {
        let mut done = vec![false; shards.len()];
        let mut sending: Vec<Sending> = Vec::new();
        let mut in_flight = FuturesUnordered::new();
        let mut wanted: VecDeque<(usize, NodeId)> = first.into_iter().enumerate().collect();
        loop {
            while let Some((place, node)) = wanted.pop_front() {
                let key = ShardKey::at(chunk.id, chunk.scheme, place as u8);
                if learned.stored.contains(&(key, node)) {
                    done[place] = true;
                    continue;
                }
                let header = Header::of_shard(key, chunk, &shards[place])?;
                let parts = shards[place].parts();
                sending.push(Sending { place, node, since: self.holders.clock.now(), overtaken: false });
                let sent = self.holders.put(node, header, parts, DEADLINE);
                in_flight.push(async move { (place, node, key, sent.await) });
            }
            if done.iter().all(|d| *d) {
                return Ok(true);
            }
            tokio::select! {
                Some((place, node, key, result)) = in_flight.next(), if !in_flight.is_empty() => {
                    let overtaken = sending.iter().any(|s| s.place == place && s.node == node && s.overtaken);
                    sending.retain(|s| !(s.place == place && s.node == node));
                    match result {
                        Ok(()) => {
                            learned.stored.insert((key, node));
                            done[place] = true;
                        }
                        Err(e) => {
                            let bad = if e.kind() == Kind::NoSpace {
                                // The full node logs this itself, once.
                                tracing::debug!(shard = %key, %node, "cannot store shard: {e}");
                                &mut learned.full
                            } else {
                                tracing::warn!(shard = %key, %node, "cannot store shard: {e}");
                                &mut learned.out
                            };
                            bad.insert(node);
                            learned.last = Some(e);
                            if !done[place] && !overtaken {
                                match self.next(&mut spare) {
                                    Some(next) => wanted.push_back((place, next)),
                                    None if sending.iter().any(|s| s.place == place) => {}
                                    None => return Ok(false),
                                }
                            } else if !done[place] && !sending.iter().any(|s| s.place == place) {
                                return Ok(false);
                            }
                        }
                    }
                }
                () = self.holders.clock.sleep(TICK) => {
                    let now = self.holders.clock.now();
                    for s in sending.iter_mut().filter(|s| !s.overtaken && !done[s.place]) {
                        let dead = !self.holders.alive(s.node);
                        let timeout = HEDGE_DELAY
                            + Duration::from_millis(1_000 * shards[s.place].len() as u64 / SLOW_DISK);
                        if !dead && now.since(s.since) < timeout {
                            continue;
                        }
                        if dead {
                            learned.out.insert(s.node);
                        }
                        match self.next(&mut spare) {
                            Some(next) => {
                                s.overtaken = true;
                                wanted.push_back((s.place, next));
                            }
                            // No other node left: wait for a slow one, but start over without a dead one.
                            None if dead => return Ok(false),
                            None => {}
                        }
                    }
                }
            }
        }
    }

    /// The next spare node that is up.
    fn next(&self, spare: &mut VecDeque<NodeId>) -> Option<NodeId> {
        while let Some(node) = spare.pop_front() {
            if self.holders.alive(node) {
                counter!("hfcache_put_handoffs_total").increment(1);
                return Some(node);
            }
        }
        None
    }
}

/// The scheme if only `usable` of `live` nodes have space. Survives as many losses as expected from all live
/// nodes, if necessary with fewer data shards. `None` if that is impossible even with copies.
pub fn scheme_for(live: usize, usable: usize, len: u32) -> Option<Scheme> {
    let scheme = Scheme::choose(usable, len);
    let promised = Scheme::parity_for(live);
    if usable == live || scheme.parity >= promised && usable > 0 {
        return Some(scheme);
    }
    let data = usable.checked_sub(usize::from(promised)).filter(|data| *data > 0)?;
    Some(Scheme { data: (data as u8).min(scheme.data), parity: promised })
}

/// The first node to try for each shard, and spare nodes in order.
fn places(
    map: &ClusterMap,
    id: ChunkId,
    scheme: Scheme,
    usable: &[NodeId],
) -> (Vec<NodeId>, VecDeque<NodeId>) {
    let total = usize::from(scheme.total());
    let row = map.assigned_nodes(id);
    let mut rest: Vec<NodeId> = usable.iter().copied().filter(|n| !row.contains(n)).collect();
    rest.sort_by_key(|n| mix(id.0 ^ mix(n.0)));
    let later = row.iter().skip(total).copied().filter(|n| usable.contains(n));
    let mut spare: VecDeque<NodeId> = later.chain(rest).collect();
    let mut first = Vec::with_capacity(total);
    for place in 0..total {
        let assigned_node = row.get(place).copied().filter(|n| usable.contains(n));
        // There are at least as many usable nodes as shards, so a spare one exists.
        first.extend(assigned_node.or_else(|| spare.pop_front()));
    }
    (first, spare)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(nodes: u64) -> ClusterMap {
        let ids: Vec<NodeId> = (1..=nodes).map(NodeId).collect();
        ClusterMap { table: hfcache_base::placement::assign(&[], &ids), ..ClusterMap::default() }
    }

    #[test]
    fn full_nodes_never_lower_the_promise() {
        for live in 1..=14usize {
            for usable in 0..=live {
                for len in [1, 1 << 24] {
                    let promised = Scheme::parity_for(live);
                    match scheme_for(live, usable, len) {
                        Some(s) => {
                            assert!(s.parity >= promised && s.data > 0, "{usable} of {live}: {s}");
                            assert!(usize::from(s.total()) <= usable, "{usable} of {live}: {s}");
                        }
                        None => assert!(usable <= usize::from(promised), "{usable} of {live}"),
                    }
                }
            }
        }
    }

    #[test]
    fn every_shard_gets_a_node_of_its_own_and_homes_come_first() {
        for nodes in 1..=9u64 {
            let map = map(nodes);
            for id in (0..50).map(ChunkId) {
                for lost in 0..=nodes {
                    let usable: Vec<NodeId> = (1..=nodes).map(NodeId).filter(|n| n.0 != lost).collect();
                    if usable.is_empty() {
                        continue;
                    }
                    let scheme = Scheme::choose(usable.len(), 1 << 24);
                    let (first, spare) = places(&map, id, scheme, &usable);
                    assert_eq!(first.len(), usize::from(scheme.total()));
                    let all: BTreeSet<NodeId> = first.iter().chain(&spare).copied().collect();
                    assert_eq!(all.len(), first.len() + spare.len(), "a node twice");
                    assert_eq!(all.len(), usable.len());
                    for (at, node) in first.iter().enumerate() {
                        let assigned_node = map.assigned_nodes(id)[at];
                        assert!(
                            *node == assigned_node || assigned_node.0 == lost,
                            "{assigned_node} passed over"
                        );
                    }
                }
            }
        }
    }
}
