//! The calling side of the bulk lane: a few connections per peer, each with one call at a time.

use super::buffers::Buffers;
use super::lane::Lane;
use super::{HELLO, MAGIC, NONCE, WELCOME, lane_keys, session_key};
use crate::bounds::{BULK_CONNECTIONS_MAX, BULK_GREETING, BULK_KEEP, BULK_RETRY};
use crate::crypto::random;
use crate::frame::{Frame, Type, decode_error};
use crate::rpc::lost;
use hfcache_base::limits::CONNECT_DEADLINE;
use hfcache_base::seam::{Answer, Call};
use hfcache_base::{Error, Kind, NodeId, Result};
use metrics::counter;
use parking_lot::Mutex;
use quinn::Connection;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

/// Tied to one QUIC connection, whose keys it uses.
pub(crate) struct BulkPool {
    peer: NodeId,
    connection: Connection,
    buffers: Arc<Buffers>,
    idle: Mutex<Vec<(Instant, Lane)>>,
    slots: Semaphore,
    /// TCP is blocked. Only the lifeline keeps trying it.
    blocked: AtomicBool,
}

impl BulkPool {
    pub(crate) fn new(peer: NodeId, connection: Connection, buffers: Arc<Buffers>) -> Self {
        Self {
            peer,
            connection,
            buffers,
            idle: Mutex::default(),
            slots: Semaphore::new(BULK_CONNECTIONS_MAX),
            blocked: AtomicBool::new(false),
        }
    }

    /// Whether a call would be sent at once.
    pub(crate) fn has_room(&self) -> bool {
        self.slots.available_permits() > 0
    }

    /// Closes connections that have been idle for too long.
    pub(crate) fn sweep(&self) {
        self.idle.lock().retain(|(since, _)| since.elapsed() < BULK_KEEP);
    }

    /// Keeps an idle connection and returns when it breaks, which happens as soon as the peer's process dies. If TCP is
    /// blocked, retries from time to time, so that no call has to.
    pub(crate) async fn lifeline(&self) {
        let mut held: Option<Lane> = None;
        loop {
            if (held.is_none() || self.blocked.load(Ordering::Relaxed))
                && let Some(lane) = self.connect().await
            {
                self.blocked.store(false, Ordering::Relaxed);
                held.get_or_insert(lane);
            }
            match &held {
                Some(lane) => tokio::select! {
                    () = lane.disturbed() => return,
                    () = sleep(BULK_RETRY) => {}
                },
                None => sleep(BULK_RETRY).await,
            }
        }
    }

    async fn lane(&self) -> Option<Lane> {
        loop {
            let idle = self.idle.lock().pop();
            match idle {
                Some((_, lane)) if lane.is_quiet() => return Some(lane),
                Some(_) => {}
                None => return self.connect().await,
            }
        }
    }

    /// Makes a call. Returns the call if it was not sent, so that it can go over QUIC.
    pub(crate) async fn call(&self, call: Call, deadline: Duration) -> Result<Result<Answer>, Call> {
        if self.blocked.load(Ordering::Relaxed) {
            return Err(call);
        }
        let Ok(_slot) = self.slots.acquire().await else { return Err(call) };
        // Calls that were queued for a dead peer must not each try to connect to it.
        let lane = tokio::select! {
            biased;
            e = self.connection.closed() => return Ok(Err(lost(e))),
            lane = self.lane() => lane,
        };
        let Some(mut lane) = lane else { return Err(call) };
        let frame =
            Frame { kind: Type::Call(call.service), deadline, head: call.head.len(), body: call.body_len() };
        let sent = tokio::select! {
            biased;
            sent = lane.send(frame, &call.head, &call.body) => sent,
            e = self.connection.closed() => return Ok(Err(lost(e))),
        };
        match sent {
            Ok(()) => {}
            // Its end was never sent, so the peer cannot have handled it.
            Err(e) if e.kind() == Kind::Unavailable => return Err(call),
            Err(e) => return Ok(Err(e)),
        }
        let answer = tokio::select! {
            biased;
            answer = self.receive(&mut lane) => answer,
            e = self.connection.closed() => Err(lost(e)),
        };
        Ok(answer.and_then(|answer| {
            self.idle.lock().push((Instant::now(), lane));
            answer
        }))
    }

    /// The outer error is from the connection, the inner one from the service.
    async fn receive(&self, lane: &mut Lane) -> Result<Result<Answer>> {
        let (frame, head) = lane.receive_head().await?;
        match frame.kind {
            Type::Done => {
                let body = lane.receive_body(frame.body, &self.buffers).await?;
                Ok(Ok(Answer { head, body }))
            }
            Type::Failed => Ok(Err(decode_error(&head))),
            other => Err(Error::new(Kind::Protocol, format!("unexpected reply type {other:?}"))),
        }
    }

    /// Opens a connection. `None` if TCP is blocked.
    async fn connect(&self) -> Option<Lane> {
        let connected = timeout(CONNECT_DEADLINE.min(BULK_GREETING), connect(&self.connection)).await;
        let error = match connected {
            Ok(Ok(lane)) => return Some(lane),
            Ok(Err(e)) => e,
            Err(_) => Error::from(Kind::TimedOut),
        };
        if self.connection.close_reason().is_none() && !self.blocked.swap(true, Ordering::Relaxed) {
            counter!("hfcache_bulk_blocked_total").increment(1);
            warn!(
                op = "bulk_connect", node = %self.peer, addr = %self.connection.remote_address(), error = %error,
                "cannot reach the node over TCP; large transfers use QUIC and more CPU. Check the firewall"
            );
        }
        None
    }
}

async fn connect(connection: &Connection) -> Result<Lane> {
    let mut stream = TcpStream::connect(connection.remote_address()).await.map_err(Error::io)?;
    stream.set_nodelay(true).map_err(Error::io)?;
    let mut nonces = [0; 2 * NONCE];
    nonces[..NONCE].copy_from_slice(&random::<NONCE>()?);
    let mut hello = [0; HELLO];
    hello[..4].copy_from_slice(MAGIC);
    hello[4..20].copy_from_slice(&session_key(connection)?);
    hello[20..].copy_from_slice(&nonces[..NONCE]);
    stream.write_all(&hello).await.map_err(Error::io)?;
    let mut welcome = [0; WELCOME];
    stream.read_exact(&mut welcome).await.map_err(Error::io)?;
    if &welcome[..4] != MAGIC {
        return Err(Error::new(Kind::Protocol, "not an hfcache bulk connection"));
    }
    nonces[NONCE..].copy_from_slice(&welcome[4..]);
    let (seal, open) = lane_keys(connection, &nonces)?;
    Lane::new(stream, &seal, &open)
}
