//! What light members ask of their serving replica, and its replies.

use crate::kv::{Memory, Table, Write};
use crate::member::query::Query;
use hfcache_base::meta::{Applied, Totals};
use hfcache_base::{InodeId, NodeId, Result, SessionId, versioned};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::collections::BTreeSet;
use std::time::Duration;

versioned!(9: ReplicaCall, Synced, QueryReply);
versioned!(11: Moved);

/// Most parts to ask for in one call.
pub(crate) const WANTS_MAX: usize = 16_384;
/// The greatest hash of a name.
pub(crate) const LAST_HASH: u64 = i64::MAX as u64;

/// Replies are in the body. Only append variants.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ReplicaCall {
    /// Returns [`Synced`]. Fails with [`hfcache_base::Kind::Stale`] if the member has to attach again, and
    /// with [`hfcache_base::Kind::Canceled`] if the serving replica stops.
    Sync(SyncRequest),
    /// The member with this ticket stops, and shows nothing any more.
    Leave(u64),
    /// Returns [`QueryReply`]. With `is_exact`, from a state that has all finished operations.
    Query { query: Query, is_exact: bool },
    /// Ends the delegations of these directories. Returns an index at which they have ended.
    Recall(BTreeSet<InodeId>),
    /// Never sent. Variants are numbered by their position, so it keeps a number free.
    Unused4,
    /// See [`hfcache_base::seam::Meta::catch_up`]. Returns an index that shows the decisions.
    CatchUp,
    /// From the leader. Returns once the members that have cached one of these inodes have responded, or have
    /// lost their leases.
    Probe { inodes: BTreeSet<InodeId>, except: NodeId },
    /// A `Sync` that attaches with a cache. Returns [`Moved`].
    Move(SyncRequest, CachedInodes),
}

/// A member has parts of these inodes, as they were at this index.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CachedInodes {
    pub index: u64,
    pub inodes: Vec<InodeId>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Moved {
    /// The member has to drop these before it applies the rest.
    pub outdated: Vec<InodeId>,
    pub synced: Synced,
}

/// Confirms changes, asks for new ones and for parts of the state, and renews lease and session. A member has
/// one at a time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SyncRequest {
    /// Stands for the content of its cache. It chooses a new one whenever it attaches.
    pub ticket: u64,
    /// Grows with each request, so that late ones are refused.
    pub number: u64,
    /// Set in the first request with a ticket.
    pub attach: Option<Attach>,
    /// The index up to which the member has applied the changes.
    pub applied: u64,
    pub session: Option<SessionId>,
    pub wants_lease: bool,
    /// The inodes that the member has dropped.
    pub forgotten: Vec<InodeId>,
    pub wants: Vec<Want>,
    /// Send only `wants`, as they were at `applied`: the member cannot apply the next change before it has
    /// them.
    pub stays: bool,
    /// How long to wait for updates.
    pub timeout: Duration,
    /// An index that the member wants to hear of once it is applied and settled.
    pub awaits: Option<u64>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Attach {
    /// The newest cluster version that its program supports.
    pub version: u8,
    /// Fail unless the serving replica has a read lease.
    pub needs_quorum: bool,
}

/// A part of the state that a member can cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Want {
    /// All rows of an inode but the entries of a directory.
    Inode(InodeId),
    /// The entries of a directory around the one with this hash.
    Entries(InodeId, u64),
    /// The same for a lookup, which needs only few of them.
    Entry(InodeId, u64),
}

impl Want {
    pub(crate) const fn inode(self) -> InodeId {
        let (Self::Inode(ino) | Self::Entries(ino, _) | Self::Entry(ino, _)) = self;
        ino
    }

    /// Asks for as many entries as a part can have.
    pub(crate) const fn widened(self) -> Self {
        match self {
            Self::Entry(dir, hash) => Self::Entries(dir, hash),
            other => other,
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StateRow {
    pub table: Table,
    pub key: ByteBuf,
    /// `None`: deleted.
    pub value: Option<ByteBuf>,
}

impl StateRow {
    pub(crate) fn new(table: Table, key: &[u8], value: Option<&[u8]>) -> Self {
        Self { table, key: ByteBuf::from(key), value: value.map(ByteBuf::from) }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, |value| value.len())
    }

    pub(crate) fn all_of(rows: &Memory) -> Vec<Self> {
        rows.iter().map(|(table, key, value)| Self::new(table, key, Some(value))).collect()
    }

    pub(crate) fn collect(rows: &[Self]) -> Result<Memory> {
        let mut memory = Memory::new();
        for Self { table, key, value } in rows {
            value.iter().try_for_each(|value| memory.put(*table, key, value))?;
        }
        Ok(memory)
    }
}

/// Rows that belong to one inode.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StatePart {
    pub ino: InodeId,
    /// If set, these are all entries of the directory with hashes from the first to the last. Two such ranges
    /// never overlap, unless one contains the other.
    pub entries: Option<(u64, u64)>,
    pub rows: Vec<StateRow>,
    /// The rows may be shown once this index is settled.
    pub settles_at: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Synced {
    /// The member's cache is at this index once it has applied this reply.
    pub index: u64,
    pub settled: u64,
    /// The index at which everything in the cache is settled.
    pub settles_at: u64,
    /// The rows that have changed, in order. A part with `entries` has all rows of an inode that a decision
    /// of this member has created.
    pub changed: Vec<StatePart>,
    pub applied: Vec<Applied>,
    /// What was wanted, and what will probably be wanted next.
    pub fetched: Vec<StatePart>,
    /// The answer to [`Query::Common`], if it is new.
    pub common: Option<Vec<StateRow>>,
    /// Whether the serving replica has a read lease.
    pub has_quorum: bool,
    /// A lease for so long after the request has arrived. It takes effect once this reply is applied.
    pub lease: Option<Duration>,
    pub session: SessionUpdate,
    pub leader: Option<NodeId>,
    /// The disk of a voter is nearly full.
    pub is_full: bool,
    pub totals: Totals,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub enum SessionUpdate {
    #[default]
    Unknown,
    /// The leader has accepted a renewal that the serving replica sent so long before the request arrived.
    RenewedBefore(Duration),
    RenewedAfter(Duration),
    Ended,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct QueryReply {
    pub rows: Vec<StateRow>,
    pub settles_at: u64,
}
