//! The context of one command: its transaction, counters and changes. A job that needs only some of
//! these has a type of its own, which borrows them.

use super::record::Counters;
use super::transaction::{Ledger, Transaction};
use hfcache_base::meta::{Change, Reply, Timestamp};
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
}
