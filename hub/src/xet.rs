//! The formats of Xet, with which clients send and receive large files in parts. Pure.

pub(crate) mod plan;
pub(crate) mod shard;
pub(crate) mod xorb;
