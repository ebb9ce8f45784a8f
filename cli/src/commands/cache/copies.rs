//! Asks which nodes have local copies, for `hfcache ls --copies`.

use super::node_of;
use crate::commands::prelude::*;
use hfcache_cache::PlainCache;
use hfcache_node::handlers::cache::copies::{GetCopies, LocalCopies};

/// Asks the node that has mounted this cache.
pub fn ask(cache: &PlainCache) -> anyhow::Result<LocalCopies> {
    let node = node_of(cache.path()).with_context(|| {
        format!("{} is not in the mount of a running node; leave out --copies", cache.path().display())
    })?;
    Client { data: Some(node.data), json: false }.ask(GetCopies::default())
}
