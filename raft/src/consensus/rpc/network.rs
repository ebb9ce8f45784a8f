//! Sends Raft messages over the network seam.
//!
//! The head of a call is an encoded [`RaftCall`], that of the reply depends on the call. Snapshots are sent
//! in pieces as bodies.
//!
//! A member that is switched off gets a heartbeat now and then. Nothing is read for it until the network
//! hears from it.

use crate::consensus::log::records::{AppendReply, RaftCall, SnapshotReply, TransferReply, VoteReply};
use crate::consensus::machine::StateSnapshot;
use crate::consensus::machine::disk_space::DiskSpace;
use crate::consensus::machine::snapshot::{Encoder, Image, no_image};
use crate::consensus::replica::rollback::RollbackDetector;
use crate::consensus::types::{LogId, SnapshotMeta, Types, Vote};
use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use futures::stream::{self, BoxStream};
use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use hfcache_base::limits::{CALL_TIMEOUT, RAFT_HEARTBEAT};
use hfcache_base::seam::{Call, Clock, Health, MonotonicTime, Net, ServiceId};
use hfcache_base::wire::{self, Versioned};
use hfcache_base::{Error, Kind, NodeId, Result, blocking};
use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use std::collections::BTreeSet;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// How long entries may take to reach the other node's disk before they are sent again.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between the heartbeats of a node without a vote, while there is no news for it or it is off.
const REMIND_INTERVAL: Duration = Duration::from_secs(60);
/// How long entries wait for a node that is off. The log cannot be trimmed past them meanwhile.
const ENTRIES_WAIT: Duration = Duration::from_secs(1);
/// Most snapshots that are sent at a time.
const SNAPSHOTS_MAX: usize = 2;
/// The pause after a node has refused a snapshot. After transfers that fail it doubles, up to the maximum.
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(1);
const SNAPSHOT_PAUSE_MAX: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub struct Network {
    net: Arc<dyn Net>,
    clock: Arc<dyn Clock>,
    disk: Arc<DiskSpace>,
    rollback_detector: Arc<RollbackDetector>,
    voters: watch::Receiver<BTreeSet<NodeId>>,
    /// One permit for each snapshot that is being sent.
    turns: Arc<Semaphore>,
}

impl Network {
    pub(crate) fn new(
        net: Arc<dyn Net>,
        clock: Arc<dyn Clock>,
        disk: Arc<DiskSpace>,
        rollback_detector: Arc<RollbackDetector>,
        voters: watch::Receiver<BTreeSet<NodeId>>,
    ) -> Self {
        Self { net, clock, disk, rollback_detector, voters, turns: Arc::new(Semaphore::new(SNAPSHOTS_MAX)) }
    }

    fn sender(&self, to: u64, heartbeats: Option<Heartbeats>) -> Sender {
        Sender {
            network: self.clone(),
            to: NodeId(to),
            is_unanswered: false,
            heartbeats,
            offer: Offer::default(),
        }
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Sender;

    async fn new_client(&mut self, to: u64, _: &openraft::EmptyNode) -> Sender {
        self.sender(to, None)
    }

    async fn new_heartbeat_client(&mut self, to: u64, _: &openraft::EmptyNode) -> Sender {
        self.sender(to, Some(Heartbeats::default()))
    }
}

/// What a heartbeat tells.
type Heartbeat = (Vote, Option<LogId>, Option<LogId>);

#[derive(Default)]
struct Heartbeats {
    /// The last one that was confirmed.
    last: Option<Heartbeat>,
    /// When one is due in any case.
    remind: MonotonicTime,
}

/// The attempts to send a snapshot to a node.
#[derive(Default)]
struct Offer {
    /// The node has agreed, and the next attempt may begin at once.
    turn: Option<OwnedSemaphorePermit>,
    /// The size of the last snapshot, so that a node without space can refuse before the state is read.
    size: u64,
    /// The pause before the next attempt.
    pause: Duration,
}

pub struct Sender {
    network: Network,
    to: NodeId,
    /// The last entries or heartbeat got no reply.
    is_unanswered: bool,
    /// Set if this sender sends heartbeats. Unlike entries, they may not wait for a disk.
    heartbeats: Option<Heartbeats>,
    offer: Offer,
}

static NEXT_SNAPSHOT: AtomicU64 = AtomicU64::new(1);

impl Sender {
    async fn call<T: Versioned>(&self, call: &RaftCall, body: Vec<Bytes>, deadline: Duration) -> Result<T> {
        self.network.rollback_detector.may_lead(self.to).await?;
        let call = Call { body, ..Call::new(ServiceId::Raft, wire::encode_large(call)) };
        let answer = self.network.net.call(self.to, call, deadline).await?;
        wire::decode(&answer.head)
    }

    async fn ask<T: Versioned + Into<U>, U>(
        &self,
        call: RaftCall,
        deadline: Duration,
    ) -> Result<U, RPCError<Types>> {
        let reply: Result<T> = self.call(&call, Vec::new(), deadline).await;
        reply.map(Into::into).map_err(|e| self.rpc_error(&e, deadline))
    }

    fn rpc_error(&self, e: &Error, timeout: Duration) -> RPCError<Types> {
        match e.kind() {
            Kind::TimedOut => RPCError::Timeout(Timeout {
                action: RPCTypes::AppendEntries,
                id: self.network.net.me().0,
                target: self.to.0,
                timeout,
            }),
            Kind::Unavailable | Kind::NotFound | Kind::NoSpace => RPCError::Unreachable(Unreachable::new(e)),
            _ => RPCError::Network(NetworkError::new(e)),
        }
    }

    /// Makes openraft try again at once, or with the next heartbeat.
    fn not_now(&self) -> RPCError<Types> {
        self.rpc_error(&Kind::TimedOut.into(), Duration::ZERO)
    }

    fn is_up(&self) -> bool {
        self.network.net.health(self.to) == Health::Up
    }

    fn is_off(&self) -> bool {
        self.is_unanswered && !self.is_up()
    }

    /// Nodes without a vote elect nobody, so they only need heartbeats with updates. There may be hundreds of
    /// them.
    fn needs(&self, heartbeats: &Heartbeats, heartbeat: Heartbeat) -> bool {
        self.network.voters.borrow().contains(&self.to)
            || self.network.clock.now() >= heartbeats.remind
            || heartbeats.last != Some(heartbeat) && !self.is_off()
    }

    /// Waits for a moment while the node is off; fails if it stays so.
    async fn wait_until_on(&self) -> Result<(), RPCError<Types>> {
        let clock = &self.network.clock;
        let end = clock.now().after(ENTRIES_WAIT);
        while self.is_off() {
            if clock.now() >= end {
                return Err(self.rpc_error(&Kind::Unavailable.into(), ENTRIES_WAIT));
            }
            clock.sleep(RAFT_HEARTBEAT).await;
        }
        Ok(())
    }

    /// Announces a snapshot, in place of any earlier one. Returns the id of the transfer.
    async fn announce(&self, vote: Vote, meta: &SnapshotMeta) -> Result<u64> {
        let id = NEXT_SNAPSHOT.fetch_add(1, Ordering::Relaxed);
        let start =
            RaftCall::SnapshotStart { id, vote: vote.into(), meta: meta.into(), len: self.offer.size };
        self.call::<()>(&start, Vec::new(), CALL_TIMEOUT).await?;
        Ok(id)
    }

    /// Waits until it is this node's turn, and it agrees to take a snapshot.
    async fn wait_for_turn(&mut self, vote: Vote, meta: &SnapshotMeta) -> Option<OwnedSemaphorePermit> {
        let clock = self.network.clock.clone();
        let mut next = clock.now().after(self.offer.pause);
        let mut is_reported = false;
        loop {
            if !self.is_up() {
                // What failed before it went away does not count against it when it returns.
                next = clock.now();
            } else if clock.now() >= next {
                let turn = self.network.turns.clone().acquire_owned().await.ok()?;
                let Err(e) = self.announce(vote, meta).await else { return Some(turn) };
                if !std::mem::replace(&mut is_reported, true) {
                    tracing::warn!(to = %self.to, error = %e, "cannot send snapshot yet");
                }
                next = clock.now().after(SNAPSHOT_PAUSE);
            }
            clock.sleep(RAFT_HEARTBEAT).await;
        }
    }

    /// Sends all pieces of a snapshot. Returns the id of the transfer.
    async fn send_pieces(&mut self, vote: Vote, snapshot: StateSnapshot) -> Result<u64> {
        let Image::Live(reader) = snapshot.snapshot else { return Err(no_image()) };
        let mut encoder = Encoder::new(reader, &snapshot.meta)?;
        let disk = self.network.disk.clone();
        let free;
        (self.offer.size, free, encoder) =
            blocking::run(move || Ok((encoder.size()?, disk.free()?, encoder))).await?;
        tracing::info!(to = %self.to, bytes = self.offer.size, at = ?snapshot.meta.last_log_id, "sending snapshot");
        let id = self.announce(vote, &snapshot.meta).await?;
        let mut offset = 0;
        loop {
            let disk = self.network.disk.clone();
            let (piece, left, back) =
                blocking::run(move || Ok((encoder.piece()?, disk.free()?, encoder))).await?;
            let Some(piece) = piece else { return Ok(id) };
            // While the state is pinned, each change makes its file grow.
            if left < free / 2 {
                return Err(Error::new(Kind::NoSpace, "this node's disk is filling up"));
            }
            let call = RaftCall::SnapshotPiece { id, offset };
            encoder = back;
            offset += piece.len() as u64;
            self.call::<()>(&call, vec![piece.into()], CALL_TIMEOUT).await?;
        }
    }

    async fn wait_installed(&self, id: u64) -> Result<SnapshotResponse<Types>> {
        loop {
            let end = RaftCall::SnapshotEnd { id };
            if let SnapshotReply(Some(vote)) = self.call(&end, Vec::new(), CALL_TIMEOUT).await? {
                return Ok(SnapshotResponse::new(vote.into()));
            }
        }
    }

    async fn send_snapshot(
        &mut self,
        vote: Vote,
        snapshot: StateSnapshot,
    ) -> Result<SnapshotResponse<Types>, RPCError<Types>> {
        let Some(turn) = self.offer.turn.take() else {
            // The wait may take months, so the state must not stay pinned. openraft comes back with the
            // newest one.
            drop(snapshot.snapshot);
            self.offer.turn = self.wait_for_turn(vote, &snapshot.meta).await;
            return Err(self.not_now());
        };
        let sent = self.send_pieces(vote, snapshot).await;
        drop(turn);
        let installed = async { self.wait_installed(sent?).await }.await;
        installed.map_err(|e| {
            tracing::warn!(to = %self.to, error = %e, "cannot send snapshot");
            self.offer.pause = (2 * self.offer.pause).clamp(SNAPSHOT_PAUSE, SNAPSHOT_PAUSE_MAX);
            self.not_now()
        })
    }
}

impl RaftNetworkV2<Types> for Sender {
    type SnapshotData = Image;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let heartbeat = (rpc.vote, rpc.prev_log_id, rpc.leader_commit);
        let deadline = match &self.heartbeats {
            None => APPEND_TIMEOUT,
            Some(heartbeats) if self.needs(heartbeats, heartbeat) => option.hard_ttl(),
            // Not a success: the node may just have got a vote, and has not confirmed this leader with it.
            Some(_) => return Err(self.not_now()),
        };
        // Before the call, because it may fail.
        self.is_unanswered = true;
        if let Some(heartbeats) = &mut self.heartbeats {
            *heartbeats = Heartbeats { last: None, remind: self.network.clock.now().after(REMIND_INTERVAL) };
        }
        let reply: AppendReply =
            self.ask::<AppendReply, _>(RaftCall::Append((&rpc).into()), deadline).await?;
        self.is_unanswered = false;
        let answer =
            reply.about(rpc.prev_log_id, rpc.last_log_id()).map_err(|e| self.rpc_error(&e, deadline))?;
        if let Some(heartbeats) = &mut self.heartbeats {
            heartbeats.last = answer.is_ok().then_some(heartbeat);
        }
        Ok(answer)
    }

    /// Taking a request from `input` reads its entries from the log.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        // Before the first request is taken, so that nothing is read for a node that is off.
        let replies = stream::once(async move {
            if self.heartbeats.is_none() {
                self.wait_until_on().await?;
            }
            stream_append_sequential(self, input, option).await
        });
        ready(Ok(replies.try_flatten().boxed())).boxed()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ask::<VoteReply, _>(RaftCall::Vote(rpc.into()), option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ask::<VoteReply, _>(RaftCall::PreVote(rpc.into()), option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: StateSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(vote, snapshot) => Ok(sent?),
        }
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        self.ask::<TransferReply, _>(rpc.into(), option.hard_ttl()).await
    }
}
