//! Handles the Raft messages of other nodes.

use super::calls::reply;
use super::order::{check_entries, check_snapshot};
use crate::consensus::leader::Leader;
use crate::consensus::log::records::{AppendReply, RaftCall, SnapshotReply, TransferReply, VoteReply};
use crate::consensus::machine::snapshot::{Image, Stream, TempFile};
use crate::consensus::machine::store::Store;
use crate::consensus::machine::{Raft, StateSnapshot};
use crate::consensus::replica::rollback::RollbackDetector;
use crate::consensus::types::{SnapshotMeta, Vote};
use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::seam::{Answer, Clock, Disk, MonotonicTime, Service};
use hfcache_base::{Error, Kind, NodeId, Result, blocking, wire};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use parking_lot::Mutex;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long to wait for the installation of a snapshot before replying "not yet".
const INSTALL_POLL: Duration = Duration::from_secs(2);

/// Where snapshots are written when they arrive.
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
    /// The time before which this node must not vote, because it may have confirmed a leader just before it
    /// restarted.
    silent_until: MonotonicTime,
    store: Arc<Store>,
    leader: Arc<Leader>,
    rollback_detector: Arc<RollbackDetector>,
    incoming: Mutex<Option<Incoming>>,
}

impl Receiver {
    pub fn new(
        raft: Raft,
        snapshots: Snapshots,
        clock: Arc<dyn Clock>,
        silent_until: MonotonicTime,
        store: Arc<Store>,
        leader: Arc<Leader>,
        rollback_detector: Arc<RollbackDetector>,
    ) -> Self {
        Self {
            raft,
            snapshots,
            clock,
            silent_until,
            store,
            leader,
            rollback_detector,
            incoming: Mutex::new(None),
        }
    }

    /// A vote names its candidate or leader, which must be the sender. One that is not trusted any more may
    /// still have to hand over.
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
                    let vote = incoming.vote;
                    let meta = incoming.meta.clone();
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
        result.transpose().map_err(|error| Error::new(Kind::Io, error).context("install snapshot"))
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
                check_entries(&rpc)?;
                self.rollback_detector.may_follow(from, rpc.vote).await?;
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
                self.rollback_detector.may_elect(from, &rpc).await?;
                Ok(reply(&VoteReply::from(self.raft.vote(rpc).await.map_err(raft_failed)?)))
            }
            RaftCall::PreVote(call) => {
                let rpc = VoteRequest::from(call);
                self.check_sender(from, &rpc.vote)?;
                self.may_vote()?;
                self.rollback_detector.may_elect(from, &rpc).await?;
                Ok(reply(&VoteReply::from(self.raft.pre_vote(rpc).await.map_err(raft_failed)?)))
            }
            RaftCall::Transfer { from: leader, to, last } => {
                let rpc = TransferLeaderRequest::new(leader.into(), to, last.map(Into::into));
                self.check_sender(from, rpc.from_leader())?;
                self.may_vote()?;
                self.rollback_detector.may_lead(from).await?;
                let done = self.raft.handle_transfer_leader(rpc).await.map_err(raft_failed)?;
                Ok(reply(&TransferReply::from(done)))
            }
            RaftCall::SnapshotStart { id, vote, meta, len } => {
                let vote = vote.into();
                let meta = meta.into();
                self.check_sender(from, &vote)?;
                check_snapshot(vote, &meta)?;
                self.rollback_detector.may_follow(from, vote).await?;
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
            RaftCall::Witness { count } => {
                Ok(reply(&self.rollback_detector.answer_count(&self.raft, from, count)))
            }
            RaftCall::SnapshotEnd { id } => {
                Ok(reply(&SnapshotReply(self.end(from, id).await?.map(Into::into))))
            }
        }
    }
}
