//! The bytes of one file from an upstream Hub: several ranges at a time, returned in order.

use super::message::WantedFile;
use super::upstream::Upstream;
use crate::http::refusal::Refusal;
use crate::layout::repo_id::RepoId;
use bytes::Bytes;
use futures::StreamExt;
use hyper::StatusCode;
use reqwest::Response;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Ranges downloaded at a time, per file. They are in memory until it is their turn.
const AT_ONCE: usize = 8;
const PIECE_MIN: u64 = 4 << 20;
const PIECE_MAX: u64 = 8 << 20;
/// How often to try without receiving anything, and the pauses in between.
const TRIES: u32 = 8;
const PAUSE_MIN: Duration = Duration::from_millis(300);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// How long a new download tries to connect. Its clients have no response yet, and are refused if this fails.
const CONNECT_PATIENCE: Duration = Duration::from_millis(500);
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
    running: VecDeque<UnboundedReceiver<Arrived>>,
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
        let first = pieces.left.start..pieces.left.end.min(pieces.left.start + piece);
        let (response, is_part) = pieces.source.open(&first, true).await?;
        let first = if is_part { first } else { pieces.left.clone() };
        pieces.launch(first, Some((response, is_part)));
        Ok(pieces)
    }

    fn launch(&mut self, range: Range<u64>, response: Option<(Response, bool)>) {
        self.left.start = range.end;
        let (send, receive) = unbounded_channel();
        self.running.push_back(receive);
        let source = Arc::clone(&self.source);
        self.tasks.spawn(async move {
            if let Err(refusal) = source.download(range, response, &send).await {
                // Nobody listens any more if the download was given up.
                let _ = send.send(Err(refusal));
            }
        });
    }

    /// Replaces `batch` by the next bytes. It is empty at the end.
    pub(crate) async fn next(&mut self, batch: &mut Vec<u8>) -> Result<(), Refusal> {
        batch.clear();
        loop {
            while self.running.len() < AT_ONCE && !self.left.is_empty() {
                let range = self.left.start..self.left.end.min(self.left.start + self.piece);
                self.launch(range, None);
            }
            let Some(first) = self.running.front_mut() else { return Ok(()) };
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
            return Ok(());
        }
    }
}

impl Source {
    /// Asks for a range, several times if the other Hub is overloaded or cannot be reached.
    async fn open(&self, range: &Range<u64>, is_new: bool) -> Result<(Response, bool), Refusal> {
        let (mut tries, mut pause, began) = (1, PAUSE_MIN, Instant::now());
        let is_hopeless =
            |refusal: &Refusal| is_new && refusal.is_offline && began.elapsed() > CONNECT_PATIENCE;
        loop {
            match self.upstream.open(&self.repo, &self.file.commit, &self.file.path, range).await {
                // The download ends if nobody waits for it.
                Err(refusal) if refusal.is_limited => {
                    tokio::time::sleep(refusal.retry_after.unwrap_or(pause)).await
                }
                Err(refusal) if refusal.is_transient() && tries < TRIES && !is_hopeless(&refusal) => {
                    tokio::time::sleep(refusal.retry_after.unwrap_or(pause).min(PAUSE_MAX)).await;
                    (tries, pause) = (tries + 1, (pause * 2).min(PAUSE_MAX));
                }
                opened => return opened,
            }
        }
    }

    /// A few bytes, which no hash covers.
    pub(crate) async fn read(&self, range: Range<u64>) -> Result<Bytes, Refusal> {
        let opened = self.upstream.open(&self.repo, &self.file.commit, &self.file.path, &range).await?;
        if !opened.1 {
            return Err(Refusal::new(StatusCode::NOT_IMPLEMENTED, "the upstream Hub ignores ranges"));
        }
        let (send, mut receive) = unbounded_channel();
        self.download(range, Some(opened), &send).await?;
        let parts: Result<Vec<Bytes>, Refusal> = std::iter::from_fn(|| receive.try_recv().ok()).collect();
        Ok(parts?.concat().into())
    }

    /// Downloads a range, and continues after interruptions.
    async fn download(
        &self,
        mut range: Range<u64>,
        mut response: Option<(Response, bool)>,
        send: &UnboundedSender<Arrived>,
    ) -> Result<(), Refusal> {
        let mut in_vain = 0;
        loop {
            let start = range.start;
            let (response, is_part) = match response.take() {
                Some(response) => response,
                None => self.open(&range, false).await?,
            };
            let end = copy(response, if is_part { 0 } else { start }, &mut range, send).await;
            if range.is_empty() || send.is_closed() {
                return Ok(());
            }
            in_vain = if range.start > start { 0 } else { in_vain + 1 };
            if in_vain == TRIES {
                let message = end.unwrap_or_else(|| "the response ends too early".into());
                let message = format!("download from {}: {message}", self.upstream.host());
                return Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, message));
            }
        }
    }
}

/// Passes on a response, without its first `skip` bytes, and takes what arrived off the range. Returns why it ended early.
async fn copy(
    response: Response,
    mut skip: u64,
    range: &mut Range<u64>,
    send: &UnboundedSender<Arrived>,
) -> Option<String> {
    let mut stream = response.bytes_stream();
    while !range.is_empty() {
        let mut part = match stream.next().await? {
            Ok(part) => part,
            Err(e) => return Some(e.to_string()),
        };
        let skipped = skip.min(part.len() as u64);
        skip -= skipped;
        part = part.slice(skipped as usize..);
        part.truncate((range.end - range.start).min(part.len() as u64) as usize);
        range.start += part.len() as u64;
        if !part.is_empty() && send.send(Ok(part)).is_err() {
            return None;
        }
    }
    None
}
