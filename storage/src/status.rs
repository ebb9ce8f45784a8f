//! Orders to the store, and what it reports about its disks and its work.

use serde::{Deserialize, Serialize};
use std::path::PathBuf;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ScrubOrder {
    /// Check everything now, from the beginning.
    Start,
    /// Read nothing until the next order.
    Pause,
    Resume,
}

/// What to do about data that is stored plain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CompressOrder {
    Start,
    Stop,
    /// Nothing.
    Status,
}

/// The last pass of this process over its share of the plain chunks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompressProgress {
    pub running: bool,
    /// Whether the pass was told to stop.
    pub stopped: bool,
    pub finished: bool,
    /// Plain bytes that it has dealt with, of `total`.
    pub bytes: u64,
    pub total: u64,
    /// The bytes saved, without redundancy.
    pub saved: u64,
    /// Chunks that stay plain because of errors, and the last of these.
    pub failed: u64,
    pub error: Option<String>,
}

/// Whether shards are read from and written to a disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", content = "why", rename_all = "snake_case")]
pub enum DiskUse {
    Normal,
    /// The disk's shards are being moved to the others, and it gets no new ones.
    Draining,
    /// The disk gets no new shards, for this reason.
    Unusable(String),
    Removed,
}

/// A disk with shards of this node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DiskStatus {
    pub dir: PathBuf,
    #[serde(flatten)]
    pub how: DiskUse,
    pub shards: u64,
    pub bytes: u64,
    pub capacity: u64,
    pub free: u64,
}

/// How well this node's shards protect the data, as of the last check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Redundancy {
    /// Shards this node should have, but which are missing or damaged.
    pub missing: u64,
    /// Shards that belong on other nodes.
    pub surplus: u64,
    /// Damaged shards found since the start.
    pub corrupt_found: u64,
    /// Shards restored since the start, fetched from a previous holder or rebuilt from others.
    pub rebuilt: u64,
    pub bytes: u64,
    pub shards: u64,
    /// Unknown files in the shard directories.
    pub strangers: u64,
    /// All chunks were checked against the current map, and nothing is left to do.
    pub idle: bool,
    /// Full passes since the start.
    pub passes: u64,
    /// Epoch of the cluster map against which all chunks were checked.
    pub epoch: u64,
    /// Reads for which cells had to be reconstructed from other shards.
    pub reconstructed: u64,
}

/// The missing shards of this node. Not sent between nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairWork {
    pub missing_shards: u64,
    pub missing_bytes: u64,
    /// The shards rebuilt since the start.
    pub rebuilt_shards: u64,
    pub rebuilt_bytes: u64,
}

/// How many chunks this node has looked at in the background since its start. Not sent between nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScanCounts {
    /// Read by passes, and those of them whose shards were compared with what should be here.
    pub read: u64,
    pub compared: u64,
    /// Read to count their schemes.
    pub counted: u64,
}
