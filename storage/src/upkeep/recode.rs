//! Encodes chunks again whose scheme does not fit the cluster any more. After nodes were lost for good, there
//! can be more shards than nodes: then some have no assigned node, or one node holds so many that its loss
//! would destroy the chunk. After nodes were added, more data shards take less space.
//!
//! The bytes become a new chunk, stored like that of any writer. Only then does the namespace replace the old
//! one everywhere. So a crash leaves either one or the other, and readers never notice.

use super::Upkeep;
use super::throttle::CHUNKS_KIB;
use crate::format::condition::{Condition, RedundancyCheck, members, wanted};
use crate::survey::chunk_counts::ChunkCounts;
use crate::transfer::fetch::Fetcher;
use crate::transfer::holders::{Holders, Purpose};
use crate::transfer::put::ChunkWriter;
use futures::stream::{self, StreamExt};
use hfcache_base::limits::{CALL_TIMEOUT, CHUNK_TARGET, READDIR_PAGE, RECODE_EXTENTS_MAX};
use hfcache_base::meta::{ChunkRef, Op};
use hfcache_base::seam::{Meta, MonotonicTime};
use hfcache_base::{ChunkId, ClusterMap, Epoch, Error, InodeId, Kind, NodeId, Result, Scheme};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;

/// How often to check whether the cluster has changed.
const INTERVAL: Duration = Duration::from_secs(5);
/// Longest pause after some chunks could not be encoded.
const RETRY_MAX: Duration = Duration::from_secs(600);
/// Chunks per search for the files that use them.
pub(super) const BATCH: usize = 4_096;
const CONCURRENCY: usize = 8;
/// What each node must have free before chunks are encoded again only to save space.
const FREE_MIN: u64 = 4 * CHUNK_TARGET as u64;

/// Why chunks are encoded again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reason {
    Safety,
    Space,
}

/// What was done for the present cluster.
#[derive(Default)]
struct Checked {
    /// For safety.
    epoch: Option<Epoch>,
    /// The number of storage nodes, and since when it is that.
    members: (usize, MonotonicTime),
    is_compact: bool,
}

impl Reason {
    fn applies(self, map: &ClusterMap, check: &RedundancyCheck<'_>, chunk: ChunkRef) -> bool {
        match self {
            Self::Safety => matches!(check.condition(chunk, None), Condition::Fragile | Condition::Outdated),
            Self::Space => {
                chunk.scheme.data < Scheme::choose(map.assigned_nodes(chunk.id).len(), chunk.len).data
            }
        }
    }
}

/// Where a chunk is used: inodes and the ends of their extents, in order.
pub(super) type Uses = BTreeMap<ChunkId, (ChunkRef, Vec<(InodeId, u64)>)>;

pub struct Recoder {
    pub holders: Arc<Holders>,
    pub fetcher: Arc<Fetcher>,
    pub chunk_writer: Arc<ChunkWriter>,
    pub upkeep: Arc<Upkeep>,
    pub chunk_counts: Arc<ChunkCounts>,
}

impl Recoder {
    /// Runs forever.
    pub async fn run(&self) {
        let mut checked = Checked::default();
        let mut pause = INTERVAL;
        loop {
            self.holders.clock.sleep(pause).await;
            pause = match self.check(&mut checked).await {
                Ok(true) => INTERVAL,
                Ok(false) => (pause * 2).min(RETRY_MAX),
                Err(e) => {
                    tracing::debug!(error = %e, "cannot encode chunks again");
                    INTERVAL
                }
            };
        }
    }

    /// Looks for outdated chunks once after each change of the cluster map, and for wasteful ones once after a
    /// start or a change of the members. Returns whether nothing is left to do.
    async fn check(&self, checked: &mut Checked) -> Result<bool> {
        let meta = self.holders.namespace.get()?;
        let map = meta.map();
        // Also if the map is the same, so that `status` has little left to count.
        self.chunk_counts.update(meta.as_ref()).await?;
        let now = self.holders.clock.now();
        if checked.members.0 != members(&map) {
            *checked = Checked { members: (members(&map), now), is_compact: false, ..*checked };
        }
        if checked.epoch != Some(map.epoch) {
            if !self.sweep(&meta, &map, Reason::Safety).await? {
                return Ok(false);
            }
            checked.epoch = Some(map.epoch);
        }
        let settle = self.upkeep.throttle.settle;
        if !checked.is_compact && now.since(checked.members.1) >= settle {
            // The next attempt waits, but not that for safety.
            checked.is_compact =
                self.have_all_room(&map).await && self.sweep(&meta, &map, Reason::Space).await?;
            checked.members.1 = self.holders.clock.now();
        }
        Ok(true)
    }

    /// Whether a new chunk would get the scheme for all members.
    async fn have_all_room(&self, map: &ClusterMap) -> bool {
        for node in map.storage_nodes() {
            if !self.holders.free(node.id, CALL_TIMEOUT).await.is_ok_and(|free| free >= FREE_MIN) {
                return false;
            }
        }
        map.storage_nodes().count() == members(map)
    }

    /// Returns whether all chunks of this node to which the reason applies were replaced.
    async fn sweep(&self, meta: &Arc<dyn Meta>, map: &ClusterMap, reason: Reason) -> Result<bool> {
        let redundancy_check = RedundancyCheck::new(map);
        let is_outdated = |chunk: &ChunkRef| reason.applies(map, &redundancy_check, *chunk);
        let may_be_outdated = |sample: &ChunkRef| is_outdated(&ChunkRef { len: CHUNK_TARGET, ..*sample });
        let mut found = 0;
        let mut done = 0;
        let mut batch = Uses::new();
        let mut runs = self.chunk_counts.runs_with(may_be_outdated).into_iter().peekable();
        while let Some(ids) = runs.next() {
            let page =
                meta.read_stale().chunks(ChunkId(ids.start().saturating_sub(1)), ids.clone().count())?;
            let outdated = page.into_iter().filter(|chunk| ids.contains(&chunk.id.0) && is_outdated(chunk));
            let mine = outdated.filter(|chunk| self.is_mine(map, chunk.id));
            batch.extend(mine.map(|chunk| (chunk.id, (chunk, Vec::new()))));
            if batch.len() >= BATCH || runs.peek().is_none() && !batch.is_empty() {
                if reason == Reason::Space && done < found && !self.have_all_room(map).await {
                    return Ok(false);
                }
                found += batch.len();
                done += self.recode_all(meta, std::mem::take(&mut batch), reason, map.epoch).await?;
            }
            tokio::task::yield_now().await;
        }
        if found > 0 {
            tracing::info!(
                "encoded {done} of {found} chunks again, because the number of storage nodes has changed"
            );
        }
        Ok(found == done)
    }

    /// The first assigned node of a chunk takes care of it, if the cluster lets that node replace chunks.
    pub(super) fn is_mine(&self, map: &ClusterMap, chunk: ChunkId) -> bool {
        let able = |node: &&NodeId| map.trusts(**node) && self.holders.alive(**node);
        map.assigned_nodes(chunk).iter().find(able) == Some(&self.holders.me())
    }

    /// Returns how many could be replaced.
    async fn recode_all(
        &self,
        meta: &Arc<dyn Meta>,
        mut chunks: Uses,
        reason: Reason,
        epoch: Epoch,
    ) -> Result<usize> {
        find_uses(meta.as_ref(), &mut chunks).await?;
        let memory = Semaphore::new(CHUNKS_KIB);
        let done = AtomicUsize::new(0);
        // Saving space stops at the first sign of trouble, because all further attempts would be in vain.
        let has_failed = &AtomicBool::new(false);
        stream::iter(chunks.into_values())
            .for_each_concurrent(CONCURRENCY, |(chunk, uses)| {
                let memory = &memory;
                let done = &done;
                async move {
                    let _room = memory.acquire_many((chunk.len >> 10).max(1)).await;
                    if reason == Reason::Space
                        && (has_failed.load(Ordering::Relaxed) || meta.map().epoch != epoch)
                    {
                        return;
                    }
                    let began = self.holders.clock.now();
                    match self.recode(meta.as_ref(), chunk, uses, reason).await {
                        Ok(()) => drop(done.fetch_add(1, Ordering::Relaxed)),
                        // Its files were changed or deleted.
                        Err(e) if matches!(e.kind(), Kind::Changed | Kind::Stale) => {}
                        Err(e) => {
                            has_failed.store(true, Ordering::Relaxed);
                            tracing::warn!(chunk = %chunk.id, error = %e, "cannot encode a chunk again")
                        }
                    }
                    // While users read, this takes twice as long.
                    if self.holders.local.as_ref().is_some_and(|local| local.is_read()) {
                        self.holders.clock.sleep(self.holders.clock.now().since(began)).await;
                    }
                }
            })
            .await;
        Ok(done.into_inner())
    }

    async fn recode(
        &self,
        meta: &dyn Meta,
        old: ChunkRef,
        uses: Vec<(InodeId, u64)>,
        reason: Reason,
    ) -> Result<()> {
        if uses.is_empty() || uses.len() > RECODE_EXTENTS_MAX {
            return Err(Error::from(Kind::Changed));
        }
        let data = self.fetcher.get(old, 0..old.len, Purpose::Repair).await?.data;
        let id = meta.chunk_id().await?;
        let new = self.chunk_writer.put(id, vec![data], &[]).await.inspect_err(|_| self.upkeep.forget(id))?;
        let map = meta.map();
        let is_worse = reason.applies(&map, &RedundancyCheck::new(&map), new)
            || new.scheme.parity < wanted(&map, old).parity;
        if reason == Reason::Space && is_worse {
            self.upkeep.forget(id);
            return Err(Error::new(Kind::Unavailable, "too few storage nodes are up and have space"));
        }
        self.replace(meta, old, new, uses).await
    }

    /// Makes files use the new chunk, or else gives it up.
    pub(super) async fn replace(
        &self,
        meta: &dyn Meta,
        old: ChunkRef,
        new: ChunkRef,
        uses: Vec<(InodeId, u64)>,
    ) -> Result<()> {
        let replaced = meta.commit(Op::Recode { from: old.id, to: new, extents: uses }).await;
        if replaced.as_ref().is_err_and(|e| !e.kind().leaves_outcome_unknown()) {
            self.upkeep.forget(new.id);
        }
        replaced.map(drop)
    }
}

pub(super) async fn find_uses(meta: &dyn Meta, chunks: &mut Uses) -> Result<()> {
    let mut after = (InodeId(0), 0);
    loop {
        let page = meta.read_stale().extents(after, READDIR_PAGE)?;
        let Some((ino, end, _)) = page.last() else { break };
        after = (*ino, *end);
        for (ino, end, chunk) in page {
            if let Some((_, uses)) = chunks.get_mut(&chunk) {
                uses.push((ino, end));
            }
        }
        tokio::task::yield_now().await;
    }
    Ok(())
}
