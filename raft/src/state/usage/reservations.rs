//! Parts of quotas that sessions have reserved for their decisions (docs/adr/0012-directory-delegations.md).
//!
//! A session makes a subject grow by at most its reservation, and the log leaves all reservations free. So no
//! journal exceeds a quota. A command that only fits without them recalls them, and is tried again. So
//! nothing is refused too early.

use super::Accounts;
use crate::kv::{Table, Write as _};
use crate::state::delegation::session_of;
use crate::state::executor::{Executor, Step};
use crate::state::key;
use crate::state::record::{self, Body, ReservationRecord, decode};
use crate::state::transaction::Transaction;
use hfcache_base::meta::{Reply, Subject, Usage};
use hfcache_base::{InodeId, Result};

/// The unit of reservations. Like the next one, it is part of the format.
const SLICE: Usage = Usage { bytes: 1 << 20, inodes: 8 };
const SLICES_MAX: u64 = 512;

pub(crate) const fn quota_slices(count: u64) -> Usage {
    Usage { bytes: SLICE.bytes.saturating_mul(count), inodes: SLICE.inodes.saturating_mul(count) }
}

fn with_directory(dir: InodeId, reservation: &[u8]) -> Vec<u8> {
    [&key::inode(dir), reservation].concat()
}

impl Accounts<'_, '_> {
    /// The reservations whose keys have this prefix.
    fn reservations(&self, prefix: &[u8]) -> Result<Vec<ReservationRecord>> {
        let mut found = Vec::new();
        record::scan_prefix(&*self.txn, Table::Reservation, prefix, &mut |_, value| {
            found.push(decode(Table::Reservation, value));
            true
        })?;
        found.into_iter().collect()
    }

    pub(super) fn reserved_slices(&self, subject: Subject) -> Result<u64> {
        Ok(self.reservations(&key::subject(subject))?.iter().map(|one| one.slices).sum())
    }

    /// How many slices of a quota are free; 0 without a quota.
    fn free_slices(&self, subject: Subject) -> Result<u64> {
        let used = match subject {
            Subject::Tree(ino) => match self.txn.inode(ino)?.map(|inode| inode.body) {
                Some(Body::Directory { tree }) => tree,
                _ => return Ok(0),
            },
            owner => self.txn.load(Table::Account, &key::subject(owner))?.unwrap_or_default(),
        };
        let limit = record::limit(&*self.txn, subject)?;
        let bytes = limit.bytes.map(|most| most.saturating_sub(used.bytes) / SLICE.bytes);
        let inodes = limit.inodes.map(|most| most.saturating_sub(used.inodes) / SLICE.inodes);
        Ok(bytes.into_iter().chain(inodes).min().unwrap_or(0))
    }

    pub fn reserve_quota(&mut self, subject: Subject, dir: InodeId) -> Step {
        let at = [key::subject(subject).as_slice(), &key::session(self.session)].concat();
        if let Some(old) = self.txn.load::<ReservationRecord>(Table::Reservation, &at)? {
            self.txn.delete(Table::Reservation, &at)?;
            self.txn.delete(Table::ReservedWith, &with_directory(old.dir, &at))?;
        }
        // Half of what is free stays with the log, so that recalls are rare. Half of the rest is for other
        // nodes.
        let spare = (self.free_slices(subject)? / 2).saturating_sub(self.reserved_slices(subject)?);
        let slices = (spare / 2).min(SLICES_MAX);
        if slices == 0 || session_of(&*self.txn, dir)? != Some(self.session) {
            return Ok(Reply::Count(0));
        }
        self.txn.save(Table::Reservation, &at, &ReservationRecord { dir, slices })?;
        self.txn.put(Table::ReservedWith, &with_directory(dir, &at), &[])?;
        Ok(Reply::Count(slices))
    }
}

impl Transaction<'_> {
    /// A directory is returned.
    pub fn end_reservations(&mut self, dir: InodeId) -> Result<()> {
        let prefix = key::inode(dir);
        for at in self.keys(Table::ReservedWith, &prefix)? {
            self.delete(Table::Reservation, &at[prefix.len()..])?;
            self.delete(Table::ReservedWith, &at)?;
        }
        Ok(())
    }
}

impl Executor<'_> {
    /// Recalls the directories with which the reservations of this quota end.
    pub(super) fn recall_reservations(&mut self, subject: Subject) -> Step {
        let at = key::subject(subject);
        // The default applies to all users, whose keys have the same first byte.
        let prefix = if subject == Subject::DEFAULT_USER { &at[..1] } else { &at };
        let dirs: Vec<_> = self.accounts().reservations(prefix)?.iter().map(|one| one.dir).collect();
        self.delegations().recall_directories(&dirs)
    }
}
