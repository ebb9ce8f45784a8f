//! Usage counters, updated by the command that changes them, and quotas.
//!
//! Every inode counts for its payer (a user and a group), and its home directory with all directories above.
//! The other parts of `apply` need not care: they write through [`Executor::put_inode`] and
//! [`Executor::delete_inode`], which record the difference, and [`Accounts::sum_usage`] adds up the totals at
//! the end of the command, once per directory on the way to the root. Only then is it known whether a quota
//! is exceeded. So while there are any quotas, the transaction keeps what it overwrites (`Transaction`) and
//! can roll back.
//!
//! ```text
//! inode with a name          its home and all directories above      directory: itself and all above
//! anonymous, not yet deleted  no directory                            every inode: its payer
//! ```

mod reservations;

pub(crate) use reservations::quota_slices;

use super::executor::{Executor, Fail, Step};
use super::index::Trashing;
use super::key;
use super::record::{self, Body, Inode, InodeHead, damaged, decode};
use super::transaction::{Ledger, Transaction, UsageDelta};
use crate::kv::{Read as _, Table, Write as _};
use hfcache_base::meta::{Change, FileKind, Limit, Op, OpEffect, Rate, Reply, Subject, Usage};
use hfcache_base::planted::{Bug, planted};
use hfcache_base::{Feature, InodeId, Kind, Result, SessionId};
use std::collections::BTreeMap;

/// Counts usage, and compares it with the quotas and their reservations.
pub(crate) struct Accounts<'t, 'a> {
    txn: &'t mut Transaction<'a>,
    ledger: &'t mut Ledger,
    session: SessionId,
}

impl Accounts<'_, '_> {
    /// Adds an inode to the usage, or subtracts it.
    pub fn count_inode<I>(&mut self, inode: &Inode<I>, sign: i128) -> Result<()> {
        self.ledger.count(inode, record::payer(&*self.txn, inode)?, sign);
        Ok(())
    }

    /// Adds up the changes of usage. With `limited`, fails if that exceeds a quota, and returns those of
    /// which it needs a reserved part.
    fn sum_usage(&mut self, limited: bool) -> Step<Vec<Subject>> {
        let mut contested = Vec::new();
        let ledger = std::mem::take(self.ledger);
        let mut trees: BTreeMap<InodeId, (Inode, UsageDelta)> = BTreeMap::new();
        for (start, delta) in ledger.trees {
            if delta == UsageDelta::default() {
                continue;
            }
            let mut at = start;
            loop {
                let (up, sum) = match trees.entry(at) {
                    std::collections::btree_map::Entry::Occupied(there) => there.into_mut(),
                    std::collections::btree_map::Entry::Vacant(free) => {
                        let inode = record::get(&*self.txn, Table::Inode, &key::inode(at))?;
                        let inode = inode.ok_or_else(|| damaged("missing directory"))?;
                        free.insert((inode, UsageDelta::default()))
                    }
                };
                sum.add(delta, 1);
                if at == InodeId::ROOT {
                    break;
                }
                at = up.home;
            }
        }
        for (ino, (mut inode, delta)) in trees {
            if delta == UsageDelta::default() {
                continue;
            }
            let Body::Directory { tree } = &mut inode.body else {
                return Err(damaged("parent is not a directory").into());
            };
            *tree = delta.onto(*tree)?;
            let used = *tree;
            if limited && self.needs_reserved(Subject::Tree(ino), delta, used)? {
                contested.push(Subject::Tree(ino));
            }
            self.txn.save(Table::Inode, &key::inode(ino), &inode)?;
        }
        for (owner, delta) in ledger.accounts {
            if delta == UsageDelta::default() {
                continue;
            }
            let at = key::subject(owner);
            let used = delta.onto(self.txn.load(Table::Account, &at)?.unwrap_or_default())?;
            if limited && self.needs_reserved(owner, delta, used)? {
                contested.push(owner);
            }
            if used == Usage::default() {
                self.txn.delete(Table::Account, &at)?;
            } else {
                self.txn.save(Table::Account, &at, &used)?;
            }
        }
        Ok(contested)
    }

    /// By how much this command makes the subjects grow that have a quota.
    pub fn limited_growth(&self) -> Result<Vec<(Subject, Usage)>> {
        let mut all = self.ledger.accounts.values().chain(self.ledger.trees.values());
        if !all.any(|delta| delta.is_growth()) || !self.txn.any(Table::Limit)? {
            return Ok(Vec::new());
        }
        let mut deltas = self.ledger.accounts.clone();
        for (start, delta) in &self.ledger.trees {
            let mut at = *start;
            loop {
                deltas.entry(Subject::Tree(at)).or_default().add(*delta, 1);
                if at == InodeId::ROOT {
                    break;
                }
                at = self.txn.known_inode(at)?.home;
            }
        }
        let mut growth = Vec::new();
        for (subject, delta) in deltas {
            if delta.is_growth() && !record::limit(&*self.txn, subject)?.is_none() {
                growth.push((subject, delta.growth()));
            }
        }
        Ok(growth)
    }

    /// Whether a change that results in `used` only fits without the reservations. Fails if it does not fit
    /// at all.
    fn needs_reserved(&self, of: Subject, delta: UsageDelta, used: Usage) -> Step<bool> {
        let limit = record::limit(&*self.txn, of)?;
        if delta.is_over(limit, used) {
            return Err(Kind::Quota.into());
        }
        if limit.is_none() || planted(Bug::IgnoredReservation) {
            return Ok(false);
        }
        let reserved = UsageDelta::of(quota_slices(self.reserved_slices(of)?));
        Ok(delta.is_over(limit, reserved.onto(used)?))
    }
}

/// Chooses the home of an inode with several names.
pub(crate) struct Homes<'t, 'a> {
    txn: &'t mut Transaction<'a>,
}

impl Homes<'_, '_> {
    /// A file gets another name in `dir`. Names are only recorded from the second one on.
    pub fn add_name(&mut self, inode: &mut Inode, dir: InodeId) -> Result<()> {
        match inode.attr.nlink {
            0 => inode.home = dir,
            1 => {
                self.count_names(inode.attr.ino, inode.home, 1)?;
                self.count_names(inode.attr.ino, dir, 1)?;
            }
            _ => {
                self.count_names(inode.attr.ino, dir, 1)?;
            }
        }
        Ok(())
    }

    /// A file with several names loses one in `dir`. If its home has no name left, the home moves to the
    /// directory with the lowest number that has one.
    pub fn remove_name(&mut self, inode: &mut Inode, dir: InodeId) -> Result<()> {
        if inode.is_directory() || inode.attr.nlink < 2 {
            return Ok(());
        }
        let ino = inode.attr.ino;
        let left = self.count_names(ino, dir, -1)?;
        let rows = self.txn.keys(Table::Names, &key::inode(ino))?;
        if left == 0 && inode.home == dir {
            let first = rows.first().and_then(|at| key::second_inode(at));
            inode.home = first.ok_or_else(|| damaged("inconsistent names"))?;
        }
        if inode.attr.nlink == 2 {
            for at in rows {
                self.txn.delete(Table::Names, &at)?;
            }
        }
        Ok(())
    }

    /// Moves a name between directories. The home moves too, unless it is elsewhere or has another name left.
    pub fn move_home(&mut self, inode: &mut Inode, from: InodeId, to: InodeId) -> Result<()> {
        if from == to {
            return Ok(());
        }
        if inode.is_directory() || inode.attr.nlink < 2 {
            inode.home = to;
            return Ok(());
        }
        let left = self.count_names(inode.attr.ino, from, -1)?;
        self.count_names(inode.attr.ino, to, 1)?;
        if left == 0 && inode.home == from {
            inode.home = to;
        }
        Ok(())
    }

    /// Changes how many names an inode has in a directory; returns the new number.
    fn count_names(&mut self, ino: InodeId, dir: InodeId, by: i32) -> Result<u32> {
        let at = key::names(ino, dir);
        let old = self.txn.get(Table::Names, &at)?.map(|v| decode::<u32>(Table::Names, &v)).transpose()?;
        let now =
            old.unwrap_or_default().checked_add_signed(by).ok_or_else(|| damaged("inconsistent names"))?;
        if now == 0 {
            self.txn.delete(Table::Names, &at)?;
        } else {
            self.txn.save(Table::Names, &at, &now)?;
        }
        Ok(now)
    }
}

impl<'a> Executor<'a> {
    pub fn accounts(&mut self) -> Accounts<'_, 'a> {
        Accounts { txn: self.txn, ledger: &mut self.ledger, session: self.session }
    }

    pub fn homes(&mut self) -> Homes<'_, 'a> {
        Homes { txn: self.txn }
    }

    /// Runs a command and updates usage.
    pub fn run_counted(&mut self, op: &Op) -> Step {
        let can_grow = matches!(op.describe().effect, OpEffect::Adds | OpEffect::Changes);
        let limited = can_grow && self.txn.any(Table::Limit)?;
        let counters = limited.then(|| self.counters.clone());
        if limited {
            self.txn.record();
        }
        let reply = self.run(op)?;
        let (refusal, contested) = match self.accounts().sum_usage(limited) {
            Ok(contested) if contested.is_empty() => return Ok(reply),
            Ok(contested) => (Kind::Delegated, contested),
            Err(Fail::Kind(kind)) => (kind, Vec::new()),
            Err(fail) => return Err(fail),
        };
        if let Some(counters) = counters {
            self.txn.undo()?;
            self.counters = counters;
            self.changes.clear();
        }
        for subject in contested {
            self.recall_reservations(subject)?;
        }
        Err(refusal.into())
    }

    pub fn has_payers(&self) -> Result<bool> {
        Ok(record::map(&*self.txn)?.has(Feature::Payers))
    }

    /// Writes an inode and records the change of usage.
    pub fn put_inode(&mut self, inode: &Inode) -> Result<()> {
        let ino = inode.attr.ino;
        if let Some(old) = self.txn.load::<InodeHead>(Table::Inode, &key::inode(ino))? {
            self.accounts().count_inode(&old, -1)?;
            if let (Body::Directory { tree }, true) = (&old.body, inode.attr.nlink > 0)
                && old.home != inode.home
            {
                self.ledger.moved(old.home, inode.home, *tree);
            }
            if inode.is_directory() && inode.attr.nlink == 0 {
                self.txn.delete(Table::Limit, &key::subject(Subject::Tree(ino)))?;
            }
        }
        self.accounts().count_inode(inode, 1)?;
        self.txn.save(Table::Inode, &key::inode(ino), inode)?;
        if inode.attr.nlink == 0 {
            // A file in the trash can still be open, and get another size or payer.
            self.index().index_trashed(ino, Trashing::Changes)?;
        }
        Ok(())
    }

    pub fn delete_inode(&mut self, ino: InodeId) -> Result<()> {
        if let Some(old) = self.txn.load::<InodeHead>(Table::Inode, &key::inode(ino))? {
            self.accounts().count_inode(&old, -1)?;
        }
        self.txn.delete(Table::Inode, &key::inode(ino))
    }

    pub fn set_quota(&mut self, subject: Subject, limit: Limit) -> Step {
        let at = key::subject(subject);
        if limit.is_none() {
            // Also for subjects that no longer exist.
            self.txn.delete(Table::Limit, &at)?;
            return Ok(Reply::Done);
        }
        match subject {
            Subject::Tree(ino) => {
                let inode = self.txn.inode(ino)?.filter(|i| i.attr.nlink > 0).ok_or(Kind::NotFound)?;
                if inode.attr.kind != FileKind::Directory {
                    return Err(Kind::NotDirectory.into());
                }
            }
            Subject::DEFAULT_USER if self.has_payers()? => {}
            // Root's files keep the machine running.
            Subject::User(0) | Subject::Group(0) => return Err(Kind::NotPermitted.into()),
            Subject::User(u32::MAX) | Subject::Group(u32::MAX) => return Err(Kind::Invalid.into()),
            Subject::User(_) | Subject::Group(_) => {}
        }
        self.txn.save(Table::Limit, &at, &limit)?;
        // They may not fit any more.
        self.recall_reservations(subject)
    }

    pub fn set_rate(&mut self, subject: Subject, rate: Rate) -> Step {
        match subject {
            Subject::Tree(_) | Subject::User(u32::MAX) | Subject::Group(u32::MAX) => {
                return Err(Kind::Invalid.into());
            }
            Subject::User(0) | Subject::Group(0) => return Err(Kind::NotPermitted.into()),
            Subject::User(_) | Subject::Group(_) => {}
        }
        if [rate.read, rate.write, rate.ops].contains(&Some(0)) {
            // Requests would wait forever.
            return Err(Kind::Invalid.into());
        }
        let at = key::subject(subject);
        if rate.is_none() {
            self.txn.delete(Table::Rate, &at)?;
        } else {
            self.txn.save(Table::Rate, &at, &rate)?;
        }
        self.changed(Change::Rates);
        Ok(Reply::Done)
    }
}
