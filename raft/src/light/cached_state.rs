//! What a light member knows of the cluster. [`super::sync`] keeps it up to date; everybody else reads it,
//! and says what they wait for.

use super::cache::Cache;
use super::snapshot::{DecidedSnapshot, Snapshot};
use crate::consensus::machine::disk_space;
use crate::consensus::rpc::calls::{MetaCall, Proposed};
use crate::consensus::types::Batch;
use crate::delegations::pending::PendingRows;
use crate::kv::Memory;
use crate::member::query::Query;
use crate::member::route::{Route, backoff};
use crate::member::session::OwnSession;
use crate::serving::calls::{QueryReply, ReplicaCall, StateRow, WANTS_MAX, Want};
use crate::state::{LockRecord, StateView};
use async_trait::async_trait;
use hfcache_base::limits::{CALL_TIMEOUT, IDLE_AFTER, OPERATION_TIMEOUT};
use hfcache_base::meta::{Op, SharedMap, Totals};
use hfcache_base::seam::{Call, ChangeSink, Clock, MonotonicTime, Net, Rng, ServiceId};
use hfcache_base::wire::{self, Versioned};
use hfcache_base::{Error, InodeId, Kind, NodeId, Result};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

#[derive(Default)]
pub(super) struct Known {
    pub cache: Cache,
    /// The cache equals the state at this index.
    pub index: u64,
    /// The answer to [`Query::Common`].
    pub common: Arc<Memory>,
    /// Whether that includes the rules for decisions.
    pub has_rules: bool,
    pub pending: PendingRows,
    pub map: SharedMap,
    pub totals: Totals,
    pub leader: Option<NodeId>,
    pub is_full: bool,
    /// The serving replica, and this member's ticket there.
    pub serving_replica: Option<(NodeId, u64)>,
    /// When the serving replica last had a quorum.
    pub quorum: Option<MonotonicTime>,
    pub lease: MonotonicTime,
}

/// Sent after each reply of the serving replica.
#[derive(Clone, Copy, Default)]
pub(super) struct Progress {
    pub applied: u64,
    pub settled: u64,
    /// The index at which everything in the cache is settled.
    pub settles_at: u64,
    /// The cache shows all operations that had finished when the request with this number was sent.
    pub confirmed: u64,
}

#[derive(Default)]
pub(super) struct PendingRequests {
    pub wants: BTreeSet<Want>,
    /// An index that somebody wants to see applied and settled.
    pub awaits: u64,
    /// When somebody last wanted a lease.
    pub read: MonotonicTime,
    /// The number of the last request.
    pub sent: u64,
}

pub(super) struct CachedState {
    pub net: Arc<dyn Net>,
    pub clock: Arc<dyn Clock>,
    pub rng: Arc<dyn Rng>,
    pub session: Arc<OwnSession>,
    pub known: Mutex<Known>,
    pub progress: watch::Sender<Progress>,
    pub pending: Mutex<PendingRequests>,
    /// Signalled when there is a new request.
    pub requested: Notify,
    pub sinks: RwLock<Vec<Arc<dyn ChangeSink>>>,
}

impl CachedState {
    pub fn new(net: Arc<dyn Net>, clock: Arc<dyn Clock>, rng: Arc<dyn Rng>) -> Self {
        let session = OwnSession::new(clock.clone());
        let pending = PendingRequests { read: clock.now(), ..PendingRequests::default() };
        let (known, progress, requested, sinks) = Default::default();
        Self { net, clock, rng, session, known, progress, pending: Mutex::new(pending), requested, sinks }
    }

    pub fn cache(&self) -> Cache {
        self.known.lock().cache.clone()
    }

    pub fn snapshot(&self) -> DecidedSnapshot {
        let now = self.clock.now();
        let known = self.known.lock();
        let cached = Snapshot::new(known.cache.clone(), known.pending.recorded(), now);
        DecidedSnapshot {
            rows: known.pending.over(cached),
            rules: known.has_rules.then(|| known.common.clone()),
        }
    }

    /// Until when the cache may be read. Makes an idle member ask for a lease.
    pub fn leased_until(&self) -> Option<MonotonicTime> {
        let now = self.clock.now();
        if now.since(std::mem::replace(&mut self.pending.lock().read, now)) >= IDLE_AFTER {
            self.requested.notify_one();
        }
        Some(self.known.lock().lease).filter(|until| *until > now && !self.session.state().lost)
    }

    /// Has these parts fetched. Returns whether any is missing.
    pub fn want(&self, wants: &[Want]) -> bool {
        let recorded = self.known.lock().pending.recorded();
        let is_unrecorded = |want: &Want| recorded.is_some_and(|end| end.is_before(want.inode()));
        let cache = self.cache();
        let mut pending = self.pending.lock();
        let mut is_missing = false;
        for want in wants.iter().filter(|want| !cache.has(**want) && !is_unrecorded(want)) {
            is_missing = true;
            if pending.wants.len() < WANTS_MAX && pending.wants.insert(*want) {
                self.requested.notify_one();
            }
        }
        is_missing
    }

    /// Checks after each reply of the serving replica.
    async fn until(&self, is_done: impl Fn() -> bool) {
        let mut progress = self.progress.subscribe();
        // The sender lives as long as `self`.
        while !is_done() && progress.changed().await.is_ok() {}
    }

    /// Waits until each of these parts has been here.
    pub async fn fetch(&self, mut wants: Vec<Want>, deadline: Duration) -> Result<()> {
        let fetched = async {
            let mut progress = self.progress.subscribe();
            while self.want(&wants) && progress.changed().await.is_ok() {
                let cache = self.cache();
                wants.retain(|want| !cache.has(*want));
            }
        };
        tokio::select! {
            biased;
            () = fetched => Ok(()),
            () = self.clock.sleep(deadline) => Err(Error::new(Kind::Unavailable, "no storage node responds")),
        }
    }

    fn awaits(&self, index: u64) {
        let mut pending = self.pending.lock();
        if index > pending.awaits {
            pending.awaits = index;
            self.requested.notify_one();
        }
    }

    /// Waits until the cache is at this index.
    pub async fn reach(&self, index: u64) {
        self.awaits(index);
        self.until(|| self.progress.borrow().applied >= index).await;
    }

    pub async fn call<T: Versioned>(
        &self,
        serving_replica: NodeId,
        call: &ReplicaCall,
        deadline: Duration,
    ) -> Result<T> {
        wire::decode(
            &self
                .net
                .call(serving_replica, Call::new(ServiceId::Home, wire::encode(call)), deadline)
                .await?
                .body,
        )
    }

    /// Calls whoever is the serving replica, until there is a reply.
    pub async fn ask<T: Versioned>(&self, call: &ReplicaCall, deadline: Duration) -> Result<T> {
        let end = self.clock.now().after(deadline);
        let mut tries = 0;
        loop {
            let serving_replica = self.known.lock().serving_replica;
            let left = end.since(self.clock.now());
            let answer = match serving_replica {
                // To ask a slow serving replica again would only add to its load.
                Some((node, _)) => tokio::select! {
                    biased;
                    answer = self.call(node, call, left.min(OPERATION_TIMEOUT)) => answer,
                    () = self.until(|| self.known.lock().serving_replica != serving_replica) => Err(Kind::Unavailable.into()),
                },
                None => Err(Error::new(Kind::Unavailable, "no storage node responds")),
            };
            match answer {
                // The latter is about the session of the serving replica.
                Err(e) if e.kind().is_transient() || e.kind() == Kind::Fenced => {
                    if self.clock.now() >= end || self.session.state().closing {
                        return Err(Error::new(Kind::Unavailable, e.to_string()));
                    }
                }
                answer => return answer,
            }
            self.pause(tries).await;
            tries += 1;
        }
    }

    /// Makes a call that returns an index, and waits until the cache is there.
    pub async fn ask_and_follow(&self, call: &ReplicaCall, deadline: Duration) -> Result<()> {
        let index = self.session.unless_lost(self.ask(call, deadline)).await?;
        self.session.within(deadline, self.reach(index)).await
    }

    /// The rows that answer a query, and when they are settled.
    pub async fn answer(&self, query: Query, is_exact: bool, deadline: Duration) -> Result<(Memory, u64)> {
        let QueryReply { rows, settles_at } =
            self.ask(&ReplicaCall::Query { query, is_exact }, deadline).await?;
        Ok((StateRow::collect(&rows)?, settles_at))
    }
}

#[async_trait]
impl Route for CachedState {
    fn session(&self) -> &OwnSession {
        &self.session
    }

    fn map(&self) -> SharedMap {
        self.known.lock().map.clone()
    }

    fn admit(&self, op: &Op) -> Result<()> {
        disk_space::admit(self.known.lock().is_full, op)
    }

    async fn propose_once(&self, batch: &Batch) -> Result<Proposed> {
        // An idle member hears of a new leader late.
        self.leased_until();
        let leader = self.known.lock().leader.ok_or_else(|| Error::new(Kind::Unavailable, "no leader"))?;
        let call = Call::new(ServiceId::Meta, wire::encode_large(&MetaCall::Propose(batch.clone())));
        tokio::select! {
            answer = self.net.call(leader, call, CALL_TIMEOUT) => wire::decode(&answer?.head),
            () = self.until(|| self.known.lock().leader != Some(leader)) => Err(Kind::NotLeader.into()),
        }
    }

    async fn wait_applied(&self, index: u64) {
        self.progress.send_modify(|progress| progress.settled = progress.settled.max(index));
        // With a lease, it has confirmed the entry, or was not concerned.
        if self.leased_until().is_none() {
            self.reach(index).await;
        }
    }

    async fn pause(&self, tries: u32) {
        self.clock.sleep(backoff(tries, self.rng.as_ref())).await;
    }

    fn is_leased(&self) -> bool {
        self.leased_until().is_some() && self.session.live().is_ok()
    }

    async fn read_point(&self, deadline: Duration) -> Result<()> {
        // A slow reply brings a lease that has ended, but it still serves the reads from before its request.
        let sent = self.pending.lock().sent;
        let may_read = || self.leased_until().is_some() || self.progress.borrow().confirmed > sent;
        self.session.within(deadline, self.until(may_read)).await
    }

    fn unsettled(&self) -> Option<u64> {
        let Progress { settled, settles_at, .. } = *self.progress.borrow();
        (settles_at > settled).then_some(settles_at)
    }

    fn is_settled(&self, index: u64) -> bool {
        self.progress.borrow().settled >= index
    }

    async fn settled(&self, index: u64, deadline: Duration) -> Result<()> {
        if Some(index) > self.unsettled() && !self.is_settled(index) {
            self.awaits(index);
        }
        self.session.within(deadline, self.until(|| self.is_settled(index))).await
    }

    fn locks(&self, ino: InodeId) -> Result<LockRecord> {
        StateView::new(self.snapshot()).locks(ino).inspect_err(|_| _ = self.want(&[Want::Inode(ino)]))
    }

    async fn load(&self, inodes: Vec<InodeId>) -> Result<()> {
        self.fetch(inodes.into_iter().map(Want::Inode).collect(), OPERATION_TIMEOUT).await
    }

    async fn query(&self, query: Query) -> Result<Memory> {
        Ok(self.answer(query, true, OPERATION_TIMEOUT).await?.0)
    }
}
