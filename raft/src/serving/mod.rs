//! What a replica does for the light members whose *serving replica* it is (docs/adr/0020-light-members.md).
//!
//! It sends them the parts of the state that they ask for, and from then on the changes of these parts. It
//! passes its own read lease on, and counts an entry as applied only when those that have a lease and are
//! concerned have applied it, too. So the leader sees only replicas.

pub(crate) mod calls;
mod deciders;
#[cfg(test)]
mod golden;
mod history;
pub(crate) mod parts;
mod subscribers;

pub(crate) use subscribers::Subscribers;

use crate::consensus::leader::Leader;
use crate::consensus::lease::settle::ChangeKey;
use crate::consensus::replica::follower::Follower;
use crate::consensus::rpc::calls::{MetaCall, SubscriberSession};
use crate::delegations::Delegations;
use crate::member::route::Route;
use crate::state::StateView;
use async_trait::async_trait;
use bytes::Bytes;
use calls::{Attach, CachedInodes, Moved, QueryReply, ReplicaCall, StateRow, SyncRequest, Synced, WANTS_MAX};
use hfcache_base::limits::{
    CALL_BODY_MAX, CALL_TIMEOUT, IDLE_RENEW, LEASE_RENEW, READ_LEASE, SESSION_LEASE, Tuning,
};
use hfcache_base::planted::{Bug, planted};
use hfcache_base::seam::{Answer, MetaView, MonotonicTime, Service};
use hfcache_base::wire::{self, Versioned};
use hfcache_base::{Error, InodeId, Kind, NodeId, Result};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

/// For how long a replica pushes back after it had no lease.
const PUSH_BACK_FOR: Duration = Duration::from_secs(10);
/// What each further member adds to the time between renewals then. A few are no load.
const PAUSE_PER_MEMBER: Duration = Duration::from_millis(25);
const FEW_MEMBERS: usize = 8;
/// Well below the time after which members look for a faster replica.
const PAUSE_MAX: Duration = Duration::from_secs(1);

pub(crate) struct ServingReplica {
    pub subscribers: Arc<Subscribers>,
    follower: Arc<Follower>,
    leader: Arc<Leader>,
    delegations: Arc<Delegations>,
    /// Signalled when there is something to tell the leader.
    heard: Notify,
    /// See [`ServingReplica::turn_to_fetch`].
    fetches: Semaphore,
    pushes_back_until: Mutex<MonotonicTime>,
}

impl ServingReplica {
    pub fn new(
        subscribers: Arc<Subscribers>,
        follower: Arc<Follower>,
        leader: Arc<Leader>,
        delegations: Arc<Delegations>,
    ) -> Self {
        let fetches = Semaphore::new(Tuning::get().threads.div_ceil(2));
        Self {
            subscribers,
            follower,
            leader,
            delegations,
            heard: Notify::new(),
            fetches,
            pushes_back_until: Mutex::default(),
        }
    }

    /// How long a request waits for updates. If this replica has lost its lease, the renewals of a crowd may be
    /// the reason, and would keep it too busy to get one again. So they get slower.
    fn pause_for(&self, request: &SyncRequest) -> Duration {
        let asked = request.timeout.min(IDLE_RENEW);
        let is_renewal = request.wants_lease && request.wants.is_empty() && request.attach.is_none();
        if !is_renewal || self.follower.clock.now() >= *self.pushes_back_until.lock() {
            return asked;
        }
        let crowd = self.subscribers.len().saturating_sub(FEW_MEMBERS) as u32;
        (PAUSE_PER_MEMBER * crowd).min(PAUSE_MAX).max(asked)
    }

    /// Members fetch in the order in which they ask, on half of the threads. So a crowd delays neither Raft
    /// nor renewals. Each has one request at a time, and its reply takes no memory while it waits.
    async fn turn_to_fetch(&self) -> Option<SemaphorePermit<'_>> {
        self.fetches.acquire().await.ok()
    }

    async fn admit(&self, node: NodeId, Attach { version, needs_quorum }: Attach) -> Result<()> {
        let store = &self.follower.store;
        let me = self.follower.me;
        // A member that was just converted still has its old id on a replica that is behind.
        let map = store.map();
        if !node.is_light()
            || !map.trusts(me)
            || map.is_outdated()
            || needs_quorum && !self.follower.is_leased()
        {
            return Err(Error::new(Kind::Unavailable, "this node cannot be a home now"));
        }
        map.admit(version)?;
        let is_member = || StateView::new(store.reader()).light_member(node).map(|found| found.is_some());
        if !is_member()? {
            self.follower.read_point(READ_LEASE).await?;
            if !is_member()? {
                return Err(Error::new(
                    Kind::Unauthorized,
                    format!("{node} has left the cluster or was removed"),
                ));
            }
        }
        Ok(())
    }

    async fn sync(
        &self,
        from: NodeId,
        mut request: SyncRequest,
        cached: Option<CachedInodes>,
    ) -> Result<Moved> {
        let Follower { store, clock, .. } = self.follower.as_ref();
        let id = (from, request.ticket);
        let arrived = clock.now();
        let settling = store.settling();
        if request.wants.len() > WANTS_MAX {
            return Err(Error::new(Kind::Protocol, "too many parts in one request"));
        }
        if let Some(attach) = request.attach {
            self.admit(from, attach).await?;
        }
        let updates = self.subscribers.arrive(id, &request)?;
        let outdated = match cached {
            Some(cached) => self.subscribers.adopt(id, cached, &mut request.wants)?,
            None => Vec::new(),
        };
        self.heard.notify_one();
        let pause = self.pause_for(&request);
        if let Some(mut updates) = updates.filter(|_| !pause.is_zero()) {
            let awaited = async {
                let Some(index) = request.awaits else { return std::future::pending().await };
                store.wait_applied(index).await;
                settling.wait(index).await;
            };
            tokio::select! {
                _ = updates.changed() => {}
                () = awaited => {}
                () = clock.sleep(pause) => {}
            }
        }
        let _turn = if request.wants.is_empty() { None } else { self.turn_to_fetch().await };
        let mut lease = self.follower.leased_until();
        if lease.is_none() {
            *self.pushes_back_until.lock() = clock.now().after(PUSH_BACK_FOR);
        }
        if planted(Bug::LongLease) {
            lease = Some(clock.now().after(READ_LEASE));
        }
        let mut reply =
            self.subscribers.answer(id, &request, arrived, lease.filter(|_| request.wants_lease))?;
        if store.is_broken() {
            return Err(Error::new(Kind::Io, "the state of this node is damaged"));
        }
        for part in &mut reply.fetched {
            part.settles_at = settling.change_of(ChangeKey::Inode(part.ino)).unwrap_or(0).min(reply.index);
        }
        let mut changes = reply.applied.iter().flat_map(|one| &one.changes);
        if !reply.fetched.is_empty()
            || !reply.changed.is_empty()
            || changes.any(|change| deciders::addressee(change).is_some())
        {
            reply.settles_at = settling.newest().unwrap_or(0).min(reply.index);
        }
        let leader = self.follower.known_leader().ok();
        let is_full = store.disk_space().is_closed();
        let synced =
            Synced { settled: settling.index(), has_quorum: lease.is_some(), leader, is_full, ..reply };
        Ok(Moved { outdated, synced })
    }

    async fn recall(&self, dirs: BTreeSet<InodeId>) -> Result<u64> {
        self.delegations.give_up(&Vec::from_iter(dirs.iter().copied())).await?;
        self.delegations.recall(&dirs).await?;
        Ok(self.subscribers.index())
    }

    /// Renews the sessions of all members with one call, forever.
    pub async fn renew_sessions(self: Arc<Self>) {
        let clock = &self.follower.clock;
        loop {
            tokio::select! {
                () = self.heard.notified() => {}
                () = clock.sleep(SESSION_LEASE), if !self.subscribers.is_empty() => {}
            }
            let (sessions, readers) = self.subscribers.to_renew();
            let asked = clock.now();
            if sessions.is_empty() {
                continue;
            }
            let ended = self.renew(sessions.clone(), readers).await;
            if let Err(e) = &ended {
                tracing::debug!(error = %e, "cannot renew the sessions of light members");
                self.heard.notify_one();
            }
            self.subscribers.renewed(&sessions, asked, ended.as_deref().ok());
            clock.sleep(LEASE_RENEW / 2).await;
        }
    }

    async fn renew(&self, sessions: Vec<SubscriberSession>, readers: Vec<NodeId>) -> Result<Vec<u64>> {
        let leader = self.follower.known_leader()?;
        if leader == self.follower.me {
            return self.leader.renew_subscribers(leader, &sessions, readers).await;
        }
        self.follower.ask(leader, &MetaCall::RenewGuests { sessions, readers }, READ_LEASE).await
    }

    /// Sends the members to other serving replicas, and waits until their leases have ended.
    pub async fn close(&self) {
        let clock = &self.follower.clock;
        clock.sleep(self.subscribers.close().since(clock.now())).await;
    }
}

fn in_body<T: Versioned>(value: &T) -> Result<Answer> {
    let body = wire::encode_large(value);
    if body.len() > CALL_BODY_MAX {
        return Err(Error::new(Kind::TooLarge, "this has too much metadata for a light member"));
    }
    Ok(Answer { head: Bytes::new(), body: body.into() })
}

#[async_trait]
impl Service for ServingReplica {
    async fn serve(&self, from: NodeId, head: Bytes, _body: Bytes) -> Result<Answer> {
        let store = &self.follower.store;
        let follower = &self.follower;
        match wire::decode(&head)? {
            ReplicaCall::Sync(request) => in_body(&self.sync(from, request, None).await?.synced),
            ReplicaCall::Move(request, cached) => in_body(&self.sync(from, request, Some(cached)).await?),
            ReplicaCall::Leave(ticket) => {
                self.subscribers.leave((from, ticket));
                in_body(&())
            }
            ReplicaCall::Query { query, is_exact } => {
                if is_exact {
                    follower.read_point(CALL_TIMEOUT).await?;
                }
                let rows = StateRow::all_of(&query.rows(store.reader())?);
                in_body(&QueryReply { rows, settles_at: store.settling().newest().unwrap_or(0) })
            }
            ReplicaCall::Recall(dirs) => in_body(&self.recall(dirs).await?),
            ReplicaCall::Unused4 => Err(Error::new(Kind::Protocol, "unknown request")),
            ReplicaCall::CatchUp => {
                self.delegations.catch_up(CALL_TIMEOUT / 2).await?;
                in_body(&self.subscribers.index())
            }
            ReplicaCall::Probe { .. } if !store.map().trusts(from) => Err(Kind::Unauthorized.into()),
            ReplicaCall::Probe { inodes, except } => {
                self.subscribers.probe(&inodes, except).await;
                in_body(&())
            }
        }
    }
}
