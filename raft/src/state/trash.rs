//! The trash: keeps deleted files for a while, if enabled.
//!
//! ```text
//! deleted    becomes an orphan as usual and gets a trash record. The reaper then only
//!            deletes the orphan record, and the trash record alone keeps the inode.
//! expired    the trash record is deleted, and the inode with it; if it is still an
//!            orphan, the reaper deletes it later
//! restored   both records are deleted, and the inode has a name again
//! ```
//!
//! So the reaper has no more orphans to scan than without a trash. If someone opens such an inode again
//! (through an existing descriptor), it becomes an orphan again. Like all anonymous inodes, it still counts
//! for its owner, but not for any directory.

use super::executor::{Executor, Step};
use super::index::{IndexWriter, Trashing};
use super::key::{self, Item, check_name};
use super::record::{self, Body, Inode, Orphan, TrashRecord, damaged};
use super::transaction::Transaction;
use crate::kv::{Read as _, Table, Write as _};
use hfcache_base::limits::{TRASH_BATCH_MAX, TRASH_ENTRIES_MAX, TRASH_PATH_MAX, TRASH_RETENTION_MAX};
use hfcache_base::meta::{Change, Reply, Timestamp, TrashId, Usage};
use hfcache_base::{InodeId, Kind, Result};
use std::ops::Bound::Unbounded;

/// A command that empties the trash stops after about this many changes: a large file has thousands of
/// chunks, and other commands have to wait.
const CHANGES_MAX: usize = 16_384;

/// Files deleted at or before this time have expired.
pub(crate) fn due(retention: u64, now: Timestamp) -> Timestamp {
    if retention == 0 {
        return Timestamp(i64::MAX);
    }
    let nanos = i64::try_from(u128::from(retention) * 1_000_000_000).unwrap_or(i64::MAX);
    Timestamp(now.0.saturating_sub(nanos))
}

/// The entries of the trash, without the inodes that they keep.
pub(crate) struct TrashEntries<'t, 'a> {
    now: Timestamp,
    txn: &'t mut Transaction<'a>,
    is_deciding: bool,
}

impl<'a> TrashEntries<'_, 'a> {
    fn index(&mut self) -> IndexWriter<'_, 'a> {
        IndexWriter { txn: self.txn, is_deciding: self.is_deciding }
    }

    fn trash_retention(&self) -> Result<u64> {
        Ok(self.txn.load(Table::Single, key::TRASH)?.unwrap_or_default())
    }

    pub fn set_trash(&mut self, retention: u64) -> Step {
        if retention > TRASH_RETENTION_MAX.as_secs() {
            return Err(Kind::Invalid.into());
        }
        if retention == 0 {
            self.txn.delete(Table::Single, key::TRASH)?;
        } else {
            self.txn.save(Table::Single, key::TRASH, &retention)?;
        }
        Ok(Reply::Done)
    }

    /// Puts an inode into the trash after it lost its last name, which was in `dir`, if the trash is enabled.
    pub fn keep(&mut self, dir: InodeId, name: &[u8], ino: InodeId) -> Result<()> {
        if self.trash_retention()? == 0 {
            return Ok(());
        }
        let mut path = record::path(&*self.txn, dir)?;
        if !path.is_empty() {
            path.push(b'/');
        }
        path.extend_from_slice(name);
        if path.len() > TRASH_PATH_MAX {
            return Ok(());
        }
        let at = Timestamp(self.now.0.max(0));
        self.txn.save(Table::Trash, &key::inode(ino), &TrashRecord { at, path })?;
        self.index().index_trashed(ino, Trashing::Enters)?;
        self.count_trash(1)?;
        self.txn.put(Table::TrashOrder, &key::trash_order(TrashId { at, ino }), &[])
    }

    /// Removes an entry; `false` if it does not exist.
    fn take(&mut self, id: TrashId) -> Result<bool> {
        let at = key::inode(id.ino);
        match self.txn.load::<TrashRecord>(Table::Trash, &at)? {
            Some(row) if row.at == id.at => {}
            _ => return Ok(false),
        }
        self.index().index_trashed(id.ino, Trashing::Leaves)?;
        self.txn.delete(Table::Trash, &at)?;
        self.txn.delete(Table::TrashOrder, &key::trash_order(id))?;
        self.count_trash(-1)?;
        Ok(true)
    }

    fn trash_entries(&self) -> Result<u64> {
        Ok(self.txn.load(Table::Single, key::TRASH_ENTRIES)?.unwrap_or_default())
    }

    fn count_trash(&mut self, by: i64) -> Result<()> {
        let entries = self.trash_entries()?.checked_add_signed(by);
        match entries.ok_or_else(|| damaged("inconsistent trash"))? {
            0 => self.txn.delete(Table::Single, key::TRASH_ENTRIES),
            entries => self.txn.save(Table::Single, key::TRASH_ENTRIES, &entries),
        }
    }
}

impl<'a> Executor<'a> {
    pub fn trash(&mut self) -> TrashEntries<'_, 'a> {
        TrashEntries { now: self.now(), txn: self.txn, is_deciding: self.is_deciding }
    }

    /// Deletes an inode that was removed from the trash.
    fn let_go(&mut self, ino: InodeId) -> Result<()> {
        if self.txn.orphan(ino)?.is_some() {
            // Still open or deleted recently: the reaper handles it.
            return Ok(());
        }
        if self.locks().forget_locks(ino)? {
            let inode = self.txn.known_inode(ino)?;
            return self.free(inode);
        }
        let orphan = Orphan { since: self.now(), holders: Vec::new() };
        self.txn.save(Table::Orphan, &key::inode(ino), &orphan)
    }

    pub fn expire_trash(&mut self) -> Step {
        let due = due(self.trash().trash_retention()?, self.now());
        let surplus = self.trash().trash_entries()?.saturating_sub(TRASH_ENTRIES_MAX);
        let mut found = Vec::new();
        self.txn.scan(Table::TrashOrder, Unbounded, Unbounded, &mut |at, _| {
            let id = key::trash_id(at);
            let wanted = (found.len() as u64) < surplus || id.is_none_or(|id| id.at <= due);
            if wanted {
                found.push(id);
            }
            wanted && found.len() < TRASH_BATCH_MAX
        })?;
        let ids = found.into_iter().collect::<Option<Vec<_>>>().ok_or_else(|| damaged("key of the trash"))?;
        self.empty(&ids)
    }

    pub fn empty_trash(&mut self, ids: &[TrashId]) -> Step {
        if ids.len() > TRASH_BATCH_MAX {
            return Err(Kind::Invalid.into());
        }
        self.empty(ids)
    }

    fn empty(&mut self, ids: &[TrashId]) -> Step {
        let mut done = 0;
        for id in ids {
            if self.changes.len() >= CHANGES_MAX {
                break;
            }
            if self.trash().take(*id)? {
                self.let_go(id.ino)?;
            }
            done += 1;
        }
        Ok(Reply::Count(done))
    }

    pub fn restore(&mut self, id: TrashId, parent: InodeId, name: &[u8]) -> Step {
        let dir = self.directory(parent)?;
        check_name(name)?;
        if self.txn.has(Table::Dentry, &key::dentry(parent, name))? {
            return Err(Kind::Exists.into());
        }
        match self.txn.load::<TrashRecord>(Table::Trash, &key::inode(id.ino))? {
            Some(row) if row.at == id.at => {}
            _ => return Err(Kind::NotFound.into()),
        }
        let old = self.txn.known_inode(id.ino)?;
        if old.is_directory() && dir.attr.nlink == u32::MAX {
            return Err(Kind::TooManyLinks.into());
        }
        self.trash().take(id)?;
        if old.is_directory() {
            self.restore_directory(old, parent, name)
        } else {
            self.restore_file(id.ino, parent, name)
        }
    }

    fn restore_file(&mut self, ino: InodeId, parent: InodeId, name: &[u8]) -> Step {
        self.adopt_orphan(ino)?;
        self.put_name(parent, name, ino)?;
        self.changed(Change::Entry { parent, name: name.to_vec() });
        self.edit(ino, |inode| {
            inode.attr.nlink = 1;
            inode.home = parent;
        })?;
        self.changed(Change::Restored { ino, parent });
        self.edit_directory(parent, 1, 0)?;
        Ok(Reply::Entry { attr: self.txn.known_inode(ino)?.attr, created: false })
    }

    fn restore_directory(&mut self, old: Inode, parent: InodeId, name: &[u8]) -> Step {
        let gone = old.attr.ino;
        let ino = self.next_inode();
        self.counters.totals.inodes += 1;
        let mut inode = Inode { home: parent, body: Body::Directory { tree: Usage::default() }, ..old };
        inode.attr.ino = ino;
        inode.attr.nlink = 2;
        inode.attr.size = 0;
        inode.attr.ctime = self.now();
        inode.attr.data_version = self.next_version(inode.attr.data_version);
        // The old inode's xattrs are deleted with it.
        for at in self.txn.keys(Table::Xattr, &key::inode(gone))? {
            let Some(value) = self.txn.get(Table::Xattr, &at)? else { continue };
            self.txn.put(Table::Xattr, &key::xattr(ino, at.get(8..).unwrap_or_default()), &value)?;
        }
        self.shared_trees().pass_share(gone, ino)?;
        self.put_inode(&inode)?;
        self.put_name(parent, name, ino)?;
        self.name_directory(ino, name)?;
        self.changed(Change::Entry { parent, name: name.to_vec() });
        self.changed(Change::Restored { ino, parent });
        self.edit_directory(parent, 1, 1)?;
        self.let_go(gone)?;
        Ok(Reply::Entry { attr: inode.attr, created: true })
    }

    /// Someone opened an inode that only the trash keeps.
    pub fn hold_trashed(&mut self, ino: InodeId) -> Result<()> {
        let orphan = Orphan { since: self.now(), holders: vec![self.session] };
        self.txn.save(Table::Orphan, &key::inode(ino), &orphan)?;
        self.txn.set_item(self.session, ino, Item::Hold, true)
    }
}
