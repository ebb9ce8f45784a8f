//! What every node does to take part: follow the leader, propose, and notice when it must not go on.

pub(crate) mod chunk_ids;
pub(crate) mod failure;
pub(crate) mod follower;
pub(crate) mod propose;
pub(crate) mod request_notes;
pub(crate) mod rollback;
