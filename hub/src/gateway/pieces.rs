//! The bytes of one file from an upstream Hub: several ranges at a time, returned in order.

use super::message::WantedFile;
use super::upstream::Upstream;
use super::upstream::content::Opened;
use crate::http::refusal::Refusal;
use crate::layout::repo_id::RepoId;
use crate::slots::Slot;
use bytes::Bytes;
use futures::StreamExt;
use hyper::StatusCode;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Ranges downloaded at a time, per file. They are in memory until it is their turn.
const AT_ONCE: usize = 8;
const PIECE_MIN: u64 = 4 << 20;
const PIECE_MAX: u64 = 8 << 20;
/// Reads from the network that may wait for the writer, if a range has no slot for its memory.
const BACKLOG: usize = 2;
const PAUSE_MIN: Duration = Duration::from_millis(300);
const PAUSE_MAX: Duration = Duration::from_secs(8);
/// How often a range may get a wrong response in a row.
const WRONG_MAX: u32 = 5;
/// How long a new download tries to connect. Its clients have no response yet.
const CONNECT_TIME: Duration = Duration::from_millis(500);
/// Bytes to return at a time, if there are so many.
const BATCH: usize = 1 << 20;

type Arrived = Result<Bytes, Refusal>;

/// What to download from where.
pub(crate) struct Source {
    pub(crate) upstream: Arc<Upstream>,
    pub(crate) repo: RepoId,
    pub(crate) file: WantedFile,
    /// It updates a branch, and no job depends on it.
    pub(crate) is_background: bool,
}

pub(crate) struct Pieces {
    source: Arc<Source>,
    /// What nobody downloads yet.
    left: Range<u64>,
    piece: u64,
    running: VecDeque<(Receiver<Arrived>, Option<Slot>)>,
    tasks: JoinSet<()>,
}

impl Pieces {
    /// Begins with one request, to see whether the server supports ranges.
    pub(crate) async fn start(source: Arc<Source>, range: Range<u64>) -> Result<Self, Refusal> {
        let piece = (source.file.size / 256).clamp(PIECE_MIN, PIECE_MAX);
        let mut pieces = Self { source, left: range, piece, running: VecDeque::new(), tasks: JoinSet::new() };
        if pieces.left.is_empty() {
            return Ok(pieces);
        }
        let first = pieces.next_range();
        let mut retries = Retries::new();
        let opened = loop {
            match pieces.source.open(&first).await {
                Ok(opened) => break opened,
                Err(error) if error.is_unavailable() && retries.began.elapsed() > CONNECT_TIME => {
                    return Err(error);
                }
                Err(error) => retries.pause(&pieces.source.upstream, error).await?,
            }
        };
        let first = if opened.is_part { first } else { pieces.left.clone() };
        pieces.launch(first, Some(opened), None);
        Ok(pieces)
    }

    fn next_range(&self) -> Range<u64> {
        self.left.start..self.left.end.min(self.left.start + self.piece)
    }

    fn launch(&mut self, range: Range<u64>, opened: Option<Opened>, slot: Option<Slot>) {
        self.left.start = range.end;
        let (send, receive) = channel(if slot.is_some() { Semaphore::MAX_PERMITS } else { BACKLOG });
        self.running.push_back((receive, slot));
        let source = Arc::clone(&self.source);
        while self.tasks.try_join_next().is_some() {}
        self.tasks.spawn(async move {
            if let Err(refusal) = source.download(range, opened, &send).await {
                // Nobody listens any more if the download was given up.
                let _ = send.send(Err(refusal)).await;
            }
        });
    }

    /// Replaces `batch` by the next bytes. It is empty at the end.
    pub(crate) async fn next(&mut self, batch: &mut Vec<u8>) -> Result<(), Refusal> {
        batch.clear();
        loop {
            while self.running.len() < AT_ONCE && !self.left.is_empty() {
                let slot = self.source.upstream.slot_ahead();
                if slot.is_none() && !self.running.is_empty() {
                    break;
                }
                self.launch(self.next_range(), None, slot);
            }
            let Some((first, _)) = self.running.front_mut() else { return Ok(()) };
            let Some(arrived) = first.recv().await else {
                self.running.pop_front();
                continue;
            };
            batch.extend_from_slice(&arrived?);
            while batch.len() < BATCH
                && let Ok(arrived) = first.try_recv()
            {
                batch.extend_from_slice(&arrived?);
            }
            self.source.upstream.set_fault(None);
            return Ok(());
        }
    }
}

/// The attempts since the last progress.
struct Retries {
    began: Instant,
    wrong: u32,
}

impl Retries {
    fn new() -> Self {
        Self { began: Instant::now(), wrong: 0 }
    }

    /// Pauses before the next attempt, or returns the error.
    async fn pause(&mut self, upstream: &Upstream, error: Refusal) -> Result<(), Refusal> {
        let is_wrong = error.status == StatusCode::BAD_GATEWAY;
        self.wrong += u32::from(is_wrong);
        let may_pass = error.is_transient() && self.began.elapsed() < upstream.retry_time;
        if !(may_pass || error.is_limited || is_wrong && self.wrong < WRONG_MAX) {
            return Err(error);
        }
        let pause = error.retry_after.unwrap_or_else(|| self.began.elapsed().clamp(PAUSE_MIN, PAUSE_MAX));
        upstream.set_fault(Some(error.message));
        tokio::time::sleep(pause).await;
        Ok(())
    }
}

impl Source {
    async fn open(&self, range: &Range<u64>) -> Result<Opened, Refusal> {
        self.upstream.open(&self.repo, &self.file, range).await
    }

    /// A few bytes, which no hash covers.
    pub(crate) async fn read(&self, mut range: Range<u64>) -> Result<Bytes, Refusal> {
        let opened = self.open(&range).await?;
        if !opened.is_part {
            return Err(Refusal::new(StatusCode::NOT_IMPLEMENTED, "the upstream Hub ignores ranges"));
        }
        let (send, mut receive) = channel(Semaphore::MAX_PERMITS);
        self.copy(opened, &mut range, &send).await?;
        let parts: Result<Vec<Bytes>, Refusal> = std::iter::from_fn(|| receive.try_recv().ok()).collect();
        Ok(parts?.concat().into())
    }

    /// Downloads a range, and continues after interruptions.
    async fn download(
        &self,
        mut range: Range<u64>,
        mut opened: Option<Opened>,
        send: &Sender<Arrived>,
    ) -> Result<(), Refusal> {
        let mut retries = Retries::new();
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
                retries = Retries::new();
            } else {
                retries.pause(&self.upstream, error).await?;
            }
        }
    }

    /// Passes on a response, and takes what has arrived off the range.
    async fn copy(
        &self,
        opened: Opened,
        range: &mut Range<u64>,
        send: &Sender<Arrived>,
    ) -> Result<(), Refusal> {
        let mut skip = if opened.is_part { 0 } else { range.start };
        let mut stream = opened.response.bytes_stream();
        while !range.is_empty() {
            let Some(Ok(mut part)) = stream.next().await else {
                let message = format!("{} has stopped sending {}", self.upstream.host(), self.file.path);
                return Err(Refusal::unavailable(message));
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
