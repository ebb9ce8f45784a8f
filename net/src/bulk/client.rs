//! The calling side of the bulk transport: a few connections per peer, each with one call at a time.

use super::connection::BulkConnection;
use super::dial::{greet, open};
use super::path::Path;
use super::progress::BytesReceived;
use crate::bounds::{BULK_KEEP, BULK_RETRY, PROBE_TIMEOUT};
use crate::frame::{Frame, Type, decode_error};
use crate::quic::rpc::{lost, ping};
use hfcache_base::limits::Tuning;
use hfcache_base::seam::{Answer, Call, MtuFault};
use hfcache_base::{Error, Kind, NodeId, Result};
use metrics::counter;
use parking_lot::Mutex;
use quinn::Connection;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

/// Tied to one QUIC connection, whose keys it uses.
pub(crate) struct BulkPool {
    peer: NodeId,
    connection: Connection,
    received: Arc<BytesReceived>,
    idle: Mutex<Vec<(Instant, BulkConnection)>>,
    slots: Semaphore,
    /// TCP is blocked. Only the lifeline keeps trying it.
    blocked: AtomicBool,
    path: Arc<Path>,
    /// Watches the path until it is dropped.
    _watcher: JoinSet<()>,
}

/// Has the path probed if a call ends without a reply: its caller may give up before it counts as slow.
struct ProbeOnDrop<'a>(&'a Path);

impl Drop for ProbeOnDrop<'_> {
    fn drop(&mut self) {
        self.0.request_probe();
    }
}

impl BulkPool {
    /// `is_lazy`: the path is not probed before the first call. Many connections of light members have none.
    pub(crate) fn new(
        peer: NodeId,
        connection: Connection,
        received: Arc<BytesReceived>,
        is_lazy: bool,
    ) -> Self {
        let path = Arc::new(Path::new(peer, connection.clone()));
        let mut watcher = JoinSet::new();
        let watched = path.clone();
        watcher.spawn(async move { watched.watch(is_lazy).await });
        Self {
            peer,
            connection,
            received,
            idle: Mutex::default(),
            slots: Semaphore::new(Tuning::get().connections),
            blocked: AtomicBool::new(false),
            path,
            _watcher: watcher,
        }
    }

    pub(crate) async fn check_mtu(&self) -> Option<MtuFault> {
        self.path.check().await
    }

    /// Whether a call would be sent at once.
    pub(crate) fn has_capacity(&self) -> bool {
        self.slots.available_permits() > 0
    }

    /// Closes connections that have been idle for too long.
    pub(crate) fn sweep(&self) {
        self.idle.lock().retain(|(since, _)| since.elapsed() < BULK_KEEP);
    }

    /// Keeps an idle connection and returns when it breaks, which happens as soon as the peer's process dies.
    /// If TCP is blocked, retries from time to time, so that no call has to.
    pub(crate) async fn lifeline(&self) {
        let mut held: Option<BulkConnection> = None;
        loop {
            if (held.is_none() || self.blocked.load(Ordering::Relaxed))
                && let Some(connection) = self.connect().await
            {
                self.blocked.store(false, Ordering::Relaxed);
                held.get_or_insert(connection);
            }
            match &held {
                Some(connection) => tokio::select! {
                    _ = connection.disturbed() => return,
                    () = sleep(BULK_RETRY) => {}
                },
                None => sleep(BULK_RETRY).await,
            }
        }
    }

    async fn connection(&self) -> Option<BulkConnection> {
        loop {
            let idle = self.idle.lock().pop();
            match idle {
                Some((_, connection)) if connection.is_reusable() => return Some(connection),
                Some(_) => {}
                None => return self.connect().await,
            }
        }
    }

    /// Makes a call. Returns the call if it was not sent, so that it can go over QUIC.
    pub(crate) async fn call(&self, call: Call, deadline: Duration) -> Result<Result<Answer>, Call> {
        let Ok(_slot) = self.slots.acquire().await else { return Err(call) };
        if !self.path.is_open().await || self.blocked.load(Ordering::Relaxed) {
            return Err(call);
        }
        // Calls that were queued for a dead peer must not each try to connect to it.
        let connection = tokio::select! {
            biased;
            e = self.connection.closed() => return Ok(Err(lost(e))),
            connection = self.connection() => connection,
        };
        let Some(mut connection) = connection else { return Err(call) };
        let frame =
            Frame { kind: Type::Call(call.service), deadline, head: call.head.len(), body: call.body_len() };
        let unanswered = ProbeOnDrop(&self.path);
        let mut failure = std::pin::pin!(self.failure());
        let sent = tokio::select! {
            biased;
            sent = connection.send(frame, &call.head, &call.body) => sent,
            e = &mut failure => Err(e),
        };
        let answer = match sent {
            Ok(()) => tokio::select! {
                biased;
                answer = self.receive(&mut connection) => answer,
                e = &mut failure => Err(e),
            },
            // Its end was never sent, so the peer cannot have handled it.
            Err(e) if e.kind() == Kind::Unavailable && self.connection.close_reason().is_none() => {
                connection.reset();
                return Err(call);
            }
            Err(e) => Err(e),
        };
        match answer {
            Ok(answer) => {
                std::mem::forget(unanswered);
                self.idle.lock().push((Instant::now(), connection));
                Ok(answer)
            }
            Err(e) => {
                connection.reset();
                Ok(Err(e))
            }
        }
    }

    /// Returns when a call cannot succeed any more. Has the path probed while it waits.
    async fn failure(&self) -> Error {
        let doubts = async {
            loop {
                sleep(PROBE_TIMEOUT).await;
                self.path.request_probe();
            }
        };
        tokio::select! {
            e = self.connection.closed() => lost(e),
            () = self.path.narrowed() => Error::new(Kind::Unavailable, "large packets are lost; check the MTU"),
            never = doubts => never,
        }
    }

    /// The outer error is from the connection, the inner one from the service.
    async fn receive(&self, connection: &mut BulkConnection) -> Result<Result<Answer>> {
        let (frame, head) = connection.receive_head().await?;
        match frame.kind {
            Type::Done => {
                let body = connection.receive_body(frame.body, &self.received).await?;
                Ok(Ok(Answer { head, body }))
            }
            Type::Failed => Ok(Err(decode_error(&head))),
            other => Err(Error::new(Kind::Protocol, format!("unexpected reply type {other:?}"))),
        }
    }

    /// Opens a connection. `None` if TCP is blocked, or the peer takes no more.
    async fn connect(&self) -> Option<BulkConnection> {
        let stream = match open(&self.connection).await {
            Ok(stream) => stream,
            Err(error) => {
                self.note_blocked(&error).await;
                return None;
            }
        };
        match greet(&self.connection, stream).await {
            Ok(connection) => Some(connection),
            Err(error) => {
                debug!(op = "bulk_connect", node = %self.peer, %error, "the node is busy; using QUIC");
                // Not every call should wait that long.
                self.blocked.fetch_or(error.kind() == Kind::TimedOut, Ordering::Relaxed);
                None
            }
        }
    }

    async fn note_blocked(&self, error: &Error) {
        // A node that has just died refuses connections, too.
        if ping(&self.connection).await.is_ok() && !self.blocked.swap(true, Ordering::Relaxed) {
            counter!("hfcache_bulk_blocked_total").increment(1);
            warn!(
                op = "bulk_connect", node = %self.peer, addr = %self.connection.remote_address(), error = %error,
                "cannot reach the node over TCP; large transfers use QUIC and more CPU. Check the firewall"
            );
        }
    }
}
