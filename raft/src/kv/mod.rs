//! The ordered key-value transaction used by the state machine. Each [`Table`] has its own key space, sorted
//! bytewise. Backed by redb, or a `BTreeMap` in tests.

pub(crate) mod on_disk;
pub(crate) mod overlay;

pub use overlay::Overlay;

use hfcache_base::Result;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// A part of the state. The number is the first byte of every key on disk and must never change. Messages
/// count the variants, so only append some.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum Table {
    /// Single values: counters, the cluster map, totals, Raft's applied position and membership.
    Single = 0,
    /// Inode number → inode.
    Inode = 1,
    /// Directory, hash of the name, name → inode number.
    Dentry = 2,
    /// Inode number, end offset → extent. Keyed by the end, so that one forward scan finds all extents that
    /// overlap a range.
    Extent = 3,
    /// Chunk id → chunk, with its reference count.
    Chunk = 4,
    /// Number of an anonymous inode → since when, and its holders.
    Orphan = 5,
    /// Session id → session.
    Session = 6,
    /// Session id, sequence → reply.
    Reply = 7,
    /// Inode number → locks, waiters and delegation.
    Lock = 8,
    /// Session id, inode number, lock or hold → nothing: what a session has in `Lock` and `Orphan`.
    SessionItem = 9,
    /// Token id → token.
    Token = 10,
    /// Last id of a batch of chunk ids → its session, length, and which ids were used.
    ChunkBatch = 11,
    /// Inode number, name → value of the extended attribute.
    Xattr = 12,
    /// User or group → usage.
    Account = 20,
    /// Directory, user or group → quota.
    Limit = 21,
    /// User or group → rate limit.
    Rate = 22,
    /// Inode number, directory → number of names there. Only for inodes with several names.
    Names = 23,
    /// Number of a deleted inode in the trash → when and where it was deleted.
    Trash = 30,
    /// State time, inode number → nothing: the entries of `Trash`, oldest first.
    TrashOrder = 31,
    /// Directory → its name. Missing for directories older than this table.
    DirName = 32,
    /// Directory → the session that decides about it.
    Delegation = 40,
    /// Session id, directory → nothing: the rows of `Delegation` by session.
    Delegated = 41,
    /// Session id → how many of its decisions are applied. Exists as long as the session or something
    /// delegated to it.
    Journal = 42,
    /// Node id → light member.
    Light = 50,
    /// Public key → id of the light member.
    LightKey = 51,
    /// Address, name, id → nothing: the light members that a machine has been.
    LightPlace = 52,
    /// Directory, user or group, session id → the part of that quota which the session has reserved.
    Reservation = 60,
    /// Delegated directory, key in `Reservation` → nothing: the reservations that end when it is returned.
    ReservedWith = 61,
    /// What follows from `Dentry` and `Trash`, sorted for the reverse questions. See `state::index`.
    Index = 70,
}

/// A key in memory. Only those with names need an allocation.
pub(crate) type Key = smallvec::SmallVec<u8, 24>;

/// Shared, because an inode may contain a whole file and is read several times for each operation.
pub type Value = Arc<[u8]>;

/// Gets a key and its value, and returns whether to go on.
pub type PairVisitor<'v> = &'v mut dyn FnMut(&[u8], &[u8]) -> bool;

pub trait Read {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Value>>;
    /// Passes the pairs of a range in order to `visit` until it returns `false`.
    fn scan(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>, visit: PairVisitor<'_>) -> Result<()>;
}

impl<P: std::ops::Deref<Target: Read>> Read for P {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Value>> {
        (**self).get(table, key)
    }

    fn scan(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>, visit: PairVisitor<'_>) -> Result<()> {
        (**self).scan(table, from, to, visit)
    }
}

/// A transaction that can write. Later reads in it see what was written.
pub trait Write: Read {
    fn put(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<()>;
    /// Does nothing if the key does not exist.
    fn delete(&mut self, table: Table, key: &[u8]) -> Result<()>;
}

/// An in-memory store for tests, models and the simulator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    pairs: BTreeMap<(Table, Vec<u8>), Value>,
}

impl Memory {
    pub fn new() -> Self {
        Self::default()
    }

    /// All rows, sorted by table and key.
    pub fn iter(&self) -> impl Iterator<Item = (Table, &[u8], &[u8])> {
        self.pairs.iter().map(|((table, key), value)| (*table, key.as_slice(), &**value))
    }
}

impl Read for Memory {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Value>> {
        Ok(self.pairs.get(&(table, key.to_vec())).cloned())
    }

    fn scan(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>, visit: PairVisitor<'_>) -> Result<()> {
        let from = match from {
            Bound::Unbounded => Bound::Included((table, Vec::new())),
            Bound::Included(key) => Bound::Included((table, key.to_vec())),
            Bound::Excluded(key) => Bound::Excluded((table, key.to_vec())),
        };
        let before_end = |key: &[u8]| match to {
            Bound::Unbounded => true,
            Bound::Included(end) => key <= end,
            Bound::Excluded(end) => key < end,
        };
        for ((at, key), value) in self.pairs.range((from, Bound::Unbounded)) {
            if *at != table || !before_end(key) || !visit(key, value) {
                break;
            }
        }
        Ok(())
    }
}

impl Write for Memory {
    fn put(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<()> {
        self.pairs.insert((table, key.to_vec()), value.into());
        Ok(())
    }

    fn delete(&mut self, table: Table, key: &[u8]) -> Result<()> {
        self.pairs.remove(&(table, key.to_vec()));
        Ok(())
    }
}
