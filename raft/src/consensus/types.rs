//! Type configuration for openraft.

use hfcache_base::Kind;
use hfcache_base::meta::{Command, Reply, Timestamp};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

openraft::declare_raft_types!(
    pub Types:
        D = Batch,
        R = Replies,
        NodeId = u64,
        Node = openraft::EmptyNode,
);

pub type LogId = openraft::type_config::alias::LogIdOf<Types>;
pub type Entry = openraft::type_config::alias::EntryOf<Types>;
pub type Vote = openraft::type_config::alias::VoteOf<Types>;
/// Membership and the log id of its entry.
pub type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Types>;
pub type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;

/// The commands of one log entry, also as they are stored. Cheap to clone: shared by log cache, replication
/// and apply.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Batch {
    /// The cluster time. Set by the leader when it appends the entry.
    pub now: Timestamp,
    /// Set for decisions of a leader: the commands are only applied if the entry has this term.
    pub term: Option<u64>,
    #[serde(with = "shared")]
    pub commands: Arc<Vec<Command>>,
}

impl Batch {
    /// Commands that any leader may append.
    pub fn new(commands: Vec<Command>) -> Self {
        Self { now: Timestamp(0), term: None, commands: Arc::new(commands) }
    }
}

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} commands", self.commands.len())
    }
}

/// Serializes the shared list like a plain one.
mod shared {
    use hfcache_base::meta::Command;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use std::sync::Arc;

    pub fn serialize<S: Serializer>(commands: &Arc<Vec<Command>>, to: S) -> Result<S::Ok, S::Error> {
        commands.as_slice().serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Arc<Vec<Command>>, D::Error> {
        Vec::deserialize(from).map(Arc::new)
    }
}

/// One reply per command of a batch, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replies(pub Vec<Result<Reply, Kind>>);
