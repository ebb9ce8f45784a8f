//! Messages between nodes: those of Raft, and requests to the leader.

pub(crate) mod calls;
pub(crate) mod network;
pub(crate) mod order;
pub(crate) mod receiver;
