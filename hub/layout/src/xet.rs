//! The formats of Xet, with which clients send and receive large files in parts. Pure.

pub mod plan;
pub mod shard;
pub mod xorb;
