//! Consensus: openraft with its log and network, proposals, read leases and membership.

pub mod backup;
pub mod calls;
pub mod chunk_ids;
mod cluster_version;
mod compare;
mod database;
mod delegated;
pub(crate) mod delegations;
pub mod disk_space;
pub mod duties;
mod failure;
pub mod follower;
pub mod leader;
pub mod lease;
mod limited;
pub(crate) mod locks;
pub mod log_sizes;
pub mod log_store;
pub mod membership;
mod meta;
pub mod network;
pub mod node;
pub mod propose;
mod reaper;
mod receiver;
pub(crate) mod records;
pub mod recover;
mod request_notes;
mod rollback;
pub mod settle;
pub mod snapshot;
pub mod state_machine;
pub mod store;
pub mod sums;
pub mod time;
pub mod trim;
pub mod types;

#[cfg(test)]
mod golden;
