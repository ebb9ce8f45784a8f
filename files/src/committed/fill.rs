//! Fills local copies without a reader: on request, and where readers have left gaps.

use super::fetch::{FetchResult, Reason, announce_whole};
use super::gaps::Version;
use super::{Cell, Committed, no_space};
use crate::env::Env;
use futures::TryStreamExt;
use futures::stream::FuturesUnordered;
use hfcache_base::interval::IntervalSet;
use hfcache_base::limits::{SMALL_COPY_MAX, Tuning};
use hfcache_base::{Error, Kind, Result};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Cells that are fetched in the background while readers fetch, too. Not none, because some never pause.
const BACKGROUND_CELLS: usize = 2;
const ROUND: Duration = Duration::from_secs(1);
/// Gaps are filled when readers have fetched nothing of a file for so many rounds.
const REST_ROUNDS: u64 = 4;
/// When to try again if the holders cannot be reached.
const RETRY_ROUNDS: u64 = 20;

impl Committed {
    /// Waits until a range is in the local file, however slow its disk is.
    pub(crate) async fn keep(self: &Arc<Self>, env: &Arc<Env>, range: Range<u64>) -> Result<()> {
        self.copy_range(env, range, false).await
    }

    /// Like [`Committed::keep`], but leaves the network to readers while they need it.
    pub(crate) async fn fill(self: &Arc<Self>, env: &Arc<Env>, range: Range<u64>) -> Result<()> {
        self.copy_range(env, range, true).await
    }

    async fn copy_range(self: &Arc<Self>, env: &Arc<Env>, range: Range<u64>, yields: bool) -> Result<()> {
        let range = range.start..range.end.min(self.size());
        if range.is_empty() || !self.has_extents(&range) {
            return Ok(());
        }
        let overdue = || Error::new(Kind::TimedOut, "the disk for local copies does not respond");
        let local = self
            .local_to_fill(env)
            .ok_or_else(|| if self.has_no_local(env) { no_space() } else { overdue() })?;
        self.check_range(env, local, &range).await;
        self.lay_plain(env, &range);
        let at_once = Tuning::get().in_background();
        let cells = self.cells(env, &range);
        let chunks: Vec<_> = cells.chunk_by(|a, b| a.chunk.id == b.chunk.id).collect();
        let mut running = FuturesUnordered::new();
        for cells in chunks {
            announce_whole(env, cells);
            for cell in cells {
                if running.len() >= at_once {
                    running.try_next().await?;
                }
                running.push(self.copy_cell(env, cell.clone(), yields));
            }
        }
        running.try_collect().await
    }

    async fn copy_cell(self: &Arc<Self>, env: &Arc<Env>, cell: Cell, yields: bool) -> Result<()> {
        let mut _turn = None;
        if yields {
            let is_busy = env.reader_fetches.load(Ordering::Relaxed) > 0;
            let weight = if is_busy { Tuning::get().in_background() / BACKGROUND_CELLS } else { 1 };
            _turn = env.fills.acquire_many(weight as u32).await.ok();
            if env.session.over.load(Ordering::Relaxed) {
                return Err(Kind::Canceled.into());
            }
        }
        let place = cell.file.clone();
        let local = Arc::clone(self.local(env).ok_or_else(no_space)?);
        match self.pending_fetch(env, cell, Reason::Copy).finished().await {
            FetchResult::Failed(kind) => Err(kind.into()),
            FetchResult::Fetched(cell) if !local.missing(place.clone()).is_empty() => {
                env.chunks.fill(local, cell, place.start, false).await
            }
            FetchResult::Fetched(_) | FetchResult::Filled => Ok(()),
        }
    }

    /// A cell was fetched for a reader. `skipped`: its place, if the disk was too slow to take it.
    pub(super) fn fill_gaps_later(&self, env: &Arc<Env>, skipped: Option<Range<u64>>) {
        if self.size() <= SMALL_COPY_MAX || self.has_no_local(env) {
            return;
        }
        let mut ranges = IntervalSet::default();
        skipped.into_iter().for_each(|range| ranges.insert(range));
        if env.gaps.lock().record((self.attr.ino, self.version()), &ranges, REST_ROUNDS) {
            env.runtime.spawn(env.pending.track(fill_all_gaps(Arc::downgrade(env))));
        }
    }
}

async fn fill_all_gaps(env: Weak<Env>) {
    let Some(clock) = env.upgrade().map(|env| Arc::clone(&env.clock)) else { return };
    loop {
        clock.sleep(ROUND).await;
        let Some(env) = env.upgrade().filter(|env| !env.session.over.load(Ordering::Relaxed)) else { return };
        let Some(due) = env.gaps.lock().take_due() else { return };
        for (file, skipped) in due {
            if let Err(error) = fill_gaps(&env, file, &skipped).await {
                tracing::debug!(ino = %file.0, %error, "fill the gaps of a local copy");
                if matches!(error.kind(), Kind::Unavailable | Kind::TimedOut) {
                    env.gaps.lock().record(file, &skipped, RETRY_ROUNDS);
                }
            }
            tokio::task::yield_now().await;
        }
    }
}

/// Fetches what was skipped. If little is missing then, it fetches that, too: the kernel only reads whole
/// copies.
async fn fill_gaps(env: &Arc<Env>, (ino, version): Version, skipped: &IntervalSet) -> Result<()> {
    let (attr, content) = env.meta.read_known(|view| view.content(ino)).await?;
    let file = Arc::new(Committed::new(attr, content));
    if file.version() != version || file.attr.nlink == 0 || env.chunks.has_copy(file.key()) {
        return Ok(());
    }
    for range in skipped.iter() {
        file.fill(env, range).await?;
    }
    if file.is_constant(env) && file.missing_bytes(env) <= file.size() / 4 {
        file.fill(env, 0..file.size()).await?;
    }
    Ok(())
}
