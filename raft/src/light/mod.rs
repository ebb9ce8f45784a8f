//! A light member (docs/adr/0020-light-members.md). It has no log and no state. It caches the parts of the
//! state that it reads, which it gets from its [serving replica](crate::serving), and proposes to the leader
//! like any other member.
//!
//! ```text
//! (here)    starts the parts, and offers them to other crates
//! view      answers readers, from a snapshot of the cache or by asking the serving replica
//! cached_state  what it knows, and what its readers wait for
//! sync      finds a serving replica, fetches, applies changes, renews lease and session
//! decisions lets it decide about delegated directories
//! cache     the rows          snapshot  reads them          evict  drops them          audit  checks them
//! ```

mod audit;
mod cache;
mod cached_state;
mod decisions;
mod evict;
mod snapshot;
mod sync;
mod view;

use crate::delegations::{DelegationChanges, Delegations};
use crate::locks::Neighbours;
use crate::member::chunk_ids::ChunkIds;
use crate::member::propose::Proposer;
use crate::member::request_log::RequestLog;
use crate::member::route::Route;
use crate::member::session::session_ended;
use crate::member::{Failure, Participant};
use crate::serving::calls::{ReplicaCall, Want};
use async_trait::async_trait;
use cached_state::CachedState;
use decisions::LightHost;
use futures::future::BoxFuture;
use hfcache_base::limits::{IDLE_RENEW, READ_LEASE};
use hfcache_base::meta::{LockHolder, Op, RaftStatus, Reply, SharedMap};
use hfcache_base::planted::{Bug, planted};
use hfcache_base::seam::{
    ChangeSink, Chunks, Clock, Disk, FileLocks, Meta, MetaView, MonotonicTime, Net, Rng, ServiceId,
};
use hfcache_base::{ChunkId, HandoverLog, InodeId, NodeId, Result, wire};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use sync::Syncer;
use tokio::task::JoinSet;
use view::LightView;

/// The default size of the cache, which holds about 250,000 small files.
const CACHE_BYTES: usize = 256 << 20;

pub struct LightOptions {
    /// An existing directory for the journal. It may be in memory.
    pub dir: PathBuf,
    pub disk: Arc<dyn Disk>,
    pub net: Arc<dyn Net>,
    pub clock: Arc<dyn Clock>,
    pub rng: Arc<dyn Rng>,
    /// The log for the next process. With that of the last process, this one continues its session.
    pub handover: Arc<HandoverLog>,
    /// Replicas to ask first.
    pub seeds: Vec<NodeId>,
    /// Memory for the cache. What was used in the last seconds stays anyway.
    pub cache_bytes: usize,
    /// The newest cluster version that this node supports.
    pub version: u8,
}

impl LightOptions {
    pub fn new(
        dir: PathBuf,
        disk: Arc<dyn Disk>,
        net: Arc<dyn Net>,
        clock: Arc<dyn Clock>,
        rng: Arc<dyn Rng>,
        seeds: Vec<NodeId>,
    ) -> Self {
        Self {
            dir,
            disk,
            net,
            clock,
            rng,
            handover: HandoverLog::unread(),
            seeds,
            cache_bytes: CACHE_BYTES,
            version: wire::VERSION,
        }
    }
}

pub struct Light {
    pub member: Participant,
    cached_state: Arc<CachedState>,
    delegations: Arc<Delegations>,
    tasks: Mutex<JoinSet<()>>,
}

/// A light member gets and passes on locks through the log alone.
struct ThroughLog;

#[async_trait]
impl Neighbours for ThroughLog {
    async fn until_given_up(&self, _: InodeId, _: LockHolder, _: LockHolder) -> Result<bool> {
        std::future::pending().await
    }
}

impl Light {
    /// Starts to look for a serving replica.
    pub fn start(options: LightOptions) -> Arc<Self> {
        let LightOptions { dir, disk, net, clock, rng, handover, seeds, cache_bytes, version } = options;
        let me = net.me();
        let cached_state = Arc::new(CachedState::new(net, clock.clone(), rng));
        let (proposer, proposals) =
            Proposer::new(cached_state.clone(), clock, Arc::new(RequestLog::new(handover.clone())));
        let chunk_ids = ChunkIds::new(proposer.clone());
        let host = Arc::new(LightHost(cached_state.clone()));
        let delegations =
            Delegations::new(host, proposer.clone(), handover.clone(), chunk_ids.clone(), disk, dir);
        cached_state.net.serve(ServiceId::Recall, delegations.clone());
        let member = Participant::new(
            me,
            (proposer.clone(), chunk_ids),
            handover,
            (delegations.clone(), Arc::new(ThroughLog)),
        );
        cached_state.sinks.write().push(Arc::new(DelegationChanges(delegations.clone())));
        cached_state.sinks.write().push(member.sink());
        let syncer = Syncer::new(cached_state.clone(), seeds, version, cache_bytes);
        let failure = member.failure.clone();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let reason = syncer.run().await;
            tracing::error!(error = %reason, "this node cannot be a member");
            failure.send_replace(Some(Failure::Raft(reason.to_string())));
        });
        tasks.spawn(proposer.run(proposals));
        tasks.spawn(member.clone().watch_session());
        tasks.spawn(delegations.clone().run());
        Arc::new(Self { member, cached_state, delegations, tasks: Mutex::new(tasks) })
    }

    /// Waits until it has had a serving replica, and so has the cluster map.
    pub async fn attached(&self) {
        self.cached_state.reach(1).await;
    }

    /// See [`Consensus::decide_with`](crate::consensus::Consensus::decide_with).
    pub fn decide_with(&self, chunks: Arc<dyn Chunks>, enabled: bool) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            // The serving replica has to learn the session: it addresses delegations to it.
            self.cached_state.requested.notify_one();
            let session = self.cached_state.session.state().id.ok_or_else(session_ended)?;
            self.delegations.start(session, chunks, enabled).await
        })
    }

    /// Shuts down cleanly. Closes the session, unless the next process is to continue it.
    pub async fn shutdown(&self, keeps_session: bool) {
        self.member.close_session(keeps_session, self.delegations.end()).await;
        self.stop().await;
        let serving_replica = self.cached_state.known.lock().serving_replica;
        // With the session, the kernel keeps its caches.
        if let Some((serving_replica, ticket)) = serving_replica.filter(|_| !keeps_session)
            && let Err(e) =
                self.cached_state.call::<()>(serving_replica, &ReplicaCall::Leave(ticket), READ_LEASE).await
        {
            tracing::debug!(error = %e, "cannot return lease");
        }
    }

    /// Stops immediately, as in a crash.
    pub async fn stop(&self) {
        self.cached_state.session.closed();
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
        self.cached_state.sinks.write().clear();
    }

    /// The caller goes on with the inode of a reply. If it has to do without, it is told when it has arrived.
    async fn with_inode(&self, reply: Reply) -> Reply {
        if let Reply::Entry { attr, .. } | Reply::Attr(attr) = &reply
            && self.cached_state.want(&[Want::Inode(attr.ino)])
            && let Err(e) = self.cached_state.fetch(vec![Want::Inode(attr.ino)], IDLE_RENEW).await
        {
            tracing::debug!(ino = %attr.ino, error = %e, "cannot fetch an inode");
        }
        reply
    }
}

#[async_trait]
impl Meta for Light {
    fn read_local(&self) -> Option<(Box<dyn MetaView + '_>, MonotonicTime)> {
        let until = self.cached_state.leased_until().filter(|_| self.cached_state.session.live().is_ok())?;
        let view = self.read_stale();
        // A new serving replica ends the lease early.
        (self.cached_state.leased_until() >= Some(until)).then_some((view, until))
    }

    async fn read_point(&self, deadline: Duration) -> Result<()> {
        self.cached_state.read_point(deadline).await
    }

    fn read_stale(&self) -> Box<dyn MetaView + '_> {
        LightView::boxed(self.cached_state.clone(), self.delegations.clone(), Vec::new())
    }

    async fn settled(&self, index: u64, deadline: Duration) -> Result<()> {
        self.cached_state.settled(index, deadline).await
    }

    async fn confirm_session(&self, deadline: Duration) -> Result<()> {
        self.cached_state.session.confirm(deadline).await
    }

    async fn commit(&self, op: Op) -> Result<Reply> {
        self.commit_for(0, op).await
    }

    async fn commit_for(&self, request: u64, op: Op) -> Result<Reply> {
        let reply = self.delegations.commit(request, op).await?;
        Ok(self.with_inode(reply).await)
    }

    async fn commit_in_log(&self, op: Op) -> Result<Reply> {
        let reply = self.delegations.commit_in_log(0, op).await?;
        Ok(self.with_inode(reply).await)
    }

    fn inline_max(&self, ino: InodeId) -> usize {
        self.delegations.inline_max(ino)
    }

    async fn recorded(&self) -> Result<()> {
        if planted(Bug::UnrecordedSync) {
            return Ok(());
        }
        self.delegations.recorded().await
    }

    fn is_done(&self, request: u64) -> bool {
        self.member.requests.is_done(request)
    }

    fn answered(&self, request: u64) {
        self.member.requests.answered(request);
    }

    async fn catch_up(&self, deadline: Duration) -> Result<()> {
        self.delegations.catch_up(deadline).await
    }

    async fn recall(&self, dirs: BTreeSet<InodeId>, deadline: Duration) -> Result<()> {
        self.cached_state.ask_and_follow(&ReplicaCall::Recall(dirs), deadline).await
    }

    async fn chunk_id(&self) -> Result<ChunkId> {
        self.member.chunk_ids.take().await
    }

    fn locks(&self) -> &dyn FileLocks {
        &self.member
    }

    fn map(&self) -> SharedMap {
        self.cached_state.map()
    }

    fn is_alone(&self) -> bool {
        false
    }

    fn subscribe(&self, sink: Arc<dyn ChangeSink>) {
        self.cached_state.sinks.write().push(sink);
    }

    fn status(&self) -> RaftStatus {
        let now = self.cached_state.clock.now();
        let session = self.cached_state.session.live().ok();
        let applied = self.cached_state.progress.borrow().applied;
        let known = self.cached_state.known.lock();
        let has_quorum = known.quorum.is_some_and(|at| now.since(at) < IDLE_RENEW + READ_LEASE);
        RaftStatus {
            leader: known.leader,
            applied,
            session,
            leased: session.is_some() && (known.lease > now || has_quorum),
            epoch: known.map.epoch,
            serving_replica: known.serving_replica.map(|(serving_replica, _)| serving_replica),
            replica_has_quorum: has_quorum,
            ..RaftStatus::default()
        }
    }
}
