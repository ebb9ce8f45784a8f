use super::Timestamp;
use crate::{ClusterMap, Epoch, NodeId, SessionId};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    pub id: SessionId,
    pub node: NodeId,
    /// See [`Op::OpenSession`](super::Op::OpenSession).
    pub nonce: u64,
    pub opened: Timestamp,
}

/// Totals of the whole namespace, kept exact by `apply`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// The number of inodes, without anonymous ones.
    pub inodes: u64,
    /// The bytes in chunks and inline.
    pub bytes: u64,
    /// Referenced by files.
    pub chunks: u64,
    /// How many of `bytes` compression saves.
    pub saved: u64,
}

impl Totals {
    /// Bytes after compression, without redundancy.
    pub const fn stored(&self) -> u64 {
        self.bytes.saturating_sub(self.saved)
    }
}

/// The Raft state of a node, for `status`.
#[derive(Clone, Debug, Default)]
pub struct RaftStatus {
    pub leader: Option<NodeId>,
    pub term: u64,
    pub applied: u64,
    pub voters: Vec<NodeId>,
    /// A change of voters is in progress. Until it ends, a majority of the old voters is needed too.
    pub changing_voters: bool,
    pub learners: Vec<NodeId>,
    pub session: Option<SessionId>,
    /// Whether this node has a read lease, and so may read its state. An idle node that only mounts gets one
    /// when it wants to read.
    pub leased: bool,
    pub epoch: Epoch,
    /// The disk with this node's log and state is nearly full.
    pub disk_full: bool,
    /// The state of this node differs from the leader's, which must never happen.
    pub differs: bool,
    /// The replica from which a light member gets the state.
    pub serving_replica: Option<NodeId>,
    pub replica_has_quorum: bool,
}

impl RaftStatus {
    pub const fn is_light(&self) -> bool {
        self.serving_replica.is_some()
    }
}

pub type SharedMap = std::sync::Arc<ClusterMap>;
