//! What one command changes, as far as it matters at its end: overwritten values, to roll back, and
//! differences of usage.

use super::key;
use super::record::{self, Inode, InodeHead, Orphan, damaged};
use crate::kv::{PairVisitor, Read, Table, Value, Write};
use hfcache_base::meta::{Attr, Limit, Payer, Subject, Usage};
use hfcache_base::wire::{self, Versioned};
use hfcache_base::{InodeId, Result, SessionId};
use std::collections::BTreeMap;
use std::ops::Bound;

/// A key and its previous value.
type Overwritten = (Table, Vec<u8>, Option<Value>);

/// The transaction of one command. Can be rolled back while recording.
pub(crate) struct Transaction<'a> {
    txn: &'a mut dyn Write,
    /// Overwritten values, oldest first.
    old: Option<Vec<Overwritten>>,
}

impl<'a> Transaction<'a> {
    pub fn new(txn: &'a mut dyn Write) -> Self {
        Self { txn, old: None }
    }

    pub fn record(&mut self) {
        self.old = Some(Vec::new());
    }

    /// Rolls back everything since [`Transaction::record`] and stops recording.
    pub fn undo(&mut self) -> Result<()> {
        for (table, at, value) in self.old.take().unwrap_or_default().into_iter().rev() {
            match value {
                Some(value) => self.txn.put(table, &at, &value)?,
                None => self.txn.delete(table, &at)?,
            }
        }
        Ok(())
    }

    fn keep(&mut self, table: Table, at: &[u8]) -> Result<()> {
        if let Some(old) = &mut self.old {
            old.push((table, at.to_vec(), self.txn.get(table, at)?));
        }
        Ok(())
    }
}

/// Typed access to records.
impl Transaction<'_> {
    pub fn load<T: Versioned>(&self, table: Table, at: &[u8]) -> Result<Option<T>> {
        record::get(self, table, at)
    }

    pub fn save<T: Versioned>(&mut self, table: Table, at: &[u8], value: &T) -> Result<()> {
        self.put(table, at, &wire::encode(value))
    }

    pub fn has(&self, table: Table, at: &[u8]) -> Result<bool> {
        Ok(self.get(table, at)?.is_some())
    }

    pub fn any(&self, table: Table) -> Result<bool> {
        record::has_prefix(self, table, &[])
    }

    pub fn keys(&self, table: Table, prefix: &[u8]) -> Result<Vec<Vec<u8>>> {
        let mut keys = Vec::new();
        record::scan_prefix(self, table, prefix, &mut |at, _| {
            keys.push(at.to_vec());
            true
        })?;
        Ok(keys)
    }

    pub fn inode(&self, ino: InodeId) -> Result<Option<Inode>> {
        self.load(Table::Inode, &key::inode(ino))
    }

    /// An inode that something references, so it must exist.
    pub fn known_inode(&self, ino: InodeId) -> Result<Inode> {
        self.inode(ino)?.ok_or_else(|| damaged("name without inode"))
    }

    /// Like [`Self::known_inode`], without copying the bytes of a small file.
    pub fn known_attr(&self, ino: InodeId) -> Result<Attr> {
        let inode: Option<InodeHead> = self.load(Table::Inode, &key::inode(ino))?;
        inode.map(|inode| inode.attr).ok_or_else(|| damaged("name without inode"))
    }

    pub fn named(&self, parent: InodeId, name: &[u8]) -> Result<Option<InodeId>> {
        self.load(Table::Dentry, &key::dentry(parent, name))
    }

    pub fn orphan(&self, ino: InodeId) -> Result<Option<Orphan>> {
        self.load(Table::Orphan, &key::inode(ino))
    }

    pub fn is_in_trash(&self, ino: InodeId) -> Result<bool> {
        self.has(Table::Trash, &key::inode(ino))
    }

    pub fn xattr(&self, inode: &Inode, name: &[u8]) -> Result<Option<Vec<u8>>> {
        if inode.xattrs.is_empty() {
            return Ok(None);
        }
        self.load(Table::Xattr, &key::xattr(inode.attr.ino, name))
    }

    pub fn set_item(&mut self, session: SessionId, ino: InodeId, what: key::Item, there: bool) -> Result<()> {
        let at = key::item(session, ino, what);
        if there { self.put(Table::SessionItem, &at, &[]) } else { self.delete(Table::SessionItem, &at) }
    }
}

impl Read for Transaction<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Value>> {
        self.txn.get(table, key)
    }

    fn scan(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>, visit: PairVisitor<'_>) -> Result<()> {
        self.txn.scan(table, from, to, visit)
    }
}

impl Write for Transaction<'_> {
    fn put(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<()> {
        self.keep(table, key)?;
        self.txn.put(table, key, value)
    }

    fn delete(&mut self, table: Table, key: &[u8]) -> Result<()> {
        self.keep(table, key)?;
        self.txn.delete(table, key)
    }
}

/// A change of usage. Wide enough for any sum of 64-bit numbers.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct UsageDelta {
    bytes: i128,
    inodes: i128,
}

impl UsageDelta {
    pub fn of(used: Usage) -> Self {
        Self { bytes: i128::from(used.bytes), inodes: i128::from(used.inodes) }
    }

    pub fn add(&mut self, other: Self, sign: i128) {
        self.bytes += sign * other.bytes;
        self.inodes += sign * other.inodes;
    }

    pub fn onto(self, used: Usage) -> Result<Usage> {
        let sum = |have: u64, by: i128| u64::try_from(i128::from(have) + by);
        match (sum(used.bytes, self.bytes), sum(used.inodes, self.inodes)) {
            (Ok(bytes), Ok(inodes)) => Ok(Usage { bytes, inodes }),
            _ => Err(damaged("inconsistent usage")),
        }
    }

    pub fn is_growth(self) -> bool {
        self.bytes > 0 || self.inodes > 0
    }

    /// The part of the change that grows.
    pub fn growth(self) -> Usage {
        let positive = |by: i128| u64::try_from(by.max(0)).unwrap_or(u64::MAX);
        Usage { bytes: positive(self.bytes), inodes: positive(self.inodes) }
    }

    /// Whether a limit forbids this change, which results in `used`.
    pub fn is_over(self, limit: Limit, used: Usage) -> bool {
        let over = |by: i128, limit: Option<u64>, used: u64| by > 0 && limit.is_some_and(|most| used > most);
        over(self.bytes, limit.bytes, used.bytes) || over(self.inodes, limit.inodes, used.inodes)
    }
}

/// The changes of usage by one command.
#[derive(Default)]
pub(crate) struct Ledger {
    /// The changes by the lowest directory affected.
    pub trees: BTreeMap<InodeId, UsageDelta>,
    pub accounts: BTreeMap<Subject, UsageDelta>,
}

impl Ledger {
    pub fn count<I>(&mut self, inode: &Inode<I>, payer: Payer, sign: i128) {
        let one = UsageDelta { bytes: i128::from(inode.attr.allocated), inodes: 1 };
        for owner in payer.subjects() {
            self.accounts.entry(owner).or_default().add(one, sign);
        }
        if inode.attr.nlink > 0 {
            self.trees.entry(inode.directory()).or_default().add(one, sign);
        }
    }

    pub fn moved(&mut self, from: InodeId, to: InodeId, tree: Usage) {
        self.trees.entry(from).or_default().add(UsageDelta::of(tree), -1);
        self.trees.entry(to).or_default().add(UsageDelta::of(tree), 1);
    }
}
