//! Reads a snapshot of the cache as if it were the whole state, and records what is missing.

use super::cache::{Cache, PartId, is_seen_by_programs, want_for};
use crate::delegations::pending::{JournalEnd, WithDecisions};
use crate::kv::{Memory, PairVisitor, Read, Table, Value};
use crate::serving::calls::{LAST_HASH, Want};
use crate::serving::parts::inode_of;
use crate::state::{key, record};
use hfcache_base::planted::{Bug, planted};
use hfcache_base::seam::MonotonicTime;
use hfcache_base::{Error, InodeId, Kind, Result};
use parking_lot::{Mutex, MutexGuard};
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::sync::Arc;

pub(super) struct Snapshot {
    cache: Cache,
    /// The state has no rows of the inodes that this member creates after this point.
    recorded: Option<JournalEnd>,
    now: MonotonicTime,
    pub accessed: Mutex<Accessed>,
}

#[derive(Default)]
pub(super) struct Accessed {
    pub missing: Vec<Want>,
    pub settles_at: u64,
    /// The last file whose extents were listed. Its chunks are asked for next.
    file: Option<InodeId>,
}

pub(super) fn only_on_replicas() -> Error {
    Error::new(Kind::NotSupported, "a light member does not have all metadata; do this on a storage node")
}

impl Snapshot {
    pub fn new(cache: Cache, recorded: Option<JournalEnd>, now: MonotonicTime) -> Self {
        Self { cache, recorded, now, accessed: Mutex::default() }
    }

    /// Uses the part that has a row of this inode.
    fn access(&self, ino: InodeId, table: Table, key: &[u8]) -> Result<PartId> {
        self.access_part(want_for(ino, table, key), table)
    }

    fn access_part(&self, want: Want, table: Table) -> Result<PartId> {
        let ino = want.inode();
        if self.recorded.is_some_and(|end| end.is_before(ino)) {
            return Ok((ino, LAST_HASH));
        }
        let mut accessed = self.accessed.lock();
        let Some((id, held)) = self.cache.find(want) else {
            accessed.missing.push(want);
            return Err(Kind::Uncached.into());
        };
        held.touch(self.now);
        if is_seen_by_programs(table) {
            accessed.settles_at = accessed.settles_at.max(held.settles_at);
        }
        Ok(id)
    }
}

impl Read for Snapshot {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Value>> {
        let ino = match table {
            Table::Chunk => self.accessed.lock().file.ok_or_else(only_on_replicas)?,
            _ => inode_of(table, key).ok_or_else(only_on_replicas)?,
        };
        if planted(Bug::MissAsAbsent) && table == Table::Dentry && !self.cache.has(want_for(ino, table, key))
        {
            return Ok(None);
        }
        self.access(ino, table, key)?;
        Ok(self.cache.get(ino, table, key).cloned())
    }

    /// Ends with the rows of the inode that `from` belongs to.
    fn scan(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>, visit: PairVisitor<'_>) -> Result<()> {
        let (Included(start) | Excluded(start)) = from else { return Err(only_on_replicas()) };
        let ino = inode_of(table, start).ok_or_else(only_on_replicas)?;
        let (_, mut last) = self.access_part(want_for(ino, table, start).widened(), table)?;
        // Rows in a gap between two parts would go unnoticed.
        let mut reach = |hash: u64| {
            while table == Table::Dentry && last < hash {
                (_, last) = self.access_part(Want::Entries(ino, (last + 1).min(LAST_HASH)), table)?;
            }
            Ok::<_, Error>(())
        };
        if table == Table::Extent {
            self.accessed.lock().file = Some(ino);
        }
        for (key, value) in self.cache.rows(ino, table, from) {
            if table == Table::Dentry {
                reach(key::dentry_parts(key).map_or(0, |(hash, _)| hash))?;
                // A listing needs all inodes, so one call has to fetch them.
                let named = Want::Inode(record::decode(table, value)?);
                self.accessed.lock().missing.extend((!self.cache.has(named)).then_some(named));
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

/// A snapshot with the decisions of this member, and with the rules for more if it has them.
pub(super) struct DecidedSnapshot {
    pub rows: WithDecisions<Snapshot>,
    pub rules: Option<Arc<Memory>>,
}

impl DecidedSnapshot {
    fn cached(&self) -> &Snapshot {
        &self.rows.under.under
    }

    pub fn accessed(&self) -> MutexGuard<'_, Accessed> {
        self.cached().accessed.lock()
    }

    /// Whether a decision that is not recorded yet changes a row of the index that starts like this.
    pub fn changes_index(&self, prefix: &[u8]) -> bool {
        [&self.rows.rows, &self.rows.under.rows].iter().any(|rows| rows.has_prefix(Table::Index, prefix))
    }

    /// The rules, if they stand for this table. They lack the rows that only the log acts on, like the trash.
    fn rules_for(&self, table: Table) -> Option<&Memory> {
        let is_rule = matches!(
            table,
            Table::Single
                | Table::Session
                | Table::Journal
                | Table::Light
                | Table::Limit
                | Table::ReservedWith
        );
        self.rules.as_deref().filter(|_| is_rule)
    }
}

impl Read for DecidedSnapshot {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Value>> {
        if let Some(rules) = self.rules_for(table) {
            return rules.get(table, key);
        }
        // The part must stay cached also while a decision hides the row. Otherwise this member would not hear
        // of the next change, and the kernel would keep what it has read.
        if self.rules.is_some()
            && let Some(ino) = inode_of(table, key)
            && !planted(Bug::MissAsAbsent)
        {
            self.cached().access(ino, table, key)?;
        }
        self.rows.get(table, key)
    }

    fn scan(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>, visit: PairVisitor<'_>) -> Result<()> {
        match self.rules_for(table) {
            Some(rules) => rules.scan(table, from, to, visit),
            None => self.rows.scan(table, from, to, visit),
        }
    }
}
