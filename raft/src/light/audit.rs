//! Compares the cache with the state of a replica, for the simulator.

use super::Light;
use crate::consensus::Consensus;
use crate::consensus::machine::store::position;
use crate::kv::Table;
use crate::serving::parts::OF_INODE;
use crate::state::record::{self, InodeHead};
use crate::state::{StateView, key};
use hfcache_base::Result;
use hfcache_base::seam::MetaView;
use std::ops::Bound::Unbounded;

impl Light {
    /// Names a part of the cache that differs from the state. Finds nothing unless both are at the same
    /// index.
    pub fn difference_from(&self, replica: &Consensus) -> Result<Option<String>> {
        let state = replica.store.reader();
        let (cache, index) = {
            let known = self.cached_state.known.lock();
            (known.cache.clone(), known.index)
        };
        if position(&state)?.0.is_none_or(|at| at.index != index) {
            return Ok(None);
        }
        for (&(ino, last), held) in cache.parts() {
            let is_in_part = |key: &[u8]| {
                last == 0
                    || key::dentry_parts(key)
                        .is_some_and(|(hash, _)| (held.first_hash..=last).contains(&hash))
            };
            for &table in if last == 0 { OF_INODE.as_slice() } else { &[Table::Dentry] } {
                let mut stored = Vec::new();
                record::scan_prefix(&state, table, &key::inode(ino), &mut |key, value| {
                    stored.extend(is_in_part(key).then(|| (key.to_vec(), value.to_vec())));
                    true
                })?;
                let cached = cache.rows(ino, table, Unbounded).filter(|(key, _)| is_in_part(key));
                let is_same = match cache.inode(ino).filter(InodeHead::is_directory) {
                    // Its usage may be old.
                    Some(dir) if table == Table::Inode => {
                        StateView::new(&state).attr(ino).is_ok_and(|attr| attr == dir.attr)
                    }
                    _ => cached.map(|(key, value)| (key.to_vec(), value.to_vec())).eq(stored),
                };
                if !is_same {
                    return Ok(Some(format!("{table:?} of {ino} at index {index}")));
                }
            }
        }
        Ok(None)
    }
}
