//! Scrubbing: reads every shard of this node from time to time, because nobody notices damage to data that
//! nobody reads. Damaged shards are rebuilt by [`crate::upkeep`].

use crate::local::LocalShards;
use crate::local::index::first_of;
use crate::status::ScrubOrder;
use hfcache_base::ChunkId;
use hfcache_base::seam::Clock;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Shards to list at a time.
const PAGE: usize = 1_000;
/// Longest pause, because clocks can jump.
const PAUSE_MAX: Duration = Duration::from_secs(3_600);

/// What a node has scrubbed. The caller saves it, so that a restarted node continues. Times are in
/// nanoseconds since 1970, or 0 for never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScrubProgress {
    /// When the current or last scrub began.
    pub begun: i64,
    /// When the last one ended. If this is earlier, one is running.
    pub ended: i64,
    /// What the current or last one has read so far.
    pub shards: u64,
    pub bytes: u64,
    /// Damaged shards that it found.
    pub damaged: u64,
    /// Whether a user has started the scrub, so that it does not wait between shards.
    pub hurry: bool,
    pub paused: bool,
    /// Where to continue.
    pub next: ChunkId,
}

impl ScrubProgress {
    pub const fn is_running(&self) -> bool {
        self.begun > self.ended
    }

    fn begin(&mut self, now: i64, hurry: bool) {
        let ended = self.ended;
        let paused = self.paused && !hurry;
        // Later than the last one, even if the clock was set back.
        *self = Self { begun: now.max(ended + 1), ended, hurry, paused, ..Self::default() };
    }
}

pub struct Scrubber {
    local: Arc<LocalShards>,
    clock: Arc<dyn Clock>,
    /// How often to scrub; `None` for only when ordered.
    every: Option<Duration>,
    progress: Mutex<ScrubProgress>,
    wake: Notify,
}

impl Scrubber {
    /// Continues from `saved`.
    pub fn new(
        local: Arc<LocalShards>,
        clock: Arc<dyn Clock>,
        every: Option<Duration>,
        saved: ScrubProgress,
    ) -> Self {
        Self { local, clock, every, progress: Mutex::new(saved), wake: Notify::new() }
    }

    pub fn progress(&self) -> ScrubProgress {
        *self.progress.lock()
    }

    pub fn order(&self, order: ScrubOrder) {
        let mut progress = self.progress.lock();
        match order {
            ScrubOrder::Start => progress.begin(self.clock.wall().0, true),
            ScrubOrder::Pause => progress.paused = true,
            ScrubOrder::Resume => progress.paused = false,
        }
        drop(progress);
        self.wake.notify_one();
    }

    /// Scrubs whenever that is due. Never returns.
    pub async fn run(&self) {
        self.local.until_listed().await;
        loop {
            match self.idle() {
                Duration::ZERO => self.scrub().await,
                pause => self.rest(pause).await,
            }
        }
    }

    /// How long there is nothing to do. Begins a scrub if one is due.
    fn idle(&self) -> Duration {
        let mut progress = self.progress.lock();
        if progress.paused {
            return PAUSE_MAX;
        }
        if progress.is_running() {
            return Duration::ZERO;
        }
        let Some(every) = self.every else { return PAUSE_MAX };
        let left = every.saturating_sub(self.since(&progress));
        if left.is_zero() {
            progress.begin(self.clock.wall().0, false);
        }
        left.min(PAUSE_MAX)
    }

    fn since(&self, progress: &ScrubProgress) -> Duration {
        let nanos = self.clock.wall().0.saturating_sub(progress.begun);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
    }

    /// Waits, but not if there is an order.
    async fn rest(&self, pause: Duration) {
        tokio::select! {
            () = self.wake.notified() => {}
            () = self.clock.sleep(pause) => {}
        }
    }

    /// Reads the shards that are left, until all are read or an order arrives.
    async fn scrub(&self) {
        let begun = self.progress();
        let mut after = first_of(begun.next);
        loop {
            let page = self.local.index.page(Some(after), ChunkId(u64::MAX), PAGE);
            if page.is_empty() {
                break;
            }
            for (key, _) in page {
                let start = self.clock.now();
                let checked = self.local.check(key).await;
                let took = self.clock.now().since(start);
                let pause = {
                    let mut progress = self.progress.lock();
                    // Also if another scrub has begun meanwhile, because that one skips shards known to be
                    // damaged. Other errors mean that the shard was removed.
                    progress.damaged += u64::from(checked.is_err() && self.local.index.is_damaged(key));
                    if progress.begun != begun.begun || progress.paused {
                        return;
                    }
                    let len = u64::from(*checked.as_ref().unwrap_or(&0));
                    progress.shards += 1;
                    progress.bytes += len;
                    progress.next = key.chunk;
                    self.pause(&progress, len, took)
                };
                self.rest(pause).await;
                after = key;
            }
        }
        let mut progress = self.progress.lock();
        if progress.begun == begun.begun {
            progress.ended = self.clock.wall().0.max(progress.begun);
            tracing::info!(
                shards = progress.shards,
                damaged = progress.damaged,
                "checked all data of this node"
            );
        }
    }

    /// How long to wait after reading `len` bytes in `took`. The scrub should end shortly before the next one
    /// is due, and leave at least half of the time to others.
    fn pause(&self, progress: &ScrubProgress, len: u64, took: Duration) -> Duration {
        let Some(every) = self.every else { return took };
        if progress.hurry {
            return took;
        }
        let left = every.mul_f64(0.9).saturating_sub(self.since(progress));
        let bytes_left = self.local.index.counts().bytes.saturating_sub(progress.bytes).max(len).max(1);
        left.mul_f64(len as f64 / bytes_left as f64).min(PAUSE_MAX).max(took)
    }
}
