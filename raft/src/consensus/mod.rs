//! Consensus: openraft with its log and network, read leases and membership.
//!
//! `node` starts the parts, and `meta` offers them to other crates. A command goes from a
//! [member](crate::member) by `rpc` to the `leader`, into the `log`, and is applied by the `machine` of every
//! node. A `lease` lets a node read without asking.

pub mod backup;
mod decisions;
#[cfg(test)]
mod follower_tests;
#[cfg(test)]
mod golden;
pub(crate) mod leader;
pub(crate) mod lease;
pub(crate) mod locks;
pub(crate) mod log;
pub(crate) mod machine;
pub(crate) mod meta;
pub(crate) mod node;
pub(crate) mod recover;
pub(crate) mod replica;
pub(crate) mod rpc;
pub(crate) mod types;

pub use backup::{CurrentState, LoadedBackup, check};
pub use log::LogStore;
pub use log::sizes::LogRetention;
pub use machine::checksums::StateChecksum;
pub use machine::store::Store;
pub use machine::{StateMachine, disk_space};
pub use node::{Consensus, OpenOptions, STATE_FILES};
pub use recover::Survivor;
pub use rpc::calls::{MetaCall, Proposed};
pub use types::{Batch, Types};
