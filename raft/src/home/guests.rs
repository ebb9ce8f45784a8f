//! The light members of this replica: what each has cached, what it has not been told yet, and until when it may read.

use super::calls::{CachedInodes, LAST_HASH, SessionNews, StatePart, StateRow, SyncRequest, Synced, Want};
use super::deciders::{self, DeciderNews};
use super::history::RecentChanges;
use super::parts::{self, Written};
use crate::consensus::machine::store::RowSink;
use crate::consensus::rpc::calls::GuestSession;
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
use hfcache_base::seam::{Clock, MonotonicTime, View, Wait};
use hfcache_base::{Error, InodeId, Kind, NodeId, Result, SessionId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::sync::Arc;
use tokio::sync::watch;

/// A member that is further behind has to start again with an empty cache.
const DUE_BYTES_MAX: usize = 16 << 20;
/// So does one that claims to cache more inodes.
const INODES_MAX: usize = 1 << 20;
/// Most tickets of one node. Those of its earlier processes expire.
const TICKETS_MAX: usize = 8;

/// A node and its ticket.
pub(super) type GuestId = (NodeId, u64);

/// The last request of a member.
#[derive(Clone, Copy, Default)]
struct Heard {
    number: u64,
    applied: u64,
    at: MonotonicTime,
}

#[derive(Default)]
struct Guest {
    version: u8,
    inodes: HashSet<InodeId, foldhash::fast::FixedState>,
    /// The transactions that concern it and that it has not confirmed.
    due: VecDeque<Arc<Written>>,
    due_bytes: usize,
    /// This replica does not know any more what it has cached.
    is_void: bool,
    lease: MonotonicTime,
    heard: watch::Sender<Heard>,
    /// Ends the wait of its request.
    news: watch::Sender<()>,
    session: Option<SessionId>,
    /// The leader has been told of its last request.
    is_forwarded: bool,
    /// When this replica sent the last renewal that succeeded.
    renewed: Option<MonotonicTime>,
    has_ended: bool,
    /// Set if it gets the rules for decisions: the index of their last change, or 0.
    rules: Option<u64>,
}

impl Guest {
    fn void(&mut self) {
        self.inodes = HashSet::default();
        self.due = VecDeque::new();
        self.due_bytes = 0;
        self.is_void = true;
        self.news.send_replace(());
    }

    /// Its session, if it may decide by itself.
    fn decider(&self) -> Option<SessionId> {
        self.rules.and(self.session)
    }

    /// Returns whether the transaction with this index concerns its decisions.
    fn note(&mut self, news: &DeciderNews, index: u64) -> bool {
        if self.session.is_some_and(|session| news.needs_rules(session, self.rules.is_some())) {
            self.rules = Some(index);
        }
        self.decider().is_some_and(|session| news.concerns(session))
    }

    fn has_any(&self, inodes: &BTreeSet<InodeId>) -> bool {
        self.is_void || inodes.iter().any(|ino| self.inodes.contains(ino))
    }

    fn is_told(&self, node: NodeId, change: &Change) -> bool {
        match change {
            Change::Map | Change::Rates => true,
            Change::Light(of) => *of == node,
            Change::SessionClosed(session) => self.session == Some(*session),
            change if self.session.is_some() && deciders::addressee(change) == self.session => true,
            change => change.inode().is_some_and(|ino| self.inodes.contains(&ino)),
        }
    }

    /// Adds what it has not confirmed to a reply. Returns whether the answer to [`Query::Common`] has changed.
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
                    changes.iter().filter(|change| self.is_told(node, change)).cloned().collect();
                reply.applied.extend((!changes.is_empty()).then_some(Applied { session: *session, changes }));
            }
        }
        let mut changes = reply.applied.iter().flat_map(|one| &one.changes);
        changes.any(|change| matches!(change, Change::Map | Change::Rates | Change::Light(_)))
    }

    fn session_news(&self, arrived: MonotonicTime) -> SessionNews {
        match self.renewed {
            _ if self.has_ended => SessionNews::Ended,
            Some(at) if at < arrived => SessionNews::RenewedBefore(arrived.since(at)),
            Some(at) => SessionNews::RenewedAfter(at.since(arrived)),
            None => SessionNews::Unknown,
        }
    }
}

struct Register {
    /// The state as the guests are told, and the one before the last transaction.
    now: (Reader, u64),
    before: (Reader, u64),
    guests: BTreeMap<GuestId, Guest>,
    /// `None` while the cluster has had no light members.
    recent: Option<RecentChanges>,
    is_closed: bool,
}

impl Register {
    fn guest(&mut self, id: GuestId) -> Result<&mut Guest> {
        if self.is_closed {
            return Err(Error::new(Kind::Canceled, "this node is shutting down"));
        }
        let guest = self.guests.get_mut(&id).filter(|guest| !guest.is_void);
        guest.ok_or_else(|| Error::new(Kind::Stale, "unknown ticket"))
    }

    /// The state from which to read what a request wants.
    fn state_for(&mut self, id: GuestId, request: &SyncRequest) -> Result<(Reader, u64)> {
        let next = self.guest(id)?.due.front().map(|written| written.index);
        if !request.stays {
Ok(self.now.clone())
} else if next == Some(self.now.1) {
Ok(self.before.clone())
} else {
Err(Error::new(Kind::Changed, "that state is gone"))
}
    }
}

pub(crate) struct Guests {
    clock: Arc<dyn Clock>,
    /// The last process may have granted leases that last until then.
    quarantine: MonotonicTime,
    table: Mutex<Register>,
}

impl Guests {
    pub fn new(clock: Arc<dyn Clock>, state: Reader, index: u64) -> Result<Arc<Self>> {
        let has_members = record::has_prefix(&state, Table::Light, &[])?;
        let quarantine = if has_members { clock.now().after(READ_LEASE) } else { MonotonicTime::default() };
        let now = (state, index);
        let recent = has_members.then(|| RecentChanges::after(index));
        let table = Mutex::new(Register {
            before: now.clone(),
            now,
            guests: BTreeMap::new(),
            recent,
            is_closed: false,
        });
        Ok(Arc::new(Self { clock, quarantine, table }))
    }

    /// Notes a request. Returns what signals news for it, unless there are some.
    pub(super) fn arrive(&self, id: GuestId, request: &SyncRequest) -> Result<Option<watch::Receiver<()>>> {
        let mut table = self.table.lock();
        if request.applied > table.now.1 {
            return Err(Error::new(Kind::Unavailable, "this node is behind"));
        }
        if let Some(attach) = request.attach {
            let now = self.clock.now();
            let of_node = (id.0, 0)..=(id.0, u64::MAX);
            let is_left = |other: &GuestId, guest: &mut Guest| other.1 != id.1 && guest.lease <= now;
            if table.guests.range(of_node.clone()).count() >= TICKETS_MAX
                && table.guests.extract_if(of_node, is_left).count() == 0
            {
                return Err(Error::new(Kind::Unavailable, "too many tickets"));
            }
            table.guests.entry(id).or_default().version = attach.version;
        }
        let guest = table.guest(id)?;
        if request.number <= guest.heard.borrow().number {
            return Err(Error::new(Kind::Unavailable, "a newer request has arrived"));
        }
        guest.heard.send_replace(Heard {
            number: request.number,
            applied: request.applied,
            at: self.clock.now(),
        });
        while let Some(confirmed) = guest.due.pop_front_if(|written| written.index <= request.applied) {
            guest.due_bytes -= confirmed.bytes;
        }
        request.forgotten.iter().for_each(|ino| _ = guest.inodes.remove(ino));
        if guest.session != request.session {
            guest.rules = None;
            guest.session = request.session;
            guest.renewed = None;
            guest.has_ended = false;
        }
        guest.is_forwarded = false;
        Ok(guest.due.is_empty().then(|| guest.news.subscribe()))
    }

    /// Counts what a new member brings along as cached, and no longer as wanted. Returns what is outdated.
    pub(super) fn adopt(
        &self,
        id: GuestId,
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
        let guest = table.guest(id)?;
        guest.inodes = HashSet::from_iter(kept);
        wants.retain(|want| !matches!(want, Want::Inode(ino) if guest.inodes.contains(ino)));
        Ok(outdated)
    }

    /// The news for a request that has `arrived`, what it wants, and a lease until this moment.
    pub(super) fn answer(
        &self,
        id: GuestId,
        request: &SyncRequest,
        arrived: MonotonicTime,
        lease: Option<MonotonicTime>,
    ) -> Result<Synced> {
        // Usually no transaction comes between, and then none has to wait for this.
        let (state, read_at) = self.table.lock().state_for(id, request)?;
        let has = |ino| self.table.lock().guests.get(&id).is_some_and(|guest| guest.inodes.contains(&ino));
        let mut fetched = parts::read(&state, &request.wants, &has)?;
        let mut table = self.table.lock();
        let (state, index) = table.state_for(id, request)?;
        let guest = table.guest(id)?;
        if index != read_at {
            fetched = parts::read(&state, &request.wants, &|ino| guest.inodes.contains(&ino))?;
        }
        let mut reply = Synced { index, session: guest.session_news(arrived), ..Synced::default() };
        let mut has_common = request.attach.is_some();
        if has_common
            && let Some(session) = guest.session
            && journaled(&state, session)?.is_some()
        {
            guest.rules.get_or_insert(0);
        }
        let decider = guest.decider();
        if !request.stays {
            has_common |= guest.rules > Some(request.applied);
            has_common |= guest.add_due(id.0, &mut reply);
            guest.lease = guest.lease.max(lease.unwrap_or_default());
            reply.lease = lease.map(|until| until.since(arrived));
        }
        guest.inodes.extend(fetched.iter().map(|part| part.ino));
        if guest.inodes.len() > INODES_MAX {
            guest.void();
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

    pub(super) fn leave(&self, id: GuestId) {
        self.table.lock().guests.remove(&id);
    }

    /// See [`super::calls::HomeCall::Probe`].
    pub(super) async fn probe(&self, inodes: &BTreeSet<InodeId>, except: NodeId) {
        let now = self.clock.now();
        let mut asked = Vec::new();
        for (id, guest) in &self.table.lock().guests {
            if id.0 != except && guest.lease > now && guest.has_any(inodes) {
                guest.news.send_replace(());
                asked.push((*id, guest.heard.subscribe()));
            }
        }
        for (id, mut heard) in asked {
            // The reply to the request that waits may extend the lease.
            let lease = || self.table.lock().guests.get(&id).map(|guest| guest.lease);
            while let Some(until) = lease().filter(|until| *until > self.clock.now()) {
                tokio::select! {
                    _ = heard.changed() => break,
                    () = self.clock.sleep(until.since(self.clock.now())) => {}
                }
            }
        }
    }

    /// The sessions of those that were heard since the last call, and two that have a lease. Drops those that have gone.
    pub(super) fn to_renew(&self) -> (Vec<GuestSession>, Vec<NodeId>) {
        let now = self.clock.now();
        let mut table = self.table.lock();
        table.guests.retain(|_, guest| now.since(guest.heard.borrow().at) < SESSION_LEASE);
        let mut sessions = Vec::new();
        let mut readers = Vec::new();
        for ((node, _), guest) in &mut table.guests {
            if let Some(session) = guest.session.filter(|_| !guest.is_forwarded) {
                guest.is_forwarded = true;
                sessions.push(GuestSession { node: *node, session, applied: guest.heard.borrow().applied });
            }
            if guest.lease > now && readers.len() < 2 && !readers.contains(node) {
                readers.push(*node);
            }
        }
        (sessions, readers)
    }

    /// The leader has answered a call for these sessions that was sent at `asked`. `ended` is `None` if it has not.
    pub(super) fn renewed(&self, sessions: &[GuestSession], asked: MonotonicTime, ended: Option<&[u64]>) {
        let mut table = self.table.lock();
        for GuestSession { node, session, .. } in sessions {
            let of_node = table.guests.range_mut((*node, 0)..=(*node, u64::MAX)).map(|(_, guest)| guest);
            for guest in of_node.filter(|guest| guest.session == Some(*session)) {
                match ended {
                    None => guest.is_forwarded = false,
                    Some(ended) if ended.contains(&session.0) => guest.has_ended = true,
                    Some(_) => guest.renewed = Some(asked),
                }
            }
        }
    }

    pub(super) fn index(&self) -> u64 {
        self.table.lock().now.1
    }

    pub(super) fn is_empty(&self) -> bool {
        self.table.lock().guests.is_empty()
    }

    pub fn older_than(&self, version: u8) -> Vec<NodeId> {
        let table = self.table.lock();
        let older = table.guests.iter().filter(|(_, guest)| guest.version < version);
        let mut nodes: Vec<NodeId> = older.map(|((node, _), _)| *node).collect();
        nodes.dedup();
        nodes
    }

    /// Sends all members away. Returns when their last lease ends.
    pub(super) fn close(&self) -> MonotonicTime {
        let mut table = self.table.lock();
        table.is_closed = true;
        table.guests.values().for_each(|guest| guest.news.send_replace(()));
        table.guests.values().map(|guest| guest.lease).fold(self.quarantine, MonotonicTime::max)
    }

    /// Resolves when each of these members has applied an index, or has lost its lease.
    fn confirmed(&self, index: u64, readers: Vec<(watch::Receiver<Heard>, MonotonicTime)>) -> Option<Wait> {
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

impl RowSink for Guests {
    fn written(&self, state: Reader, index: u64, rows: &Rows, applied: &[Applied]) -> Result<Option<Wait>> {
        let mut table = self.table.lock();
        table.before = std::mem::replace(&mut table.now, (state, index));
        let Register { now: (after, _), before: (before, _), guests, recent, .. } = &mut *table;
        if recent.is_none() && guests.is_empty() && !record::has_prefix(after, Table::Light, &[])? {
            return Ok(self.confirmed(index, Vec::new()));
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
        let news = DeciderNews::new(before, rows, applied)?;
        let mut written = None;
        let mut readers = Vec::new();
        for ((node, _), guest) in guests {
            let concerns_decisions = guest.note(&news, index);
            let has_any = concerns_decisions || guest.has_any(&inodes);
            let is_urgent = concerns_decisions || urgent.iter().any(|change| guest.is_told(*node, change));
            if has_any && guest.lease > now {
                readers.push((guest.heard.subscribe(), guest.lease));
            }
            if guest.is_void || !has_any && !is_urgent {
                continue;
            }
            let written: &Arc<Written> = match &written {
                Some(written) => written,
                None => {
                    written.insert(Arc::new(Written::new((before, after), index, (rows, applied), &inodes)?))
                }
            };
            if guest.due_bytes > DUE_BYTES_MAX || urgent.contains(&&Change::Light(*node)) {
                guest.void();
                continue;
            }
            if let Some(session) = guest.decider() {
                guest.inodes.extend(written.created_by(session));
            }
            guest.due.push_back(written.clone());
            guest.due_bytes += written.bytes;
            let is_urgent = is_urgent || guest.has_any(&written.revoked);
            if is_urgent || guest.lease > now || guest.due_bytes > DUE_BYTES_MAX / 2 {
                guest.news.send_replace(());
            }
        }
        Ok(self.confirmed(index, readers))
    }

    fn replaced(&self, state: Reader, index: u64) -> Option<Wait> {
        let mut table = self.table.lock();
        table.now = (state, index);
        table.before = table.now.clone();
        table.recent = None;
        table.guests.values_mut().for_each(Guest::void);
        self.confirmed(
            u64::MAX,
            table.guests.values().map(|guest| (guest.heard.subscribe(), guest.lease)).collect(),
        )
    }
}
