//! Directories delegated to a session (docs/adr/0012-directory-delegations.md): until it returns them, only
//! that session changes them and what is in them. It decides alone, with the same functions as the log, and
//! records many decisions with one command.
//!
//! A delegation covers the entries and attributes of the directory, and all inodes that are at home there,
//! except directories: these have a delegation of their own. [`directories_of`] lists what an operation
//! needs.

use super::executor::{Executor, Fail, Given, Step};
use super::key;
use super::record::{self, Counters, InodeHead, JournalRecord, damaged};
use super::transaction::{Ledger, Transaction};
use crate::kv::{Read, Table, Write};
use hfcache_base::limits::{DELEGATE_MAX, INLINE_MAX, JOURNAL_MAX, LATE_BYTES_MAX, RECOVERY_GRACE};
use hfcache_base::meta::{
    Change, FillTarget, Journal, JournalEntry, Op, OpEffect, RenameMode, Reply, Subject, Timestamp, Totals,
    Usage,
};
use hfcache_base::{InodeId, Kind, Result, SessionId, wire};
use std::collections::BTreeSet;
use std::ops::Bound::Unbounded;

/// The directories whose entries or inodes an operation changes or depends on. While one of them is
/// delegated, only its session may do this.
pub(crate) fn directories_of<R: Read + ?Sized>(store: &R, op: &Op) -> Result<BTreeSet<InodeId>> {
    let mut needed = Needed { store, dirs: BTreeSet::new() };
    match op {
        Op::Create { parent, name, exclusive, .. } => {
            needed.dirs.insert(*parent);
            if !exclusive {
                // It may return the attributes of a file that is there.
                needed.home(needed.named(*parent, name)?)?;
            }
        }
        Op::Link { ino, parent, .. } => {
            needed.dirs.insert(*parent);
            needed.homes(Some(*ino))?;
        }
        Op::Unlink { parent, name, .. } | Op::Rmdir { parent, name } => needed.entry(*parent, name)?,
        Op::Rename { parent, name, new_parent, new_name, .. } => {
            needed.entry(*parent, name)?;
            needed.entry(*new_parent, new_name)?;
        }
        Op::SetAttr { ino, .. }
        | Op::Commit { ino, .. }
        | Op::CommitWithAttr { ino, .. }
        | Op::Append { ino, .. }
        | Op::SetXattr { ino, .. }
        | Op::RemoveXattr { ino, .. } => needed.home(Some(*ino))?,
        Op::SetPresence { inodes, .. } => inodes.iter().try_for_each(|ino| needed.home(Some(*ino)))?,
        Op::DropUnchanged(files) => files.iter().try_for_each(|(ino, _)| needed.home(Some(*ino)))?,
        Op::Clone { from, to, .. } | Op::MoveContent { from, to } => {
            needed.home(Some(*from))?;
            needed.home(Some(*to))?;
        }
        Op::Fill { files, .. } => {
            for (target, _) in files {
                match target {
                    FillTarget::Dropped(ino) => needed.home(Some(*ino))?,
                    FillTarget::New { parent, .. } => drop(needed.dirs.insert(*parent)),
                }
            }
        }
        Op::MakeLinks(links) => needed.dirs.extend(links.iter().map(|link| link.parent)),
        Op::Recode { extents, .. } => {
            for (ino, _) in extents {
                needed.home(Some(*ino))?;
            }
        }
        Op::CreateDelegated { parent: dir, .. }
        | Op::CreateNameless { parent: dir, .. }
        | Op::Restore { parent: dir, .. }
        | Op::SetShare { dir, .. } => {
            needed.dirs.insert(*dir);
        }
        // An access time may be recorded late.
        _ => debug_assert_eq!(op.describe().effect, OpEffect::Other),
    }
    Ok(needed.dirs)
}

struct Needed<'a, R: ?Sized> {
    store: &'a R,
    dirs: BTreeSet<InodeId>,
}

impl<R: Read + ?Sized> Needed<'_, R> {
    fn named(&self, dir: InodeId, name: &[u8]) -> Result<Option<InodeId>> {
        record::get(self.store, Table::Dentry, &key::dentry(dir, name))
    }

    /// The entry is removed or replaced.
    fn entry(&mut self, dir: InodeId, name: &[u8]) -> Result<()> {
        self.dirs.insert(dir);
        let ino = self.named(dir, name)?;
        self.homes(ino)
    }

    /// The attributes or content of this inode are used.
    fn home(&mut self, ino: Option<InodeId>) -> Result<()> {
        let Some(ino) = ino else { return Ok(()) };
        let inode: Option<InodeHead> = record::get(self.store, Table::Inode, &key::inode(ino))?;
        self.dirs.extend(inode.and_then(|inode| home(&inode)));
        Ok(())
    }

    /// A name of this inode is added or removed, so that it may get another home.
    fn homes(&mut self, ino: Option<InodeId>) -> Result<()> {
        let Some(ino) = ino else { return Ok(()) };
        let inode: Option<InodeHead> = record::get(self.store, Table::Inode, &key::inode(ino))?;
        self.dirs.extend(inode.as_ref().and_then(home));
        if inode.is_none_or(|inode| inode.attr.nlink < 2) {
            return Ok(());
        }
        record::scan_prefix(self.store, Table::Names, &key::inode(ino), &mut |at, _| {
            self.dirs.extend(key::second_inode(at));
            true
        })
    }
}

/// The directory whose session decides about an inode; `None` for one without a name.
pub(crate) fn home(inode: &InodeHead) -> Option<InodeId> {
    (inode.attr.nlink > 0).then(|| inode.directory())
}

/// The session that a directory is delegated to.
pub(super) fn session_of<R: Read + ?Sized>(store: &R, dir: InodeId) -> Result<Option<SessionId>> {
    let session: Option<u64> = record::get(store, Table::Delegation, &key::inode(dir))?;
    Ok(session.map(SessionId))
}

/// Whether a session may decide about this by itself, if all directories that it needs are delegated to it.
fn is_decidable<R: Read + ?Sized>(store: &R, op: &Op) -> Result<bool> {
    Ok(match op {
        Op::Create { .. }
        | Op::Link { .. }
        | Op::Unlink { .. }
        | Op::Rmdir { .. }
        | Op::SetAttr { .. }
        | Op::Commit { .. }
        | Op::CommitWithAttr { .. }
        | Op::Append { .. }
        | Op::SetXattr { .. }
        | Op::RemoveXattr { .. } => true,
        Op::Rename { mode: RenameMode::Exchange, .. } => false,
        // Only the log knows whether moving a directory makes a loop.
        Op::Rename { parent, name, new_parent, .. } if parent != new_parent => {
            let ino: Option<InodeId> = record::get(store, Table::Dentry, &key::dentry(*parent, name))?;
            let Some(ino) = ino else { return Ok(true) };
            let inode: Option<InodeHead> = record::get(store, Table::Inode, &key::inode(ino))?;
            inode.is_some_and(|inode| !inode.is_directory())
        }
        Op::Rename { .. } => true,
        _ => false,
    })
}

/// What came of a decision.
pub struct Decided {
    pub reply: Result<Reply, Kind>,
    pub changes: Vec<Change>,
    /// What it takes from quotas. The decision may only be made if the session has reserved that.
    pub growth: Vec<(Subject, Usage)>,
}

/// Executes an operation for a session to which everything it needs is delegated. `txn` then contains what
/// the log will make of it, except for usage, totals and replies. Returns `None` if only the log can decide.
pub fn decide(txn: &mut dyn Write, session: SessionId, decision: &JournalEntry) -> Result<Option<Decided>> {
    if !is_decidable(&*txn, &decision.op)? {
        return Ok(None);
    }
    let counters: Option<Counters> = record::get(&*txn, Table::Single, key::COUNTERS)?;
    let Some(counters) = counters else { return Ok(None) };
    // The real ones lack what is not in the log yet, and must not get below 0.
    let totals = Totals { inodes: 1 << 60, bytes: 1 << 60, chunks: 1 << 60, saved: 1 << 60 };
    let mut transaction = Transaction::new(txn);
    let mut executor = Executor {
        txn: &mut transaction,
        counters: Counters { totals, ..counters },
        given: Some(Given { time: decision.time, ino: decision.ino, inline_max: LATE_BYTES_MAX }),
        is_deciding: true,
        session,
        changes: Vec::new(),
        ledger: Ledger::default(),
    };
    let allowed = executor.rights().check_rights(&decision.op);
    let reply = match allowed.and_then(|()| executor.run(&decision.op)) {
        Ok(reply) => Ok(reply),
        Err(Fail::Kind(kind)) => Err(kind),
        Err(Fail::Store(error)) => return Err(error),
    };
    let growth = if reply.is_ok() { executor.accounts().limited_growth()? } else { Vec::new() };
    Ok(Some(Decided { reply, changes: executor.changes, growth }))
}

/// All delegated directories.
pub(crate) fn delegations(store: &dyn Read) -> Result<Vec<(InodeId, SessionId)>> {
    let mut found = Vec::new();
    store.scan(Table::Delegation, Unbounded, Unbounded, &mut |at, value| {
        found.push((key::first_number(at), record::decode::<u64>(Table::Delegation, value)));
        true
    })?;
    let read = |(dir, session): (Option<u64>, Result<u64>)| {
        let dir = dir.ok_or_else(|| damaged("key of a delegation"))?;
        Ok((InodeId(dir), SessionId(session?)))
    };
    found.into_iter().map(read).collect()
}

/// The directories of a session.
pub(crate) fn delegated_to(store: &dyn Read, session: SessionId) -> Result<Vec<InodeId>> {
    let mut dirs = Vec::new();
    record::scan_prefix(store, Table::Delegated, &key::session(session), &mut |at, _| {
        dirs.push(key::second_inode(at));
        true
    })?;
    dirs.into_iter().map(|dir| dir.ok_or_else(|| damaged("key of a delegated directory"))).collect()
}

/// How many decisions of a session are in the log; `None` if it never had a directory, or is over.
pub(crate) fn journaled<R: Read + ?Sized>(store: &R, session: SessionId) -> Result<Option<u64>> {
    let record: Option<JournalRecord> = record::get(store, Table::Journal, &key::session(session))?;
    Ok(record.map(|record| record.done))
}

/// Delegates directories, and takes them back.
pub(crate) struct Delegations<'t, 'a> {
    now: Timestamp,
    txn: &'t mut Transaction<'a>,
    changes: &'t mut Vec<Change>,
    session: SessionId,
}

impl Delegations<'_, '_> {
    /// Fails with [`Kind::Delegated`] if another session decides about this.
    pub fn check_delegations(&self, op: &Op) -> Step<()> {
        if !self.txn.any(Table::Delegation)? {
            return Ok(());
        }
        for dir in directories_of(&*self.txn, op)? {
            if session_of(&*self.txn, dir)?.is_some_and(|session| session != self.session) {
                return Err(Kind::Delegated.into());
            }
        }
        Ok(())
    }

    pub fn delegate_directories(&mut self, dirs: &[InodeId]) -> Step {
        if dirs.len() > DELEGATE_MAX {
            return Err(Kind::Invalid.into());
        }
        let mut count = 0;
        for dir in dirs {
            let is_there =
                self.txn.inode(*dir)?.is_some_and(|inode| inode.is_directory() && inode.attr.nlink > 0);
            if is_there && session_of(&*self.txn, *dir)?.is_none() {
                self.delegate(*dir, false)?;
                count += 1;
            }
        }
        Ok(Reply::Count(count))
    }

    /// Delegates a directory to the session.
    pub fn delegate(&mut self, dir: InodeId, is_new: bool) -> Result<()> {
        let session = self.session;
        self.txn.save(Table::Delegation, &key::inode(dir), &session.0)?;
        self.txn.put(Table::Delegated, &key::delegated(session, dir), &[])?;
        if !self.txn.has(Table::Journal, &key::session(session))? {
            let node = self.txn.session_record(session)?.map(|record| record.node).unwrap_or_default();
            self.txn.save(Table::Journal, &key::session(session), &JournalRecord { node, done: 0 })?;
        }
        self.changes.push(Change::DirectoryDelegated { session, dir, is_new, time: self.now });
        Ok(())
    }

    /// Ends the delegation of a directory, if there is one.
    pub fn return_directory(&mut self, dir: InodeId) -> Result<()> {
        let Some(session) = session_of(&*self.txn, dir)? else { return Ok(()) };
        self.txn.delete(Table::Delegation, &key::inode(dir))?;
        self.txn.delete(Table::Delegated, &key::delegated(session, dir))?;
        self.txn.end_reservations(dir)?;
        self.changes.push(Change::DirectoryReturned(dir));
        if !self.txn.is_alive(session)? && !self.has_directories(session)? {
            self.txn.forget_session(session)?;
        }
        Ok(())
    }

    pub fn has_directories(&self, session: SessionId) -> Result<bool> {
        record::has_prefix(&*self.txn, Table::Delegated, &key::session(session))
    }

    pub fn recall_directories(&mut self, dirs: &[InodeId]) -> Step {
        for dir in dirs {
            let Some(session) = session_of(&*self.txn, *dir)? else { continue };
            if self.txn.is_alive(session)? {
                self.changes.push(Change::DirectoryRecalled { session, dir: *dir });
                continue;
            }
            if self.may_recover(session)? {
                continue;
            }
            // Its last decisions are lost, and nobody has seen them. All of its directories are returned, so
            // that it cannot record a later decision without an earlier one.
            for dir in delegated_to(&*self.txn, session)? {
                self.return_directory(dir)?;
            }
        }
        Ok(Reply::Done)
    }

    /// Whether the node of a session that has ended just started again, and may still record its last
    /// decisions.
    fn may_recover(&self, session: SessionId) -> Result<bool> {
        let grace = i64::try_from(RECOVERY_GRACE.as_nanos()).unwrap_or(i64::MAX);
        let record: Option<JournalRecord> = self.txn.load(Table::Journal, &key::session(session))?;
        let Some(JournalRecord { node, .. }) = record else { return Ok(false) };
        let now = self.now.0;
        Ok(self.txn.sessions_of(node)?.iter().any(|(_, next)| now.saturating_sub(next.opened.0) < grace))
    }
}

impl<'a> Executor<'a> {
    pub fn delegations(&mut self) -> Delegations<'_, 'a> {
        Delegations { now: self.now(), txn: self.txn, changes: &mut self.changes, session: self.session }
    }

    /// Applies the decisions of a session that are not in the log yet.
    pub fn journal(&mut self, journal: &Journal) -> Step {
        let Journal { session, first, decisions, returned } = journal;
        // Nothing is delegated to it any more.
        let at = key::session(*session);
        let JournalRecord { node, done } = self.txn.load(Table::Journal, &at)?.ok_or(Kind::Fenced)?;
        if *first > done || decisions.len() > JOURNAL_MAX {
            return Err(Kind::Protocol.into());
        }
        self.session = *session;
        let mut refused = 0;
        for decision in decisions.iter().skip((done - first) as usize) {
            let before = self.changes.len();
            let applied = self.apply_decision(decision);
            self.given = None;
            match applied {
                Ok(()) => {}
                Err(Fail::Kind(kind)) => {
                    debug_assert!(self.changes.len() == before, "a decision failed half way: {kind:?}");
                    self.changes.truncate(before);
                    refused += 1;
                }
                Err(fail) => return Err(fail),
            }
        }
        let next = done.max(first + decisions.len() as u64);
        if self.txn.is_alive(*session)? || self.delegations().has_directories(*session)? {
            self.txn.save(Table::Journal, &at, &JournalRecord { node, done: next })?;
        }
        for dir in returned {
            if session_of(&*self.txn, *dir)? == Some(*session) {
                self.delegations().return_directory(*dir)?;
            }
        }
        self.changed(Change::Journaled { session: *session, next, refused });
        Ok(Reply::Count(refused))
    }

    fn apply_decision(&mut self, decision: &[u8]) -> Step<()> {
        let Ok(JournalEntry { time, ino, op }) = wire::decode(decision) else {
            return Err(Kind::Protocol.into());
        };
        if !is_decidable(&*self.txn, &op)? {
            return Err(Kind::Protocol.into());
        }
        let creates = matches!(op, Op::Create { .. });
        if creates && (!ino.is_of_session(self.session) || self.txn.has(Table::Inode, &key::inode(ino))?) {
            return Err(Kind::Protocol.into());
        }
        for dir in directories_of(&*self.txn, &op)? {
            if session_of(&*self.txn, dir)? != Some(self.session) {
                return Err(Kind::Delegated.into());
            }
        }
        self.rights().check_rights(&op)?;
        let time = time.min(self.counters.time);
        self.given = Some(Given { time, ino, inline_max: INLINE_MAX });
        self.run(&op).map(drop)
    }
}
