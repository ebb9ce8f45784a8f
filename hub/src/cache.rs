//! Reads and changes a cache.

pub(crate) mod cluster;
pub(crate) mod directory;
