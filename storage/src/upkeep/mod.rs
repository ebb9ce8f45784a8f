//! Repair and cleanup: a background task that compares the shards on this node with what it should have.
//! There is no coordinator. Each node uses the namespace and the cluster map to take care of its own shards.
//!
//! Chunks with missing or surplus shards are left to [`repair`]. Shards of unknown chunks are deleted if the
//! chunk was freed, or if no live session could still commit it. That is only decided on a state known to be
//! current.
//!
//! New, freed and damaged chunks are handled as they are reported. For when others are looked at, see
//! [`pass`].

pub(crate) mod compare;
mod pass;
pub(crate) mod recode;
pub(crate) mod recompress;
pub(crate) mod repair;
pub(crate) mod scrub;
pub(crate) mod throttle;

use crate::format::shard::ShardKey;
use crate::local::pool::IoPool;
use crate::status::{Redundancy, RepairWork, ScanCounts};
use crate::transfer::fetch::Fetcher;
use crate::transfer::holders::Holders;
use futures::stream::{self, StreamExt};
use hfcache_base::limits::CALL_TIMEOUT;
use hfcache_base::meta::{Applied, Change, ChunkRef, SharedMap};
use hfcache_base::seam::{ChangeSink, Meta, MonotonicTime, Rng};
use hfcache_base::{ChunkId, ClusterMap, Epoch, NodeId, Partition, Result};
use parking_lot::Mutex;
use pass::{Scope, changed_partitions};
use repair::Repairer;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use throttle::UpkeepThrottle;
use tokio::sync::Notify;

/// Most events and unfinished chunks to remember. Beyond that, a full pass finds the rest.
const REMEMBER_MAX: usize = 65_536;
/// Most freed chunks to remember: those of two minutes in which files are deleted as fast as possible. A full
/// pass finds the rest.
const FREED_MAX: usize = 1 << 20;
/// Chunks per step of a full pass, and of deleting.
const PAGE: usize = 1_000;
/// Chunks per batch of work. New events are handled between batches.
const BATCH: usize = 64;

#[derive(Default)]
struct WorkQueue {
    added: VecDeque<ChunkRef>,
    freed: VecDeque<(ChunkId, MonotonicTime)>,
    forgotten: BTreeSet<ChunkId>,
    full_pass: bool,
    /// The last map, and the partitions in which this node's duties have changed since they were checked.
    map: SharedMap,
    changed: BTreeSet<Partition>,
}

impl WorkQueue {
    /// Takes on a new map. Must see every one: shards may have been deleted under a map that was taken back
    /// at once.
    fn follow(&mut self, map: SharedMap, me: NodeId) {
        if !Arc::ptr_eq(&self.map, &map) {
            self.changed.extend(changed_partitions(&self.map, &map, me));
            self.map = map;
        }
    }
}

/// Missing shards, and how many had been rebuilt when they were counted.
#[derive(Clone, Copy, Default)]
struct Missing {
    shards: u64,
    bytes: u64,
    rebuilt: (u64, u64),
}

impl Missing {
    fn new(rebuilt: (u64, u64)) -> Self {
        Self { rebuilt, ..Self::default() }
    }

    fn add(&mut self, chunk: ChunkRef, missing: Option<ShardKey>) {
        if let Some(key) = missing {
            self.shards += 1;
            self.bytes += u64::from(chunk.shard_len(key.index.0));
        }
    }

    /// What is left after more were rebuilt.
    fn left(&self, rebuilt: (u64, u64)) -> (u64, u64) {
        let left = |missing: u64, before: u64, now: u64| missing.saturating_sub(now.saturating_sub(before));
        (left(self.shards, self.rebuilt.0, rebuilt.0), left(self.bytes, self.rebuilt.1, rebuilt.1))
    }
}

/// Results for `status`.
#[derive(Default)]
struct UpkeepStatus {
    missing: Missing,
    /// Missing shards that could not be rebuilt, because too few others are left.
    lost: u64,
    /// Damaged shards that no file needs. They stay as long as their writer may still commit their chunk.
    damaged_unused: u64,
    surplus: u64,
    busy: bool,
    passes: u64,
    epoch: Epoch,
    effort: ScanCounts,
}

pub struct Upkeep {
    holders: Arc<Holders>,
    fetcher: Arc<Fetcher>,
    /// `None` if this node stores no shards.
    repairer: Option<Repairer>,
    rng: Arc<dyn Rng>,
    throttle: UpkeepThrottle,
    work_queue: Mutex<WorkQueue>,
    wake: Notify,
    stopping: AtomicBool,
    seen: Mutex<UpkeepStatus>,
}

/// State kept between rounds.
#[derive(Default)]
struct Round {
    /// Chunks with missing or surplus shards on this node.
    todo: BTreeMap<ChunkId, ChunkRef>,
    /// Shards that no file needs, but that could not be deleted yet.
    unused: BTreeSet<ShardKey>,
    /// The shards in `unused` that are damaged.
    damaged_unused: BTreeSet<ShardKey>,
    /// When the next slice is due, and after which chunk it begins.
    next_pass: MonotonicTime,
    sliced: ChunkId,
    retry: Duration,
    next_try: MonotonicTime,
}

impl Upkeep {
    pub fn new(
        holders: Arc<Holders>,
        fetcher: Arc<Fetcher>,
        pool: Arc<IoPool>,
        rng: Arc<dyn Rng>,
        throttle: UpkeepThrottle,
    ) -> Self {
        let repairer = holders.local.clone().map(|local| Repairer {
            holders: holders.clone(),
            local,
            fetcher: fetcher.clone(),
            pool,
            rebuilt: AtomicU64::new(0),
            rebuilt_bytes: AtomicU64::new(0),
        });
        Self {
            holders,
            fetcher,
            repairer,
            rng,
            throttle,
            work_queue: Mutex::new(WorkQueue { full_pass: true, ..WorkQueue::default() }),
            wake: Notify::new(),
            stopping: AtomicBool::new(false),
            seen: Mutex::new(UpkeepStatus { busy: true, ..UpkeepStatus::default() }),
        }
    }

    /// Queues a stored chunk for deletion as garbage.
    pub fn forget(&self, id: ChunkId) {
        let mut work_queue = self.work_queue.lock();
        if work_queue.forgotten.len() < REMEMBER_MAX {
            work_queue.forgotten.insert(id);
        }
        drop(work_queue);
        self.wake.notify_one();
    }

    /// Requests a full pass.
    pub fn check_now(&self) {
        self.work_queue.lock().full_pass = true;
        self.seen.lock().busy = true;
        self.wake.notify_one();
    }

    /// Ends [`Upkeep::run`] after its current step.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
        self.wake.notify_one();
    }

    fn stopped(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    pub fn redundancy(&self) -> Redundancy {
        let local = self.holders.local.as_deref();
        let stored = local.map(|local| local.index.counts()).unwrap_or_default();
        let quiet = {
            let work_queue = self.work_queue.lock();
            work_queue.added.is_empty()
                && work_queue.freed.is_empty()
                && !work_queue.full_pass
                && work_queue.changed.is_empty()
        };
        let epoch = self.holders.map().map(|map| map.epoch).ok();
        let rebuilt = self.rebuilt();
        let seen = self.seen.lock();
        let damaged = stored.damaged.saturating_sub(seen.damaged_unused);
        Redundancy {
            missing: seen.missing.left(rebuilt).0.max(damaged),
            surplus: seen.surplus,
            corrupt_found: local.map_or(0, |local| local.corrupt_found.load(Ordering::Relaxed)),
            rebuilt: rebuilt.0,
            bytes: stored.bytes,
            shards: stored.shards,
            strangers: local.map_or(0, |local| local.unknown_files()),
            idle: quiet && !seen.busy && damaged == 0 && (local.is_none() || epoch == Some(seen.epoch)),
            passes: seen.passes,
            epoch: seen.epoch.0,
            reconstructed: self.fetcher.reconstructed.load(Ordering::Relaxed),
        }
    }

    /// Shards and bytes rebuilt since the start.
    fn rebuilt(&self) -> (u64, u64) {
        let Some(repairer) = &self.repairer else { return (0, 0) };
        (repairer.rebuilt.load(Ordering::Relaxed), repairer.rebuilt_bytes.load(Ordering::Relaxed))
    }

    /// How many of the missing shards cannot be rebuilt, because too few others are left.
    pub fn lost(&self) -> u64 {
        self.seen.lock().lost
    }

    pub fn effort(&self) -> ScanCounts {
        self.seen.lock().effort
    }

    pub fn repair_work(&self) -> RepairWork {
        let rebuilt = self.rebuilt();
        let (missing_shards, missing_bytes) = self.seen.lock().missing.left(rebuilt);
        RepairWork { missing_shards, missing_bytes, rebuilt_shards: rebuilt.0, rebuilt_bytes: rebuilt.1 }
    }

    /// Runs until [`Upkeep::stop`].
    pub async fn run(&self) {
        let mut round = Round { retry: self.throttle.retry_min, ..Round::default() };
        let mut untold = BTreeMap::new();
        while !self.stopped() {
            self.forgotten(&mut untold).await;
            if let Some(local) = &self.holders.local {
                tokio::select! {
                    biased;
                    () = local.until_listed() => {}
                    () = self.wake.notified() => continue,
                }
            }
            if let Some(repairer) = &self.repairer
                && let Err(e) = self.step(repairer, &mut round).await
            {
                // The namespace may be temporarily unavailable. Failing disks have already been reported.
                tracing::warn!("cannot check shards: {e}");
                // Replaces the usual pause, which would be zero because the same work is still due.
                self.holders.clock.sleep(self.throttle.retry_min + self.jitter()).await;
                continue;
            }
            self.rest(&round).await;
        }
    }

    /// A random delay of up to half of the shortest one, so that nodes do not act in lockstep.
    fn jitter(&self) -> Duration {
        self.throttle.retry_min.mul_f64((self.rng.next_u64() % 1_000) as f64 / 2_000.0)
    }

    async fn rest(&self, round: &Round) {
        let now = self.holders.clock.now();
        let mut until = round.next_pass;
        if !round.todo.is_empty() {
            until = until.min(round.next_try);
        }
        {
            let work_queue = self.work_queue.lock();
            if work_queue.full_pass || !work_queue.added.is_empty() {
                until = until.min(round.next_try.max(now));
            }
            if let Some((_, due)) = work_queue.freed.front() {
                until = until.min(*due);
            }
        }
        let damage = async {
            match &self.holders.local {
                Some(local) => local.damage.notified().await,
                None => std::future::pending().await,
            }
        };
        let span = if self.holders.local.is_some() { until.since(now) } else { self.throttle.full_pass };
        if !span.is_zero() && !self.stopped() {
            tokio::select! {
                () = self.wake.notified() => {}
                () = damage => {}
                () = self.holders.clock.sleep(span) => {}
            }
        }
    }

    /// Tells all storage nodes which chunks are garbage. `untold` is what each has not heard yet: a node to which a
    /// write has failed is the likeliest to have a shard of it, and to miss the first message.
    async fn forgotten(&self, untold: &mut BTreeMap<NodeId, Vec<ChunkId>>) {
        let chunks = std::mem::take(&mut self.work_queue.lock().forgotten);
        if chunks.is_empty() && untold.is_empty() {
            return;
        }
        let Ok(map) = self.holders.map() else { return };
        untold.retain(|node, _| map.nodes.contains_key(node));
        for node in map.nodes.values().filter(|node| node.storage) {
            let list = untold.entry(node.id).or_default();
            // Beyond that, a node keeps them until the session of this one has ended.
            if list.len() < REMEMBER_MAX {
                list.extend(&chunks);
            }
        }
        let due = untold.iter_mut().filter(|(node, list)| !list.is_empty() && self.holders.seen_up(**node));
        stream::iter(Vec::from_iter(due))
            .for_each_concurrent(8, |(node, list)| async move {
                match self.holders.drop_chunks(*node, list, CALL_TIMEOUT).await {
                    Ok(()) => list.clear(),
                    Err(e) => tracing::debug!(%node, "cannot drop unused chunks: {e}"),
                }
            })
            .await;
        untold.retain(|_, list| !list.is_empty());
    }

    async fn step(&self, repairer: &Repairer, round: &mut Round) -> Result<()> {
        let meta = self.holders.namespace.get()?;
        // Before anything leaves the inbox, so that there is no moment in which work seems to be done.
        self.seen.lock().busy = true;
        self.news(repairer, &*meta, round)?;
        self.free(repairer, &*meta).await?;
        let (epoch, asked, changed) = {
            let mut work_queue = self.work_queue.lock();
            work_queue.follow(meta.map(), self.holders.me());
            (
                work_queue.map.epoch,
                std::mem::take(&mut work_queue.full_pass),
                std::mem::take(&mut work_queue.changed),
            )
        };
        let scope = if asked {
            Some(Scope::All)
        } else {
            (!changed.is_empty()).then_some(Scope::Partitions(changed))
        };
        if let Some(scope) = scope {
            let done = self.pass(repairer, &*meta, round, &scope).await;
            done.inspect_err(|_| self.work_queue.lock().full_pass = true)?;
        }
        if self.stopped() {
            return Ok(());
        }
        if std::mem::replace(&mut self.seen.lock().epoch, epoch) != epoch {
            // The nodes that the work waits for may be back.
            round.next_try = self.holders.clock.now();
        }
        if self.holders.clock.now() >= round.next_pass {
            self.pass(repairer, &*meta, round, &Scope::Slice).await?;
        }
        if !round.todo.is_empty() && self.holders.clock.now() >= round.next_try {
            let progress = self.work(repairer, &*meta, round).await?;
            // Surplus shards only wait until other nodes have theirs, which costs little to ask.
            let is_missing = self.seen.lock().missing.shards > 0;
            let longest = if is_missing { self.throttle.retry_max } else { self.throttle.retry_max / 10 };
            round.retry = if progress { self.throttle.retry_min } else { (round.retry * 2).min(longest) };
            round.next_try = self.holders.clock.now().after(round.retry + self.jitter());
        }
        round.damaged_unused.retain(|key| {
            !round.todo.contains_key(&key.chunk)
                && repairer.local.index.get(*key).is_some_and(|entry| entry.damaged)
        });
        self.seen.lock().damaged_unused = round.damaged_unused.len() as u64;
        if round.todo.is_empty() {
            let mut seen = self.seen.lock();
            seen.missing = Missing::default();
            seen.lost = 0;
            seen.surplus = 0;
            seen.busy = false;
        }
        Ok(())
    }

    /// Returns whether there was space.
    fn remember(&self, round: &mut Round, chunk: ChunkRef) -> bool {
        let has_space = round.todo.len() < REMEMBER_MAX || round.todo.contains_key(&chunk.id);
        if has_space {
            round.todo.insert(chunk.id, chunk);
        } else {
            self.work_queue.lock().full_pass = true;
        }
        has_space
    }

    /// Handles chunks that were added or damaged since the last round.
    fn news(&self, repairer: &Repairer, meta: &dyn Meta, round: &mut Round) -> Result<()> {
        let map = meta.map();
        let before = round.todo.len();
        let now = self.holders.clock.now();
        let added = std::mem::take(&mut self.work_queue.lock().added);
        for chunk in added {
            if !repairer.compare(&map, chunk).is_fine() {
                self.remember(round, chunk);
            }
        }
        for key in repairer.local.take_damaged() {
            match meta.read_stale().chunk(key.chunk)? {
                Some(chunk) => drop(self.remember(round, chunk)),
                // It counts as missing until a pass has looked at it.
                None => drop(self.work_queue.lock().changed.insert(ClusterMap::partition(key.chunk))),
            }
        }
        if round.todo.len() > before {
            round.retry = self.throttle.retry_min;
            round.next_try = now;
        }
        Ok(())
    }

    /// Deletes the freed chunks whose delay is over. Leaves those that become due meanwhile, so that repairs
    /// get their turn.
    async fn free(&self, repairer: &Repairer, meta: &dyn Meta) -> Result<()> {
        let now = self.holders.clock.now();
        while !self.stopped() {
            let due: Vec<ChunkId> = {
                let freed = &mut self.work_queue.lock().freed;
                let count = freed.iter().take(PAGE).take_while(|(_, due)| *due <= now).count();
                freed.drain(..count).map(|(id, _)| id).collect()
            };
            if due.is_empty() {
                break;
            }
            let mut unused = Vec::with_capacity(due.len());
            {
                let view = meta.read_stale();
                for id in due {
                    unused.extend(view.chunk(id)?.is_none().then_some(id));
                }
            }
            if let Err(e) = repairer.local.remove_chunks(&unused).await {
                // A later pass tries again.
                tracing::warn!("cannot delete freed chunks: {e}");
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Processes the to-do list, most endangered chunks first. Returns whether anything improved.
    async fn work(&self, repairer: &Repairer, meta: &dyn Meta, round: &mut Round) -> Result<bool> {
        let order = repairer.by_urgency(&meta.map(), round.todo.values().copied().collect()).await;
        let mut progress = false;
        let mut missing = Missing::default();
        let mut lost = 0;
        let mut surplus = 0;
        for batch in order.chunks(BATCH) {
            if self.stopped() {
                return Ok(progress);
            }
            // A long repair must not keep the space of deleted files, which it may need.
            self.free(repairer, meta).await?;
            let began = self.holders.clock.now();
            let is_read = repairer.local.is_read();
            // They may have been freed or given more copies in the meantime.
            let mut chunks = Vec::with_capacity(batch.len());
            {
                let view = meta.read_stale();
                for (_, chunk) in batch {
                    match view.chunk(chunk.id)? {
                        Some(now) => chunks.push(now),
                        None => {
                            round.todo.remove(&chunk.id);
                        }
                    }
                }
            }
            let is_urgent = batch.iter().any(|(margin, _)| *margin <= 0);
            let at_once = match (is_read, is_urgent) {
                (false, _) => self.throttle.concurrency,
                (true, true) => self.throttle.concurrency / 4,
                (true, false) => 1,
            };
            lost += repairer.repair(&meta.map(), &chunks, at_once, || self.stopped()).await;
            repairer.prune(meta, &chunks).await;
            let map = meta.map();
            for chunk in chunks {
                let difference = repairer.compare(&map, chunk);
                if difference.is_fine() {
                    round.todo.remove(&chunk.id);
                    progress = true;
                }
                missing.add(chunk, difference.missing);
                surplus += difference.surplus.len() as u64;
            }
            let took = self.holders.clock.now().since(began);
            if is_read && self.throttle.tranquility > 0 && batch.len() == BATCH {
                self.holders.clock.sleep(took * self.throttle.tranquility / 100).await;
            }
        }
        missing.rebuilt = self.rebuilt();
        let mut seen = self.seen.lock();
        seen.missing = missing;
        seen.lost = lost;
        seen.surplus = surplus;
        Ok(progress)
    }
}

impl ChangeSink for Upkeep {
    fn applied(&self, batch: &[Applied]) {
        if self.holders.local.is_none() {
            return;
        }
        let mut work_queue = self.work_queue.lock();
        let mut news = false;
        let changes = batch.iter().flat_map(|applied| {
            let has_reaped = applied.changes.iter().any(|change| matches!(change, Change::Reaped(_)));
            applied.changes.iter().map(move |change| (change, has_reaped))
        });
        for (change, has_reaped) in changes {
            match change {
                Change::ChunkAdded(chunk) if work_queue.added.len() < REMEMBER_MAX => {
                    work_queue.added.push_back(*chunk)
                }
                // Nobody has such a file open, so no read has to finish.
                Change::ChunkFreed(id) if has_reaped && work_queue.freed.len() < FREED_MAX => {
                    work_queue.freed.push_front((*id, MonotonicTime::default()));
                }
                Change::ChunkFreed(id) if work_queue.freed.len() < FREED_MAX => {
                    let due = self.holders.clock.now().after(self.throttle.freed_delay);
                    work_queue.freed.push_back((*id, due));
                }
                Change::ChunkAdded(_) | Change::ChunkFreed(_) => work_queue.full_pass = true,
                Change::Map => {
                    if let Ok(map) = self.holders.map() {
                        work_queue.follow(map, self.holders.me());
                    }
                }
                _ => continue,
            }
            news = true;
        }
        drop(work_queue);
        if news {
            self.wake.notify_one();
        }
    }

    fn replaced(&self) {
        self.check_now();
    }
}
