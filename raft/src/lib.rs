//! The namespace: one Raft group that replicates the whole file tree to every replica.
//!
//! ```text
//! consensus    openraft with its log and network, read leases, membership                 (does I/O)
//! light        a member without log and state, which caches what it reads                 (does I/O)
//! serving      what a replica does for light members
//! member       what both kinds of member do: session, proposals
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
pub mod light;
pub mod locks;
pub mod member;
mod serving;
pub mod state;
