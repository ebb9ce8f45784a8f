//! Reads a snapshot of the cache as if it were the whole state, and notes what is missing.

use super::cache::{Cache, PartId, is_seen_by_programs, want_for};
use crate::home::calls::{LAST_HASH, Want};
use crate::home::parts::inode_of;
use crate::kv::{PairVisitor, Read, Table, Value};
use crate::state::{key, record};
use hfcache_base::planted::{Bug, planted};
use hfcache_base::seam::Moment;
use hfcache_base::{Error, InodeId, Kind, Result};
use parking_lot::Mutex;
use std::ops::Bound::{self, Excluded, Included, Unbounded};

pub(super) struct Snapshot {
    cache: Cache,
    now: Moment,
    pub looked: Mutex<Looked>,
}

#[derive(Default)]
pub(super) struct Looked {
    pub missing: Vec<Want>,
    pub settles_at: u64,
    /// The last file whose extents were listed. Its chunks are asked for next.
    file: InodeId,
}

pub(super) fn only_on_replicas() -> Error {
    Error::new(Kind::NotSupported, "a light member does not have all metadata; do this on a storage node")
}

impl Snapshot {
    pub fn new(cache: Cache, now: Moment) -> Self {
        Self { cache, now, looked: Mutex::default() }
    }

    /// Uses the part that has a row of this inode.
    fn look(&self, ino: InodeId, table: Table, key: &[u8]) -> Result<PartId> {
        let want = want_for(ino, table, key);
        let mut looked = self.looked.lock();
        let Some((id, held)) = self.cache.find(want) else {
            looked.missing.push(want);
            return Err(Kind::Uncached.into());
        };
        held.touch(self.now);
        if is_seen_by_programs(table) {
            looked.settles_at = looked.settles_at.max(held.settles_at);
        }
        Ok(id)
    }
}

impl Read for Snapshot {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Value>> {
        let ino = match table {
            Table::Chunk => self.looked.lock().file,
            _ => inode_of(table, key).ok_or_else(only_on_replicas)?,
        };
        if planted(Bug::MissAsAbsent) && table == Table::Dentry && !self.cache.has(want_for(ino, table, key))
        {
            return Ok(None);
        }
        self.look(ino, table, key)?;
        Ok(self.cache.get(ino, table, key).cloned())
    }

    /// Ends with the rows of the inode that `from` belongs to.
    fn scan(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>, visit: PairVisitor<'_>) -> Result<()> {
        let (Included(start) | Excluded(start)) = from else { return Err(only_on_replicas()) };
        let ino = inode_of(table, start).ok_or_else(only_on_replicas)?;
        let (_, mut last) = self.look(ino, table, start)?;
        // Rows in a gap between two parts would go unnoticed.
        let mut reach = |hash: u64| {
            while table == Table::Dentry && last < hash {
                (_, last) = self.look(ino, table, &key::dentries(ino, last + 1))?;
            }
            Ok::<_, Error>(())
        };
        if table == Table::Extent {
            self.looked.lock().file = ino;
        }
        for (key, value) in self.cache.rows(ino, table, from) {
            if table == Table::Dentry {
                reach(key::dentry_parts(key).map_or(0, |(hash, _)| hash))?;
                // A listing needs all inodes, so one call has to fetch them.
                let named = Want::Inode(record::decode(table, value)?);
                self.looked.lock().missing.extend((!self.cache.has(named)).then_some(named));
            }
            let is_in_range = match to {
                Included(end) => key <= end,
                Excluded(end) => key < end,
                Unbounded => true,
            };
            if !is_in_range || !visit(key, value) {
                return Ok(());
            }
        }
        reach(LAST_HASH)
    }
}
