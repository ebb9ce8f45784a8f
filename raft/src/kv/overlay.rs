//! Changes on top of a store that stays as it is: readers see both as one.

use super::{Key, PairVisitor, Read, Table, Value, Write};
use hfcache_base::Result;
use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// New values; `None` if the key was deleted.
#[derive(Clone, Debug, Default)]
pub struct Rows(BTreeMap<Table, BTreeMap<Key, Option<Value>>>);

impl Rows {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// All rows, sorted by table and key.
    pub fn iter(&self) -> impl Iterator<Item = (Table, &[u8], Option<&Value>)> {
        self.0.iter().flat_map(|(table, rows)| {
            rows.iter().map(|(key, value)| (*table, key.as_slice(), value.as_ref()))
        })
    }

    /// Whether a key that starts with `prefix` was changed or deleted.
    pub fn has_prefix(&self, table: Table, prefix: &[u8]) -> bool {
        let from = (Bound::Included(prefix), Bound::Unbounded);
        let next = self.0.get(&table).and_then(|rows| rows.range::<[u8], _>(from).next());
        next.is_some_and(|(key, _)| key.starts_with(prefix))
    }

    /// Adds newer changes.
    pub fn extend(&mut self, newer: Self) {
        for (table, rows) in newer.0 {
            self.0.entry(table).or_default().extend(rows);
        }
    }

    /// Keeps only some changes, by their table and whether they are deletions.
    pub fn retain(&mut self, keep: impl Fn(Table, bool) -> bool) {
        self.0.retain(|table, rows| {
            rows.retain(|_, value| keep(*table, value.is_none()));
            !rows.is_empty()
        });
    }

    /// Makes these changes in a store.
    pub fn write_to(&self, store: &mut dyn Write) -> Result<()> {
        for (table, rows) in &self.0 {
            for (key, value) in rows {
                match value {
                    Some(value) => store.put(*table, key, value)?,
                    None => store.delete(*table, key)?,
                }
            }
        }
        Ok(())
    }

    fn set(&mut self, table: Table, key: &[u8], value: Option<&[u8]>) {
        self.0.entry(table).or_default().insert(Key::from(key), value.map(Arc::from));
    }
}

/// `rows` over `under`. Writing changes only the rows.
#[derive(Clone)]
pub struct Overlay<R, M = Rows> {
    pub under: R,
    pub rows: M,
}

impl<R> Overlay<R> {
    pub fn new(under: R) -> Self {
        Self { under, rows: Rows::default() }
    }
}

fn is_empty(from: Bound<&[u8]>, to: Bound<&[u8]>) -> bool {
    match (from, to) {
        (Bound::Included(a), Bound::Included(b)) => a > b,
        (Bound::Included(a) | Bound::Excluded(a), Bound::Excluded(b))
        | (Bound::Excluded(a), Bound::Included(b)) => a >= b,
        _ => false,
    }
}

impl<R: Read, M: Borrow<Rows>> Read for Overlay<R, M> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Value>> {
        match self.rows.borrow().0.get(&table).and_then(|rows| rows.get(key)) {
            Some(value) => Ok(value.clone()),
            None => self.under.get(table, key),
        }
    }

    fn scan(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>, visit: PairVisitor<'_>) -> Result<()> {
        let Some(rows) = self.rows.borrow().0.get(&table) else {
            return self.under.scan(table, from, to, visit);
        };
        if is_empty(from, to) {
            return Ok(());
        }
        let mut changed = rows.range::<[u8], _>((from, to)).peekable();
        let mut goes_on = true;
        self.under.scan(table, from, to, &mut |key, value| {
            while let Some((at, new)) = changed.next_if(|(at, _)| at.as_slice() < key) {
                goes_on = new.as_ref().is_none_or(|new| visit(at, new));
                if !goes_on {
                    return false;
                }
            }
            goes_on = match changed.next_if(|(at, _)| at.as_slice() == key) {
                Some((_, new)) => new.as_ref().is_none_or(|new| visit(key, new)),
                None => visit(key, value),
            };
            goes_on
        })?;
        while goes_on && let Some((at, new)) = changed.next() {
            goes_on = new.as_ref().is_none_or(|new| visit(at, new));
        }
        Ok(())
    }
}

impl<R: Read> Write for Overlay<R> {
    fn put(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<()> {
        self.rows.set(table, key, Some(value));
        Ok(())
    }

    fn delete(&mut self, table: Table, key: &[u8]) -> Result<()> {
        self.rows.set(table, key, None);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::Memory;
    use hfcache_base::placement::mix;

    /// Compares random changes of an overlay with the same changes of a plain store.
    #[test]
    fn an_overlay_reads_like_a_store_with_the_same_changes() {
        let mut rng = 0;
        let mut below = |n: u64| {
            rng += 1;
            mix(rng) % n
        };
        for _ in 0..200 {
            let mut plain = Memory::new();
            for _ in 0..below(20) {
                plain.put(Table::Inode, &[below(16) as u8], &[1]).unwrap();
            }
            let before = plain.clone();
            let mut over = Overlay::new(&before);
            for _ in 0..below(20) {
                let key = [below(16) as u8];
                if below(2) == 0 {
                    plain.delete(Table::Inode, &key).unwrap();
                    over.delete(Table::Inode, &key).unwrap();
                } else {
                    plain.put(Table::Inode, &key, &[2]).unwrap();
                    over.put(Table::Inode, &key, &[2]).unwrap();
                }
            }
            for key in 0..16 {
                assert_eq!(over.get(Table::Inode, &[key]).unwrap(), plain.get(Table::Inode, &[key]).unwrap());
            }
            let a = [below(16) as u8];
            let b = [below(16) as u8];
            let most = 1 + below(20) as usize;
            let bounds = |n: u64, key| match n {
                0 => Bound::Unbounded,
                1 => Bound::Included(key),
                _ => Bound::Excluded(key),
            };
            let from = bounds(below(3), a.as_slice());
            let to = bounds(below(3), b.as_slice());
            let scan = |store: &dyn Read| {
                let mut seen = Vec::new();
                let mut visit = |key: &[u8], value: &[u8]| {
                    seen.push((key.to_vec(), value.to_vec()));
                    seen.len() < most
                };
                store.scan(Table::Inode, from, to, &mut visit).unwrap();
                seen
            };
            assert_eq!(scan(&over), scan(&plain), "{from:?} {to:?}");
        }
    }
}
