//! This node's connection to the leader, whoever that is: sends requests, renews leases, reports the applied
//! index, and finds out when a read is linearizable.

use crate::consensus::leader::Leader;
use crate::consensus::lease::HeldLeases;
use crate::consensus::machine::Raft;
use crate::consensus::machine::store::Store;
use crate::consensus::rpc::calls::{MetaCall, Proposed, Renewal, Renewed};
use crate::consensus::types::Batch;
use crate::kv::Memory;
use crate::member::query::Query;
use crate::member::route::{Route, backoff};
use crate::member::session::OwnSession;
use crate::state::{LockRecord, StateView};
use async_trait::async_trait;
use futures::FutureExt;
use futures::future::BoxFuture;
use hfcache_base::InodeId;
use hfcache_base::limits::{
    CALL_TIMEOUT, IDLE_AFTER, IDLE_RENEW, LEASE_RENEW, OPERATION_TIMEOUT, READ_LEASE,
};
use hfcache_base::meta::{Op, SharedMap};
use hfcache_base::planted::{Bug, planted};
use hfcache_base::seam::{Call, Clock, MetaView, MonotonicTime, Net, Rng, ServiceId};
use hfcache_base::wire::{self, Versioned};
use hfcache_base::{Error, Kind, NodeId, Result, SessionId};
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot, watch};

/// How often to check whether the cluster map has the version that this program supports.
const SUPPORTS_INTERVAL: Duration = Duration::from_secs(1);
/// How often to check that the cluster map still has the version that this program supports.
const KNOWN_INTERVAL: Duration = Duration::from_secs(10);
/// Within this time, a light member has lost its session, or else its next serving replica answers for it.
const MOVE_TIME_MAX: Duration = Duration::from_secs(15);
/// Most reads waiting for a read index; more wait outside the queue.
const READS_WAITING_MAX: usize = 4_096;

type ReadWaiter = oneshot::Sender<Result<()>>;

pub struct Follower {
    pub(crate) me: NodeId,
    pub(crate) net: Arc<dyn Net>,
    pub(crate) clock: Arc<dyn Clock>,
    rng: Arc<dyn Rng>,
    pub(crate) store: Arc<Store>,
    raft: Raft,
    leader: Arc<Leader>,
    held: Mutex<HeldLeases>,
    /// When this node last wanted to read its state.
    read: Mutex<MonotonicTime>,
    pub(crate) session: Arc<OwnSession>,
    /// The leader according to Raft.
    current: watch::Sender<Option<NodeId>>,
    reads: mpsc::Sender<ReadWaiter>,
    /// Triggers a report that no newly applied entry would cause.
    report: Notify,
    /// The state differs from the leader's.
    pub(crate) differs: AtomicBool,
}

impl Follower {
    /// Creates the follower, and the queue for [`Follower::run_reads`].
    pub fn new(
        me: NodeId,
        net: Arc<dyn Net>,
        clock: Arc<dyn Clock>,
        rng: Arc<dyn Rng>,
        store: Arc<Store>,
        raft: Raft,
        leader: Arc<Leader>,
    ) -> (Self, mpsc::Receiver<ReadWaiter>) {
        let (reads, queue) = mpsc::channel(READS_WAITING_MAX);
        let session = OwnSession::new(clock.clone());
        let (current, _) = watch::channel(None);
        let held = Mutex::new(HeldLeases::default());
        let report = Notify::new();
        let differs = AtomicBool::new(false);
        let read = Mutex::new(clock.now());
        let this = Self {
            me,
            net,
            clock,
            rng,
            store,
            raft,
            leader,
            held,
            read,
            session,
            current,
            reads,
            report,
            differs,
        };
        (this, queue)
    }

    /// Whether this node's state was found to differ from the leader's.
    pub fn state_differs(&self) -> bool {
        self.differs.load(Ordering::Relaxed)
    }

    pub fn current_leader(&self) -> watch::Receiver<Option<NodeId>> {
        self.current.subscribe()
    }

    /// How long reads of the current state stay linearizable without asking the leader; `None` without a
    /// lease.
    pub fn leased_until(&self) -> Option<MonotonicTime> {
        let now = self.clock.now();
        let last = std::mem::replace(&mut *self.read.lock(), now);
        if now.since(last) >= IDLE_AFTER {
            self.session.awake.notify_one();
        }
        self.lease()
    }

    fn lease(&self) -> Option<MonotonicTime> {
        self.session.live().ok()?;
        let now = self.clock.now();
        if planted(Bug::StaleRead) {
            return Some(now.after(READ_LEASE));
        }
        self.held.lock().until(self.store.applied_index(), now)
    }

    /// Whether this node may read its state, or may as soon as it wants to.
    pub fn may_read(&self) -> bool {
        let was_renewed = || self.session.is_renewed_within(IDLE_RENEW + READ_LEASE);
        self.lease().is_some() || (self.only_mounts() && was_renewed() && self.session.live().is_ok())
    }

    fn only_mounts(&self) -> bool {
        !self.leader.is_voter(self.me)
            && self.store.map().nodes.get(&self.me).is_some_and(|node| !node.storage)
    }

    fn is_idle(&self) -> bool {
        self.clock.now().since(*self.read.lock()) >= IDLE_AFTER && self.only_mounts()
    }

    /// Tracks the leader until Raft stops.
    pub async fn follow(self: Arc<Self>) {
        let mut metrics = self.raft.server_metrics();
        loop {
            let leader = metrics.borrow_and_update().current_leader.map(NodeId);
            self.current.send_if_modified(|known| std::mem::replace(known, leader) != leader);
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    pub(crate) async fn ask<T: Versioned>(
        &self,
        to: NodeId,
        call: &MetaCall,
        deadline: Duration,
    ) -> Result<T> {
        let answer =
            self.net.call(to, Call::new(ServiceId::Meta, wire::encode_large(call)), deadline).await?;
        wire::decode(&answer.head)
    }

    /// Runs `work` against one leader. Aborts if the leader changes.
    async fn try_with<T>(&self, to: NodeId, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut current = self.current.subscribe();
        tokio::select! {
            done = work => done,
            _ = current.wait_for(|leader| *leader != Some(to)) => Err(Kind::NotLeader.into()),
        }
    }

    pub(crate) fn known_leader(&self) -> Result<NodeId> {
        let leader = *self.current.borrow();
        leader.ok_or_else(|| Error::new(Kind::Unavailable, "no leader"))
    }

    async fn read_index_once(&self) -> Result<u64> {
        let leader = self.known_leader()?;
        if leader == self.me {
            return self.leader.read_index().await;
        }
        self.try_with(leader, self.ask(leader, &MetaCall::ReadIndex, READ_LEASE)).await
    }

    /// Serves waiting reads. One read-index request covers all that are waiting; later ones share the next.
    pub async fn run_reads(self: Arc<Self>, mut queue: mpsc::Receiver<ReadWaiter>) {
        let mut waiting = Vec::new();
        let mut tries = 0;
        loop {
            if waiting.is_empty() {
                let Some(first) = queue.recv().await else { return };
                waiting.push(first);
            }
            while let Ok(more) = queue.try_recv() {
                waiting.push(more);
            }
            waiting.retain(|waiter: &ReadWaiter| !waiter.is_closed());
            if waiting.is_empty() {
                continue;
            }
            match self.read_index_once().await {
                Ok(index) => {
                    tries = 0;
                    let store = self.store.clone();
                    let waiting = std::mem::take(&mut waiting);
                    if store.applied_index() >= index {
                        answer(waiting);
                        continue;
                    }
                    let clock = self.clock.clone();
                    tokio::spawn(async move {
                        // A removed node may never get there. Its readers have timed out long before.
                        tokio::select! {
                            () = store.wait_applied(index) => answer(waiting),
                            () = clock.sleep(OPERATION_TIMEOUT) => {}
                        }
                    });
                }
                Err(e) => {
                    tracing::debug!(error = %e, "cannot get read index");
                    self.pause(tries).await;
                    tries += 1;
                }
            }
        }
    }

    /// Renews session and lease forever.
    pub async fn run_renewals(self: Arc<Self>) {
        let mut current = self.current.subscribe();
        loop {
            let asked = self.clock.now();
            let leader = *current.borrow_and_update();
            let mut every = LEASE_RENEW;
            if let Some(leader) = leader {
                match self.try_with(leader, self.renew_once(leader)).await {
                    Ok(renewed) => {
                        self.renewed(asked, renewed);
                        if self.is_idle() {
                            every = IDLE_RENEW;
                        }
                    }
                    Err(e) if e.kind() == Kind::Unauthorized => {
                        tracing::warn!(error = %e, %leader, "cannot renew lease");
                        if self.session.state().id.is_some() {
                            self.session.lost();
                        }
                    }
                    Err(e) => tracing::debug!(error = %e, %leader, "cannot renew lease"),
                }
            }
            let rest = every.saturating_sub(self.clock.now().since(asked));
            tokio::select! {
                () = self.clock.sleep(rest.max(Duration::from_millis(5))) => {}
                () = self.session.awake.notified() => {}
                changed = current.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Tells the leader which cluster version this program supports, until the cluster map says so. Only
    /// returns if it is too old for the cluster. It reports no newer version while it `holds` the present one, or
    /// `serves_older` light members.
    pub async fn run_supports(
        self: Arc<Self>,
        newest: u8,
        holds: impl Fn() -> bool,
        serves_older: impl Fn() -> bool,
    ) -> Error {
        // The last process may have served one.
        let mut served_older = self.clock.now();
        loop {
            let (present, now, is_serving) = (self.store.map().version(), self.clock.now(), serves_older());
            if is_serving {
                served_older = now;
            }
            let may_be_moving = now.since(served_older) < MOVE_TIME_MAX && self.may_have_light_members();
            let version = if is_serving || may_be_moving || holds() { present.min(newest) } else { newest };
            let is_known = self.store.map().versions.get(&self.me) == Some(&version);
            if !is_known {
                match self.supports_once(version).await {
                    Ok(()) => {}
                    // A hold may have come too late.
                    Err(e) if e.kind() == Kind::Version && version == newest => return e,
                    // Expected without a leader.
                    Err(e) => tracing::debug!(error = %e, "cannot report the supported cluster version"),
                }
            }
            let is_final = is_known && present >= newest;
            self.clock.sleep(if is_final { KNOWN_INTERVAL } else { SUPPORTS_INTERVAL }).await;
        }
    }

    fn may_have_light_members(&self) -> bool {
        let sessions = StateView::new(self.store.reader()).sessions();
        sessions.map_or(true, |sessions| sessions.iter().any(|session| session.node.is_light()))
    }

    async fn supports_once(&self, version: u8) -> Result<()> {
        let leader = self.known_leader()?;
        if leader == self.me {
            return self.leader.supports(self.me, version);
        }
        self.ask(leader, &MetaCall::Supports(version), CALL_TIMEOUT).await
    }

    async fn renew_once(&self, leader: NodeId) -> Result<(Option<SessionId>, u64, Renewed)> {
        let session = self.session.state().id;
        let applied = self.store.applied_index();
        let renewal =
            Renewal { session, applied, wall: self.clock.wall(), short: self.store.disk_space().is_short() };
        let renewed = if leader == self.me {
            self.leader.renew(self.me, renewal).await?
        } else {
            self.ask(leader, &MetaCall::Renew(renewal), READ_LEASE).await?
        };
        Ok((session, applied, renewed))
    }

    fn renewed(&self, asked: MonotonicTime, (session, applied, renewed): (Option<SessionId>, u64, Renewed)) {
        self.store.disk_space().set_reported_full(renewed.full);
        if session.is_some() {
            if !renewed.session {
                return self.session.lost();
            }
            self.session.renewed(asked);
        }
        if let Some(index) = renewed.lease
            && !self.session.state().lost
        {
            self.held.lock().granted(asked, index);
            if self.store.applied_index() > applied || self.store.settling().newest().is_some() {
                // Entries applied while the grant was in flight were not reported, because there was no lease
                // yet.
                self.report.notify_one();
            }
        }
    }

    /// Reports newly applied entries to the leader, which may be waiting for them, and asks which of them are
    /// settled. That request also reports the applied index, so a single call is enough while there is only
    /// one change at a time.
    pub async fn run_reports(self: Arc<Self>) {
        let mut applied = self.store.applied();
        let mut telling: Option<BoxFuture<'static, Result<()>>> = None;
        let mut asking: Option<BoxFuture<'static, Result<Option<u64>>>> = None;
        let mut tells = 0;
        let mut asks = 0;
        let mut due = true;
        loop {
            let index = *applied.borrow_and_update();
            let leader = *self.current.borrow();
            if let Some(leader) = leader {
                if leader == self.me {
                    self.leader.report(self.me, index);
                    due = false;
                }
                let is_heard = leader == self.me || self.held.lock().any(self.clock.now());
                let settling = self.store.settling();
                if asking.is_none()
                    && let Some(newest) = settling.newest()
                    && (is_heard || settling.is_awaited())
                {
                    let this = self.clone();
                    asking =
                        Some(async move { this.settled_once(leader, newest, index).await.map(Some) }.boxed());
                    due = false;
                }
                if due && is_heard && telling.is_none() {
                    let this = self.clone();
                    let call = MetaCall::Applied(index);
                    telling = Some(
                        async move { this.try_with(leader, this.ask(leader, &call, READ_LEASE)).await }
                            .boxed(),
                    );
                    due = false;
                }
            }
            tokio::select! {
                changed = applied.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    due = true;
                }
                () = self.report.notified() => due = true,
                () = self.store.settling().wanted() => {}
                told = whenever(&mut telling) => {
                    telling = None;
                    tells = if told.is_ok() { 0 } else { tells + 1 };
                    if let Err(e) = told {
                        tracing::debug!(error = %e, "cannot report applied index");
                        due = true;
                        let this = self.clone();
                        telling = Some(async move { this.pause(tells).await; Ok(()) }.boxed());
                    }
                }
                answer = whenever(&mut asking) => {
                    asking = None;
                    match answer {
                        Ok(settled) => {
                            if let Some(settled) = settled {
                                asks = 0;
                                self.store.settling().settle(settled);
                            }
                        }
                        Err(e) => {
                            tracing::debug!(error = %e, "cannot get settled index");
                            // The leader may have missed the applied index too.
                            due = true;
                            let this = self.clone();
                            let tries = asks;
                            asks += 1;
                            asking = Some(async move { this.pause(tries).await; Ok(None) }.boxed());
                        }
                    }
                }
            }
        }
    }

    async fn settled_once(&self, leader: NodeId, index: u64, applied: u64) -> Result<u64> {
        if leader == self.me {
            return self.leader.settled(index).await;
        }
        self.try_with(leader, self.ask(leader, &MetaCall::Settled { index, applied }, READ_LEASE)).await
    }

    /// Returns the lease, so that writes no longer wait for this node.
    pub async fn give_back(&self) {
        self.held.lock().give_up();
        let Some(leader) = *self.current.borrow() else { return };
        if leader == self.me {
            self.leader.give_back(self.me);
        } else if let Err(e) = self.ask::<()>(leader, &MetaCall::GiveBack, READ_LEASE).await {
            tracing::debug!(error = %e, "cannot return lease");
        }
    }
}

#[async_trait]
impl Route for Follower {
    fn session(&self) -> &OwnSession {
        &self.session
    }

    fn map(&self) -> SharedMap {
        self.store.map()
    }

    fn admit(&self, op: &Op) -> Result<()> {
        self.store.disk_space().admit(op)
    }

    async fn pause(&self, tries: u32) {
        let mut current = self.current.subscribe();
        current.mark_unchanged();
        tokio::select! {
            () = self.clock.sleep(backoff(tries, self.rng.as_ref())) => {}
            _ = current.changed() => {}
        }
    }

    async fn propose_once(&self, batch: &Batch) -> Result<Proposed> {
        let leader = self.known_leader()?;
        if leader == self.me {
            return self.leader.propose(self.me, batch.clone()).await;
        }
        let call = MetaCall::Propose(batch.clone());
        self.try_with(leader, self.ask(leader, &call, CALL_TIMEOUT)).await
    }

    async fn read_point(&self, deadline: Duration) -> Result<()> {
        if self.leased_until().is_some() {
            return Ok(());
        }
        let wait = async {
            let (done, answer) = oneshot::channel();
            self.reads.send(done).await.map_err(|_| Error::from(Kind::Canceled))?;
            answer.await.map_err(|_| Error::from(Kind::Canceled))?
        };
        self.session.within(deadline, wait).await?
    }

    async fn settled(&self, index: u64, deadline: Duration) -> Result<()> {
        self.session.within(deadline, self.store.settling().wait(index)).await
    }

    async fn wait_applied(&self, index: u64) {
        self.store.settling().settle(index);
        self.store.wait_applied(index).await;
    }

    fn is_leased(&self) -> bool {
        self.leased_until().is_some()
    }

    fn unsettled(&self) -> Option<u64> {
        self.store.settling().newest()
    }

    fn is_settled(&self, index: u64) -> bool {
        self.store.settling().is_settled(index)
    }

    fn locks(&self, ino: InodeId) -> Result<LockRecord> {
        StateView::new(self.store.reader()).locks(ino)
    }

    async fn query(&self, query: Query) -> Result<Memory> {
        query.rows(self.store.reader())
    }
}

/// Resolves with the future's output; never, if there is none.
async fn whenever<T>(future: &mut Option<BoxFuture<'static, T>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

fn answer(waiting: Vec<ReadWaiter>) {
    for waiter in waiting {
        let _gone = waiter.send(Ok(()));
    }
}
