//! The one task that talks to the serving replica about the cache, and that changes it. It has one request at
//! a time, so what it fetches cannot cross a change.

use super::cache::Cache;
use super::cached_state::{CachedState, Progress};
use super::evict::{Evictor, IDLE_MIN};
use crate::consensus::lease::{lengthened, shortened};
use crate::delegations::pending::PendingRows;
use crate::member::query::Query;
use crate::member::route::Route;
use crate::serving::calls::{
    Attach, CachedInodes, Moved, QueryReply, ReplicaCall, SessionUpdate, StatePart, StateRow, SyncRequest,
    Synced, WANTS_MAX, Want,
};
use crate::state::{self, StateView};
use futures::FutureExt;
use futures::future::join_all;
use hfcache_base::limits::{IDLE_AFTER, IDLE_RENEW, LEASE_RENEW};
use hfcache_base::meta::{Applied, Change};
use hfcache_base::placement::mix;
use hfcache_base::planted::{Bug, planted};
use hfcache_base::seam::{Health, MetaView, MonotonicTime};
use hfcache_base::{Error, InodeId, Kind, NodeId, Result, SessionId, wire};
use std::collections::BTreeSet;
use std::mem::discriminant;
use std::sync::Arc;
use std::time::Duration;

/// A serving replica is slow if it takes this long, beyond the time that it was asked to wait.
const SLOW_AFTER: Duration = Duration::from_secs(2);
/// A member leaves a slow serving replica for a replica that responds within this time.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// A member leaves its serving replica if a reply is this late, even if no other replica is faster.
const REPLY_TIMEOUT: Duration = Duration::from_secs(6);
/// The longest attempt to attach. Longer ones would use up the session while the member asks replicas that
/// are dead.
const ATTACH_TIMEOUT_MAX: Duration = Duration::from_secs(4);
/// A member looks for another serving replica if calls fail for this long, or if its serving replica has no
/// quorum for that long.
const FAILING_MAX: Duration = Duration::from_millis(500);
const NO_QUORUM_MAX: Duration = Duration::from_secs(2);
/// Most replicas to probe. Each may cost a handshake.
const PROBES_MAX: usize = 2;
/// The mean time between two rounds in which no replica responds.
const ATTACH_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct Syncer {
    cached_state: Arc<CachedState>,
    /// Possible serving replicas until there is a cluster map.
    seeds: Vec<NodeId>,
    version: u8,
    evictor: Evictor,
    /// Grows while no replica responds in time.
    attach_timeout: Duration,
    /// Inodes that the serving replica still counts as cached.
    forgotten: Vec<InodeId>,
    /// How many requests for a lease in a row got none, up to a limit.
    refused: u32,
    /// The last serving replica, if it has stopped responding.
    silent: Option<NodeId>,
    /// The failures to attach that were logged since the last success.
    logged: BTreeSet<(NodeId, String)>,
}

/// Asks for large parts where lookups keep missing.
fn sized(wants: &BTreeSet<Want>, cache: &Cache) -> Vec<Want> {
    let wants = Vec::from_iter(wants.iter().copied());
    let by_inode = wants.chunk_by(|a, b| a.inode() == b.inode() && discriminant(a) == discriminant(b));
    by_inode
        .flat_map(|some| {
            let is_small = matches!(some[0], Want::Entry(dir, _)
                if cache.is_rarely_used(dir, some.len() - 1));
            some.iter().map(move |want| if is_small { *want } else { want.widened() })
        })
        .collect()
}

impl Syncer {
    pub fn new(cached_state: Arc<CachedState>, seeds: Vec<NodeId>, version: u8, capacity: usize) -> Self {
        let evictor = Evictor { capacity, swept: cached_state.clock.now() };
        Self {
            cached_state,
            seeds,
            version,
            evictor,
            attach_timeout: SLOW_AFTER,
            forgotten: Vec::new(),
            refused: 0,
            silent: None,
            logged: BTreeSet::new(),
        }
    }

    /// Follows a serving replica, and finds another when it fails. Only returns if this node cannot be a
    /// member.
    pub async fn run(mut self) -> Error {
        loop {
            match self.find_replica(false).await {
                Ok(true) => {
                    self.attach_timeout = SLOW_AFTER;
                    self.logged.clear();
                    let error = self.follow().await;
                    let serving_replica = self
                        .cached_state
                        .known
                        .lock()
                        .serving_replica
                        .map(|(serving_replica, _)| serving_replica);
                    self.silent = serving_replica.filter(|_| error.kind() == Kind::TimedOut);
                    tracing::info!(%error, "looking for a home");
                }
                Ok(false) => {
                    let percent = 50 + (self.cached_state.rng.next_u64() % 100) as u32;
                    self.cached_state.clock.sleep(ATTACH_INTERVAL * percent / 100).await;
                }
                Err(e) => return e,
            }
        }
    }

    /// The replicas to try. Each member has its own order, so that they spread evenly, also when a serving
    /// replica is lost.
    fn candidates(&self) -> Vec<NodeId> {
        let map = self.cached_state.map();
        let net = &self.cached_state.net;
        let mut nodes: Vec<NodeId> = map.nodes.keys().copied().filter(|node| map.trusts(*node)).collect();
        if nodes.is_empty() {
            nodes.clone_from(&self.seeds);
        }
        let only_mounts = |node: &NodeId| map.nodes.get(node).is_some_and(|node| !node.storage);
        let is_down = |node: &NodeId| net.health(*node) != Health::Up || self.silent == Some(*node);
        nodes.sort_by_cached_key(|node| (is_down(node), only_mounts(node), mix(mix(net.me().0) ^ node.0)));
        nodes
    }

    /// Returns whether there is a new serving replica. Until then, the cache stays as it is.
    async fn find_replica(&mut self, needs_quorum: bool) -> Result<bool> {
        let mut nodes = self.candidates();
        if needs_quorum {
            // One at a time, because the present serving replica may still answer what readers need.
            let serving_replica = self.cached_state.known.lock().serving_replica;
            nodes.retain(|node| {
                serving_replica.is_none_or(|(serving_replica, _)| serving_replica != *node)
                    && self.cached_state.net.health(*node) == Health::Up
            });
            nodes = Vec::from_iter(
                nodes.get(self.cached_state.rng.next_u64() as usize % nodes.len().max(1)).copied(),
            );
        }
        for node in nodes {
            match self.attach(node, needs_quorum).await {
                Ok(()) => return Ok(true),
                Err(e) if matches!(e.kind(), Kind::Unauthorized | Kind::Version) => return Err(e),
                Err(e) => {
                    if self.logged.insert((node, e.to_string())) {
                        tracing::info!(error = %e, %node, "cannot use this replica");
                    }
                    if e.kind() == Kind::TimedOut && !needs_quorum {
                        self.attach_timeout = ATTACH_TIMEOUT_MAX.min(self.attach_timeout * 5 / 4);
                    }
                }
            }
        }
        Ok(false)
    }

    async fn attach(&mut self, serving_replica: NodeId, needs_quorum: bool) -> Result<()> {
        let cached_state = self.cached_state.clone();
        let request = SyncRequest {
            ticket: cached_state.rng.next_u64(),
            attach: Some(Attach { version: self.version, needs_quorum }),
            wants: cached_state
                .in_use(&cached_state.cache())
                .into_iter()
                .take(WANTS_MAX)
                .map(Want::Inode)
                .collect(),
            forgotten: Vec::new(),
            timeout: Duration::ZERO,
            ..self.request()
        };
        let sent = cached_state.clock.now();
        let (cache, reply) = self.send_first(serving_replica, &request).await?;
        tracing::info!(home = %serving_replica, "attached");
        {
            let mut known = cached_state.known.lock();
            known.serving_replica = Some((serving_replica, request.ticket));
            known.lease = MonotonicTime::default();
        }
        self.install(cache, &request, &reply)?;
        if cached_state.map().is_outdated() {
            let reason =
                format!("the storage nodes run a release that is too old for this one. {}", wire::FULL_STOP);
            return Err(Error::new(Kind::Version, reason));
        }
        let sinks = cached_state.sinks.read().clone();
        sinks.iter().for_each(|sink| sink.replaced());
        self.finish(&request, &reply, sent).await;
        cached_state
            .want(&Vec::from_iter(cached_state.in_use(&cached_state.cache()).into_iter().map(Want::Inode)));
        Ok(())
    }

    /// Sends the first request to a serving replica. Returns what is still valid of the cache, and the reply.
    async fn send_first(
        &mut self,
        serving_replica: NodeId,
        request: &SyncRequest,
    ) -> Result<(Cache, Synced)> {
        let cached_state = &self.cached_state;
        let mut cache = cached_state.cache();
        if cache.bytes() == 0 {
            let reply = cached_state
                .call(serving_replica, &ReplicaCall::Sync(request.clone()), self.attach_timeout)
                .await?;
            self.forgotten.clear();
            return Ok((Cache::default(), reply));
        }
        let cached = CachedInodes { index: cached_state.known.lock().index, inodes: cache.inodes() };
        let call = ReplicaCall::Move(request.clone(), cached);
        let Moved { outdated, synced } =
            cached_state.call(serving_replica, &call, self.attach_timeout).await?;
        self.forgotten.clear();
        if outdated.len() == cache.inodes().len() {
            return Ok((Cache::default(), synced));
        }
        for ino in outdated {
            cache.remove((ino, 0));
            tokio::task::coop::consume_budget().await;
        }
        Ok((cache, synced))
    }

    /// Returns why this serving replica will not do any more.
    async fn follow(&mut self) -> Error {
        let cached_state = self.cached_state.clone();
        let mut answered = cached_state.clock.now();
        let mut had_quorum = cached_state.clock.now();
        let mut tries = 0;
        loop {
            match self.sync_once().await {
                Ok(()) => {
                    answered = cached_state.clock.now();
                    tries = 0;
                }
                // Whoever waits for these parts gets a timeout.
                Err(e) if e.kind() == Kind::TooLarge => {
                    tracing::warn!(error = %e, "cannot fetch metadata");
                    cached_state.pending.lock().wants.clear();
                }
                Err(e) if matches!(e.kind(), Kind::Unavailable | Kind::TimedOut) => {
                    if tries == 0 && e.kind() == Kind::Unavailable {
                        answered = cached_state.clock.now();
                    }
                    if cached_state.clock.now().since(answered) >= FAILING_MAX {
                        return e;
                    }
                    cached_state.pause(tries).await;
                    tries += 1;
                }
                Err(e) => return e,
            }
            had_quorum = had_quorum.max(cached_state.known.lock().quorum.unwrap_or_default());
            if answered.since(had_quorum) >= NO_QUORUM_MAX {
                if let Err(e) = self.find_replica(true).await {
                    return e;
                }
                had_quorum = cached_state.clock.now();
            }
        }
    }

    fn request(&mut self) -> SyncRequest {
        let cached_state = &self.cached_state;
        let now = cached_state.clock.now();
        let Progress { applied, settled, settles_at, .. } = *cached_state.progress.borrow();
        let (ticket, lease) = {
            let known = cached_state.known.lock();
            (known.serving_replica.map_or(0, |(_, ticket)| ticket), known.lease)
        };
        let cache = cached_state.cache();
        let _seen = cached_state.requested.notified().now_or_never();
        let mut pending = cached_state.pending.lock();
        if cached_state.session.awake.notified().now_or_never().is_some() {
            pending.read = now;
        }
        let wants_lease = now.since(pending.read) < IDLE_AFTER;
        let timeout = match wants_lease {
            _ if !pending.wants.is_empty() => Duration::ZERO,
            true if self.refused > 0 => LEASE_RENEW / 4 * self.refused,
            true if lease <= now => Duration::ZERO,
            true => LEASE_RENEW,
            false => IDLE_RENEW,
        };
        let unsettled = (settles_at > settled).then_some(settles_at);
        let awaited = (pending.awaits > applied.min(settled)).then_some(pending.awaits);
        pending.sent += 1;
        SyncRequest {
            ticket,
            number: pending.sent,
            attach: None,
            applied,
            session: cached_state.session.state().id,
            wants_lease,
            forgotten: self.forgotten.clone(),
            wants: sized(&pending.wants, &cache),
            stays: false,
            timeout,
            awaits: unsettled.into_iter().chain(awaited).min(),
        }
    }

    async fn send(&mut self, request: &SyncRequest) -> Result<Synced> {
        let (serving_replica, _) = self.cached_state.known.lock().serving_replica.ok_or(Kind::Stale)?;
        let call = ReplicaCall::Sync(request.clone());
        let reply = tokio::select! {
            biased;
            reply = self.cached_state.call(serving_replica, &call, request.timeout + REPLY_TIMEOUT) => reply?,
            () = self.until_another_is_faster(serving_replica, request.timeout + SLOW_AFTER) => {
                return Err(Error::new(Kind::TimedOut, "another replica responds faster"));
            }
        };
        self.forgotten.clear();
        Ok(reply)
    }

    /// A move only adds to the load if the others are just as slow.
    async fn until_another_is_faster(&self, serving_replica: NodeId, after: Duration) {
        self.cached_state.clock.sleep(after).await;
        let probe = ReplicaCall::Query { query: Query::Common(self.cached_state.net.me()), is_exact: false };
        for node in self.candidates().into_iter().filter(|node| *node != serving_replica).take(PROBES_MAX) {
            if self.cached_state.call::<QueryReply>(node, &probe, PROBE_TIMEOUT).await.is_ok() {
                return;
            }
        }
        std::future::pending().await
    }

    async fn sync_once(&mut self) -> Result<()> {
        let cached_state = self.cached_state.clone();
        let (request, sent, mut reply) = loop {
            let request = self.request();
            let sent = cached_state.clock.now();
            tokio::select! {
                biased;
                reply = self.send(&request) => break (request.clone(), sent, reply?),
                () = cached_state.requested.notified(), if !request.timeout.is_zero() => {}
                () = cached_state.session.awake.notified(), if !request.wants_lease => cached_state.pending.lock().read = cached_state.clock.now(),
            }
        };
        if planted(Bug::OvertakenChange) && !reply.fetched.is_empty() {
            reply.changed.clear();
        }
        let unnotified = cached_state.known.lock().pending.unnotified(&reply.applied);
        if !unnotified.is_empty() && self.announce(&unnotified).await? {
            // It lacks the changes of what was fetched meanwhile.
            return Ok(());
        }
        let new = self.install(cached_state.cache(), &request, &reply)?;
        self.notify(&unnotified, &new);
        self.finish(&request, &reply, sent).await;
        let round_trip = cached_state.clock.now().since(sent).saturating_sub(request.timeout);
        let gone = self.evictor.evict(&cached_state, reply.changed.iter().map(|part| part.ino), round_trip);
        self.forgotten.extend(gone);
        Ok(())
    }

    /// Lets the sinks prepare for changes. That may depend on a reader, which gets what it misses from the
    /// state before them. Returns whether something was fetched.
    async fn announce(&mut self, applied: &[Applied]) -> Result<bool> {
        let cached_state = self.cached_state.clone();
        let waits: Vec<_> =
            cached_state.sinks.read().clone().iter().filter_map(|sink| sink.announced(applied)).collect();
        let mut announced = join_all(waits);
        let mut has_fetched = false;
        loop {
            let wanted = async {
                while cached_state.pending.lock().wants.is_empty() {
                    cached_state.requested.notified().await;
                }
            };
            tokio::select! {
                biased;
                _ = &mut announced => return Ok(has_fetched),
                () = wanted => {}
            }
            let request = SyncRequest { stays: true, wants_lease: false, ..self.request() };
            let Ok(reply) = self.send(&request).await else {
                announced.await;
                return Ok(has_fetched);
            };
            let new = self.install(cached_state.cache(), &request, &reply)?;
            self.notify(&[], &new);
            cached_state.progress.send_modify(|_| ());
            has_fetched = true;
        }
    }

    /// Makes a reply visible. Returns the inodes that are new here.
    fn install(&self, mut cache: Cache, request: &SyncRequest, reply: &Synced) -> Result<Vec<InodeId>> {
        let cached_state = &self.cached_state;
        let now = self.cached_state.clock.now();
        let common = reply.common.as_deref().map(StateRow::collect).transpose()?.map(Arc::new);
        // A new serving replica sends no changes, so only the rules say which decisions its state has.
        let journaled = match common.as_ref().zip(request.session) {
            Some((rows, session)) => state::journaled(rows, session)?.map(|next| (session, next)),
            None => None,
        };
        let advance = |pending: &mut PendingRows| {
            pending.apply(&reply.applied);
            if let Some((session, next)) = journaled {
                pending.advance(session, next);
            }
        };
        let recorded = {
            let mut pending = cached_state.known.lock().pending.clone();
            advance(&mut pending);
            pending.recorded()
        };
        // The serving replica says that these do not exist, but here they may.
        let is_unrecorded = |ino| recorded.is_some_and(|end| end.is_before(ino));
        reply.changed.iter().for_each(|part| cache.change(part, now));
        // What nobody has asked for may go at once.
        let is_new = |part: &&StatePart| {
            !is_unrecorded(part.ino)
                && cache.add(part, MonotonicTime(now.0.saturating_sub(IDLE_MIN)))
                && part.entries.is_none()
        };
        let new = reply.fetched.iter().filter(is_new).map(|part| part.ino).collect();
        request.wants.iter().filter_map(|want| cache.find(*want)).for_each(|(_, held)| held.touch(now));
        let mut map = common.clone().map(|rows| StateView::new(rows).map()).transpose()?;
        if let Some((map, rows)) = map.as_mut().zip(common.clone()) {
            let me = cached_state.net.me();
            map.rights.extend(StateView::new(rows).light_member(me)?.map(|light| (me, light.rights)));
        }
        cached_state.progress.send_if_modified(|progress| {
            progress.settled = progress.settled.max(reply.settled);
            progress.settles_at = progress.settles_at.max(reply.settles_at);
            false
        });
        let mut known = cached_state.known.lock();
        if let Some((common, map)) = common.zip(map) {
            known.common = common;
            known.map = Arc::new(map);
            known.has_rules = journaled.is_some();
        }
        advance(&mut known.pending);
        if planted(Bug::DroppedDecisions) && request.attach.is_some() {
            known.pending = recorded.map(PendingRows::after).unwrap_or_default();
        }
        known.totals = reply.totals;
        known.leader = reply.leader;
        known.is_full = reply.is_full;
        known.index = reply.index;
        let old = std::mem::replace(&mut known.cache, cache.clone());
        drop((known, old));
        cached_state.pending.lock().wants.retain(|want| !cache.has(*want) && !is_unrecorded(want.inode()));
        Ok(new)
    }

    /// Passes changes to the sinks. If they use one of the `new` inodes, they have missed its changes so far.
    fn notify(&self, applied: &[Applied], new: &[InodeId]) {
        let sinks = self.cached_state.sinks.read().clone();
        let mut missed = Vec::new();
        if !new.is_empty() {
            let cache = self.cached_state.cache();
            let mut used = Vec::from_iter(sinks.iter().flat_map(|sink| sink.in_use()));
            used.sort_unstable();
            for ino in new.iter().copied().filter(|ino| used.binary_search(ino).is_ok()) {
                missed.push(Change::Inode { ino, data: true });
                missed.extend(
                    cache
                        .inode(ino)
                        .is_none_or(|inode| inode.attr.nlink == 0)
                        .then_some(Change::Orphaned(ino)),
                );
            }
        }
        let missed = Vec::from_iter(
            (!missed.is_empty()).then_some(Applied { session: SessionId(0), changes: missed }),
        );
        for batch in [applied, &missed].into_iter().filter(|batch| !batch.is_empty()) {
            sinks.iter().for_each(|sink| sink.applied(batch));
        }
    }

    /// Waits for the sinks. Then the reply to a request that was `sent` counts as applied, and its lease
    /// takes effect.
    async fn finish(&mut self, request: &SyncRequest, reply: &Synced, sent: MonotonicTime) {
        let cached_state = &self.cached_state;
        if request.attach.is_some() || !reply.applied.is_empty() || !reply.fetched.is_empty() {
            let waits: Vec<_> =
                cached_state.sinks.read().clone().iter().filter_map(|sink| sink.unfinished()).collect();
            join_all(waits).await;
        }
        match reply.session {
            SessionUpdate::Unknown => {}
            SessionUpdate::RenewedBefore(age) => {
                sent.0
                    .checked_sub(lengthened(age))
                    .into_iter()
                    .for_each(|at| cached_state.session.renewed(MonotonicTime(at)));
            }
            SessionUpdate::RenewedAfter(time) => cached_state.session.renewed(sent.after(shortened(time))),
            SessionUpdate::Ended => cached_state.session.lost(),
        }
        let now = cached_state.clock.now();
        let mut known = cached_state.known.lock();
        known.lease = known
            .lease
            .max(reply.lease.map_or(MonotonicTime::default(), |lease| sent.after(shortened(lease))));
        known.quorum = if reply.has_quorum { Some(now) } else { None };
        let is_refused = request.wants_lease && known.lease <= now;
        // Without a quorum, no reply serves a read, and the replicas need their time for an election.
        let most = if reply.has_quorum { 4 } else { 20 };
        self.refused = if is_refused { most.min(self.refused + 1) } else { 0 };
        drop(known);
        cached_state.progress.send_modify(|progress| {
            progress.applied = reply.index;
            // Then the serving replica had a lease after the request had arrived.
            if reply.has_quorum {
                progress.confirmed = request.number;
            }
        });
    }
}
