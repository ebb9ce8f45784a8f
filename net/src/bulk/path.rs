//! Finds out whether large packets reach a peer, and come back.
//!
//! If a switch has a smaller MTU than the hosts, it drops large packets without a word. TCP connects, and
//! then hangs with the first full segment. QUIC finds the size that gets through, so transfers use it until a
//! probe succeeds again.

use super::connection::BulkConnection;
use super::dial::dial;
use crate::bounds::{BULK_RETRY, PROBE, PROBE_PAUSE, PROBE_TIMEOUT, UDP_PAYLOAD_MAX};
use crate::frame::{Frame, Type};
use hfcache_base::seam::MtuFault;
use hfcache_base::{Error, Kind, NodeId, Result};
use metrics::counter;
use quinn::Connection;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

/// How many greetings in a row have to overtake a probe. On a busy machine, one may by chance.
const GREETINGS: u32 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeResult {
    /// The first probe is under way.
    Pending,
    /// Nothing speaks against TCP.
    Open,
    /// Packets of this size are lost.
    Narrow(u32),
}

pub(super) struct Path {
    peer: NodeId,
    connection: Connection,
    verdict: watch::Sender<ProbeResult>,
    doubt: Notify,
    used: Notify,
}

impl Path {
    pub(super) fn new(peer: NodeId, connection: Connection) -> Self {
        Self {
            peer,
            connection,
            verdict: watch::Sender::new(ProbeResult::Pending),
            doubt: Notify::new(),
            used: Notify::new(),
        }
    }

    /// Whether TCP can carry calls. Waits for the first probe.
    pub(super) async fn is_open(&self) -> bool {
        self.used.notify_one();
        let mut verdict = self.verdict.subscribe();
        let known = verdict.wait_for(|verdict| *verdict != ProbeResult::Pending).await;
        known.is_ok_and(|verdict| *verdict == ProbeResult::Open)
    }

    /// Returns when large packets are known to be lost.
    pub(super) async fn narrowed(&self) {
        let _ = self.verdict.subscribe().wait_for(|verdict| matches!(verdict, ProbeResult::Narrow(_))).await;
    }

    /// Asks for a probe, because a transfer is slow or has failed.
    pub(super) fn request_probe(&self) {
        self.doubt.notify_one();
    }

    /// Probes at first, after each doubt, and from time to time while packets are lost. Never returns.
    pub(super) async fn watch(&self, is_lazy: bool) {
        if is_lazy {
            self.used.notified().await;
        }
        loop {
            let began = Instant::now();
            let is_narrow = self.check().await.is_some();
            // All transfers of a busy peer are slow. Probes must not add much to its load.
            let pause = (began.elapsed() * 10).clamp(PROBE_PAUSE, BULK_RETRY);
            sleep(if is_narrow { BULK_RETRY } else { pause }).await;
            if !is_narrow {
                self.doubt.notified().await;
            }
        }
    }

    /// Probes the path and records the result.
    pub(super) async fn check(&self) -> Option<MtuFault> {
        let node = self.peer;
        let addr = self.connection.remote_address();
        let verdict = probe(&self.connection).await.unwrap_or_else(|e| {
            // The peer is gone or TCP is blocked. Calls find that out by themselves.
            debug!(op = "probe", %node, error = %e, "cannot probe the path");
            Some(*self.verdict.borrow())
                .filter(|old| *old != ProbeResult::Pending)
                .unwrap_or(ProbeResult::Open)
        });
        let was_narrow = matches!(self.verdict.send_replace(verdict), ProbeResult::Narrow(_));
        let ProbeResult::Narrow(mtu) = verdict else {
            if was_narrow {
                info!(op = "probe", %node, %addr, "large packets get through again");
            }
            return None;
        };
        if !was_narrow {
            counter!("hfcache_bulk_stalled_total").increment(1);
            warn!(
                op = "probe", %node, %addr, mtu,
                "large packets to or from the node are lost; transfers use QUIC and more CPU. Check the MTU of hosts and switches"
            );
        }
        Some(MtuFault { mtu, passes: self.largest_packet().filter(|passes| *passes < mtu) })
    }

    /// The largest packet that QUIC gets through, unless that is the largest that it tries.
    fn largest_packet(&self) -> Option<u32> {
        let payload = self.connection.stats().path.current_mtu;
        let headers = if self.connection.remote_address().is_ipv4() { 28 } else { 48 };
        (payload < UDP_PAYLOAD_MAX).then_some(u32::from(payload) + headers)
    }
}

/// Sends [`PROBE`] bytes each way on a connection of its own.
async fn probe(connection: &Connection) -> Result<ProbeResult> {
    let mut bulk = dial(connection).await?;
    let mtu = bulk.mtu()?;
    let exchange = async {
        match exchange(&mut bulk).await {
            Ok(()) => Ok(ProbeResult::Open),
            Err(e) if e.kind() == Kind::TimedOut => std::future::pending().await,
            Err(e) => Err(e),
        }
    };
    // A peer that is only busy would not answer later greetings before the probe.
    let overtaken = async {
        sleep(PROBE_TIMEOUT).await;
        for _ in 0..GREETINGS {
            let began = Instant::now();
            dial(connection).await?;
            sleep(PROBE_TIMEOUT / 2 / GREETINGS + began.elapsed()).await;
        }
        Ok(ProbeResult::Narrow(mtu))
    };
    let verdict = tokio::select! {
        biased;
        verdict = exchange => verdict,
        verdict = overtaken => verdict,
    };
    bulk.reset();
    verdict
}

async fn exchange(connection: &mut BulkConnection) -> Result<()> {
    send_probe(connection).await?;
    let (frame, _) = connection.receive_head().await?;
    match frame.kind {
        Type::Probe => Ok(()),
        other => Err(Error::new(Kind::Protocol, format!("unexpected reply type {other:?}"))),
    }
}

/// A probe and its reply look the same.
pub(super) async fn send_probe(connection: &mut BulkConnection) -> Result<()> {
    let frame = Frame { kind: Type::Probe, deadline: Duration::ZERO, head: PROBE, body: 0 };
    connection.send(frame, &vec![0; PROBE], &[]).await
}
