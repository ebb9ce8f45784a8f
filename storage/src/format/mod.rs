//! What a chunk consists of, and where its shards belong. Pure.

pub mod codec;
pub mod compressed;
pub(crate) mod condition;
pub(crate) mod shard;
