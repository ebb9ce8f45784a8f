//! Stores the records of [`super::lock_rules`] in the state.

use super::executor::{Executor, Step};
use super::key::{self, Item};
use super::lock_rules::{Event, LockRecord, normal};
use super::transaction::Transaction;
use crate::kv::{Table, Write as _};
use hfcache_base::meta::{Change, Lock, LockHolder, Reply};
use hfcache_base::{InodeId, Kind, Result, SessionId};

/// The locks on files.
pub(crate) struct LockRecords<'t, 'a> {
    txn: &'t mut Transaction<'a>,
    changes: &'t mut Vec<Change>,
    session: SessionId,
}

impl LockRecords<'_, '_> {
    pub fn lock(&mut self, ino: InodeId, lock: Lock, wait: bool) -> Step {
        if !self.txn.has(Table::Inode, &key::inode(ino))? {
            return Err(Kind::Stale.into());
        }
        let ask = LockHolder { session: self.session, lock: normal(lock)? };
        let reply = self.with_locks(ino, |record, events| record.request(ask, wait, events))??;
        Ok(Reply::Lock(reply))
    }

    pub fn unlock(&mut self, ino: InodeId, lock: Lock) -> Step {
        let range = LockHolder { session: self.session, lock: normal(lock)? };
        self.with_locks(ino, |record, events| record.release(range, events))?;
        Ok(Reply::Done)
    }

    pub fn return_delegation(&mut self, ino: InodeId, held: &[Lock]) -> Step {
        let session = self.session;
        self.with_locks(ino, |record, events| record.give_back(session, held, events))??;
        Ok(Reply::Done)
    }

    pub fn drop_locks(&mut self, session: SessionId, ino: InodeId) -> Result<()> {
        self.with_locks(ino, |record, events| record.close(session, events))
    }

    /// Drops the delegation of an inode that is about to be deleted. Returns `false` if someone holds or
    /// waits for a lock, and so still has it open.
    pub fn forget_locks(&mut self, ino: InodeId) -> Result<bool> {
        self.with_locks(ino, |record, _| {
            let idle = record.queue.is_empty();
            if idle {
                *record = LockRecord::default();
            }
            idle
        })
    }

    fn with_locks<T>(
        &mut self,
        ino: InodeId,
        change: impl FnOnce(&mut LockRecord, &mut Vec<Event>) -> T,
    ) -> Result<T> {
        let at = key::inode(ino);
        let before: LockRecord = self.txn.load(Table::Lock, &at)?.unwrap_or_default();
        let mut after = before.clone();
        let mut events = Vec::new();
        let out = change(&mut after, &mut events);
        if after == before {
            return Ok(out);
        }
        let old = before.sessions();
        let new = after.sessions();
        for session in old.symmetric_difference(&new) {
            self.txn.set_item(*session, ino, Item::Lock, new.contains(session))?;
        }
        if after.is_empty() {
            self.txn.delete(Table::Lock, &at)?;
        } else {
            self.txn.save(Table::Lock, &at, &after)?;
        }
        for event in events {
            self.changes.push(match event {
                Event::Recall(session) => Change::Recall { session, ino },
                Event::Granted(LockHolder { session, lock }, delegated) => {
                    Change::LockGranted { session, ino, lock, delegated }
                }
                Event::Returned => Change::LocksReturned(ino),
            });
        }
        Ok(out)
    }
}

impl<'a> Executor<'a> {
    pub fn locks(&mut self) -> LockRecords<'_, 'a> {
        LockRecords { txn: self.txn, changes: &mut self.changes, session: self.session }
    }
}
