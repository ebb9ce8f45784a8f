//! Raft messages over the network seam.
//!
//! The head of a call is an encoded [`RaftCall`], that of the reply depends on the call. Snapshots are sent in pieces as
//! bodies.

use crate::consensus::calls::reply;
use crate::consensus::leader::Leader;
use crate::consensus::records::{AppendReply, RaftCall, SnapshotReply, TransferReply, VoteReply};
use crate::consensus::snapshot::{self, Image, Stream, TempFile, no_image};
use crate::consensus::state_machine::{Raft, StateSnapshot};
use crate::consensus::store::Store;
use crate::consensus::types::{LogId, SnapshotMeta, Types, Vote};
use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::limits::{CALL_DEADLINE, MIB};
use hfcache_base::seam::{Answer, Call, Clock, Disk, Moment, Net, Service, ServiceId};
use hfcache_base::wire::{self, Versioned};
use hfcache_base::{Error, Kind, NodeId, Result, blocking};
use openraft::OptionalSend;
use openraft::error::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory, v2::RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::future::Future;
use std::io::{Read, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// Bytes of a snapshot per call.
const PIECE: usize = MIB as usize;
/// How long entries may take to reach the other node's disk before they are sent again.
const APPEND_DEADLINE: Duration = Duration::from_secs(2);
/// How long to wait before offering a snapshot again to a node without enough disk space.
const FULL_PAUSE: Duration = Duration::from_secs(10);
/// How long the receiver waits for the installation before it replies "not yet".
const INSTALL_POLL: Duration = Duration::from_secs(2);

/// Where snapshots are written before they are sent, and when they arrive.
#[derive(Clone)]
pub struct Snapshots {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

impl Snapshots {
    /// Creates the directory and removes leftovers of a crash.
    pub fn open(disk: Arc<dyn Disk>, dir: PathBuf) -> Result<Self> {
        disk.create_dir(&dir)?;
        disk.list(&dir)?.iter().try_for_each(|left| disk.remove(left))?;
        Ok(Self { disk, dir })
    }

    fn file(&self, name: String) -> TempFile {
        TempFile::new(self.disk.clone(), self.dir.join(name))
    }
}

pub struct Network {
    me: NodeId,
    net: Arc<dyn Net>,
    snapshots: Snapshots,
    voters: watch::Receiver<BTreeSet<NodeId>>,
}

impl Network {
    pub fn new(
        me: NodeId,
        net: Arc<dyn Net>,
        snapshots: Snapshots,
        voters: watch::Receiver<BTreeSet<NodeId>>,
    ) -> Self {
        Self { me, net, snapshots, voters }
    }

    fn sender(&self, to: u64, heartbeats: Option<Heartbeats>) -> Sender {
        let (net, snapshots) = (self.net.clone(), self.snapshots.clone());
        Sender { me: self.me, to: NodeId(to), net, snapshots, heartbeats }
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Sender;

    async fn new_client(&mut self, to: u64, _: &openraft::EmptyNode) -> Sender {
        self.sender(to, None)
    }

    async fn new_heartbeat_client(&mut self, to: u64, _: &openraft::EmptyNode) -> Sender {
        self.sender(to, Some(Heartbeats { voters: self.voters.clone(), last: None }))
    }
}

/// What a heartbeat tells.
type Heartbeat = (Vote, Option<LogId>, Option<LogId>);

struct Heartbeats {
    voters: watch::Receiver<BTreeSet<NodeId>>,
    /// The last one that was confirmed.
    last: Option<Heartbeat>,
}

impl Heartbeats {
    /// Nodes without a vote elect nobody, so they only need heartbeats with news. There may be hundreds of them.
    fn is_needed(&self, to: NodeId, heartbeat: Heartbeat) -> bool {
        self.last != Some(heartbeat) || self.voters.borrow().contains(&to)
    }
}

pub struct Sender {
    me: NodeId,
    to: NodeId,
    net: Arc<dyn Net>,
    snapshots: Snapshots,
    /// If it sends heartbeats. Unlike entries, they may not wait for a disk.
    heartbeats: Option<Heartbeats>,
}

static NEXT_SNAPSHOT: AtomicU64 = AtomicU64::new(1);

impl Sender {
    async fn call<T: Versioned>(&self, call: &RaftCall, body: Vec<Bytes>, deadline: Duration) -> Result<T> {
        let call = Call { body, ..Call::new(ServiceId::Raft, wire::encode_large(call)) };
        let answer = self.net.call(self.to, call, deadline).await?;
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
                id: self.me.0,
                target: self.to.0,
                timeout,
            }),
            Kind::Unavailable | Kind::NotFound | Kind::NoSpace => RPCError::Unreachable(Unreachable::new(e)),
            _ => RPCError::Network(NetworkError::new(e)),
        }
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: StateSnapshot,
    ) -> Result<SnapshotResponse<Types>, Error> {
        let id = NEXT_SNAPSHOT.fetch_add(1, Ordering::Relaxed);
        let meta = snapshot.meta;
        let Image::Live(reader) = snapshot.snapshot else {
            return Err(no_image());
        };
        let file = self.snapshots.file(format!("out-{}-{id}", self.to.0));
        let head = meta.clone();
        let (file, len) = blocking::run(move || {
            let len = snapshot::write_file(&reader, &head, &file)?;
            Ok((file, len))
        })
        .await?;
        tracing::info!(to = %self.to, bytes = len, at = ?meta.last_log_id, "sending snapshot");
        let start = RaftCall::SnapshotStart { id, vote: vote.into(), meta: (&meta).into(), len };
        if let Err(e) = self.call::<()>(&start, Vec::new(), CALL_DEADLINE).await {
            if e.kind() == Kind::NoSpace {
                // The snapshot has to be written again for each attempt, so wait.
                tokio::time::sleep(FULL_PAUSE).await;
            }
            return Err(e);
        }
        let mut input = file.open(false)?;
        let mut offset = 0;
        while offset < len {
            let size = (len - offset).min(PIECE as u64) as usize;
            let (back, piece) = blocking::run(move || {
                let mut piece = vec![0; size];
                input.read_exact(&mut piece).map_err(Error::io)?;
                Ok((input, piece))
            })
            .await?;
            input = back;
            let call = RaftCall::SnapshotPiece { id, offset };
            self.call::<()>(&call, vec![piece.into()], CALL_DEADLINE).await?;
            offset += size as u64;
        }
        loop {
            let end = RaftCall::SnapshotEnd { id };
            if let SnapshotReply(Some(vote)) = self.call(&end, Vec::new(), CALL_DEADLINE).await? {
                return Ok(SnapshotResponse::new(vote.into()));
            }
        }
    }
}

impl RaftNetworkV2<Types> for Sender {
    type SnapshotData = Image;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        let heartbeat = (rpc.vote, rpc.prev_log_id, rpc.leader_commit);
        let deadline = match &self.heartbeats {
            None => APPEND_DEADLINE,
            Some(heartbeats) if heartbeats.is_needed(self.to, heartbeat) => option.hard_ttl(),
            // Not a success: the node may just have got a vote, and has not confirmed this leader with it.
            Some(_) => return Err(self.rpc_error(&Kind::TimedOut.into(), Duration::ZERO)),
        };
        let answer = self.ask::<AppendReply, _>(RaftCall::Append((&rpc).into()), deadline).await;
        if let Some(heartbeats) = &mut self.heartbeats {
            heartbeats.last = matches!(answer, Ok(AppendEntriesResponse::Success)).then_some(heartbeat);
        }
        answer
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
            sent = self.send_snapshot(vote, snapshot) => sent.map_err(|e| {
                tracing::warn!(to = %self.to, error = %e, "cannot send snapshot");
                // This error makes openraft back off: a snapshot is expensive.
                StreamingError::Unreachable(Unreachable::new(&e))
            }),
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

type Installed = watch::Receiver<Option<Result<Vote, String>>>;

/// A snapshot being received.
struct Incoming {
    from: NodeId,
    id: u64,
    vote: Vote,
    meta: SnapshotMeta,
    len: u64,
    arrived: u64,
    /// Taken while a piece is written, and once all have arrived.
    file: Option<(Stream, TempFile)>,
    installing: Option<Installed>,
}

/// Handles Raft messages.
pub struct Receiver {
    raft: Raft,
    snapshots: Snapshots,
    clock: Arc<dyn Clock>,
    /// This node may have confirmed a leader just before it restarted, so it must not vote before this time.
    silent_until: Moment,
    store: Arc<Store>,
    leader: Arc<Leader>,
    incoming: Mutex<Option<Incoming>>,
}

impl Receiver {
    pub fn new(
        raft: Raft,
        snapshots: Snapshots,
        clock: Arc<dyn Clock>,
        silent_until: Moment,
        store: Arc<Store>,
        leader: Arc<Leader>,
    ) -> Self {
        Self { raft, snapshots, clock, silent_until, store, leader, incoming: Mutex::new(None) }
    }

    /// A vote names its candidate or leader, which must be the sender. One that is not trusted any more may still have to hand
    /// over.
    fn check_sender(&self, from: NodeId, vote: &Vote) -> Result<()> {
        let named = vote.leader_id.node_id;
        if named != from.0 {
            return Err(Error::new(Kind::Unauthorized, format!("{from} sent a vote of n{named}")));
        }
        if !self.store.map().trusts(from) && !self.leader.is_voter(from) {
            return Err(Error::new(Kind::Unauthorized, format!("{from} may not lead the cluster")));
        }
        Ok(())
    }

    fn may_vote(&self) -> Result<()> {
        if self.clock.now() < self.silent_until {
            return Err(Error::new(Kind::Unavailable, "just restarted; cannot vote yet"));
        }
        Ok(())
    }

    async fn start(&self, mut incoming: Incoming, file: TempFile) -> Result<()> {
        incoming.file = Some(blocking::run(move || Ok((file.open(true)?, file))).await?);
        // Drops an earlier abandoned transfer along with its file.
        *self.incoming.lock() = Some(incoming);
        Ok(())
    }

    async fn piece(&self, from: NodeId, id: u64, offset: u64, body: Bytes) -> Result<()> {
        let (mut file, temp) = {
            let mut slot = self.incoming.lock();
            let incoming = expected(&mut slot, from, id)?;
            if offset != incoming.arrived || offset + body.len() as u64 > incoming.len {
                return Err(Error::new(Kind::Protocol, "snapshot piece out of order"));
            }
            incoming.file.take().ok_or_else(|| Error::new(Kind::Protocol, "concurrent snapshot pieces"))?
        };
        let len = body.len() as u64;
        let back = blocking::run(move || {
            file.write_all(&body).map_err(|e| Error::io(e).context("write snapshot file"))?;
            Ok((file, temp))
        })
        .await?;
        let mut slot = self.incoming.lock();
        let incoming = expected(&mut slot, from, id)?;
        incoming.arrived += len;
        incoming.file = Some(back);
        Ok(())
    }

    /// Returns this node's vote once the snapshot is installed, or `None` if that takes longer.
    async fn end(&self, from: NodeId, id: u64) -> Result<Option<Vote>> {
        let mut installed = {
            let mut slot = self.incoming.lock();
            let incoming = expected(&mut slot, from, id)?;
            match &incoming.installing {
                Some(running) => running.clone(),
                None => {
                    if incoming.arrived != incoming.len {
                        return Err(Error::new(Kind::Protocol, "incomplete snapshot"));
                    }
                    let (_, temp) = incoming.file.take().ok_or_else(|| {
                        Error::new(Kind::Protocol, "snapshot ended while a piece was being written")
                    })?;
                    let (done, running) = watch::channel(None);
                    incoming.installing = Some(running.clone());
                    let raft = self.raft.clone();
                    let (vote, meta) = (incoming.vote, incoming.meta.clone());
                    // In its own task, because the caller may time out and ask again.
                    tokio::spawn(async move {
                        let snapshot = StateSnapshot { meta, snapshot: Image::File(temp) };
                        let result = raft.install_full_snapshot(vote, snapshot).await;
                        done.send_replace(Some(result.map(|r| r.vote).map_err(|e| e.to_string())));
                    });
                    running
                }
            }
        };
        let Ok(waited) = tokio::time::timeout(INSTALL_POLL, installed.wait_for(Option::is_some)).await else {
            return Ok(None);
        };
        let result = waited.map_err(|_| Error::new(Kind::Unavailable, "install snapshot"))?.clone();
        self.incoming.lock().take_if(|incoming| incoming.id == id);
        result.transpose().map_err(|why| Error::new(Kind::Io, why).context("install snapshot"))
    }
}

fn expected(slot: &mut Option<Incoming>, from: NodeId, id: u64) -> Result<&mut Incoming> {
    slot.as_mut()
        .filter(|incoming| incoming.from == from && incoming.id == id)
        .ok_or_else(|| Error::new(Kind::NotFound, "unknown snapshot transfer"))
}

fn raft_failed(e: impl std::fmt::Display) -> Error {
    Error::new(Kind::Unavailable, format!("Raft: {e}"))
}

#[async_trait]
impl Service for Receiver {
    async fn serve(&self, from: NodeId, head: Bytes, body: Bytes) -> Result<Answer> {
        match wire::decode::<RaftCall>(&head)? {
            RaftCall::Append(call) => {
                let rpc = AppendEntriesRequest::from(call);
                self.check_sender(from, &rpc.vote)?;
                if !rpc.entries.is_empty() {
                    self.store.disk_space().check_entries()?;
                }
                let done = self.raft.append_entries(rpc).await.map_err(raft_failed)?;
                Ok(reply(&AppendReply::from(done)))
            }
            RaftCall::Vote(call) => {
                let rpc = VoteRequest::from(call);
                self.check_sender(from, &rpc.vote)?;
                self.may_vote()?;
                Ok(reply(&VoteReply::from(self.raft.vote(rpc).await.map_err(raft_failed)?)))
            }
            RaftCall::PreVote(call) => {
                let rpc = VoteRequest::from(call);
                self.check_sender(from, &rpc.vote)?;
                self.may_vote()?;
                Ok(reply(&VoteReply::from(self.raft.pre_vote(rpc).await.map_err(raft_failed)?)))
            }
            RaftCall::Transfer { from: leader, to, last } => {
                let rpc = TransferLeaderRequest::new(leader.into(), to, last.map(Into::into));
                self.check_sender(from, rpc.from_leader())?;
                self.may_vote()?;
                let done = self.raft.handle_transfer_leader(rpc).await.map_err(raft_failed)?;
                Ok(reply(&TransferReply::from(done)))
            }
            RaftCall::SnapshotStart { id, vote, meta, len } => {
                let (vote, meta) = (vote.into(), meta.into());
                self.check_sender(from, &vote)?;
                self.store.disk_space().check_snapshot(len)?;
                let file = self.snapshots.file(format!("in-{}-{id}", from.0));
                let incoming =
                    Incoming { from, id, vote, meta, len, arrived: 0, file: None, installing: None };
                self.start(incoming, file).await?;
                Ok(reply(&()))
            }
            RaftCall::SnapshotPiece { id, offset } => {
                self.piece(from, id, offset, body).await?;
                Ok(reply(&()))
            }
            RaftCall::SnapshotEnd { id } => {
                Ok(reply(&SnapshotReply(self.end(from, id).await?.map(Into::into))))
            }
        }
    }
}
