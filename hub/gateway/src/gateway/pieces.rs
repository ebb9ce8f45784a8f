//! The bytes of one file from an upstream Hub: several ranges at a time, returned in order.

use super::error::{Cause, DownloadError};
use super::message::WantedFile;
use super::retry::{Retried, Retry};
use super::upstream::Upstream;
use super::upstream::content::Opened;
use super::upstream::window::{PIECE_MAX, WindowShare, window_size};
use bytes::Bytes;
use hfcache_base::buffer::Buffer;
use hfcache_cache::budget::slots::Slot;
use hfcache_layout::repo_id::RepoId;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::task::JoinSet;

/// A slot for memory holds this much.
const PIECE_MIN: u64 = 4 << 20;
/// Ranges on a busy link all end at the same time, and only then can they be stored. So on such a link, at
/// most this fraction of what is left of a file is on its way.
const IN_FLIGHT_FRACTION: u64 = 4;
/// Reads from the network that may wait for the writer, if a range has no slot for its memory.
const BACKLOG: usize = 2;
/// Batches end at multiples of this. A local copy then gets their checksums without reading.
const BATCH: u64 = 1 << 20;
/// Each batch costs a write, and a call for each client. So it may take this long to fill one.
const GATHER_MAX: Duration = Duration::from_millis(500);

type Arrived = Result<Bytes, DownloadError>;

/// What to download from where.
#[derive(Clone)]
pub struct Source {
    pub upstream: Arc<Upstream>,
    pub repo: RepoId,
    pub file: WantedFile,
    /// Whether the download updates a branch, so that no job depends on it.
    pub is_background: bool,
}

/// A range that was asked for. It is in memory until it is its turn.
struct Running {
    arrived: Receiver<Arrived>,
    _share: WindowShare,
    _slots: Option<Vec<Slot>>,
}

pub struct Pieces {
    source: Arc<Source>,
    /// What nobody downloads yet.
    left: Range<u64>,
    piece: u64,
    /// Where the next batch begins, and what the last one has left for it.
    offset: u64,
    rest: Arrived,
    running: VecDeque<Running>,
    tasks: JoinSet<()>,
}

impl Pieces {
    /// Begins with one request, to see whether the server supports ranges.
    pub async fn start(source: Arc<Source>, range: Range<u64>) -> Result<Self, DownloadError> {
        let piece = (source.file.size / 256).clamp(PIECE_MIN, PIECE_MAX);
        let mut pieces = Self {
            source,
            offset: range.start,
            rest: Ok(Bytes::new()),
            left: range,
            piece,
            running: VecDeque::new(),
            tasks: JoinSet::new(),
        };
        if pieces.left.is_empty() {
            return Ok(pieces);
        }
        let first = pieces.next_range();
        let share = pieces.source.upstream.window.acquire().await;
        let mut retry = Retry::new(&pieces.source.upstream.clock, Retried::FirstRange);
        let opened = loop {
            let error = match pieces.source.open(&first).await {
                Ok(opened) => break opened,
                Err(error) => error,
            };
            pieces.source.pause(&mut retry, error).await?;
        };
        let first = if opened.is_part { first } else { pieces.left.clone() };
        pieces.launch(first, Some(opened), share, None);
        Ok(pieces)
    }

    fn next_range(&self) -> Range<u64> {
        self.left.start..self.left.end.min(self.left.start + self.piece)
    }

    /// Asks for as many ranges as the window and the memory allow, and at least for one.
    async fn launch_more(&mut self) {
        let upstream = Arc::clone(&self.source.upstream);
        while self.running.len() < window_size() && !self.left.is_empty() {
            let in_flight = self.running.len() as u64 * self.piece;
            if in_flight * IN_FLIGHT_FRACTION > self.left.end - self.left.start && upstream.window.is_full() {
                return;
            }
            let share = match upstream.window.try_acquire() {
                Some(share) => share,
                None if self.running.is_empty() => upstream.window.acquire().await,
                None => return,
            };
            // Read-ahead takes no memory from those who wait. The window bounds its own.
            let memory = (0..self.piece.div_ceil(PIECE_MIN)).map(|_| upstream.slot_ahead());
            let slots = if share.is_awaited { memory.collect() } else { None };
            if share.is_awaited && slots.is_none() && !self.running.is_empty() {
                return;
            }
            self.launch(self.next_range(), None, share, slots);
        }
    }

    fn launch(
        &mut self,
        range: Range<u64>,
        opened: Option<Opened>,
        share: WindowShare,
        slots: Option<Vec<Slot>>,
    ) {
        self.left.start = range.end;
        let has_memory = opened.is_none() && (slots.is_some() || !share.is_awaited);
        let (send, arrived) = channel(if has_memory { Semaphore::MAX_PERMITS } else { BACKLOG });
        self.running.push_back(Running { arrived, _share: share, _slots: slots });
        let source = Arc::clone(&self.source);
        while self.tasks.try_join_next().is_some() {}
        self.tasks.spawn(async move {
            if let Err(error) = source.download(range, opened, &send).await {
                // Nobody listens any more if the download was given up.
                let _ = send.send(Err(error)).await;
            }
        });
    }

    /// The next bytes. They are empty at the end.
    pub async fn next(&mut self) -> Result<Bytes, DownloadError> {
        let mut part = std::mem::replace(&mut self.rest, Ok(Bytes::new()))?;
        if part.is_empty() {
            part = self.receive().await?;
        }
        let room = (BATCH - self.offset % BATCH).min(self.left.end - self.offset) as usize;
        // Each part is copied at once, so that the connection can use its memory again.
        let mut batch = Buffer::take(room);
        let mut len = 0;
        let clock = Arc::clone(&self.source.upstream.clock);
        let mut overdue = clock.sleep(GATHER_MAX);
        while !part.is_empty() {
            self.source.upstream.set_stall(None);
            let taken = part.len().min(room - len);
            batch[len..len + taken].copy_from_slice(&part.split_to(taken));
            len += taken;
            if len == room {
                self.rest = Ok(part);
                break;
            }
            let received = tokio::select! {
                biased;
                () = &mut overdue => break,
                received = self.receive() => received,
            };
            match received {
                Ok(next) => part = next,
                // The bytes before a fault are kept.
                Err(error) => self.rest = Err(error),
            }
        }
        self.offset += len as u64;
        batch.truncate(len);
        Ok(batch.into_bytes())
    }

    /// What a connection has read next. Nothing is lost if this is cancelled.
    async fn receive(&mut self) -> Arrived {
        loop {
            self.launch_more().await;
            let Some(first) = self.running.front_mut() else { return Ok(Bytes::new()) };
            if let Some(part) = first.arrived.recv().await {
                return part;
            }
            self.running.pop_front();
        }
    }
}

impl Source {
    async fn open(&self, range: &Range<u64>) -> Result<Opened, DownloadError> {
        self.upstream.open(&self.repo, &self.file, range).await
    }

    /// Waits before the next attempt, and tells the clients of the file why it does not advance.
    async fn pause(&self, retry: &mut Retry, error: DownloadError) -> Result<(), DownloadError> {
        self.upstream.set_stall(Some(error.clone()));
        retry.after(error).await
    }

    /// A few bytes, which no hash covers.
    pub async fn read(&self, range: Range<u64>) -> Result<Bytes, DownloadError> {
        let opened = self.open(&range).await?;
        if !opened.is_part && range != (0..self.file.size) {
            return Err(DownloadError::new(Cause::NoRoute, "the upstream Hub ignores ranges"));
        }
        let (send, mut receive) = channel(Semaphore::MAX_PERMITS);
        self.download(range, Some(opened), &send).await?;
        let parts: Result<Vec<Bytes>, DownloadError> =
            std::iter::from_fn(|| receive.try_recv().ok()).collect();
        Ok(parts?.concat().into())
    }

    /// Downloads a range, and continues after interruptions.
    async fn download(
        &self,
        mut range: Range<u64>,
        mut opened: Option<Opened>,
        send: &Sender<Arrived>,
    ) -> Result<(), DownloadError> {
        let mut retry = Retry::new(&self.upstream.clock, Retried::Range);
        loop {
            let start = range.start;
            let attempt = async {
                let opened = match opened.take() {
                    Some(opened) => opened,
                    None => self.open(&range).await?,
                };
                self.copy(opened, &mut range, send).await
            };
            let Err(error) = attempt.await else { return Ok(()) };
            if range.start > start {
                retry.advance(range.start);
            } else {
                self.pause(&mut retry, error).await?;
            }
        }
    }

    /// Passes on a response, and takes what has arrived off the range.
    async fn copy(
        &self,
        opened: Opened,
        range: &mut Range<u64>,
        send: &Sender<Arrived>,
    ) -> Result<(), DownloadError> {
        let mut skip = if opened.is_part { 0 } else { range.start };
        let mut response = opened.response;
        while !range.is_empty() {
            let Ok(Some(mut part)) = self.upstream.next_bytes(&mut response).await else {
                let message = format!("{} has stopped sending {}", self.upstream.host(), self.file.path);
                return Err(DownloadError::new(Cause::UpstreamDown, message));
            };
            let skipped = skip.min(part.len() as u64);
            skip -= skipped;
            part = part.slice(skipped as usize..);
            part.truncate((range.end - range.start).min(part.len() as u64) as usize);
            range.start += part.len() as u64;
            if !part.is_empty() && send.send(Ok(part)).await.is_err() {
                break;
            }
        }
        Ok(())
    }
}
