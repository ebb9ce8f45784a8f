//! Answers questions from the index. It reads no row in vain, because a light member is sent all that it reads.

use super::rows::{self, Source};
use crate::kv::{Read, Table};
use crate::state::key;
use crate::state::record::{self, InodeHead, TrashRecord};
use hfcache_base::meta::{TrashId, Trashed, Usage};
use hfcache_base::seam::index::IndexStatus;
use hfcache_base::{InodeId, Result};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included};

/// A complete index. The functions are those of [`hfcache_base::seam::MetaView`].
pub(crate) struct IndexReader<'a> {
    store: &'a dyn Read,
    mended: u64,
}

impl<'a> IndexReader<'a> {
    pub fn of(store: &'a dyn Read) -> Result<Option<Self>> {
        Ok(record::get(store, Table::Single, key::INDEX)?.map(|mended| Self { store, mended }))
    }

    /// Up to `limit` items from the rows whose keys start with `prefix` and follow `after`.
    fn collect<T>(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        item: impl Fn(&[u8], &[u8]) -> Result<Option<T>>,
    ) -> Result<Vec<T>> {
        let mut found = Vec::new();
        // The first byte of a key is never the greatest one.
        let Some(last) = prefix.iter().rposition(|byte| *byte < u8::MAX).filter(|_| limit > 0) else {
            return Ok(found);
        };
        let end = [&prefix[..last], &[prefix[last] + 1]].concat();
        let from = after.filter(|after| *after >= prefix).map_or(Included(prefix), Excluded);
        let mut read = Ok(());
        self.store.scan(Table::Index, from, Excluded(&end), &mut |at, value| {
            read = item(at, value).map(|item| found.extend(item));
            read.is_ok() && found.len() < limit
        })?;
        read.map(|()| found)
    }

    /// Like `collect`, for the directory and name that each row stands for.
    fn entries(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Result<Vec<(InodeId, Vec<u8>)>> {
        self.collect(prefix, after, limit, |at, _| match rows::source(at) {
            Some(Source::Name(dir, name)) => Ok(Some((dir, name))),
            _ => Ok(None),
        })
    }

    pub fn names(
        &self,
        dir: InodeId,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Vec<u8>>> {
        // It would match the end of a name in the key.
        if prefix.contains(&0) {
            return Ok(Vec::new());
        }
        let after = after.map(|name| rows::name(dir, name));
        let found = self.entries(&rows::names_in(dir, prefix), after.as_deref(), limit)?;
        Ok(found.into_iter().map(|(_, name)| name).collect())
    }

    pub fn dirs_with_file(&self, hash: &str, after: InodeId, limit: usize) -> Result<Vec<InodeId>> {
        let Some(prefix) = rows::files_named(hash.as_bytes()) else { return Ok(Vec::new()) };
        let after = [prefix.as_slice(), &key::inode(after)].concat();
        Ok(self.entries(&prefix, Some(&after), limit)?.into_iter().map(|(dir, _)| dir).collect())
    }

    pub fn dirs_with_link(&self, hash: &str, limit: usize) -> Result<Vec<InodeId>> {
        let Some(prefix) = rows::links_to(hash.as_bytes()) else { return Ok(Vec::new()) };
        Ok(self.entries(&prefix, None, limit)?.into_iter().map(|(dir, _)| dir).collect())
    }

    pub fn links_named(&self, dir: InodeId, target: &[u8]) -> Result<Vec<Vec<u8>>> {
        let found = self.entries(&rows::aliases_of(dir, target), None, usize::MAX)?;
        Ok(found.into_iter().map(|(_, name)| name).collect())
    }

    /// The hashes among the names of a file, in order, and each only once.
    pub fn hash_names(&self, file: InodeId) -> Result<Vec<String>> {
        let found = self.entries(&rows::hashes_of(file), None, usize::MAX)?;
        let mut hashes =
            Vec::from_iter(found.into_iter().filter_map(|(_, hash)| String::from_utf8(hash).ok()));
        hashes.sort_unstable();
        hashes.dedup();
        Ok(hashes)
    }

    pub fn trash_usage(&self) -> Result<BTreeMap<u32, Usage>> {
        let sums = self.collect(&[rows::SUM], None, usize::MAX, |at, value| match rows::source(at) {
            Some(Source::Sum(uid)) => Ok(rows::parse_sum(value).map(|sum| (uid, sum))),
            _ => Ok(None),
        })?;
        Ok(sums.into_iter().collect())
    }

    pub fn trash(&self, path: &[u8], after: Option<(&[u8], InodeId)>, limit: usize) -> Result<Vec<Trashed>> {
        let after = after.map(|(path, ino)| rows::trashed(path, ino));
        let mut found = Vec::new();
        for prefix in [rows::trashed_at(path, 0), rows::trashed_at(path, b'/')] {
            found.extend(
                self.collect(&prefix, after.as_deref(), limit - found.len(), |at, _| self.trashed(at))?,
            );
        }
        Ok(found)
    }

    /// Callers delete these entries for good, so a row counts only if the trash agrees with it.
    fn trashed(&self, row: &[u8]) -> Result<Option<Trashed>> {
        let Some(Source::Trashed(ino)) = rows::source(row) else { return Ok(None) };
        let entry: Option<TrashRecord> = record::get(self.store, Table::Trash, &key::inode(ino))?;
        let inode: Option<InodeHead> = record::get(self.store, Table::Inode, &key::inode(ino))?;
        match entry.zip(inode) {
            Some((TrashRecord { at, path }, inode)) if rows::trashed(&path, ino) == row => {
                let payer = record::payer(self.store, &inode)?;
                Ok(Some(Trashed { id: TrashId { at, ino }, path, attr: inode.attr, payer }))
            }
            _ => Ok(None),
        }
    }

    pub fn status(&self) -> Result<IndexStatus> {
        let is_being_checked = self.store.get(Table::Single, key::INDEX_PASS)?.is_some();
        Ok(IndexStatus { is_being_checked, mended: self.mended })
    }
}
