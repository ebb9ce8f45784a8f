//! The leader's side: handles proposals, read-index requests and lease renewals.

pub(crate) mod cluster_version;
mod expiry;
mod light;
pub(crate) mod limited;
pub(crate) mod membership;
pub(crate) mod reaper;
pub(crate) mod tasks;
pub(crate) mod time;

use super::lease::{CONFIRMED_WITHIN, Grants, Sessions, Silence, lengthened, quarantine, shortened};
use super::machine::Raft;
use super::machine::store::Store;
use super::rpc::calls::{MetaCall, Proposed, Renewal, Renewed, reply};
use super::types::{Batch, Replies};
use crate::state::StateView;
use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::limits::{CALL_TIMEOUT, PROPOSAL_BATCH_MAX, READ_LEASE, SUSPECT_AFTER};
use hfcache_base::meta::{Command, Op, Reply, Timestamp};
use hfcache_base::planted::{Bug, planted};
use hfcache_base::seam::{Answer, Clock, MetaView, MonotonicTime, Net, Service};
use hfcache_base::{Error, Kind, NodeId, Result, SessionId, wire};
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use time::ClusterTime;
use tokio::sync::watch;
use tracing::{Instrument as _, Span};

/// How long a request may wait for a quorum to confirm the leader.
const CONFIRM: Duration = Duration::from_millis(400);

/// How long a request waits for an index to settle before the caller has to retry.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(300);

/// State of one term as leader.
struct Term {
    term: u64,
    grants: Grants,
    sessions: Sessions,
    seen: BTreeMap<NodeId, MonotonicTime>,
    /// How long each member has not renewed.
    silence: Silence<NodeId>,
    /// The newest cluster version that each node's program supports, as far as it was reported.
    supported: BTreeMap<NodeId, u8>,
    /// The replicas whose light members have read leases: when they said so, and some of those members.
    serving_replicas: BTreeMap<NodeId, (MonotonicTime, Vec<NodeId>)>,
}

impl Term {
    /// A quorum has just confirmed this leader.
    fn confirmed(&mut self, now: MonotonicTime) {
        self.sessions.confirmed(now);
        self.silence.confirmed(now);
    }
}

pub struct Leader {
    me: NodeId,
    net: Arc<dyn Net>,
    raft: Raft,
    store: Arc<Store>,
    clock: Arc<dyn Clock>,
    /// How long followers that heard from a leader elect no other.
    vote_lease: Duration,
    /// The newest cluster version that this program supports.
    version: u8,
    term: Mutex<Option<Term>>,
    time: Mutex<ClusterTime>,
    /// Signalled whenever a waiting reply may have become possible.
    moved: watch::Sender<()>,
    /// Whether this node founded the cluster in this run, so that there are no leases of an earlier leader.
    founder: AtomicBool,
    voters: watch::Sender<BTreeSet<NodeId>>,
}

impl Leader {
    /// Idle until this node becomes leader.
    pub fn new(
        net: Arc<dyn Net>,
        raft: Raft,
        store: Arc<Store>,
        clock: Arc<dyn Clock>,
        vote_lease: Duration,
        version: u8,
        voters: watch::Sender<BTreeSet<NodeId>>,
    ) -> Self {
        let (moved, _) = watch::channel(());
        let me = net.me();
        Self {
            me,
            net,
            time: Mutex::new(ClusterTime::new(me, Timestamp(0), clock.now())),
            raft,
            store,
            clock,
            vote_lease,
            version,
            term: Mutex::new(None),
            moved,
            founder: AtomicBool::new(false),
            voters,
        }
    }

    /// Records that this node is about to found a cluster.
    pub fn found(&self) {
        self.founder.store(true, Ordering::Release);
    }

    /// Tracks whether this node is leader until Raft stops.
    pub async fn follow(self: Arc<Self>) {
        let mut metrics = self.raft.server_metrics();
        loop {
            let term = {
                let now = metrics.borrow_and_update();
                let voters = || now.membership_config.membership().voter_ids().map(NodeId);
                // The metrics also change with each message from the leader.
                if !voters().eq(self.voters.borrow().iter().copied()) {
                    self.voters.send_replace(voters().collect());
                    self.time.lock().set_voters(voters().collect());
                }
                (now.state == ServerState::Leader).then(|| now.vote.leader_id.term)
            };
            self.enter(term);
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    fn enter(&self, term: Option<u64>) {
        let mut slot = self.term.lock();
        if slot.as_ref().map(|t| t.term) == term {
            return;
        }
        *slot = term.map(|term| {
            let now = self.clock.now();
            let first = self.founder.swap(false, Ordering::AcqRel);
            tracing::info!(term, first, "this node is now the leader");
            // Leases from an earlier leader may still be running.
            let wait = if first { Duration::ZERO } else { quarantine(self.vote_lease) };
            let grants = Grants::new(now.after(wait));
            if let Ok(state) = StateView::new(self.store.reader()).time() {
                self.time.lock().advance(state, now);
            }
            let sessions = Sessions::default();
            let silence = Silence::default();
            let (seen, supported, serving_replicas) = Default::default();
            Term { term, grants, sessions, seen, silence, supported, serving_replicas }
        });
        drop(slot);
        self.moved.send_replace(());
    }

    /// The cluster time for a new log entry.
    pub fn time(&self) -> Timestamp {
        if planted(Bug::WrongClock) {
            return self.clock.wall();
        }
        let now = self.clock.now();
        let mut time = self.time.lock();
        time.report(self.me, self.clock.wall(), now);
        time.stamp(now)
    }

    /// See [`crate::consensus::Consensus::hear_time`].
    pub fn hear_time(&self, time: Timestamp) {
        if self.term.lock().is_none() {
            self.time.lock().hear(time, self.clock.now());
        }
    }

    /// Proposes a decision of this leader and waits until it is applied here. The decision is only valid in
    /// the leader's term, so a later leader, which may know better, never applies it.
    pub async fn decide(&self, op: Op) -> Result<Reply> {
        cluster_version::check(&self.store.map(), &op)?;
        let term = self.term.lock().as_ref().map(|t| t.term).ok_or(Kind::NotLeader)?;
        let command = Command { session: SessionId(0), sequence: 0, acknowledged: 0, op };
        let batch = Batch { term: Some(term), ..Batch::new(vec![command]) };
        let proposed = tokio::select! {
            proposed = self.propose(self.me, batch) => proposed?,
            () = self.clock.sleep(CALL_TIMEOUT) => return Err(Error::new(Kind::TimedOut, "no quorum")),
        };
        self.store.settling().settle(proposed.index);
        self.store.wait_applied(proposed.index).await;
        let first = proposed.replies.0.into_iter().next();
        first.unwrap_or(Err(Kind::Internal)).map_err(Error::from)
    }

    /// Appends commands as one entry and returns once all lease holders have applied it. After
    /// [`Kind::Unavailable`] the entry may or may not be committed.
    pub async fn propose(&self, from: NodeId, batch: Batch) -> Result<Proposed> {
        batch.commands.iter().try_for_each(|command| self.require_raised(&command.op))?;
        self.wait_for_light_members(from, &batch).await;
        let batch = Batch { now: self.time(), ..batch };
        let first = batch.commands.first();
        let span = tracing::debug_span!(
            "append",
            session = first.map(|c| tracing::field::display(c.session)),
            sequence = first.map(|c| c.sequence),
            commands = batch.commands.len(),
            index = tracing::field::Empty,
        );
        let appended = async {
            let written = self.raft.client_write(batch).await.map_err(|e| match e {
                RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => Error::from(Kind::NotLeader),
                other => Error::new(Kind::Unavailable, format!("append to Raft log: {other}")),
            })?;
            let index = written.log_id.index;
            Span::current().record("index", index);
            self.wait_holders(written.log_id.leader_id.term, index).await?;
            Ok(Proposed { index, replies: written.data })
        };
        appended.instrument(span).await
    }

    async fn wait_holders(&self, term: u64, index: u64) -> Result<()> {
        let mut moved = self.moved.subscribe();
        loop {
            moved.mark_unchanged();
            let now = self.clock.now();
            let until = match self.term.lock().as_mut() {
                Some(t) if t.term == term => match t.grants.blocked_until(index, now) {
                    None => return Ok(()),
                    Some(until) => until,
                },
                Some(t) if t.term > term => return Err(Kind::NotLeader.into()),
                // The new term has not been noticed here yet.
                _ if self.raft.is_leader() => now.after(READ_LEASE),
                _ => return Err(Kind::NotLeader.into()),
            };
            tokio::select! {
                _ = moved.changed() => {}
                () = self.clock.sleep(until.since(now) + Duration::from_micros(100)) => {}
            }
        }
    }

    /// The greatest index that all lease holders have applied. Waits for a moment until that is at least
    /// `index`.
    pub async fn settled(&self, index: u64) -> Result<u64> {
        let mut moved = self.moved.subscribe();
        let end = self.clock.now().after(SETTLE_TIMEOUT);
        loop {
            moved.mark_unchanged();
            let now = self.clock.now();
            let (settled, until) = match self.term.lock().as_mut() {
                // A lease that is granted later only takes effect once its holder has applied everything this
                // leader has.
                Some(t) => {
                    let settled = t.grants.settled(self.store.applied_index(), now);
                    (settled, t.grants.blocked_until(index, now).unwrap_or(end).min(end))
                }
                None => return Err(Kind::NotLeader.into()),
            };
            if settled >= index || now >= end {
                return Ok(settled);
            }
            tokio::select! {
                _ = moved.changed() => {}
                () = self.clock.sleep(until.since(now) + Duration::from_micros(100)) => {}
            }
        }
    }

    /// Confirms leadership. Returns the index that a linearizable read must wait for, and the term.
    async fn confirm(&self, within: Duration) -> Result<(u64, u64)> {
        let option = LinearizerOption::new(Some(within), true).with_wait_timeout(CONFIRM);
        let linearizer = self.raft.get_read_linearizer(option).await.map_err(|e| match e {
            RaftError::APIError(LinearizableReadError::ForwardToLeader(_)) => Error::from(Kind::NotLeader),
            other => Error::new(Kind::Unavailable, format!("confirm leader: {other}")),
        })?;
        let read = linearizer.read_log_id();
        Ok((read.index(), read.committed_leader_id().term))
    }

    /// The index that a linearizable read must wait for. [`Kind::Unavailable`] without a quorum.
    pub async fn read_index(&self) -> Result<u64> {
        Ok(self.confirm(shortened(self.vote_lease)).await?.0)
    }

    /// Keeps a session alive and grants a read lease if possible. [`Kind::Unavailable`] without a quorum.
    pub async fn renew(
        &self,
        node: NodeId,
        Renewal { session, applied, wall, short }: Renewal,
    ) -> Result<Renewed> {
        self.time.lock().report(node, wall, self.clock.now());
        let (index, term) = self.confirm(CONFIRMED_WITHIN).await?;
        let known = |t: &mut Term, now| {
            t.confirmed(now);
            t.silence.heard(node, now);
            session.map(|s| t.sessions.renew(s, now))
        };
        let alive = match self.in_term(term, known)? {
            None => true,
            Some(Some(alive)) => alive,
            // The session was just opened, or it has ended: check the state.
            Some(None) => {
                self.store.wait_applied(index).await;
                let live = self.live_sessions()?;
                self.in_term(term, |t, now| {
                    t.sessions.reconcile(&live, now);
                    session.and_then(|s| t.sessions.renew(s, now)).unwrap_or(false)
                })?
            }
        };
        let full = self.store.disk_space().heard(node, short, self.clock.now(), |node| self.is_voter(node));
        self.in_term(term, |t, now| {
            t.seen.insert(node, now);
            if let Some(session) = session.filter(|_| alive) {
                t.sessions.applied(session, applied, now);
            }
            // Everything acknowledged is applied here, and acknowledgements are decided under this same lock.
            let index = index.max(self.store.applied_index());
            let granted = t.grants.renew(node, applied, index, now);
            Renewed { lease: granted.then_some(index), session: alive, full }
        })
    }

    pub fn is_voter(&self, node: NodeId) -> bool {
        let metrics = self.raft.server_metrics();
        let voters = metrics.borrow_watched();
        voters.membership_config.membership().voter_ids().any(|voter| voter == node.0)
    }

    /// Rejects nodes that are not members. Only a leader can be sure, so this reads the latest state if
    /// necessary.
    async fn check_member(&self, node: NodeId) -> Result<()> {
        let member = || {
            if node.is_light() {
                matches!(StateView::new(self.store.reader()).light_member(node), Ok(Some(_)))
            } else {
                self.store.map().nodes.contains_key(&node)
            }
        };
        if !member() {
            let index = self.read_index().await?;
            self.store.wait_applied(index).await;
            if !member() {
                return Err(Error::new(Kind::Unauthorized, format!("{node} is not a member")));
            }
        }
        Ok(())
    }

    /// Whether a member may propose this. `false` if its session has ended.
    async fn check_proposer(&self, from: NodeId, commands: &[Command]) -> Result<bool> {
        if self.store.map().trusts(from) {
            return Ok(true);
        }
        let check = || limited::check(&StateView::new(self.store.reader()), from, commands);
        if check()? {
            return Ok(true);
        }
        let index = self.read_index().await?;
        self.store.wait_applied(index).await;
        check()
    }

    fn in_term<T>(&self, term: u64, act: impl FnOnce(&mut Term, MonotonicTime) -> T) -> Result<T> {
        match self.term.lock().as_mut() {
            Some(t) if t.term == term => Ok(act(t, self.clock.now())),
            _ => Err(Kind::NotLeader.into()),
        }
    }

    fn live_sessions(&self) -> Result<BTreeSet<SessionId>> {
        let view = StateView::new(self.store.reader());
        Ok(view.sessions()?.into_iter().map(|s| s.id).collect())
    }

    /// A node has applied this index.
    pub fn report(&self, node: NodeId, applied: u64) {
        if let Some(term) = self.term.lock().as_mut() {
            term.grants.report(node, applied);
        }
        self.moved.send_replace(());
    }

    /// A node reports the newest cluster version that its program supports. [`Kind::Version`] if that is too
    /// old.
    pub fn supports(&self, node: NodeId, version: u8) -> Result<()> {
        self.store.map().admit(version)?;
        let mut slot = self.term.lock();
        slot.as_mut().ok_or(Kind::NotLeader)?.supported.insert(node, version);
        Ok(())
    }

    /// What nodes reported in this term with [`Leader::supports`].
    pub fn supported(&self) -> BTreeMap<NodeId, u8> {
        self.term.lock().as_ref().map(|t| t.supported.clone()).unwrap_or_default()
    }

    /// A node returned its lease.
    pub fn give_back(&self, node: NodeId) {
        if let Some(term) = self.term.lock().as_mut() {
            term.grants.give_back(node);
        }
        self.moved.send_replace(());
    }

    /// Transfers leadership to another voter; returns whether it took over in time. Waits for this leader's
    /// leases to expire first: the next leader does not know them, and is elected without waiting for the
    /// vote lease.
    pub async fn hand_over(&self) -> Result<bool> {
        let mut metrics = self.raft.server_metrics();
        let voters =
            metrics.borrow_and_update().membership_config.membership().voter_ids().collect::<Vec<_>>();
        let seen = self.seen();
        let to = voters.into_iter().find(|id| *id != self.me.0 && seen.contains(&NodeId(*id)));
        let to = to.ok_or_else(|| Error::new(Kind::Unavailable, "no other voter is available"))?;
        // Not undone in this term: the other voter may still win the election it was asked to start.
        if let Some(term) = self.term.lock().as_mut() {
            term.grants.close();
        }
        self.clock.sleep(lengthened(READ_LEASE)).await;
        let outcome = self.raft.trigger().transfer_leader(to).await;
        let moved = async {
            // If the other voter is slow, this node stands for election again, which is no handover.
            while metrics.borrow_and_update().vote.leader_id.node_id == self.me.0 {
                if metrics.changed().await.is_err() {
                    break;
                }
            }
        };
        let moved = tokio::select! {
            () = moved => true,
            () = self.clock.sleep(READ_LEASE) => false,
        };
        outcome.map_err(|e| Error::new(Kind::Unavailable, e.to_string()))?;
        Ok(moved)
    }

    /// Waits until this node leads.
    pub async fn elected(&self) {
        let mut moved = self.moved.subscribe();
        // The sender lives as long as `self`.
        while self.term.lock().is_none() && moved.changed().await.is_ok() {}
    }

    /// Whether this node leads and old leases have expired, so that it can start the leader's background
    /// work.
    pub fn on_duty(&self) -> bool {
        let now = self.clock.now();
        self.term.lock().as_ref().is_some_and(|t| now >= t.grants.quarantine())
    }

    /// Updates which members and sessions are silent. Requires a quorum, so that this leader does not blame
    /// others while it is cut off itself.
    pub async fn listen(&self) -> Result<()> {
        let (_, term) = self.confirm(CONFIRMED_WITHIN).await?;
        // Entries of the last leader may have been applied since the election.
        self.time.lock().advance(StateView::new(self.store.reader()).time()?, self.clock.now());
        let live = self.live_sessions()?;
        let members = self.store.map().nodes.keys().copied().collect();
        self.in_term(term, |t, now| {
            t.confirmed(now);
            t.sessions.reconcile(&live, now);
            t.silence.reconcile(&members, now);
        })
    }

    /// Sessions to close because their nodes have been silent for too long, as of the last
    /// [`Leader::listen`].
    pub fn expired_sessions(&self) -> Vec<SessionId> {
        let now = self.clock.now();
        self.term.lock().as_mut().map(|t| t.sessions.expire(now)).unwrap_or_default()
    }

    /// See [`Sessions::reacted`].
    pub fn reacted(&self, session: SessionId) -> Option<u64> {
        self.term.lock().as_ref()?.sessions.reacted(session)
    }

    /// See [`Sessions::dismiss`].
    pub fn dismiss(&self, session: SessionId) -> bool {
        self.term.lock().as_mut().is_some_and(|t| t.sessions.dismiss(session))
    }

    /// Members that have been silent for at least this long, not counting time in which this leader was cut
    /// off.
    pub fn silent(&self, at_least: Duration) -> BTreeSet<NodeId> {
        let now = self.clock.now();
        self.term.lock().iter().flat_map(|t| t.silence.silent(at_least, now)).collect()
    }

    /// Nodes that renewed recently.
    pub fn seen(&self) -> BTreeSet<NodeId> {
        let now = self.clock.now();
        let slot = self.term.lock();
        let seen = slot.iter().flat_map(|t| t.seen.iter());
        seen.filter(|(_, at)| now.since(**at) < SUSPECT_AFTER).map(|(node, _)| *node).collect()
    }
}

#[async_trait]
impl Service for Leader {
    async fn serve(&self, from: NodeId, head: Bytes, _body: Bytes) -> Result<Answer> {
        self.check_member(from).await?;
        let call = wire::decode::<MetaCall>(&head)?;
        let is_allowed = match call {
            MetaCall::Propose(_) => true,
            MetaCall::RenewGuests { .. } => self.store.map().trusts(from),
            _ => !from.is_light(),
        };
        if !is_allowed {
            return Err(Error::new(Kind::Unauthorized, format!("{from} may not make this call")));
        }
        Ok(match call {
            MetaCall::RenewGuests { sessions, readers } => {
                reply(&self.renew_subscribers(from, &sessions, readers).await?)
            }
            MetaCall::Propose(batch) => {
                if batch.commands.len() > PROPOSAL_BATCH_MAX {
                    return Err(Error::new(Kind::Protocol, "too many commands in one entry"));
                }
                if !self.check_proposer(from, &batch.commands).await? {
                    let replies = Replies(vec![Err(Kind::Fenced); batch.commands.len()]);
                    return Ok(reply(&Proposed { index: self.store.applied_index(), replies }));
                }
                // Only the leader itself may bind a batch to its term.
                reply(&self.propose(from, Batch { term: None, ..batch }).await?)
            }
            MetaCall::ReadIndex => reply(&self.read_index().await?),
            MetaCall::Renew(renewal) => reply(&self.renew(from, renewal).await?),
            MetaCall::Applied(index) => {
                self.report(from, index);
                reply(&())
            }
            MetaCall::GiveBack => {
                self.give_back(from);
                reply(&())
            }
            MetaCall::Settled { index, applied } => {
                self.report(from, applied);
                reply(&self.settled(index).await?)
            }
            MetaCall::Supports(version) => reply(&self.supports(from, version)?),
            MetaCall::Compare(theirs) => reply(&self.store.compare(&theirs)),
        })
    }
}
