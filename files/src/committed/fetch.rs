//! Brings cells into the local file: each one only once, however many readers wait for it. They get the bytes
//! from memory, and do not wait for the disk. If that cannot keep up, the copy has gaps, which are filled
//! later.

use super::readahead::Ahead;
use super::write_throttle::WriteMode;
use super::{Cell, Committed};
use crate::env::overload::OVERLOAD_MAX;
use crate::env::{CHUNK_TIMEOUT, Env, Wanted};
use hfcache_base::limits::{CELL, COPY_MAX, Tuning};
use hfcache_base::seam::Fetched;
use hfcache_base::{Backoff, Error, Kind, Result};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;

/// How long a cell that was fetched ahead waits in memory for its reader.
const READY_TTL: Duration = Duration::from_secs(5);

/// Why a cell is fetched.
pub(super) enum Reason {
    Read,
    Ahead(Prefetch),
    /// Nobody waits for the cell; it only completes the local copy.
    Copy,
}

/// Result of a fetch.
#[derive(Clone)]
pub(super) enum FetchResult {
    /// The bytes are in the local file.
    Filled,
    /// The local file may not have them.
    Fetched(Fetched),
    Failed(Kind),
}

/// A cell on its way to the local file.
#[derive(Clone)]
pub(super) struct PendingFetch(watch::Receiver<Option<FetchResult>>);

impl PendingFetch {
    pub(super) async fn fetched(mut self) -> FetchResult {
        let fetched = self.0.wait_for(Option::is_some).await.ok().and_then(|fetched| fetched.clone());
        // The task may have been dropped with its runtime.
        fetched.unwrap_or(FetchResult::Failed(Kind::Canceled))
    }

    /// Waits until the cell is fetched, and written if it is going to be.
    pub(super) async fn finished(mut self) -> FetchResult {
        while self.0.changed().await.is_ok() {}
        self.fetched().await
    }
}

/// Counts a prefetch until it is dropped.
pub(super) struct Prefetch {
    env: Arc<Env>,
    took: Option<Duration>,
}

impl Drop for Prefetch {
    fn drop(&mut self) {
        self.env.prefetches.lock().end(self.took);
    }
}

/// What happens when it is the turn of a cell. Nothing if its reader has meanwhile closed the file.
fn wanted(content: Weak<Committed>, cell: Cell, run: Weak<()>) -> Wanted {
    Box::new(move |env| {
        let prefetch = Prefetch { env: Arc::clone(env), took: None };
        if let Some(content) = content.upgrade()
            && run.strong_count() > 0
            && !content.has(env, &cell)
        {
            content.pending_fetch(env, cell, Reason::Ahead(prefetch));
        }
    })
}

/// Tells the store if these cells of one chunk are all of it. Returns whether they are.
pub(super) fn announce_whole(env: &Env, cells: &[Cell]) -> bool {
    let [first, _, ..] = cells else { return false };
    let is_whole = cells.iter().map(|cell| cell.range.len()).sum::<usize>() == first.chunk.len as usize;
    if is_whole {
        env.chunks.expect_whole(first.chunk);
    }
    is_whole
}

/// Starts the prefetches for which there is room.
fn start_prefetches(env: &Arc<Env>) {
    loop {
        let Some(wanted) = env.prefetches.lock().begin() else { return };
        wanted(env);
    }
}

impl Committed {
    fn has(&self, env: &Env, cell: &Cell) -> bool {
        self.local(env).is_some_and(|local| local.missing(cell.file.clone()).is_empty())
    }

    /// Fetches what is missing of a range as soon as there is room, for a reader at `offset`. Returns up to
    /// where that will happen.
    pub(crate) fn prefetch(self: &Arc<Self>, env: &Arc<Env>, ahead: &Ahead, offset: u64) -> u64 {
        let is_in_memory = self.local_to_fill(env).is_none() || env.unwritten.has_cells_of(self.attr.ino);
        let room = if is_in_memory {
            Some(Tuning::get().ahead_in_memory(env.unwritten.readers(), ahead.spread > 0) as u64)
        } else {
            None
        };
        let spread = ahead.spread_in(self.size(), room);
        let is_by_chunk = ahead.is_by_chunk(self.size(), room);
        let mut end = ahead.range.end.min(self.size());
        if is_by_chunk && end > 0 {
            end = self.extents(&(end - 1..end)).last().map_or(end, |extent| extent.end().min(self.size()));
        }
        if let Some(room) = room {
            end = end.min(offset + room * u64::from(CELL));
        }
        let range = ahead.range.start..end.max(ahead.range.start);
        if range.is_empty() {
            return range.end;
        }
        let seed = env.session.id.load(Ordering::Relaxed);
        let mut reached = range.end;
        'queue: for cells in self.cells(env, &range).chunk_by(|a, b| a.chunk.id == b.chunk.id) {
            let is_whole = is_by_chunk && announce_whole(env, cells);
            let mut queue = env.prefetches.lock();
            for (number, cell) in cells.iter().enumerate() {
                let wanted = wanted(Arc::downgrade(self), cell.clone(), ahead.run.clone());
                let is_queued = if is_whole && number > 0 {
                    queue.add_next(wanted)
                } else {
                    queue.add(wanted, spread, seed)
                };
                if !is_queued {
                    reached = cell.file.start.max(range.start);
                    break 'queue;
                }
            }
        }
        start_prefetches(env);
        reached
    }

    /// Starts to fetch a cell, unless it is on its way.
    pub(super) fn pending_fetch(
        self: &Arc<Self>,
        env: &Arc<Env>,
        cell: Cell,
        reason: Reason,
    ) -> PendingFetch {
        let mut pending_fetches = self.pending_fetches.lock();
        if let Some(pending_fetch) = pending_fetches.get(&cell.file.start) {
            return pending_fetch.clone();
        }
        let (send, receive) = watch::channel(None);
        pending_fetches.insert(cell.file.start, PendingFetch(receive.clone()));
        drop(pending_fetches);
        env.runtime.spawn(env.pending.track(Arc::clone(self).run_fetch(Arc::clone(env), cell, reason, send)));
        PendingFetch(receive)
    }

    /// Fetches a cell, hands it to its readers, and writes it.
    async fn run_fetch(
        self: Arc<Self>,
        env: Arc<Env>,
        cell: Cell,
        reason: Reason,
        send: watch::Sender<Option<FetchResult>>,
    ) {
        let at = cell.file.start;
        // Also removes the flight if this task is dropped or panics, so that the next reader retries.
        let pending_fetch = FetchGuard { content: Arc::downgrade(&self), at };
        let is_ahead = matches!(reason, Reason::Ahead(_));
        let has_reader = !matches!(reason, Reason::Copy);
        let began = env.clock.now();
        env.reader_fetches.fetch_add(has_reader.into(), Ordering::Relaxed);
        let result = self.fetch_cell(&env, &cell).await;
        env.reader_fetches.fetch_sub(has_reader.into(), Ordering::Relaxed);
        let took = env.clock.now().since(began);
        if let Reason::Ahead(mut prefetch) = reason {
            prefetch.took = Some(took);
            drop(prefetch);
            start_prefetches(&env);
        }
        let FetchResult::Fetched(fetched) = result.clone() else {
            // Who reads again after a failure must not find it here.
            drop(pending_fetch);
            send.send_replace(Some(result));
            return;
        };
        let in_memory = Arc::new(fetched.clone());
        env.chunks.in_memory(cell.chunk, &cell.range, &in_memory);
        let room = if is_ahead { env.ready.try_acquire().ok() } else { None };
        let ready = room.map(|room| (room, self.ready.add(at, fetched.data.clone())));
        let is_ready = ready.is_some();
        self.writing.send_modify(|cells| *cells += 1);
        send.send_replace(Some(result));
        let content = Arc::downgrade(&self);
        let env = &env;
        let write = async move {
            // A cell that waited for its turn would take memory, or keep the next one from being fetched.
            let place = self.local_to_fill(env).and_then(|_| env.writes.try_acquire().ok());
            let written = match place {
                Some(_place) => self.write_in_turn(env, &cell, fetched, is_ready).await,
                None => Err(Kind::TimedOut.into()),
            };
            let is_kept = self.has(env, &cell);
            if is_kept {
                drop(pending_fetch);
            } else {
                env.chunks.not_kept(cell.chunk, &cell.range);
                env.unwritten.add((self.attr.ino, at), (pending_fetch, in_memory), &env.clock);
            }
            if has_reader {
                self.fill_gaps_later(
                    env,
                    written.is_err_and(|e| e.kind() == Kind::TimedOut).then_some(cell.file),
                );
            }
            self.writing.send_modify(|cells| *cells -= 1);
            drop(send);
        };
        let expire = async move {
            let Some((_room, gone)) = ready else { return };
            tokio::select! {
                biased;
                _ = gone => {}
                () = env.clock.sleep(READY_TTL) => {
                    if let Some(file) = content.upgrade() {
                        file.ready.remove(at);
                    }
                }
            }
        };
        futures::future::join(write, expire).await;
    }

    /// `is_ready`: its reader gets it from memory.
    async fn write_in_turn(&self, env: &Env, cell: &Cell, fetched: Fetched, is_ready: bool) -> Result<()> {
        env.write_throttle.lock().begin(env.clock.now());
        let _thread = env.write_threads.acquire().await;
        // Fresh pages cost more than all else. They are worth it if the cell will be read from the copy.
        let mode = if is_ready && !env.chunks.is_sharing() {
            env.write_throttle.lock().choose(Tuning::get().in_flight * 3 / 4)
        } else {
            WriteMode::Buffered
        };
        let direct = mode == WriteMode::Direct;
        self.skipped_page_cache.fetch_or(direct, Ordering::Relaxed);
        let written = self.write(env, cell, fetched, direct).await;
        env.write_throttle.lock().end(env.clock.now(), mode);
        written
    }

    async fn fetch_cell(&self, env: &Env, cell: &Cell) -> FetchResult {
        let _permit = env.fetches.acquire().await;
        if let Some(local) = self.local(env).filter(|local| local.is_unchecked(&cell.file)) {
            super::checks::check(env, local, cell.file.clone()).await;
        }
        if self.has(env, cell) {
            return FetchResult::Filled;
        }
        match fetch(env, cell).await {
            Ok(fetched) => {
                let len = fetched.data.len() as u64;
                env.traffic.fetched(self.attr.ino, fetched.from_disk, len.saturating_sub(fetched.from_disk));
                let is_kept =
                    len <= u64::from(COPY_MAX) && self.write(env, cell, fetched.clone(), false).await.is_ok();
                if is_kept { FetchResult::Filled } else { FetchResult::Fetched(fetched) }
            }
            Err(e) => {
                tracing::warn!(ino = %self.attr.ino, chunk = %cell.chunk.id, error = %e, "read chunk");
                FetchResult::Failed(e.kind())
            }
        }
    }

    /// Writes a fetched cell to the local file. Fails unless that has the cell afterwards.
    async fn write(&self, env: &Env, cell: &Cell, fetched: Fetched, direct: bool) -> Result<()> {
        let local = self.local_to_fill(env).ok_or(Kind::NoSpace)?;
        let at = cell.file.start;
        // If the disk is slower than the network, the kernel makes large writes wait. That must not stop the
        // runtime.
        let written = if fetched.data.len() > COPY_MAX as usize {
            env.chunks.fill(Arc::clone(local), fetched, at, direct).await
        } else {
            local.fill_fetched(&fetched, at, direct)
        };
        // A small file stays in memory even if its disk has no room.
        if !self.has(env, cell) {
            return written.and(Err(Kind::Io.into()));
        }
        env.chunks.arrived(cell.chunk, &cell.range, local, at);
        Ok(())
    }
}

/// Removes a pending fetch when it is dropped.
struct FetchGuard {
    content: Weak<Committed>,
    at: u64,
}

impl Drop for FetchGuard {
    fn drop(&mut self) {
        if let Some(content) = self.content.upgrade() {
            content.pending_fetches.lock().remove(&self.at);
        }
    }
}

/// Fetches a cell, retrying transient errors: a holder may die meanwhile.
pub(super) async fn fetch(env: &Env, cell: &Cell) -> Result<Fetched> {
    let mut backoff = Backoff::new(env.clock.as_ref(), OVERLOAD_MAX);
    let mut timeout = std::pin::pin!(env.timeout_unless(CHUNK_TIMEOUT, || env.chunks.is_overloaded()));
    let mut last = None;
    loop {
        let got = tokio::select! {
            biased;
            () = &mut timeout => return Err(last.unwrap_or_else(|| Error::new(Kind::TimedOut, "timed out"))),
            got = env.chunks.get(cell.chunk, cell.range.clone()) => got,
        };
        let error = match got {
            Ok(fetched) if fetched.data.len() == cell.range.len() => return Ok(fetched),
            Ok(Fetched { data, .. }) => {
                Error::new(Kind::Corrupt, format!("{} bytes of {}", data.len(), cell.range.len()))
            }
            Err(e) => e,
        };
        if !backoff.again(&error).await {
            return Err(error);
        }
        last = Some(error);
    }
}
