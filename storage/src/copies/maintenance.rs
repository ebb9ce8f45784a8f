//! What copies need from time to time: saved checksums, limits, tests of their disks, and scrubbing.

use super::cache_dir::{CacheDir, is_overdue};
use super::sparse::{BLOCK, SparseFile};
use super::victims::SpaceUse;
use super::{CopyStore, EvictionUnit};
use crate::local::pool::IoPool;
use crate::status::ScrubOrder;
use hfcache_base::Result;
use hfcache_base::limits::{GIB, MIB};
use hfcache_base::seam::{LocalFile, LocalKey, MonotonicTime};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);
/// Bytes to read in each round for checksums, for scrubbing, and to move to another disk.
const CHECKSUMS_BUDGET: u64 = GIB / 2;
const SCRUB_BUDGET: u64 = 64 * MIB;
const MOVE_BUDGET: u64 = GIB / 2;
/// A broken disk is tested again after this many rounds.
const RETRY_ROUNDS: u64 = 30;
/// How long other readers can get cells from a copy that was closed.
const CLOSE_DELAY: Duration = Duration::from_secs(60);

pub(super) struct MaintenanceState {
    round: u64,
    scrub_every: Option<Duration>,
    scrubbed: MonotonicTime,
    /// What this pass has not checked yet, and from which offset.
    unscrubbed: VecDeque<(EvictionUnit, u64)>,
    is_paused: bool,
}

impl MaintenanceState {
    pub fn new(scrub_every: Option<Duration>, now: MonotonicTime) -> Self {
        Self { round: 0, scrub_every, scrubbed: now, unscrubbed: VecDeque::new(), is_paused: false }
    }
}

impl CopyStore {
    /// Ends when the last owner drops `copy_store`.
    pub async fn watch(copy_store: Weak<Self>, pool: Arc<IoPool>) {
        while let Some(copy_store) = copy_store.upgrade() {
            let clock = copy_store.clock.clone();
            let maintain = move || {
                copy_store.maintain();
                Ok(())
            };
            if pool.run(maintain).await.is_err() {
                tracing::debug!("cannot look after the local copies");
            }
            clock.tick(INTERVAL).await;
        }
    }

    pub fn maintain(&self) {
        let mut maintenance = self.maintenance.lock();
        maintenance.round += 1;
        self.load_packs();
        for (at, cache_dir) in self.cache_dirs.iter().enumerate() {
            let is_retry = maintenance.round.is_multiple_of(RETRY_ROUNDS);
            if is_retry {
                cache_dir.forget_silence();
            }
            if cache_dir.has_failed_test() {
                if is_retry {
                    let taken = if at > 0 { self.take_over(cache_dir) } else { Ok(()) };
                    self.test(cache_dir, taken.and_then(|()| cache_dir.probe()));
                }
            } else if cache_dir.take_failure() {
                // A disk that is only slow keeps its copies.
                self.test(
                    cache_dir,
                    cache_dir.probe().or_else(|e| if is_overdue(&e) { Ok(()) } else { Err(e) }),
                );
            }
            // Something else may fill the disk. Writers will get the error themselves.
            let _full =
                cache_dir.require_working().and_then(|()| self.make_space(cache_dir, 0, SpaceUse::LIMITS));
        }
        self.move_staged();
        self.save_checksums();
        self.free_unwritten();
        self.close_unused(CLOSE_DELAY);
        self.scrub(&mut maintenance);
    }

    /// Takes the result of a test of a disk, and gives up its copies if that has failed.
    fn test(&self, cache_dir: &Arc<CacheDir>, result: Result<()>) {
        if !cache_dir.tested(result) {
            for stored in self.units_in(cache_dir) {
                self.remove(stored.unit, true);
            }
        }
    }

    /// Frees the space that was allocated for readers who have stopped.
    fn free_unwritten(&self) {
        let large = self.large.lock();
        let unused = large.open.iter().filter(|(key, file)| !large.is_used(key) && file.has_unwritten());
        let unused: Vec<_> = unused.map(|(_, file)| file.clone()).collect();
        drop(large);
        unused.iter().for_each(|file| file.free_unwritten());
    }

    /// Lets the next process use the copies.
    pub fn save_checksums(&self) {
        let _one = self.saving.lock();
        let mut budget = CHECKSUMS_BUDGET;
        let dirty: Vec<Arc<SparseFile>> =
            self.large.lock().open.values().filter(|file| file.sparse.is_dirty()).cloned().collect();
        for file in dirty {
            if let Err(e) = file.save_checksums(&mut budget) {
                file.sparse.cache_dir.note(&e);
                if is_overdue(&e) {
                    file.sparse.set_dirty();
                }
            }
        }
    }

    /// Closes the descriptors of copies that nobody has used for some time, and removes those that have
    /// stayed empty.
    pub(super) fn close_unused(&self, idle: Duration) {
        let now = self.clock.now();
        let mut large = self.large.lock();
        let mut closed = Vec::new();
        let mut empty = Vec::new();
        for key in large.open.keys().copied().collect::<Vec<_>>() {
            let is_used = large.is_used(&key);
            let Some(copy) = large.copies.get_mut(&key) else { continue };
            if is_used {
                copy.used = now;
            } else if copy.sparse.bytes() == 0 {
                empty.extend(large.take(&key));
            } else if now.since(copy.used) >= idle && !copy.sparse.is_dirty() {
                closed.extend(large.open.remove(&key));
            }
        }
        // Before the files.
        drop(large);
    }

    /// Copies what was written on this node to where copies belong.
    fn move_staged(&self) {
        let mut budget = MOVE_BUDGET;
        let mut step = |staged: &SparseFile, key: LocalKey| -> Result<bool> {
            let len = staged.sparse.len();
            let copy = self.large(key, staged.sparse.len())?;
            let starts = |gap: Range<u64>| (gap.start - gap.start % BLOCK..gap.end).step_by(BLOCK as usize);
            for at in copy.missing(0..len).into_iter().flat_map(starts) {
                let Some(left) = budget.checked_sub(BLOCK) else { return Ok(false) };
                copy.fill_fetched(&staged.read_block(at)?, at, false)?;
                budget = left;
            }
            Ok(true)
        };
        loop {
            let Some((key, staged)) = self.moving.lock().front().cloned() else { return };
            // What is missing is fetched when it is needed.
            if !step(&staged, key).unwrap_or(true) {
                return;
            }
            self.moving.lock().pop_front();
        }
    }

    pub fn order_scrub(&self, order: ScrubOrder) {
        *self.order.lock() = Some(order);
    }

    fn scrub(&self, maintenance: &mut MaintenanceState) {
        let now = self.clock.now();
        let order = self.order.lock().take();
        maintenance.is_paused = order.map_or(maintenance.is_paused, |order| order == ScrubOrder::Pause);
        let is_due = maintenance.scrub_every.is_some_and(|every| now.since(maintenance.scrubbed) >= every);
        if order == Some(ScrubOrder::Start) || is_due && maintenance.unscrubbed.is_empty() {
            let all = self.cache_dirs.iter().flat_map(|cache_dir| self.units_in(cache_dir));
            maintenance.unscrubbed = all.map(|stored| (stored.unit, 0)).collect();
            maintenance.scrubbed = now;
        }
        let mut done = 0;
        while done < SCRUB_BUDGET
            && !maintenance.is_paused
            && let Some((place, from)) = maintenance.unscrubbed.pop_front()
        {
            match place {
                EvictionUnit::Pack(number) => done += self.packs.scrub(number),
                EvictionUnit::Large(key) => {
                    let Ok(Some(file)) = self.open_large(key) else { continue };
                    let Some(block) = file.sparse.next_block(from) else { continue };
                    if from == 0 {
                        // The kernel reads ahead of the scrub, and what it has cached would pass for checked.
                        file.distrust_uncached();
                    }
                    file.verify(&block, super::sparse::Scope::All);
                    done += BLOCK;
                    maintenance.unscrubbed.push_front((place, block.end));
                }
            }
        }
    }
}
