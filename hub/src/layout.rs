//! Names, paths and formats of the cache, and the rules for them. Pure.

pub(crate) mod branch;
pub(crate) mod card;
pub(crate) mod etag;
pub(crate) mod gguf;
pub(crate) mod lock_file;
pub(crate) mod managed;
pub(crate) mod origin;
pub(crate) mod paths;
pub(crate) mod pins;
pub(crate) mod record;
pub(crate) mod repo_id;
pub(crate) mod shards;
pub(crate) mod tree;
pub(crate) mod weights;
pub(crate) mod withdrawal;
pub(crate) mod xet_hash;
