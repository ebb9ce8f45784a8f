//! What every member does, whether it is a replica or a light member: it has a session, proposes commands,
//! and keeps locks.

pub(crate) mod chunk_ids;
mod locks;
pub(crate) mod propose;
pub(crate) mod query;
pub(crate) mod request_log;
pub(crate) mod route;
pub(crate) mod session;

use crate::locks::{LocalLocks, Neighbours, Propose};
use crate::state;
use async_trait::async_trait;
use chunk_ids::ChunkIds;
use futures::future::BoxFuture;
use hfcache_base::handover::{OLD_FILES, Topic};
use hfcache_base::meta::{Lock, LockHolder, LockKind, Op, Reply};
use hfcache_base::seam::{ChangeSink, Clock, FileLocks, Unlocked};
use hfcache_base::{Error, HandoverLog, InodeId, Kind, NodeId, Result, SessionId, versioned};
use locks::{LockChanges, LockReplica};
use propose::Proposer;
use query::Query;
use request_log::RequestLog;
use route::Route;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long a clean shutdown waits for other nodes.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The key of the [`OwnSessionRecord`].
const OF_PROCESS: &[u8] = b"process";

/// What the next process needs to continue the session of this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OwnSessionRecord {
    pub session: SessionId,
    pub nonce: u64,
    /// How many processes have continued it.
    pub restarts: u32,
}

versioned!(5: OwnSessionRecord);

#[derive(Clone, Copy, Debug)]
pub struct OpenedSession {
    pub id: SessionId,
    /// Whether this is the session of the last process, with its locks and open files.
    pub is_continued: bool,
}

/// Why this node cannot continue. The process should exit and be restarted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    Raft(String),
    /// The session has ended: locks and open files of this run are invalid.
    SessionLost,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Raft(reason) => write!(f, "Raft failed: {reason}"),
            Self::SessionLost => {
                write!(f, "this node was unreachable for too long and its session was closed")
            }
        }
    }
}

/// The parts that all members have.
#[derive(Clone)]
pub struct Participant {
    me: NodeId,
    clock: Arc<dyn Clock>,
    handover: Arc<HandoverLog>,
    route: Arc<dyn Route>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) requests: Arc<RequestLog>,
    pub(crate) chunk_ids: Arc<ChunkIds>,
    pub(crate) locks: LocalLocks,
    pub(crate) failure: watch::Sender<Option<Failure>>,
}

impl Participant {
    /// `for_locks`: how the lock table proposes, and how it asks those of other nodes.
    pub(crate) fn new(
        me: NodeId,
        (proposer, chunk_ids): (Arc<Proposer>, Arc<ChunkIds>),
        handover: Arc<HandoverLog>,
        for_locks: (Arc<dyn Propose>, Arc<dyn Neighbours>),
    ) -> Self {
        let route = proposer.route.clone();
        let clock = proposer.clock.clone();
        let requests = proposer.requests.clone();
        let replica = Arc::new(LockReplica(route.clone()));
        let runtime = tokio::runtime::Handle::current();
        let locks =
            LocalLocks::new(for_locks.0, replica, for_locks.1, clock.clone(), runtime, handover.clone());
        Self {
            me,
            clock,
            handover,
            route,
            proposer,
            requests,
            chunk_ids,
            locks,
            failure: watch::Sender::new(None),
        }
    }

    /// The sink that must get all changes.
    pub(crate) fn sink(&self) -> Arc<dyn ChangeSink> {
        Arc::new(LockChanges { locks: self.locks.clone(), route: self.route.clone() })
    }

    /// Becomes `Some` when this node cannot continue and the process should exit.
    pub fn failure(&self) -> watch::Receiver<Option<Failure>> {
        self.failure.subscribe()
    }

    /// Ends when the session has.
    pub(crate) async fn watch_session(self) {
        let session = self.route.session();
        if session.watch().wait_for(|s| s.lost).await.is_ok() {
            self.locks.set_session(None);
            if !session.state().closing {
                self.failure.send_replace(Some(Failure::SessionLost));
            }
        }
    }

    /// Opens the session of this run, or continues that of the last process if there is a handover log and it
    /// has not ended. Waits for the cluster as long as necessary. [`Kind::NotFound`] if this node is no
    /// longer a member; [`Kind::Fenced`].
    pub fn open_session(&self) -> BoxFuture<'_, Result<OpenedSession>> {
        Box::pin(async move {
            let mut last: Option<OwnSessionRecord> = self.handover.get(Topic::Session, OF_PROCESS)?;
            let is_first = last.is_none();
            let mut nonce = last.map(|last| last.nonce);
            loop {
                let asked = self.clock.now();
                match self.ask_for_session(&mut nonce).await {
                    Ok((Reply::Session(id), nonce)) => {
                        if let Some(last) = last.filter(|last| last.session == id) {
                            self.continue_session(last).await.map_err(|e| e.context("continue session"))?;
                            tracing::info!(session = %id, "continuing the session of the last process");
                            return Ok(OpenedSession { id, is_continued: true });
                        }
                        self.requests.load()?;
                        self.requests.session_ended();
                        for of_session in [Topic::Session, Topic::Lock] {
                            self.handover.remove(of_session, &[]);
                        }
                        if !is_first {
                            self.handover.put(Topic::Session, OLD_FILES, &true);
                        }
                        self.handover.put(
                            Topic::Session,
                            OF_PROCESS,
                            &OwnSessionRecord { session: id, nonce, restarts: 0 },
                        );
                        self.locks.set_session(Some(id));
                        self.route.session().opened(id, asked);
                        tracing::info!(session = %id, "opened session");
                        return Ok(OpenedSession { id, is_continued: false });
                    }
                    // The session of the last process has ended.
                    Err(e) if e.kind() == Kind::Fenced && last.take().is_some() => nonce = None,
                    Ok((other, _)) => {
                        return Err(Error::new(
                            Kind::Internal,
                            format!("unexpected reply to opening a session: {other:?}"),
                        ));
                    }
                    Err(e) if e.kind().is_transient() => {
                        tracing::warn!(error = %e, "cannot open session yet; retrying");
                    }
                    Err(e) => return Err(e.context("open session")),
                }
            }
        })
    }

    /// Asks for a new session. Without a nonce, takes the next one of this node. An earlier process that
    /// ended while it was asking has used the same one, so its request cannot arrive late and close the new
    /// session.
    async fn ask_for_session(&self, nonce: &mut Option<u64>) -> Result<(Reply, u64)> {
        let nonce = match *nonce {
            Some(known) => known,
            None => {
                // Changes nothing, but afterwards the state has every session that an earlier process has
                // used.
                self.proposer.commit_for_cluster(Op::CloseSessions(Vec::new())).await?;
                *nonce
                    .insert(state::next_nonce(&self.route.query(Query::NextNonce(self.me)).await?, self.me)?)
            }
        };
        Ok((self.proposer.commit_for_cluster(Op::OpenSession { node: self.me, nonce }).await?, nonce))
    }

    async fn continue_session(&self, last: OwnSessionRecord) -> Result<()> {
        let OwnSessionRecord { session, restarts, .. } = last;
        let restarts = restarts + 1;
        self.handover.put(Topic::Session, OF_PROCESS, &OwnSessionRecord { restarts, ..last });
        let unknown = self.requests.load()?;
        self.route.session().found(session);
        self.proposer.resume(restarts, unknown).await?;
        self.requests.commands_settled(&self.route.query(Query::OfSession(session)).await?, session)?;
        self.proposer.forget_last_process().await?;
        let locks = state::locks_of(&self.route.query(Query::OfSession(session)).await?, session)?;
        self.route.load(locks.iter().map(|(ino, _)| *ino).collect()).await?;
        self.locks.resume(session, locks).await
    }

    /// Releases each `flock` of this session whose handle is not open. The handles of the mount outlive a
    /// process, but those of the node itself do not, and nobody else would release their locks.
    pub async fn release_flocks_except(&self, open: &[u64]) -> Result<()> {
        let Some(session) = self.route.session().state().id else { return Ok(()) };
        let locked = state::locks_of(&self.route.query(Query::OfSession(session)).await?, session)?;
        let mut orphans = Vec::new();
        for (ino, _) in locked {
            orphans.extend(self.locks.held(ino).into_iter().map(|lock| (ino, lock)));
        }
        orphans.retain(|(_, lock)| lock.kind == LockKind::Flock && !open.contains(&lock.owner));
        let releases = Vec::from_iter(orphans.into_iter().map(|(ino, lock)| self.locks.unlock(ino, lock)));
        futures::future::join_all(releases).await.into_iter().collect()
    }

    /// Closes the session after `last`, unless the next process is to continue it.
    pub(crate) async fn close_session(&self, keeps: bool, last: impl Future<Output = Result<()>>) {
        self.route.session().closing();
        let Ok(session) = self.route.session().live() else { return };
        let goodbye = async {
            last.await?;
            if !keeps {
                self.proposer.commit_for_cluster(Op::CloseSessions(vec![session])).await?;
            }
            Ok::<_, Error>(())
        };
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, goodbye).await.is_err() {
            tracing::warn!("cannot close session: timed out");
        }
    }
}

#[async_trait]
impl FileLocks for Participant {
    fn lock_local(&self, ino: InodeId, lock: Lock) -> Option<Result<()>> {
        match self.route.session().live() {
            Ok(_) => self.locks.lock_local(ino, lock),
            Err(e) => Some(Err(e)),
        }
    }

    async fn lock(&self, ino: InodeId, lock: Lock, wait: bool) -> Result<()> {
        self.route.session().live()?;
        self.route.load(vec![ino]).await?;
        self.locks.lock(ino, lock, wait).await
    }

    async fn lock_test(&self, ino: InodeId, lock: Lock) -> Result<Option<LockHolder>> {
        self.route.session().live()?;
        self.route.load(vec![ino]).await?;
        self.locks.lock_test(ino, lock).await
    }

    fn unlock_local(&self, ino: InodeId, lock: Lock) -> Unlocked {
        self.locks.unlock_local(ino, lock)
    }

    async fn unlock(&self, ino: InodeId, lock: Lock) -> Result<()> {
        self.locks.unlock(ino, lock).await
    }

    fn locks_held(&self, ino: InodeId) -> Vec<Lock> {
        self.locks.held(ino)
    }

    fn lock_held(&self, ino: InodeId, kind: LockKind, owner: u64) -> bool {
        self.locks.lock_held(ino, kind, owner)
    }
}
