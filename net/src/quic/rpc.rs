//! Calls over QUIC: one bidirectional stream per call, with one frame in each direction.
//!
//! A caller that gives up resets the stream. The server notices and drops the handler. A server without
//! memory for a call resets it, too, and the caller sends it again.

use super::code;
use crate::bounds::{FULL_PAUSE_MAX, FULL_PAUSE_MIN, HEAD_STALL};
use crate::frame::{FRAME_LEN, Frame, Type, decode_error, reply};
use bytes::Bytes;
use hfcache_base::limits::BULK_FROM;
use hfcache_base::seam::Answer;
use hfcache_base::{Error, Kind, Result};
use metrics::counter;
use quinn::{Connection, ReadError, ReadExactError, RecvStream, SendStream, WriteError};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Resets the stream if dropped before it is finished.
pub(crate) struct Stream {
    pub(crate) send: SendStream,
    recv: RecvStream,
    done: bool,
}

impl Drop for Stream {
    fn drop(&mut self) {
        if !self.done {
            // Only fails if the stream is already closed.
            let _ = self.send.reset(code::CANCELED);
            let _ = self.recv.stop(code::CANCELED);
        }
    }
}

/// The connection was lost: the call may or may not have been handled.
pub(crate) fn lost(e: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::new(Kind::Unavailable, "connection lost").with_source(e)
}

impl Stream {
    pub(crate) fn new((send, recv): (SendStream, RecvStream)) -> Self {
        Self { send, recv, done: false }
    }

    /// [`Kind::WouldBlock`] if the other side has deferred the call.
    pub(crate) async fn read_frame(&mut self) -> Result<Frame> {
        let mut bytes = [0; FRAME_LEN];
        self.recv.read_exact(&mut bytes).await.map_err(|e| match e {
            ReadExactError::FinishedEarly(0) => Error::new(Kind::Unavailable, "no reply from peer"),
            ReadExactError::FinishedEarly(_) => Error::new(Kind::Protocol, "truncated frame"),
            ReadExactError::ReadError(ReadError::Reset(code::FULL)) => Error::from(Kind::WouldBlock),
            ReadExactError::ReadError(e) => lost(e),
        })?;
        Frame::decode(&bytes)
    }

    /// Reads the head of a call. Fails if it stalls.
    pub(crate) async fn read_head(&mut self, len: usize) -> Result<Bytes> {
        self.read(len, Some(HEAD_STALL)).await
    }

    /// Reads the next part of a message. `time_limit` applies to each piece of it.
    async fn read(&mut self, len: usize, time_limit: Option<Duration>) -> Result<Bytes> {
        let mut whole: Vec<u8> = Vec::new();
        while whole.len() < len {
            let next = self.recv.read_chunk(len - whole.len(), true);
            let chunk = match time_limit {
                Some(limit) => {
                    timeout(limit, next).await.map_err(|_| Error::new(Kind::TimedOut, "the call stalled"))?
                }
                None => next.await,
            };
            let chunk =
                chunk.map_err(lost)?.ok_or_else(|| Error::new(Kind::Protocol, "truncated frame"))?.bytes;
            if whole.is_empty() {
                if chunk.len() == len {
                    return Ok(chunk);
                }
                whole.reserve_exact(len);
            }
            whole.extend_from_slice(&chunk);
        }
        Ok(whole.into())
    }

    /// Reads the last part, after which the stream must end. Reading the end also avoids sending a packet to
    /// stop the other side.
    pub(crate) async fn read_last(&mut self, len: usize) -> Result<Bytes> {
        let part = self.read(len, None).await?;
        if self.recv.read_chunk(1, true).await.map_err(lost)?.is_some() {
            return Err(Error::new(Kind::Protocol, "trailing bytes after frame"));
        }
        Ok(part)
    }

    async fn write(&mut self, frame: Frame, head: Bytes, body: &[Bytes]) -> Result<(), WriteError> {
        if frame.body >= BULK_FROM {
            // Must not delay pings and Raft messages. Only fails if the stream was reset.
            let _ = self.send.set_priority(-1);
        }
        let mut parts = Vec::with_capacity(2 + body.len());
        parts.push(Bytes::copy_from_slice(&frame.encode()));
        parts.push(head);
        parts.extend_from_slice(body);
        self.send.write_all_chunks(&mut parts).await?;
        counter!("hfcache_sent_bytes_total", "lane" => "quic").increment(frame.body as u64);
        // Only fails if the stream was reset, which the reader will notice.
        let _ = self.send.finish();
        Ok(())
    }

    /// Drops what has arrived of a call, and tells the caller to send it again.
    pub(crate) fn defer(mut self) {
        // Only fails if the stream is already closed.
        let _ = self.send.reset(code::FULL);
        let _ = self.recv.stop(code::FULL);
        self.done = true;
    }

    pub(crate) async fn respond(mut self, answer: Result<Answer>) {
        let (frame, head, body) = reply(answer);
        if self.write(frame, head, &[body]).await.is_ok() {
            // The rest of the request is not needed.
            let _ = self.recv.stop(code::CANCELED);
            self.done = true;
        }
    }
}

/// Sends a request of any type and returns the reply. The caller must limit the time.
pub(crate) async fn exchange(
    connection: &Connection,
    kind: Type,
    deadline: Duration,
    head: Bytes,
    body: Vec<Bytes>,
) -> Result<Answer> {
    let request = Frame { kind, deadline, head: head.len(), body: body.iter().map(Bytes::len).sum() };
    let mut pause = FULL_PAUSE_MIN;
    let (mut stream, frame) = loop {
        let mut stream = Stream::new(connection.open_bi().await.map_err(lost)?);
        match stream.write(request, head.clone(), &body).await {
            // Stopped: the reply was sent before the whole request was read.
            Ok(()) | Err(WriteError::Stopped(_)) => {}
            Err(e) => return Err(lost(e)),
        }
        match stream.read_frame().await {
            Err(e) if e.kind() == Kind::WouldBlock => drop(stream),
            frame => break (stream, frame?),
        }
        sleep(pause).await;
        pause = FULL_PAUSE_MAX.min(pause * 2);
    };
    let head = stream.read(frame.head, None).await?;
    let body = stream.read_last(frame.body).await?;
    counter!("hfcache_received_bytes_total", "lane" => "quic").increment(body.len() as u64);
    stream.done = true;
    match frame.kind {
        Type::Done => Ok(Answer { head, body }),
        Type::Failed => Err(decode_error(&head)),
        other => Err(Error::new(Kind::Protocol, format!("unexpected reply type {other:?}"))),
    }
}

pub(crate) async fn ping(connection: &Connection) -> Result<()> {
    exchange(connection, Type::Ping, Duration::ZERO, Bytes::new(), Vec::new()).await.map(drop)
}
