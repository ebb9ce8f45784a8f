//! Brings cells into the local file: each one only once, however many readers wait for it.

use super::readahead::Ahead;
use super::{Cell, Committed};
use crate::env::{CHUNK_DEADLINE, Env, Wanted};
use bytes::Bytes;
use hfcache_base::limits::COPY_MAX;
use hfcache_base::seam::Fetched;
use hfcache_base::{Backoff, Error, Kind, Result, blocking};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;

/// Result of a fetch.
#[derive(Clone)]
pub(super) enum Landed {
    /// The bytes are in the local file.
    Filled,
    /// The local file could not store them.
    Bytes(Bytes),
    Failed(Kind),
}

/// A cell on its way to the local file.
#[derive(Clone)]
pub(super) struct Flight(watch::Receiver<Option<Landed>>);

impl Flight {
    pub(super) async fn landed(mut self) -> Landed {
        let landed = self.0.wait_for(Option::is_some).await.ok().and_then(|landed| landed.clone());
        // The task may have been dropped with its runtime.
        landed.unwrap_or(Landed::Failed(Kind::Canceled))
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

/// What happens when it is the turn of a cell. Nothing if its reader has meanwhile jumped elsewhere or closed the file.
fn wanted(content: Weak<Committed>, cell: Cell, run: Weak<()>) -> Wanted {
    Box::new(move |env| {
        let prefetch = Prefetch { env: Arc::clone(env), took: None };
        if let Some(content) = content.upgrade().filter(|_| run.strong_count() > 0)
            && content.local(env).is_some_and(|local| !local.missing(cell.file.clone()).is_empty())
        {
            content.flight(env, cell, Some(prefetch));
        }
    })
}

/// Starts the prefetches for which there is room.
fn start_prefetches(env: &Arc<Env>) {
    loop {
        let Some(wanted) = env.prefetches.lock().begin() else { return };
        wanted(env);
    }
}

impl Committed {
    /// Fetches what is missing of a range as soon as there is room. Returns up to where that will happen.
    pub(crate) fn prefetch(self: &Arc<Self>, env: &Arc<Env>, ahead: &Ahead) -> u64 {
        let range = ahead.range.start..ahead.range.end.min(self.size()).max(ahead.range.start);
        if range.is_empty() || self.local(env).is_none() {
            return range.end;
        }
        let seed = env.session.id.load(Ordering::Relaxed);
        let mut reached = range.end;
        for cell in self.cells(env, &range) {
            let start = cell.file.start;
            let wanted = wanted(Arc::downgrade(self), cell, ahead.run.clone());
            if !env.prefetches.lock().add(wanted, ahead.spread, seed) {
                reached = start.max(range.start);
                break;
            }
        }
        start_prefetches(env);
        reached
    }

    /// Starts to fetch a cell, unless it is on its way.
    pub(super) fn flight(self: &Arc<Self>, env: &Arc<Env>, cell: Cell, early: Option<Prefetch>) -> Flight {
        let mut flights = self.flights.lock();
        if let Some(flight) = flights.get(&cell.file.start) {
            return flight.clone();
        }
        let (send, receive) = watch::channel(None);
        flights.insert(cell.file.start, Flight(receive.clone()));
        drop(flights);
        let (content, env) = (Arc::clone(self), Arc::clone(env));
        let runtime = env.runtime.clone();
        runtime.spawn(async move {
            let began = env.clock.now();
            let landed = {
                // Also runs if this task is dropped or panics, so that the next reader retries. Before the result is sent:
                // who reads again after a failure must not find it here.
                let _gone = Departed { content: &content, at: cell.file.start };
                content.land(&env, &cell).await
            };
            send.send_replace(Some(landed));
            if let Some(mut early) = early {
                early.took = Some(env.clock.now().since(began));
                drop(early);
                start_prefetches(&env);
            }
        });
        Flight(receive)
    }

    async fn land(&self, env: &Env, cell: &Cell) -> Landed {
        let _permit = env.fetches.acquire().await;
        let bytes = match fetch(env, cell).await {
            Ok(Fetched { data, from_disk }) => {
                env.counting.fetched(self.attr.ino, from_disk, (data.len() as u64).saturating_sub(from_disk));
                data
            }
            Err(e) => {
                tracing::warn!(ino = %self.attr.ino, chunk = %cell.chunk.id, error = %e, "read chunk");
                return Landed::Failed(e.kind());
            }
        };
        let Some(local) = self.local(env) else { return Landed::Bytes(bytes) };
        let (file, data, at) = (Arc::clone(local), bytes.clone(), cell.file.start);
        let fill = move || file.fill_at(&data, at);
        // If the disk is slower than the network, the kernel makes large writes wait. That must not stop the runtime.
        let filled = if bytes.len() > COPY_MAX as usize { blocking::run(fill).await } else { fill() };
        if filled.is_err() {
            return Landed::Bytes(bytes);
        }
        env.chunks.arrived(cell.chunk, &cell.range, local, at);
        Landed::Filled
    }
}

/// Removes a flight when its task ends.
struct Departed<'a> {
    content: &'a Committed,
    at: u64,
}

impl Drop for Departed<'_> {
    fn drop(&mut self) {
        self.content.flights.lock().remove(&self.at);
    }
}

/// Fetches a cell, retrying transient errors: a holder may die meanwhile.
async fn fetch(env: &Env, cell: &Cell) -> Result<Fetched> {
    let mut backoff = Backoff::new(env.clock.as_ref(), CHUNK_DEADLINE);
    loop {
        let got = env.within(backoff.left(), env.chunks.get(cell.chunk, cell.range.clone())).await;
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
    }
}
