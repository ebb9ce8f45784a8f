//! Names, paths and formats of the cache, and the rules for them. Pure.

pub(crate) mod etag;
pub(crate) mod repo_id;
pub(crate) mod revision;
pub(crate) mod tree;
