//! Sessions, what they hold, and deletion of inodes that nobody holds.

use super::executor::{Executor, Step};
use super::key::{self, Item};
use super::lock_rules::LockRecord;
use super::record::{self, ChunkBatch, JournalRecord, Orphan, ReplyRecord, SessionRecord, decode, map};
use super::transaction::Transaction;
use crate::kv::{Read, Table, Write as _};
use hfcache_base::limits::ORPHAN_GRACE;
use hfcache_base::meta::{Change, Reply, Timestamp};
use hfcache_base::planted::{Bug, planted};
use hfcache_base::{InodeId, Kind, NodeId, Result, SessionId};
use std::ops::Bound::Unbounded;

/// Nonces to remember per node. Retries later than this many sessions are not expected.
const NONCES: usize = 16;
/// Prune replies in batches of this size, so that one scan covers many commands.
const PRUNE_INTERVAL: u64 = 64;
/// Most inodes deleted by one `Reap`. The leader proposes the next one soon.
const REAP_MAX: usize = 1_024;
const GRACE_NANOS: i64 = ORPHAN_GRACE.as_nanos() as i64;
/// How much later than [`next_reap`] a `Reap` may get its time, and how many of its inodes may be claimed
/// meanwhile.
const REAP_LATE_NANOS: i64 = 1_000_000_000;
const REAP_SPARE: usize = 256;

pub(crate) enum Admission {
    Apply,
    /// Applied before, with this reply.
    Replay(Result<Reply, Kind>),
    Refuse(Kind),
}

fn nonces<R: Read + ?Sized>(store: &R, node: NodeId) -> Result<Vec<u64>> {
    Ok(record::get(store, Table::Single, &key::nonces(node))?.unwrap_or_default())
}

/// The nonce for the next session of a node.
pub(crate) fn next_nonce(store: &dyn Read, node: NodeId) -> Result<u64> {
    Ok(nonces(store, node)?.last().map_or(1, |last| last.wrapping_add(1)))
}

/// The remembered reply to a command of a session.
pub(crate) fn reply_to(
    store: &dyn Read,
    session: SessionId,
    sequence: u64,
) -> Result<Option<Result<Reply, Kind>>> {
    let reply: Option<ReplyRecord> = record::get(store, Table::Reply, &key::reply(session, sequence))?;
    Ok(reply.map(|ReplyRecord(reply)| reply))
}

/// The node of a session, also of one that has ended but whose last decisions may still be recorded.
pub(crate) fn owner_of<R: Read + ?Sized>(store: &R, session: SessionId) -> Result<Option<NodeId>> {
    let open: Option<SessionRecord> = record::get(store, Table::Session, &key::session(session))?;
    if let Some(open) = open {
        return Ok(Some(open.node));
    }
    let journal: Option<JournalRecord> = record::get(store, Table::Journal, &key::session(session))?;
    Ok(journal.map(|journal| journal.node))
}

/// Where a session has locks or waits for them, with what the state knows about that.
pub(crate) fn locks_of(store: &dyn Read, session: SessionId) -> Result<Vec<(InodeId, LockRecord)>> {
    let mut inodes = Vec::new();
    record::scan_prefix(store, Table::SessionItem, &key::session(session), &mut |at, _| {
        let locked = key::item_parts(at).filter(|(_, what)| matches!(what, Item::Lock));
        inodes.extend(locked.map(|(ino, _)| ino));
        true
    })?;
    let read = |ino: InodeId| {
        let record: Option<LockRecord> = record::get(store, Table::Lock, &key::inode(ino))?;
        Ok((ino, record.unwrap_or_default()))
    };
    inodes.into_iter().map(read).collect()
}

/// What a `Reap` is about to free.
pub(crate) struct NextReap {
    /// None of its inodes was deleted later, even if it comes a little late or holders let go meanwhile.
    pub newest: Timestamp,
    /// The time by which the `Reap` has to be proposed.
    pub valid_until: Timestamp,
    pub last: InodeId,
    /// Whether more inodes may be due than the `Reap` takes.
    pub is_full: bool,
}

/// What a `Reap` at this time would free; `None` if it would find nothing.
pub(crate) fn next_reap(store: &dyn Read, now: Timestamp) -> Result<Option<NextReap>> {
    let mut newest = Timestamp(i64::MIN);
    let mut due = 0;
    let mut last = None;
    let mut failed = Ok(());
    store.scan(Table::Orphan, Unbounded, Unbounded, &mut |at, value| {
        let orphan = match decode::<Orphan>(Table::Orphan, value) {
            Ok(orphan) => orphan,
            Err(e) => {
                failed = Err(e);
                return false;
            }
        };
        let age = now.0.saturating_sub(orphan.since.0);
        if age >= GRACE_NANOS - REAP_LATE_NANOS {
            newest = newest.max(orphan.since);
        }
        if age >= GRACE_NANOS && orphan.holders.is_empty() {
            due += 1;
            last = key::first_number(at);
        }
        due < REAP_MAX + REAP_SPARE
    })?;
    failed?;
    let valid_until = Timestamp(now.0.saturating_add(REAP_LATE_NANOS));
    Ok(last.map(|last| NextReap { newest, valid_until, last: InodeId(last), is_full: due > REAP_MAX }))
}

impl Transaction<'_> {
    pub fn session_record(&self, id: SessionId) -> Result<Option<SessionRecord>> {
        self.load(Table::Session, &key::session(id))
    }

    pub fn is_alive(&self, id: SessionId) -> Result<bool> {
        self.has(Table::Session, &key::session(id))
    }

    pub fn sessions_of(&self, node: NodeId) -> Result<Vec<(SessionId, SessionRecord)>> {
        let mut found = Vec::new();
        self.scan(Table::Session, Unbounded, Unbounded, &mut |at, value| {
            found.push((key::first_number(at), decode::<SessionRecord>(Table::Session, value)));
            true
        })?;
        let mut sessions = Vec::new();
        for (id, record) in found {
            let id = id.ok_or_else(|| record::damaged("key of a session"))?;
            let record = record?;
            if record.node == node {
                sessions.push((SessionId(id), record));
            }
        }
        Ok(sessions)
    }

    /// Drops what a session that has ended needs to record its last decisions.
    pub fn forget_session(&mut self, id: SessionId) -> Result<()> {
        self.delete(Table::Journal, &key::session(id))?;
        let mut batches = Vec::new();
        self.scan(Table::ChunkBatch, Unbounded, Unbounded, &mut |at, value| {
            batches.push((at.to_vec(), decode::<ChunkBatch>(Table::ChunkBatch, value)));
            true
        })?;
        for (at, batch) in batches {
            if batch?.session == id {
                self.delete(Table::ChunkBatch, &at)?;
            }
        }
        Ok(())
    }
}

/// The remembered replies of a session, with which a repeated command is applied only once.
pub(crate) struct Replies<'t, 'a> {
    txn: &'t mut Transaction<'a>,
    session: SessionId,
}

impl Replies<'_, '_> {
    /// Whether the command with this sequence number may be applied.
    pub fn admit(&self, sequence: u64) -> Result<Admission> {
        let Some(session) = self.txn.session_record(self.session)? else {
            return Ok(Admission::Refuse(Kind::Fenced));
        };
        if let Some(ReplyRecord(reply)) = self.txn.load(Table::Reply, &key::reply(self.session, sequence))?
            && !planted(Bug::ForgottenReply)
        {
            return Ok(Admission::Replay(reply));
        }
        // Its reply arrived and was dropped: nobody waits for this copy.
        let forgotten = sequence < session.floor;
        Ok(if forgotten { Admission::Refuse(Kind::Stale) } else { Admission::Apply })
    }

    /// Records that these commands failed, unless they were already applied.
    pub fn refuse(&mut self, sequences: &[u64]) -> Step {
        let floor = self.txn.session_record(self.session)?.map_or(0, |session| session.floor);
        let mut refused = 0;
        for sequence in sequences.iter().filter(|sequence| **sequence >= floor && !planted(Bug::LateCommand))
        {
            let at = key::reply(self.session, *sequence);
            if !self.txn.has(Table::Reply, &at)? {
                self.txn.save(Table::Reply, &at, &ReplyRecord(Err(Kind::Canceled)))?;
                refused += 1;
            }
        }
        Ok(Reply::Count(refused))
    }

    /// Remembers a reply, and drops those that have arrived.
    pub fn remember(&mut self, sequence: u64, acknowledged: u64, reply: Result<Reply, Kind>) -> Result<()> {
        // The command may have closed its own session.
        let Some(mut session) = self.txn.session_record(self.session)? else { return Ok(()) };
        self.txn.save(Table::Reply, &key::reply(self.session, sequence), &ReplyRecord(reply))?;
        let floor = acknowledged.min(sequence);
        if floor >= session.floor.saturating_add(PRUNE_INTERVAL) {
            let mut old = Vec::new();
            self.txn.scan(
                Table::Reply,
                std::ops::Bound::Included(&key::reply(self.session, 0)),
                std::ops::Bound::Excluded(&key::reply(self.session, floor)),
                &mut |at, _| {
                    old.push(at.to_vec());
                    true
                },
            )?;
            for at in old {
                self.txn.delete(Table::Reply, &at)?;
            }
            session.floor = floor;
            self.txn.save(Table::Session, &key::session(self.session), &session)?;
        }
        Ok(())
    }
}

impl<'a> Executor<'a> {
    pub fn replies(&mut self) -> Replies<'_, 'a> {
        Replies { txn: self.txn, session: self.session }
    }

    pub fn open_session(&mut self, node: NodeId, nonce: u64) -> Step {
        if !self.txn.has(Table::Light, &key::node(node))? && !map(&*self.txn)?.nodes.contains_key(&node) {
            return Err(Kind::NotFound.into());
        }
        let earlier = self.txn.sessions_of(node)?;
        if let Some((id, _)) = earlier.iter().find(|(_, s)| s.nonce == nonce) {
            return Ok(Reply::Session(*id));
        }
        let mut nonces = nonces(&*self.txn, node)?;
        if nonces.contains(&nonce) {
            // A late copy of an old proposal must not close the node's newer session.
            return Err(Kind::Fenced.into());
        }
        for (id, _) in earlier {
            self.close_session(id)?;
        }
        if nonces.len() >= NONCES {
            nonces.remove(0);
        }
        nonces.push(nonce);
        self.txn.save(Table::Single, &key::nonces(node), &nonces)?;
        let id = SessionId(self.counters.next_session);
        self.counters.next_session += 1;
        let record = SessionRecord { node, nonce, opened: self.now(), floor: 0 };
        self.txn.save(Table::Session, &key::session(id), &record)?;
        Ok(Reply::Session(id))
    }

    /// The node is no member any more.
    pub fn forget_sessions_of(&mut self, node: NodeId) -> Result<()> {
        for (session, _) in self.txn.sessions_of(node)? {
            self.close_session(session)?;
        }
        self.txn.delete(Table::Single, &key::nonces(node))
    }

    pub fn close_sessions(&mut self, ids: &[SessionId]) -> Step {
        let mut closed = 0;
        for id in ids {
            closed += u64::from(self.close_session(*id)?);
        }
        Ok(Reply::Count(closed))
    }

    /// Closes a session and drops everything it had.
    pub fn close_session(&mut self, id: SessionId) -> Result<bool> {
        let at = key::session(id);
        if !self.txn.has(Table::Session, &at)? {
            return Ok(false);
        }
        self.txn.delete(Table::Session, &at)?;
        for at in self.txn.keys(Table::Reply, &at)? {
            self.txn.delete(Table::Reply, &at)?;
        }
        self.changed(Change::SessionClosed(id));
        for at in self.txn.keys(Table::SessionItem, &at)? {
            let item = key::item_parts(&at).ok_or_else(|| record::damaged("key of a session's item"))?;
            match item {
                (ino, Item::Lock) => self.locks().drop_locks(id, ino)?,
                (ino, Item::Hold) => self.release(id, ino)?,
                (_, Item::Linkable) => {}
            }
            self.txn.delete(Table::SessionItem, &at)?;
        }
        // The node may still be back with decisions that refer to chunks.
        if !self.delegations().has_directories(id)? {
            self.txn.forget_session(id)?;
        }
        Ok(true)
    }

    pub fn hold(&mut self, ino: InodeId, hold: bool) -> Step {
        if !hold {
            self.release(self.session, ino)?;
            return Ok(Reply::Done);
        }
        if !self.txn.has(Table::Inode, &key::inode(ino))? {
            return Err(Kind::Stale.into());
        }
        match self.txn.orphan(ino)? {
            Some(orphan) if orphan.holders.contains(&self.session) => {}
            Some(mut orphan) => {
                orphan.holders.push(self.session);
                self.txn.save(Table::Orphan, &key::inode(ino), &orphan)?;
                self.txn.set_item(self.session, ino, Item::Hold, true)?;
            }
            None if self.txn.is_in_trash(ino)? => self.hold_trashed(ino)?,
            // An inode with a name needs no holders.
            None => {}
        }
        Ok(Reply::Done)
    }

    fn release(&mut self, session: SessionId, ino: InodeId) -> Result<()> {
        if let Some(mut orphan) = self.txn.orphan(ino)? {
            let before = orphan.holders.len();
            orphan.holders.retain(|h| *h != session);
            if orphan.holders.len() != before {
                self.txn.save(Table::Orphan, &key::inode(ino), &orphan)?;
                self.txn.set_item(session, ino, Item::Hold, false)?;
                self.txn.set_item(session, ino, Item::Linkable, false)?;
            }
        }
        Ok(())
    }

    /// Sessions and anonymous inodes go back with the time, because delays are measured from theirs.
    pub fn set_time_back(&mut self, time: Timestamp) -> Step {
        self.counters.time = self.counters.time.min(time);
        for at in self.txn.keys(Table::Session, &[])? {
            if let Some(session) =
                self.txn.load::<SessionRecord>(Table::Session, &at)?.filter(|s| s.opened > time)
            {
                self.txn.save(Table::Session, &at, &SessionRecord { opened: time, ..session })?;
            }
        }
        for at in self.txn.keys(Table::Orphan, &[])? {
            if let Some(orphan) =
                self.txn.load::<Orphan>(Table::Orphan, &at)?.filter(|orphan| orphan.since > time)
            {
                self.txn.save(Table::Orphan, &at, &Orphan { since: time, ..orphan })?;
            }
        }
        Ok(Reply::Done)
    }

    /// Deletes inodes that have been anonymous for long enough and have no holders and no held or queued
    /// locks.
    pub fn reap(&mut self) -> Step {
        let now = self.now().0;
        let mut due = Vec::new();
        self.txn.scan(Table::Orphan, Unbounded, Unbounded, &mut |at, value| {
            match decode::<Orphan>(Table::Orphan, value) {
                Ok(orphan)
                    if !orphan.holders.is_empty() || now.saturating_sub(orphan.since.0) < GRACE_NANOS => {}
                orphan => due.push((key::first_number(at), orphan)),
            }
            due.len() < REAP_MAX
        })?;
        let mut reaped = 0;
        for (ino, orphan) in due {
            orphan?;
            let ino = InodeId(ino.ok_or_else(|| record::damaged("key of an orphan"))?);
            if self.txn.is_in_trash(ino)? {
                // It may be restored later, so its locks are kept.
                self.txn.delete(Table::Orphan, &key::inode(ino))?;
                continue;
            }
            if !self.locks().forget_locks(ino)? {
                continue;
            }
            self.txn.delete(Table::Orphan, &key::inode(ino))?;
            let inode = self.txn.known_inode(ino)?;
            self.free(inode)?;
            reaped += 1;
        }
        Ok(Reply::Count(reaped))
    }
}
