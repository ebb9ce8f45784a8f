//! The context of one command: transaction, counters, changes, and typed access to records.

use super::key;
use super::record::{self, Counters, Inode, InodeHead, Orphan, damaged};
use super::transaction::{Ledger, Transaction};
use crate::kv::{Read as _, Table, Write as _};
use hfcache_base::meta::{Attr, Change, Reply, Timestamp};
use hfcache_base::wire::{self, Versioned};
use hfcache_base::{Error, InodeId, Kind, Result, SessionId};

/// Why a command failed: an error for its caller, or a broken store, which stops the node.
#[derive(Debug)]
pub(crate) enum Fail {
    Kind(Kind),
    Store(Error),
}

impl From<Kind> for Fail {
    fn from(kind: Kind) -> Self {
        Self::Kind(kind)
    }
}

impl From<Error> for Fail {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

/// Result of the parts of `apply`. They validate everything before they write anything.
pub(crate) type Step<T = Reply> = Result<T, Fail>;

pub(crate) struct Executor<'a> {
    pub txn: &'a mut Transaction<'a>,
    pub counters: Counters,
    /// Set while a decision of a session is executed: what the session used for it.
    pub given: Option<Given>,
    /// Whether the rows are only shown on this node, until the log has the decision.
    pub is_deciding: bool,
    pub session: SessionId,
    pub changes: Vec<Change>,
    /// Changes of usage by this command.
    pub ledger: Ledger,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Given {
    pub time: Timestamp,
    pub ino: InodeId,
    /// Most bytes of a file in its inode. More than the log allows while they wait to be stored as a chunk.
    pub inline_max: usize,
}

impl Executor<'_> {
    pub fn now(&self) -> Timestamp {
        self.given.map_or(self.counters.time, |given| given.time)
    }

    /// The number of a new inode.
    pub fn next_inode(&mut self) -> InodeId {
        if let Some(given) = self.given {
            return given.ino;
        }
        self.counters.next_inode += 1;
        InodeId(self.counters.next_inode - 1)
    }

    pub fn get<T: Versioned>(&self, table: Table, at: &[u8]) -> Result<Option<T>> {
        record::get(&*self.txn, table, at)
    }

    pub fn put<T: Versioned>(&mut self, table: Table, at: &[u8], value: &T) -> Result<()> {
        self.txn.put(table, at, &wire::encode(value))
    }

    pub fn delete(&mut self, table: Table, at: &[u8]) -> Result<()> {
        self.txn.delete(table, at)
    }

    pub fn changed(&mut self, change: Change) {
        self.changes.push(change);
    }

    /// A new `data_version` for an inode that has version `old`. It never had the new one. Sessions cannot
    /// use the counter for their decisions, so it may be behind.
    pub fn next_version(&mut self, old: u64) -> u64 {
        if self.given.is_some() {
            return old + 1;
        }
        self.counters.version = self.counters.version.max(old) + 1;
        self.counters.version
    }

    pub fn inode(&self, ino: InodeId) -> Result<Option<Inode>> {
        self.get(Table::Inode, &key::inode(ino))
    }

    /// An inode that something references, so it must exist.
    pub fn known_inode(&self, ino: InodeId) -> Result<Inode> {
        self.inode(ino)?.ok_or_else(|| damaged("name without inode"))
    }

    /// Like [`Executor::known_inode`], without copying the bytes of a small file.
    pub fn known_attr(&self, ino: InodeId) -> Result<Attr> {
        let inode: Option<InodeHead> = self.get(Table::Inode, &key::inode(ino))?;
        inode.map(|inode| inode.attr).ok_or_else(|| damaged("name without inode"))
    }

    pub fn orphan(&self, ino: InodeId) -> Result<Option<Orphan>> {
        self.get(Table::Orphan, &key::inode(ino))
    }

    pub fn set_item(&mut self, session: SessionId, ino: InodeId, what: key::Item, there: bool) -> Result<()> {
        let at = key::item(session, ino, what);
        if there {
            self.txn.put(Table::SessionItem, &at, &[])
        } else {
            self.txn.delete(Table::SessionItem, &at)
        }
    }

    pub fn keys(&self, table: Table, prefix: &[u8]) -> Result<Vec<Vec<u8>>> {
        let mut keys = Vec::new();
        record::scan_prefix(&*self.txn, table, prefix, &mut |at, _| {
            keys.push(at.to_vec());
            true
        })?;
        Ok(keys)
    }

    pub fn has(&self, table: Table, at: &[u8]) -> Result<bool> {
        Ok(self.txn.get(table, at)?.is_some())
    }
}
