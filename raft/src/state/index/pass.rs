//! A pass over the state that makes the index agree with it, a batch with each command. The first one builds
//! the index, and later ones mend it. Other commands keep their own rows right meanwhile, so it does not
//! matter whether they come before or behind the pass.

use super::rows::{self, Source};
use crate::kv::{Memory, Read, Table, Write};
use crate::state::executor::{Executor, Step};
use crate::state::key;
use crate::state::record::{self, damaged};
use crate::state::transaction::Transaction;
use hfcache_base::meta::{Reply, Timestamp, Usage};
use hfcache_base::{Feature, InodeId, Kind, Result, versioned};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

/// Rows that one command looks at. Replicas must agree on it, so it belongs to the cluster version.
const BATCH: usize = 1_024;

/// The stages of a pass, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stage {
    /// Removes the rows that stand for nothing. The first pass skips this.
    Rows,
    /// Adds the rows of names.
    Names,
    /// Adds the rows of the trash, and counts it.
    Trash,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Pass {
    pub since: Timestamp,
    pub stage: Stage,
    /// The last key that this stage has looked at.
    pub after: Option<Vec<u8>>,
    /// The sums of the entries of the trash up to `after`, by payer.
    pub sums: BTreeMap<u32, Usage>,
}

versioned!(13: Pass);

impl Pass {
    fn new(since: Timestamp, stage: Stage) -> Self {
        Self { since, stage, after: None, sums: BTreeMap::new() }
    }

    /// Whether `sums` has to follow the changes of this entry of the trash.
    pub(super) fn has_counted(&self, ino: InodeId) -> bool {
        self.stage == Stage::Trash && self.after.as_deref() >= Some(&key::inode(ino))
    }
}

/// The pass that is running.
pub(crate) fn pass(store: &dyn Read) -> Result<Option<Pass>> {
    record::get(store, Table::Single, key::INDEX_PASS)
}

fn keys_after(store: &dyn Read, table: Table, after: Option<&[u8]>, limit: usize) -> Result<Vec<Vec<u8>>> {
    let mut keys = Vec::new();
    store.scan(table, after.map_or(Unbounded, Excluded), Unbounded, &mut |at, _| {
        keys.push(at.to_vec());
        keys.len() < limit
    })?;
    Ok(keys)
}

/// The keys that the name with this key in `Dentry` has in the index, if it exists.
fn rows_of_dentry(store: &dyn Read, at: &[u8]) -> Result<Vec<Vec<u8>>> {
    let Some(ino) = record::get(store, Table::Dentry, at)? else { return Ok(Vec::new()) };
    let (dir, (_, name)) =
        key::first_number(at).zip(key::dentry_parts(at)).ok_or_else(|| damaged("key of a dentry"))?;
    rows::of_name(store, InodeId(dir), name, ino)
}

fn trashed_inode(at: &[u8]) -> Result<InodeId> {
    key::first_number(at).map(InodeId).ok_or_else(|| damaged("key of the trash"))
}

/// The invariant: a complete index has the rows that a scan of the tree and the trash gives, and no others.
/// Before its build has begun, it has none.
pub(crate) fn difference(store: &dyn Read) -> Result<Option<String>> {
    let mut expected = Memory::new();
    if store.get(Table::Single, key::INDEX)?.is_some() {
        for at in keys_after(store, Table::Dentry, None, usize::MAX)? {
            rows_of_dentry(store, &at)?.iter().try_for_each(|row| expected.put(Table::Index, row, &[]))?;
        }
        let mut sums: BTreeMap<u32, Usage> = BTreeMap::new();
        for at in keys_after(store, Table::Trash, None, usize::MAX)? {
            let Some((row, charge)) = rows::of_trashed(store, trashed_inode(&at)?)? else { continue };
            charge.add_to(sums.entry(charge.uid).or_default(), 1);
            expected.put(Table::Index, &row, &charge.to_bytes())?;
        }
        for (uid, sum) in sums {
            expected.put(Table::Index, &rows::sum(uid), &rows::sum_to_bytes(sum))?;
        }
    } else if pass(store)?.is_some() {
        return Ok(None);
    }
    let stored = keys_after(store, Table::Index, None, usize::MAX)?;
    for at in stored.iter().map(Vec::as_slice).chain(expected.iter().map(|(_, at, _)| at)) {
        let (is, should_be) = (store.get(Table::Index, at)?, expected.get(Table::Index, at)?);
        if is != should_be {
            return Ok(Some(format!("the row {} is {is:?} instead of {should_be:?}", at.escape_ascii())));
        }
    }
    Ok(None)
}

/// Starts a pass, or does its next batch.
pub(crate) struct IndexBuilder<'t, 'a> {
    now: Timestamp,
    txn: &'t mut Transaction<'a>,
}

impl IndexBuilder<'_, '_> {
    pub fn check_index(&mut self) -> Step {
        let mended: u64 = self.txn.load(Table::Single, key::INDEX)?.ok_or(Kind::NotFound)?;
        self.txn.save(Table::Single, key::INDEX_PASS, &Pass::new(self.now, Stage::Rows))?;
        Ok(Reply::Count(mended))
    }

    pub fn build_index(&mut self) -> Step {
        let before: Option<u64> = self.txn.load(Table::Single, key::INDEX)?;
        let mut pass = match pass(&*self.txn)? {
            Some(pass) => pass,
            None if before.is_some() => return Ok(Reply::Done),
            None if record::map(&*self.txn)?.has(Feature::Index) => Pass::new(self.now, Stage::Names),
            None => return Err(Kind::Version.into()),
        };
        let (mended, has_ended) = self.advance(&mut pass)?;
        if has_ended {
            self.txn.delete(Table::Single, key::INDEX_PASS)?;
        } else {
            self.txn.save(Table::Single, key::INDEX_PASS, &pass)?;
        }
        // What the first pass adds was not wrong.
        if let Some(all) = before.map(|before| before + mended).or(has_ended.then_some(0)) {
            self.txn.save(Table::Single, key::INDEX, &all)?;
        }
        Ok(Reply::Done)
    }

    /// Does one batch. Returns how many rows it has changed, and whether it was the last.
    fn advance(&mut self, pass: &mut Pass) -> Result<(u64, bool)> {
        let mut mended = 0;
        let mut left = BATCH;
        loop {
            let (table, next) = match pass.stage {
                Stage::Rows => (Table::Index, Some(Stage::Names)),
                Stage::Names => (Table::Dentry, Some(Stage::Trash)),
                Stage::Trash => (Table::Trash, None),
            };
            let mut keys = keys_after(&*self.txn, table, pass.after.as_deref(), left)?;
            for at in &keys {
                mended += match pass.stage {
                    Stage::Rows => self.remove_if_stray(at)?,
                    Stage::Names => self.add_rows_of_name(at)?,
                    Stage::Trash => self.add_row_of_trashed(at, &mut pass.sums)?,
                };
            }
            left -= keys.len();
            match next {
                _ if left == 0 => {
                    pass.after = keys.pop();
                    return Ok((mended, false));
                }
                Some(next) => *pass = Pass::new(pass.since, next),
                None => return Ok((mended + self.replace_sums(&pass.sums)?, true)),
            }
        }
    }

    fn remove_if_stray(&mut self, at: &[u8]) -> Result<u64> {
        let is_right = match rows::source(at) {
            Some(Source::Name(dir, name)) => {
                rows_of_dentry(&*self.txn, &key::dentry(dir, &name))?.iter().any(|row| row == at)
            }
            Some(Source::Trashed(ino)) => {
                rows::of_trashed(&*self.txn, ino)?.is_some_and(|(row, _)| row == at)
            }
            // Known at the end of the pass.
            Some(Source::Sum(_)) => true,
            None => false,
        };
        if is_right { Ok(0) } else { self.txn.delete(Table::Index, at).map(|()| 1) }
    }

    fn add_rows_of_name(&mut self, at: &[u8]) -> Result<u64> {
        rows_of_dentry(&*self.txn, at)?.iter().map(|row| self.ensure_row(row, &[])).sum()
    }

    fn add_row_of_trashed(&mut self, at: &[u8], sums: &mut BTreeMap<u32, Usage>) -> Result<u64> {
        let Some((row, charge)) = rows::of_trashed(&*self.txn, trashed_inode(at)?)? else { return Ok(0) };
        charge.add_to(sums.entry(charge.uid).or_default(), 1);
        self.ensure_row(&row, &charge.to_bytes())
    }

    /// Returns 1 if the row was missing or wrong.
    fn ensure_row(&mut self, at: &[u8], value: &[u8]) -> Result<u64> {
        if self.txn.get(Table::Index, at)?.as_deref() == Some(value) {
            return Ok(0);
        }
        self.txn.put(Table::Index, at, value).map(|()| 1)
    }

    /// Returns how many were wrong.
    fn replace_sums(&mut self, sums: &BTreeMap<u32, Usage>) -> Result<u64> {
        let sums = sums.iter().filter(|(_, sum)| sum.inodes > 0);
        let right: BTreeMap<_, _> =
            sums.map(|(uid, sum)| (rows::sum(*uid), rows::sum_to_bytes(*sum))).collect();
        let mut mended = 0;
        for at in self.txn.keys(Table::Index, &[rows::SUM])?.iter().filter(|at| !right.contains_key(*at)) {
            self.txn.delete(Table::Index, at)?;
            mended += 1;
        }
        for (at, value) in &right {
            mended += self.ensure_row(at, value)?;
        }
        Ok(mended)
    }
}

impl<'a> Executor<'a> {
    pub fn index_builder(&mut self) -> IndexBuilder<'_, 'a> {
        IndexBuilder { now: self.now(), txn: self.txn }
    }
}
