use super::{Attr, Payer, Timestamp};
use crate::InodeId;
use serde::{Deserialize, Serialize};

/// Identifies a trash entry. A restored file can be deleted again under the same inode number, so the time is
/// needed too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TrashId {
    /// Time of deletion, by the replicated clock.
    pub at: Timestamp,
    pub ino: InodeId,
}

/// A trash entry as listed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trashed {
    pub id: TrashId,
    /// Path from the root when it was deleted, without leading or trailing slash. Any bytes.
    pub path: Vec<u8>,
    pub attr: Attr,
    pub payer: Payer,
}
