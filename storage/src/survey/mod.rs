//! Asks all nodes: where shards are, what is or would be lost, and how much space is free.

pub(crate) mod chunk_counts;
pub(crate) mod free_space;
pub(crate) mod fsck;
pub(crate) mod locate;
pub(crate) mod losses;
