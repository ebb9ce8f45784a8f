//! The namespace: one Raft group that replicates the whole file tree to every node.
//!
//! ```text
//! consensus    openraft with its log and network, proposals, read leases, membership      (does I/O)
//! delegations  directories that this node may change alone
//! locks        this node's lock table, for locks it may decide alone
//! state        apply: (state, command) -> (reply, changes); views for readers             (pure)
//! kv           the ordered key-value transaction used by state, backed by redb
//! ```

pub mod consensus;
mod delegations;
#[doc(hidden)]
pub mod fuzz;
pub mod kv;
pub mod locks;
pub mod state;
