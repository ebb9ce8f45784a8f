//! What every replica does to take part: follow the leader, and notice when it must not go on.

pub(crate) mod failure;
pub(crate) mod follower;
pub(crate) mod rollback;
