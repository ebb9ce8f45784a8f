//! Requests to the leader and its replies.
//!
//! The head of a call is an encoded [`MetaCall`], that of the reply depends on the call.

use crate::consensus::machine::checksums::StateChecksum;
use crate::consensus::types::{Batch, Replies};
use bytes::Bytes;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::Answer;
use hfcache_base::wire::{self, Versioned};
use hfcache_base::{NodeId, SessionId, versioned};
use serde::{Deserialize, Serialize};

versioned!(3: MetaCall, Proposed, Renewed);

/// A request about the metadata. Only append variants, and only send new ones if
/// [`hfcache_base::ClusterMap::version`] allows it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum MetaCall {
    /// Appends these commands as one log entry. Returns [`Proposed`] once all lease holders have applied it.
    Propose(Batch),
    /// Returns an index. A state that has applied it reflects everything acknowledged before this request.
    ReadIndex,
    /// Keeps the session alive and requests a read lease. Returns [`Renewed`].
    Renew(Renewal),
    /// The caller has applied this index.
    Applied(u64),
    /// The caller gives up its read lease.
    GiveBack,
    /// Returns the greatest settled index, which all lease holders have applied. Waits for a moment until
    /// that is at least `index`.
    Settled { index: u64, applied: u64 },
    /// The newest cluster version that the caller's program supports. Fails with
    /// [`hfcache_base::Kind::Version`] if that is too old for the cluster.
    Supports(u8),
    /// The caller's state at its newest positions. Returns a `Comparison`.
    Compare(Vec<StateChecksum>),
    /// Keeps the sessions of the caller's light members alive. Returns the ids of those that have ended.
    RenewGuests {
        sessions: Vec<SubscriberSession>,
        /// Two of those that have a read lease, if there are so many.
        readers: Vec<NodeId>,
    },
}

/// The reply to a call.
pub(crate) fn reply<T: Versioned>(value: &T) -> Answer {
    Answer { head: wire::encode(value).into(), body: Bytes::new() }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Renewal {
    pub session: Option<SessionId>,
    pub applied: u64,
    pub wall: Timestamp,
    /// The disk with its Raft files is nearly full.
    pub short: bool,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SubscriberSession {
    pub node: NodeId,
    pub session: SessionId,
    pub applied: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Proposed {
    pub index: u64,
    pub replies: Replies,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Renewed {
    /// A read lease was granted. It takes effect once this index is applied.
    pub lease: Option<u64>,
    /// The session is alive. Once `false`, it stays so.
    pub session: bool,
    /// The disk of a voter is nearly full: propose nothing that makes the state grow.
    pub full: bool,
}
