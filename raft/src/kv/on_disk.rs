//! `kv` on redb: a single table, whose keys start with the number of the [`Table`].
//!
//! ```text
//! redb table "state":   [table: u8][key …]  →  value
//! ```

use super::{Key, PairVisitor, Table, Value};
use crate::kv;
use hfcache_base::placement::mix;
use hfcache_base::{Error, Kind, Result};
use parking_lot::Mutex;
use redb::{ReadOnlyTable, ReadableTable, TableDefinition};
use std::collections::HashMap;
use std::ops::Bound;
use std::sync::{Arc, OnceLock};

pub const STATE: TableDefinition<'static, &'static [u8], &'static [u8]> = TableDefinition::new("state");

/// How many pairs a snapshot remembers, and how large their values may be.
const SEEN_MAX: usize = 4_096;
const SEEN_VALUE_MAX: usize = 512;

/// The keys of Raft's own values, such as its position. Nodes may store them at different times.
const OF_RAFT: &[u8] = b"\0raft.";

/// What a pair contributes to the checksum of the state.
fn checksum(key: &[u8], value: &[u8]) -> u64 {
    if key.starts_with(OF_RAFT) {
        return 0;
    }
    mix(u64::from(crc32c::crc32c(key)) << 32 | u64::from(crc32c::crc32c(value)))
}

/// Receives pairs with their full keys. An error stops the scan.
pub type Visit<'v> = dyn FnMut(&[u8], &[u8]) -> Result<()> + 'v;

/// Converts a redb error. Damage, a full disk and other I/O errors keep their kind.
pub(crate) fn failed(error: impl Into<redb::Error>) -> Error {
    match error.into() {
        redb::Error::Io(e) => Error::io(e),
        redb::Error::Corrupted(reason) => Error::new(Kind::Corrupt, reason),
        other => Error::new(Kind::Io, "use database").with_source(other),
    }
}

/// Converts an error for the interfaces of `std::io`. The errno keeps what callers act on.
pub(crate) fn os_error(error: Error) -> std::io::Error {
    std::io::Error::from_raw_os_error(error.errno())
}

fn full_key(table: Table, key: &[u8]) -> Key {
    let mut full = Key::with_capacity(1 + key.len());
    full.push(table as u8);
    full.extend_from_slice_copy(key);
    full
}

fn get<T: ReadableTable<&'static [u8], &'static [u8]>>(rows: &T, key: &[u8]) -> Result<Option<Value>> {
    let found = rows.get(key).map_err(failed)?;
    Ok(found.map(|value| value.value().into()))
}

fn scan<T: ReadableTable<&'static [u8], &'static [u8]>>(
    rows: &T,
    table: Table,
    from: Bound<&[u8]>,
    to: Bound<&[u8]>,
    visit: PairVisitor<'_>,
) -> Result<()> {
    let from = match from {
        Bound::Included(key) => Bound::Included(full_key(table, key)),
        Bound::Excluded(key) => Bound::Excluded(full_key(table, key)),
        Bound::Unbounded => Bound::Included(full_key(table, &[])),
    };
    let to = match to {
        Bound::Included(key) => Bound::Included(full_key(table, key)),
        Bound::Excluded(key) => Bound::Excluded(full_key(table, key)),
        Bound::Unbounded => Bound::Excluded(Key::from([table as u8 + 1])),
    };
    if is_empty(&from, &to) {
        return Ok(());
    }
    let range: (Bound<&[u8]>, Bound<&[u8]>) =
        (from.as_ref().map(Key::as_slice), to.as_ref().map(Key::as_slice));
    for row in rows.range(range).map_err(failed)? {
        let (key, value) = row.map_err(failed)?;
        let key = key.value();
        if !visit(key.get(1..).unwrap_or_default(), value.value()) {
            break;
        }
    }
    Ok(())
}

/// Whether a range is empty: a B-tree may panic if the start is after the end.
fn is_empty(from: &Bound<Key>, to: &Bound<Key>) -> bool {
    match (from, to) {
        (Bound::Included(a), Bound::Included(b)) => a > b,
        (Bound::Included(a) | Bound::Excluded(a), Bound::Excluded(b))
        | (Bound::Excluded(a), Bound::Included(b)) => a >= b,
        _ => false,
    }
}

/// Keys and values; `None` if there is no such key.
type CachedPairs = HashMap<Key, Option<Value>, foldhash::fast::FixedState>;

/// A snapshot of the file. Pins its pages, so never keep it across an `await`. Cheap to clone.
#[derive(Clone)]
pub struct Reader {
    rows: Arc<ReadOnlyTable<&'static [u8], &'static [u8]>>,
    /// Pairs that were read: most operations need the same few, such as the directories above a file.
    seen: Arc<Mutex<CachedPairs>>,
    /// The database, once only its readers need it. redb fails all reads from a closed one.
    replaced: Arc<OnceLock<Arc<redb::Database>>>,
}

impl Reader {
    /// The newest committed state.
    pub fn new(db: &redb::Database) -> Result<Self> {
        use redb::ReadableDatabase;
        let txn = db.begin_read().map_err(failed)?;
        let rows = Arc::new(txn.open_table(STATE).map_err(failed)?);
        Ok(Self { rows, seen: Arc::default(), replaced: Arc::default() })
    }

    /// The newest committed state of the same database.
    pub(crate) fn newer(&self, db: &redb::Database) -> Result<Self> {
        Ok(Self { replaced: self.replaced.clone(), ..Self::new(db)? })
    }

    /// Keeps the database open for this reader, and for those that it is [`Reader::newer`] than.
    pub(crate) fn keep_open(&self, db: Arc<redb::Database>) {
        self.replaced.get_or_init(|| db);
    }

    /// Visits every pair of every table in order, with full keys.
    pub fn all(&self, visit: &mut Visit<'_>) -> Result<()> {
        self.all_after(None, |key, value| visit(key, value).map(|()| true))
    }

    /// Like [`Reader::all`], from after a full key until `visit` returns `false`.
    pub fn all_after(
        &self,
        after: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<bool>,
    ) -> Result<()> {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        for row in self.rows.range(range).map_err(failed)? {
            let (key, value) = row.map_err(failed)?;
            if !visit(key.value(), value.value())? {
                break;
            }
        }
        Ok(())
    }

    /// The sum over all pairs, except those of Raft. The same on all nodes at the same index. Reads
    /// everything.
    pub fn checksum(&self) -> Result<u64> {
        let mut sum = 0u64;
        self.all(&mut |key, value| {
            sum = sum.wrapping_add(checksum(key, value));
            Ok(())
        })?;
        Ok(sum)
    }
}

impl kv::Read for Reader {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Value>> {
        let key = full_key(table, key);
        if let Some(known) = self.seen.lock().get(&key) {
            return Ok(known.clone());
        }
        let value = get(&*self.rows, &key)?;
        let mut seen = self.seen.lock();
        if seen.len() < SEEN_MAX && value.as_ref().is_none_or(|value| value.len() <= SEEN_VALUE_MAX) {
            seen.insert(key, value.clone());
        }
        Ok(value)
    }

    fn scan(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>, visit: PairVisitor<'_>) -> Result<()> {
        scan(&*self.rows, table, from, to, visit)
    }
}

/// The table in a write transaction. Drop this before committing the transaction.
pub struct Writer<'t> {
    rows: redb::Table<'t, &'static [u8], &'static [u8]>,
    change: u64,
}

impl<'t> Writer<'t> {
    /// Creates the table if it does not exist.
    pub fn new(txn: &'t redb::WriteTransaction) -> Result<Self> {
        Ok(Self { rows: txn.open_table(STATE).map_err(failed)?, change: 0 })
    }

    /// Sets a pair by its full key, as passed by [`Reader::all`].
    pub fn put_full(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let old = self.rows.insert(key, value).map_err(failed)?;
        let old = old.map_or(0, |old| checksum(key, old.value()));
        self.change = self.change.wrapping_add(checksum(key, value)).wrapping_sub(old);
        Ok(())
    }

    /// By how much this transaction has changed [`Reader::checksum`] so far.
    pub fn change_of_checksum(&self) -> u64 {
        self.change
    }
}

impl kv::Read for Writer<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Value>> {
        get(&self.rows, &full_key(table, key))
    }

    fn scan(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>, visit: PairVisitor<'_>) -> Result<()> {
        scan(&self.rows, table, from, to, visit)
    }
}

impl kv::Write for Writer<'_> {
    fn put(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<()> {
        self.put_full(&full_key(table, key), value)
    }

    fn delete(&mut self, table: Table, key: &[u8]) -> Result<()> {
        let key = full_key(table, key);
        if let Some(old) = self.rows.remove(key.as_slice()).map_err(failed)? {
            self.change = self.change.wrapping_sub(checksum(&key, old.value()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Read, Write};

    fn memory() -> redb::Database {
        redb::Database::builder().create_with_backend(redb::backends::InMemoryBackend::new()).unwrap()
    }

    #[test]
    fn tables_do_not_meet_and_ranges_keep_their_bounds() {
        let db = memory();
        let txn = db.begin_write().unwrap();
        {
            let mut rows = Writer::new(&txn).unwrap();
            for key in [&b""[..], b"a", b"ab", b"b"] {
                rows.put(Table::Inode, key, key).unwrap();
            }
            rows.put(Table::Single, &[255, 255], b"low").unwrap();
            rows.put(Table::Dentry, b"", b"high").unwrap();
            rows.put(Table::Inode, b"x", b"x").unwrap();
            rows.delete(Table::Inode, b"x").unwrap();
            rows.delete(Table::Inode, b"never").unwrap();
        }
        txn.commit().unwrap();
        let reader = Reader::new(&db).unwrap();
        let keys = |from: Bound<&[u8]>, to: Bound<&[u8]>| {
            let mut seen = Vec::new();
            reader
                .scan(Table::Inode, from, to, &mut |k, v| {
                    assert_eq!(k, v);
                    seen.push(k.to_vec());
                    true
                })
                .unwrap();
            seen
        };
        let all = [&b""[..], b"a", b"ab", b"b"].map(<[u8]>::to_vec).to_vec();
        assert_eq!(keys(Bound::Unbounded, Bound::Unbounded), all);
        assert_eq!(keys(Bound::Excluded(b"a"), Bound::Included(b"b")), all[2..]);
        assert_eq!(keys(Bound::Included(b"a"), Bound::Excluded(b"ab")), all[1..2]);
        assert!(keys(Bound::Included(b"b"), Bound::Excluded(b"a")).is_empty());
        assert!(keys(Bound::Excluded(b"a"), Bound::Excluded(b"a")).is_empty());
        assert_eq!(reader.get(Table::Inode, b"x").unwrap(), None);
        assert_eq!(&*reader.get(Table::Single, &[255, 255]).unwrap().unwrap(), b"low");
    }

    #[test]
    fn the_checksum_follows_every_change() {
        let db = memory();
        let mut expected = 0u64;
        for round in 0..50u8 {
            let txn = db.begin_write().unwrap();
            {
                let mut rows = Writer::new(&txn).unwrap();
                let key = [round % 7];
                rows.put(Table::Inode, &key, &[round]).unwrap();
                rows.put(Table::Single, b"raft.applied", &[round]).unwrap();
                if round % 3 == 0 {
                    rows.delete(Table::Inode, &[round % 5]).unwrap();
                }
                expected = expected.wrapping_add(rows.change_of_checksum());
            }
            txn.commit().unwrap();
            assert_eq!(Reader::new(&db).unwrap().checksum().unwrap(), expected, "round {round}");
        }
        assert_ne!(expected, 0);
    }

    #[test]
    fn a_scan_stops_when_told() {
        let db = memory();
        let txn = db.begin_write().unwrap();
        {
            let mut rows = Writer::new(&txn).unwrap();
            for n in 0..10u8 {
                rows.put(Table::Chunk, &[n], &[n]).unwrap();
            }
        }
        txn.commit().unwrap();
        let mut seen = 0;
        let reader = Reader::new(&db).unwrap();
        reader
            .scan(Table::Chunk, Bound::Unbounded, Bound::Unbounded, &mut |_, _| {
                seen += 1;
                seen < 3
            })
            .unwrap();
        assert_eq!(seen, 3);
    }
}
