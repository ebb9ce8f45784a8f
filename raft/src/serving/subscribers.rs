//! The light members of this replica: what each has cached, what it has not been told yet, and until when it
//! may read.

use super::calls::{CachedInodes, LAST_HASH, SessionUpdate, StatePart, StateRow, SyncRequest, Synced, Want};
use super::deciders::{self, DeciderNews};
use super::history::RecentChanges;
use super::parts::{self, Written};
use crate::consensus::machine::store::RowSink;
use crate::consensus::rpc::calls::SubscriberSession;
use crate::kv::Table;
use crate::kv::on_disk::Reader;
use crate::kv::overlay::Rows;
use crate::member::query::Query;
use crate::state::{StateView, journaled, record};
use futures::FutureExt;
use futures::future::join_all;
use hfcache_base::limits::{READ_LEASE, SESSION_LEASE};
use hfcache_base::meta::{Applied, Change};
use hfcache_base::planted::{Bug, planted};
use hfcache_base::seam::{Clock, MetaView, MonotonicTime, Wait};
use hfcache_base::{Error, InodeId, Kind, NodeId, Result, SessionId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::sync::Arc;
use tokio::sync::watch;

/// A member that is further behind has to start again with an empty cache.
const DUE_BYTES_MAX: usize = 16 << 20;
/// A member that claims to cache more inodes has to start again with an empty cache.
const INODES_MAX: usize = 1 << 20;
/// Most tickets of one node. Those of its earlier processes expire.
const TICKETS_MAX: usize = 8;

/// A node and its ticket.
pub(super) type SubscriberId = (NodeId, u64);

/// The last request of a member.
#[derive(Clone, Copy, Default)]
struct LastRequest {
    number: u64,
    applied: u64,
    at: MonotonicTime,
}

#[derive(Default)]
struct Subscriber {
    version: u8,
    inodes: HashSet<InodeId, foldhash::fast::FixedState>,
    /// The transactions that concern it and that it has not confirmed.
    due: VecDeque<Arc<Written>>,
    due_bytes: usize,
    /// Whether this replica has lost track of what the member has cached.
    is_void: bool,
    lease: MonotonicTime,
    heard: watch::Sender<LastRequest>,
    /// Ends the wait of its request.
    updates: watch::Sender<()>,
    session: Option<SessionId>,
    /// The leader has been told of its last request.
    is_forwarded: bool,
    /// When this replica sent the last renewal that succeeded.
    renewed: Option<MonotonicTime>,
    has_ended: bool,
    /// Set if it gets the rules for decisions: the index of their last change, or 0.
    rules: Option<u64>,
}

impl Subscriber {
    fn void(&mut self) {
        self.inodes = HashSet::default();
        self.due = VecDeque::new();
        self.due_bytes = 0;
        self.is_void = true;
        self.updates.send_replace(());
    }

    /// The member's session, if it may decide by itself.
    fn decider(&self) -> Option<SessionId> {
        self.rules.and(self.session)
    }

    /// Returns whether the transaction with this index concerns its decisions.
    fn note(&mut self, updates: &DeciderNews, index: u64) -> bool {
        if self.session.is_some_and(|session| updates.needs_rules(session, self.rules.is_some())) {
            self.rules = Some(index);
        }
        self.decider().is_some_and(|session| updates.concerns(session))
    }

    fn has_any(&self, inodes: &BTreeSet<InodeId>) -> bool {
        self.is_void || inodes.iter().any(|ino| self.inodes.contains(ino))
    }

    fn is_notified(&self, node: NodeId, change: &Change) -> bool {
        match change {
            Change::Map | Change::Rates => true,
            Change::Light(of) => *of == node,
            Change::SessionClosed(session) => self.session == Some(*session),
            change if self.session.is_some() && deciders::addressee(change) == self.session => true,
            change => change.inode().is_some_and(|ino| self.inodes.contains(&ino)),
        }
    }

    /// Adds what it has not confirmed to a reply. Returns whether the answer to [`Query::Common`] has
    /// changed.
    fn add_due(&self, node: NodeId, reply: &mut Synced) -> bool {
        for written in &self.due {
            for (ino, rows) in written.rows.iter().filter(|(ino, _)| self.inodes.contains(ino)) {
                let is_own = self.decider().is_some_and(|session| ino.is_of_session(session));
                let is_new = is_own && written.created.contains(ino);
                if planted(Bug::UnwatchedFiles)
                    && is_own
                    && written.applied.iter().all(|one| Some(one.session) != self.session)
                {
                    continue;
                }
                reply.changed.push(StatePart {
                    ino: *ino,
                    entries: is_new.then_some((0, LAST_HASH)),
                    rows: rows.clone(),
                    settles_at: written.index,
                });
            }
            for Applied { session, changes } in &written.applied {
                let changes: Vec<Change> =
                    changes.iter().filter(|change| self.is_notified(node, change)).cloned().collect();
                reply.applied.extend((!changes.is_empty()).then_some(Applied { session: *session, changes }));
            }
        }
        let mut changes = reply.applied.iter().flat_map(|one| &one.changes);
        changes.any(|change| matches!(change, Change::Map | Change::Rates | Change::Light(_)))
    }

    fn session_update(&self, arrived: MonotonicTime) -> SessionUpdate {
        match self.renewed {
            _ if self.has_ended => SessionUpdate::Ended,
            Some(at) if at < arrived => SessionUpdate::RenewedBefore(arrived.since(at)),
            Some(at) => SessionUpdate::RenewedAfter(at.since(arrived)),
            None => SessionUpdate::Unknown,
        }
    }
}

struct Registry {
    /// The state as the subscribers are told, and the one before the last transaction.
    now: (Reader, u64),
    before: (Reader, u64),
    subscribers: BTreeMap<SubscriberId, Subscriber>,
    /// `None` while the cluster has had no light members.
    recent: Option<RecentChanges>,
    is_closed: bool,
}

impl Registry {
    fn subscriber(&mut self, id: SubscriberId) -> Result<&mut Subscriber> {
        if self.is_closed {
            return Err(Error::new(Kind::Canceled, "this node is shutting down"));
        }
        let subscriber = self.subscribers.get_mut(&id).filter(|subscriber| !subscriber.is_void);
        subscriber.ok_or_else(|| Error::new(Kind::Stale, "unknown ticket"))
    }

    /// The state from which to read what a request wants.
    fn state_for(&mut self, id: SubscriberId, request: &SyncRequest) -> Result<(Reader, u64)> {
        let next = self.subscriber(id)?.due.front().map(|written| written.index);
        if !request.stays {
            Ok(self.now.clone())
        } else if next == Some(self.now.1) {
            Ok(self.before.clone())
        } else {
            Err(Error::new(Kind::Changed, "that state is gone"))
        }
    }
}

pub(crate) struct Subscribers {
    clock: Arc<dyn Clock>,
    /// The last process may have granted leases that last until then.
    quarantine: MonotonicTime,
    table: Mutex<Registry>,
}

impl Subscribers {
    pub fn new(clock: Arc<dyn Clock>, state: Reader, index: u64, has_run_before: bool) -> Result<Arc<Self>> {
        let has_members = record::has_prefix(&state, Table::Light, &[])?;
        // The state on the disk may be older than the first light member, whose join is only in the log.
        let quarantine =
            if has_run_before { clock.now().after(READ_LEASE) } else { MonotonicTime::default() };
        let now = (state, index);
        let recent = has_members.then(|| RecentChanges::after(index));
        let table = Mutex::new(Registry {
            before: now.clone(),
            now,
            subscribers: BTreeMap::new(),
            recent,
            is_closed: false,
        });
        Ok(Arc::new(Self { clock, quarantine, table }))
    }

    /// Records a request. Returns what signals updates for it, unless there are some.
    pub(super) fn arrive(
        &self,
        id: SubscriberId,
        request: &SyncRequest,
    ) -> Result<Option<watch::Receiver<()>>> {
        let mut table = self.table.lock();
        if request.applied > table.now.1 {
            return Err(Error::new(
                Kind::Unavailable,
                "this replica has missed changes that the member knows",
            ));
        }
        if let Some(attach) = request.attach {
            let now = self.clock.now();
            let of_node = (id.0, 0)..=(id.0, u64::MAX);
            let is_left = |other: &SubscriberId, subscriber: &mut Subscriber| {
                other.1 != id.1 && subscriber.lease <= now
            };
            if table.subscribers.range(of_node.clone()).count() >= TICKETS_MAX
                && table.subscribers.extract_if(of_node, is_left).count() == 0
            {
                return Err(Error::new(Kind::Unavailable, "too many tickets"));
            }
            table.subscribers.entry(id).or_default().version = attach.version;
        }
        let subscriber = table.subscriber(id)?;
        if request.number <= subscriber.heard.borrow().number {
            return Err(Error::new(Kind::Unavailable, "a newer request has arrived"));
        }
        subscriber.heard.send_replace(LastRequest {
            number: request.number,
            applied: request.applied,
            at: self.clock.now(),
        });
        while let Some(confirmed) = subscriber.due.pop_front_if(|written| written.index <= request.applied) {
            subscriber.due_bytes -= confirmed.bytes;
        }
        request.forgotten.iter().for_each(|ino| _ = subscriber.inodes.remove(ino));
        if subscriber.session != request.session {
            subscriber.rules = None;
            subscriber.session = request.session;
            subscriber.renewed = None;
            subscriber.has_ended = false;
        }
        subscriber.is_forwarded = false;
        Ok(subscriber.due.is_empty().then(|| subscriber.updates.subscribe()))
    }

    /// Counts what a new member brings along as cached, and no longer as wanted. Returns what is outdated.
    pub(super) fn adopt(
        &self,
        id: SubscriberId,
        cached: CachedInodes,
        wants: &mut Vec<Want>,
    ) -> Result<Vec<InodeId>> {
        let CachedInodes { index, inodes } = cached;
        if inodes.len() > INODES_MAX {
            return Ok(inodes);
        }
        let mut table = self.table.lock();
        let recent = table.recent.as_ref().filter(|_| index <= table.now.1);
        let is_unchanged = |ino: &InodeId| recent.is_some_and(|recent| recent.is_unchanged(*ino, index));
        let (kept, outdated): (Vec<_>, Vec<_>) = inodes.into_iter().partition(is_unchanged);
        let subscriber = table.subscriber(id)?;
        subscriber.inodes = HashSet::from_iter(kept);
        wants.retain(|want| !matches!(want, Want::Inode(ino) if subscriber.inodes.contains(ino)));
        Ok(outdated)
    }

    /// The updates for a request that has `arrived`, what it wants, and a lease until this moment.
    pub(super) fn answer(
        &self,
        id: SubscriberId,
        request: &SyncRequest,
        arrived: MonotonicTime,
        lease: Option<MonotonicTime>,
    ) -> Result<Synced> {
        // Usually no transaction comes between, and then none has to wait for this.
        let (state, read_at) = self.table.lock().state_for(id, request)?;
        let has = |ino| {
            self.table.lock().subscribers.get(&id).is_some_and(|subscriber| subscriber.inodes.contains(&ino))
        };
        let mut fetched = parts::read(&state, &request.wants, &has)?;
        let mut table = self.table.lock();
        let (state, index) = table.state_for(id, request)?;
        let subscriber = table.subscriber(id)?;
        if index != read_at {
            fetched = parts::read(&state, &request.wants, &|ino| subscriber.inodes.contains(&ino))?;
        }
        let mut reply = Synced { index, session: subscriber.session_update(arrived), ..Synced::default() };
        let mut has_common = request.attach.is_some();
        if has_common
            && let Some(session) = subscriber.session
            && journaled(&state, session)?.is_some()
        {
            subscriber.rules.get_or_insert(0);
        }
        let decider = subscriber.decider();
        if !request.stays {
            has_common |= subscriber.rules > Some(request.applied);
            has_common |= subscriber.add_due(id.0, &mut reply);
            subscriber.lease = subscriber.lease.max(lease.unwrap_or_default());
            reply.lease = lease.map(|until| until.since(arrived));
        }
        subscriber.inodes.extend(fetched.iter().map(|part| part.ino));
        if subscriber.inodes.len() > INODES_MAX {
            subscriber.void();
        }
        drop(table);
        if has_common {
            let mut common = StateRow::all_of(&Query::Common(id.0).rows(&state)?);
            if let Some(session) = decider {
                common.extend(deciders::rules(&state, session)?);
            }
            reply.common = Some(common);
        }
        Ok(Synced { fetched, totals: StateView::new(state).totals()?, ..reply })
    }

    pub(super) fn leave(&self, id: SubscriberId) {
        self.table.lock().subscribers.remove(&id);
    }

    /// See [`super::calls::ReplicaCall::Probe`].
    pub(super) async fn probe(&self, inodes: &BTreeSet<InodeId>, except: NodeId) {
        let now = self.clock.now();
        let mut asked = Vec::new();
        for (id, subscriber) in &self.table.lock().subscribers {
            if id.0 != except && subscriber.lease > now && subscriber.has_any(inodes) {
                subscriber.updates.send_replace(());
                asked.push((*id, subscriber.heard.subscribe()));
            }
        }
        for (id, mut heard) in asked {
            // The reply to the request that waits may extend the lease.
            let lease = || self.table.lock().subscribers.get(&id).map(|subscriber| subscriber.lease);
            while let Some(until) = lease().filter(|until| *until > self.clock.now()) {
                tokio::select! {
                    _ = heard.changed() => break,
                    () = self.clock.sleep(until.since(self.clock.now())) => {}
                }
            }
        }
    }

    /// The sessions of those that were heard since the last call, and two that have a lease. Drops those that
    /// have gone.
    pub(super) fn to_renew(&self) -> (Vec<SubscriberSession>, Vec<NodeId>) {
        let now = self.clock.now();
        let mut table = self.table.lock();
        table.subscribers.retain(|_, subscriber| now.since(subscriber.heard.borrow().at) < SESSION_LEASE);
        let mut sessions = Vec::new();
        let mut readers = Vec::new();
        for ((node, _), subscriber) in &mut table.subscribers {
            if let Some(session) = subscriber.session.filter(|_| !subscriber.is_forwarded) {
                subscriber.is_forwarded = true;
                sessions.push(SubscriberSession {
                    node: *node,
                    session,
                    applied: subscriber.heard.borrow().applied,
                });
            }
            if subscriber.lease > now && readers.len() < 2 && !readers.contains(node) {
                readers.push(*node);
            }
        }
        (sessions, readers)
    }

    /// The leader has answered a call for these sessions that was sent at `asked`. `ended` is `None` if it
    /// has not.
    pub(super) fn renewed(
        &self,
        sessions: &[SubscriberSession],
        asked: MonotonicTime,
        ended: Option<&[u64]>,
    ) {
        let mut table = self.table.lock();
        for SubscriberSession { node, session, .. } in sessions {
            let of_node =
                table.subscribers.range_mut((*node, 0)..=(*node, u64::MAX)).map(|(_, subscriber)| subscriber);
            for subscriber in of_node.filter(|subscriber| subscriber.session == Some(*session)) {
                match ended {
                    None => subscriber.is_forwarded = false,
                    Some(ended) if ended.contains(&session.0) => subscriber.has_ended = true,
                    Some(_) => subscriber.renewed = Some(asked),
                }
            }
        }
    }

    pub(super) fn index(&self) -> u64 {
        self.table.lock().now.1
    }

    pub(super) fn len(&self) -> usize {
        self.table.lock().subscribers.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.table.lock().subscribers.is_empty()
    }

    pub fn older_than(&self, version: u8) -> Vec<NodeId> {
        let table = self.table.lock();
        let older = table.subscribers.iter().filter(|(_, subscriber)| subscriber.version < version);
        let mut nodes: Vec<NodeId> = older.map(|((node, _), _)| *node).collect();
        nodes.dedup();
        nodes
    }

    /// Sends all members away. Returns when their last lease ends.
    pub(super) fn close(&self) -> MonotonicTime {
        let mut table = self.table.lock();
        table.is_closed = true;
        table.subscribers.values().for_each(|subscriber| subscriber.updates.send_replace(()));
        table
            .subscribers
            .values()
            .map(|subscriber| subscriber.lease)
            .fold(self.quarantine, MonotonicTime::max)
    }

    /// Resolves when each of these members has applied an index, or has lost its lease.
    fn confirmed(
        &self,
        index: u64,
        readers: Vec<(watch::Receiver<LastRequest>, MonotonicTime)>,
    ) -> Option<Wait> {
        let clock = self.clock.clone();
        let quarantine = self.quarantine;
        if readers.is_empty() && clock.now() >= quarantine {
            return None;
        }
        Some(Box::pin(async move {
            let clock = &clock;
            let confirmed = readers.into_iter().map(|(mut heard, lease)| async move {
                tokio::select! {
                    () = heard.wait_for(|heard| heard.applied >= index).map(drop) => {}
                    () = clock.sleep(lease.since(clock.now())) => {}
                }
            });
            join_all(confirmed).await;
            if clock.now() < quarantine {
                clock.sleep(quarantine.since(clock.now())).await;
            }
        }))
    }
}

impl RowSink for Subscribers {
    fn written(&self, state: Reader, index: u64, rows: &Rows, applied: &[Applied]) -> Result<Option<Wait>> {
        let mut table = self.table.lock();
        table.before = std::mem::replace(&mut table.now, (state, index));
        let Registry { now: (after, _), before: (before, _), subscribers, recent, .. } = &mut *table;
        if recent.is_none() && subscribers.is_empty() && !record::has_prefix(after, Table::Light, &[])? {
            return Ok(None);
        }
        let inodes = parts::changed_inodes(before, rows, applied)?;
        recent.get_or_insert_with(|| RecentChanges::after(index)).add(index, &inodes);
        let now = self.clock.now();
        // Without a lease, a member hears of other changes with its next renewal.
        let is_urgent = |change: &&Change| {
            let is_name = matches!(change, Change::Entry { .. } | Change::Inode { data: false, .. });
            !is_name && !matches!(change, Change::ChunkAdded(_) | Change::ChunkFreed(_))
        };
        let urgent: Vec<&Change> = applied.iter().flat_map(|one| &one.changes).filter(is_urgent).collect();
        let updates = DeciderNews::new(before, rows, applied)?;
        let mut written = None;
        let mut readers = Vec::new();
        for ((node, _), subscriber) in subscribers {
            let concerns_decisions = subscriber.note(&updates, index);
            let has_any = concerns_decisions || subscriber.has_any(&inodes);
            let is_urgent =
                concerns_decisions || urgent.iter().any(|change| subscriber.is_notified(*node, change));
            if has_any && subscriber.lease > now {
                readers.push((subscriber.heard.subscribe(), subscriber.lease));
            }
            if subscriber.is_void || !has_any && !is_urgent {
                continue;
            }
            let written: &Arc<Written> = match &written {
                Some(written) => written,
                None => {
                    written.insert(Arc::new(Written::new((before, after), index, (rows, applied), &inodes)?))
                }
            };
            if subscriber.due_bytes > DUE_BYTES_MAX || urgent.contains(&&Change::Light(*node)) {
                subscriber.void();
                continue;
            }
            if let Some(session) = subscriber.decider() {
                subscriber.inodes.extend(written.created_by(session));
            }
            subscriber.due.push_back(written.clone());
            subscriber.due_bytes += written.bytes;
            let is_urgent = is_urgent || subscriber.has_any(&written.revoked);
            if is_urgent || subscriber.lease > now || subscriber.due_bytes > DUE_BYTES_MAX / 2 {
                subscriber.updates.send_replace(());
            }
        }
        Ok(self.confirmed(index, readers))
    }

    fn replaced(&self, state: Reader, index: u64) -> Option<Wait> {
        let mut table = self.table.lock();
        table.now = (state, index);
        table.before = table.now.clone();
        table.recent = None;
        table.subscribers.values_mut().for_each(Subscriber::void);
        self.confirmed(
            u64::MAX,
            table
                .subscribers
                .values()
                .map(|subscriber| (subscriber.heard.subscribe(), subscriber.lease))
                .collect(),
        )
    }
}
