//! Passes over the chunks of the cluster, which find missing, surplus and unused shards that no event has
//! reported.
//!
//! | when | which chunks |
//! |---|---|
//! | after a start, a snapshot or a change of disks, or if events were dropped | all |
//! | after a change of the cluster map | those of the partitions in which this node's duties have changed, if any |
//! | every [`UpkeepThrottle::full_pass`](super::UpkeepThrottle::full_pass) | the next [`UpkeepThrottle::slice`](super::UpkeepThrottle::slice) |
//!
//! The state has its chunks in order of id, so a pass over some partitions reads all of them, but compares
//! only those.

use super::repair::Repairer;
use super::{FREED_MAX, Missing, PAGE, Round, Upkeep};
use crate::format::condition::members;
use crate::format::shard::ShardKey;
use crate::local::LocalShards;
use hfcache_base::limits::{CALL_TIMEOUT, PARTITIONS};
use hfcache_base::seam::Meta;
use hfcache_base::{ChunkId, ClusterMap, NodeId, Partition, Result, Scheme};
use metrics::histogram;
use std::collections::BTreeSet;
use tracing::instrument;

#[derive(PartialEq, Eq)]
pub enum Scope {
    All,
    Partitions(BTreeSet<Partition>),
    Slice,
}

impl Scope {
    fn has(&self, chunk: ChunkId) -> bool {
        !matches!(self, Self::Partitions(some) if !some.contains(&ClusterMap::partition(chunk)))
    }
}

/// The partitions in which [`compare`](super::compare::compare) may judge the shards of a node differently.
pub fn changed_partitions(old: &ClusterMap, new: &ClusterMap, me: NodeId) -> Vec<Partition> {
    let place = |map: &ClusterMap, partition: u16| {
        let row = map.table.get(usize::from(partition))?;
        Some((row.iter().position(|node| *node == me), row.len()))
    };
    let is_other_parity = Scheme::parity_for(members(old)) != Scheme::parity_for(members(new));
    (0..PARTITIONS)
        .filter(|at| is_other_parity || place(old, *at) != place(new, *at))
        .map(Partition)
        .collect()
}

impl Upkeep {
    /// Compares shards on this node with what it should have.
    #[instrument(level = "debug", skip_all)]
    pub(super) async fn pass(
        &self,
        repairer: &Repairer,
        meta: &dyn Meta,
        round: &mut Round,
        scope: &Scope,
    ) -> Result<()> {
        let local = &repairer.local;
        let is_slice = *scope == Scope::Slice;
        // An unknown chunk is only garbage if the state is at least as new as this moment.
        let is_current = meta.read_point(CALL_TIMEOUT).await.is_ok();
        let began = self.holders.clock.now();
        let map = meta.map();
        let mut missing = Missing::new(self.rebuilt());
        let (mut after, mut left) =
            if is_slice { (round.sliced, self.throttle.slice) } else { (ChunkId(0), usize::MAX) };
        let mut undeleted = Ok(());
        if is_slice && is_current {
            for keys in Vec::from_iter(std::mem::take(&mut round.unused)).chunks(PAGE) {
                let garbage = self.garbage(local, meta, round, keys, true)?;
                undeleted = undeleted.and(delete(local, &garbage).await);
                tokio::task::yield_now().await;
            }
        }
        while left > 0 && after.0 < u64::MAX {
            if self.stopped() {
                return Ok(());
            }
            let mut chunks = meta.read_stale().chunks(after, PAGE)?;
            let read = chunks.len();
            let upto = chunks.get(PAGE - 1).map_or(ChunkId(u64::MAX), |last| last.id);
            chunks.retain(|chunk| scope.has(chunk.id));
            let mut unknown = local.index.between(after, upto);
            unknown.retain(|key| {
                scope.has(key.chunk) && chunks.binary_search_by_key(&key.chunk, |c| c.id).is_err()
            });
            for &chunk in &chunks {
                for (key, entry) in local.index.of_chunk(chunk.id) {
                    let len = chunk.shard_len(key.index.0);
                    if key.data == chunk.scheme.data && entry.len == 0 {
                        local.index.update(key, |entry| entry.len = len);
                    }
                }
                let difference = repairer.compare(&map, chunk);
                if difference.is_fine() {
                    round.todo.remove(&chunk.id);
                } else if !self.remember(round, chunk) {
                    missing.add(chunk, difference.missing);
                }
            }
            // A disk that cannot delete must not stop the repair of other shards. A later pass tries again.
            let garbage = self.garbage(local, meta, round, &unknown, is_current)?;
            undeleted = undeleted.and(delete(local, &garbage).await);
            after = upto;
            left = left.saturating_sub(read);
            {
                let effort = &mut self.seen.lock().effort;
                effort.read += read as u64;
                effort.compared += chunks.len() as u64;
            }
            tokio::task::yield_now().await;
        }
        if let Err(e) = undeleted {
            tracing::warn!("cannot delete shards of unused chunks: {e}");
        }
        for chunk in round.todo.values() {
            missing.add(*chunk, repairer.compare(&map, *chunk).missing);
        }
        let now = self.holders.clock.now();
        histogram!("hfcache_full_pass_seconds").record(now.since(began));
        round.next_try = now;
        let mut seen = self.seen.lock();
        seen.missing = missing;
        if !matches!(scope, Scope::Partitions(_)) {
            let is_at_end = after.0 == u64::MAX;
            round.next_pass = now.after(self.throttle.full_pass);
            round.sliced = if is_at_end { ChunkId(0) } else { after };
            if is_at_end {
                seen.passes += 1;
            }
        }
        Ok(())
    }

    /// Picks the shards that can be deleted. Others without a file are remembered for the next slice,
    /// because it may take days until a pass comes by again.
    fn garbage(
        &self,
        local: &LocalShards,
        meta: &dyn Meta,
        round: &mut Round,
        keys: &[ShardKey],
        is_current: bool,
    ) -> Result<Vec<ShardKey>> {
        let view = meta.read_stale();
        let now = self.holders.clock.now();
        let mut garbage = Vec::new();
        for &key in keys {
            let Some(entry) = local.index.get(key) else { continue };
            if view.chunk(key.chunk)?.is_some() {
                continue;
            }
            // A damaged shard is of no use to anybody.
            let is_due = entry.damaged
                || view.has_allocated(key.chunk)?
                || now.since(entry.since) >= self.throttle.grace;
            if is_current && is_due && view.chunk_session(key.chunk)?.is_none() {
                garbage.push(key);
            } else if round.unused.len() < FREED_MAX {
                round.unused.insert(key);
                if entry.damaged && is_current {
                    round.damaged_unused.insert(key);
                }
            }
        }
        Ok(garbage)
    }
}

async fn delete(local: &LocalShards, garbage: &[ShardKey]) -> Result<()> {
    if !garbage.is_empty() {
        tracing::info!(shards = garbage.len(), "deleting shards of unused chunks");
    }
    local.remove(garbage).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::condition::tests::map;
    use crate::upkeep::compare::compare;
    use hfcache_base::NodeState;
    use hfcache_base::meta::ChunkRef;

    #[test]
    fn nothing_changes_for_a_node_in_the_other_partitions() {
        for (nodes, out) in [(2, 0), (4, 0), (3, 1), (10, 1), (12, 0), (14, 0)] {
            for state in [NodeState::Out, NodeState::Leaving, NodeState::Active] {
                let old = map(nodes, out);
                let me = NodeId(1);
                let mut new = old.clone();
                new.nodes.get_mut(&NodeId(nodes + out)).unwrap().state = state;
                new.rebuild();
                let scope = Scope::Partitions(changed_partitions(&old, &new, me).into_iter().collect());
                for id in (1..200).map(ChunkId).filter(|id| !scope.has(*id)) {
                    for (data, parity) in [(1, 1), (1, 3), (2, 2), (4, 2), (8, 3)] {
                        let chunk =
                            ChunkRef { id, len: 8 << 20, scheme: Scheme { data, parity }, compressed: None };
                        for have in [&[][..], &[(ShardKey::at(id, chunk.scheme, 1), true)]] {
                            assert_eq!(compare(&old, me, chunk, have), compare(&new, me, chunk, have));
                        }
                    }
                }
            }
        }
    }
}
