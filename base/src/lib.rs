//! Types shared by all crates: ids, errors, limits, wire encoding, the cluster map, namespace types, and the
//! traits that connect the crates.
//!
//! This crate does no I/O and reads neither the clock nor random numbers. The crates above it (`net`, `raft`,
//! `storage`, `fuse`) never import each other; they meet in [`seam`], and `node` wires them together.

pub mod access;
pub mod acl;
pub mod blocking;
pub mod buffer;
pub mod crc;
pub mod error;
mod feature;
pub mod handover;
pub mod id;
pub mod interval;
mod layout;
pub mod limits;
pub mod map;
pub mod meta;
pub mod pending;
pub mod placement;
pub mod records;
pub mod retry;
pub mod rights;
pub mod scheme;
pub mod seam;
pub mod testing;
pub mod wire;

pub use error::{Error, Kind, Result};
pub use feature::Feature;
pub use handover::HandoverLog;
pub use id::{ChunkId, Epoch, InodeId, NodeId, Partition, SessionId, ShardIndex};
pub use map::{ClusterMap, LightMember, Member, Node, NodeState};
pub use retry::Backoff;
pub use rights::{Allowed, GossipKey, Rights, Secret, UserRange};
pub use scheme::Scheme;
pub use testing::{fuzz, golden, planted, seeded_rng};
