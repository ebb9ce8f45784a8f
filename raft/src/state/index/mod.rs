//! The index: rows that follow from the names and the trash, sorted for the reverse questions. The command
//! that changes a name or an entry of the trash changes its rows, too.
//!
//! ```text
//! (here)  keeps the rows up to date
//! rows    which rows a name or an entry of the trash has
//! read    answers questions
//! pass    builds the index for what was there before, and checks it
//! ```
//!
//! Nothing else in the state depends on it, so a wrong row never makes a command fail.

mod pass;
mod read;
pub(crate) mod rows;

#[cfg(test)]
pub(crate) use pass::{Pass, Stage};
pub(crate) use pass::{difference, pass};
pub(crate) use read::IndexReader;

use super::executor::Executor;
use super::key;
use super::transaction::Transaction;
use crate::kv::{Read as _, Table, Write as _};
use hfcache_base::meta::Usage;
use hfcache_base::{InodeId, Result};
use rows::Charge;

/// What happens to an inode in the trash.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trashing {
    Enters,
    Changes,
    Leaves,
}

/// Keeps the rows of the index up to date.
pub(crate) struct IndexWriter<'t, 'a> {
    pub txn: &'t mut Transaction<'a>,
    pub is_deciding: bool,
}

impl IndexWriter<'_, '_> {
    /// Whether the index is complete or being built.
    fn has_index(&self) -> Result<bool> {
        Ok(self.txn.has(Table::Single, key::INDEX)? || self.txn.has(Table::Single, key::INDEX_PASS)?)
    }

    /// Updates the index for a name. Must be called before the name is added, replaced or removed.
    pub fn index_name(&mut self, dir: InodeId, name: &[u8], new: Option<InodeId>) -> Result<()> {
        // The index may become complete before a decision is recorded.
        if !self.is_deciding && !self.has_index()? {
            return Ok(());
        }
        if let Some(old) = self.txn.named(dir, name)? {
            for at in rows::of_name(&*self.txn, dir, name, old)? {
                self.txn.delete(Table::Index, &at)?;
            }
        }
        if let Some(new) = new {
            for at in rows::of_name(&*self.txn, dir, name, new)? {
                self.txn.put(Table::Index, &at, &[])?;
            }
        }
        Ok(())
    }

    /// Does nothing unless the inode has a record in the trash.
    pub fn index_trashed(&mut self, ino: InodeId, how: Trashing) -> Result<()> {
        // Only the log keeps the trash.
        if self.is_deciding || !self.has_index()? {
            return Ok(());
        }
        let Some((at, charge)) = rows::of_trashed(&*self.txn, ino)? else { return Ok(()) };
        let old = self.txn.get(Table::Index, &at)?.and_then(|value| Charge::parse(&value));
        let old = if how == Trashing::Enters { None } else { old };
        let new = if how == Trashing::Leaves { None } else { Some(charge) };
        match new {
            Some(_) if new == old => return Ok(()),
            Some(new) => self.txn.put(Table::Index, &at, &new.to_bytes())?,
            None => self.txn.delete(Table::Index, &at)?,
        }
        let mut counting = pass(&*self.txn)?.filter(|pass| pass.has_counted(ino));
        for (charge, sign) in [(old, -1), (new, 1)] {
            let Some(charge) = charge else { continue };
            let sum = self.txn.get(Table::Index, &rows::sum(charge.uid))?;
            let mut sum = sum.and_then(|value| rows::parse_sum(&value)).unwrap_or_default();
            charge.add_to(&mut sum, sign);
            self.put_trash_sum(charge.uid, sum)?;
            if let Some(pass) = &mut counting {
                charge.add_to(pass.sums.entry(charge.uid).or_default(), sign);
            }
        }
        counting.map_or(Ok(()), |pass| self.txn.save(Table::Single, key::INDEX_PASS, &pass))
    }

    fn put_trash_sum(&mut self, uid: u32, sum: Usage) -> Result<()> {
        if sum == Usage::default() {
            self.txn.delete(Table::Index, &rows::sum(uid))
        } else {
            self.txn.put(Table::Index, &rows::sum(uid), &rows::sum_to_bytes(sum))
        }
    }
}

impl<'a> Executor<'a> {
    pub fn index(&mut self) -> IndexWriter<'_, 'a> {
        IndexWriter { txn: self.txn, is_deciding: self.is_deciding }
    }
}
