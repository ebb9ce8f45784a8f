//! Files created without a name (O_TMPFILE), which can be linked later.

use super::executor::{Executor, Step};
use super::key::{self, Item};
use super::record::{Body, Inode, Orphan, Xattrs};
use crate::kv::{Table, Write as _};
use hfcache_base::meta::{Attr, FileKind, Reply, SET_GID};
use hfcache_base::{InodeId, Result, SessionId};

impl Executor<'_> {
    pub fn create_anonymous(
        &mut self,
        parent: InodeId,
        (mode, umask): (u32, u32),
        (uid, gid): (u32, u32),
        anonymous: bool,
    ) -> Step {
        let dir = self.directory(parent)?;
        let inherits = dir.attr.mode & SET_GID != 0;
        let (mode, lists) = self.xattrs().new_mode(&dir, FileKind::File, mode, umask)?;
        let ino = self.next_inode();
        let now = self.now();
        let attr = Attr {
            ino,
            kind: FileKind::File,
            mode,
            nlink: 0,
            uid,
            gid: if inherits { dir.attr.gid } else { gid },
            rdev: 0,
            size: 0,
            allocated: 0,
            atime: now,
            mtime: now,
            ctime: now,
            data_version: self.next_version(0),
        };
        let body = Body::File { inline: Default::default() };
        let mut inode = Inode { attr, body, home: parent, xattrs: Xattrs::default() };
        self.xattrs().give_lists(&mut inode, &lists)?;
        if let Some(share) = self.shared_trees().share_over(parent)? {
            self.open(&mut inode, share)?;
        }
        self.put_inode(&inode)?;
        let orphan = Orphan { since: now, holders: vec![self.session] };
        self.txn.save(Table::Orphan, &key::inode(ino), &orphan)?;
        self.txn.set_item(self.session, ino, Item::Hold, true)?;
        if !anonymous {
            self.txn.set_item(self.session, ino, Item::Linkable, true)?;
        }
        Ok(Reply::Entry { attr: inode.attr, created: true })
    }

    /// Whether this session may give an anonymous inode its first name.
    pub fn is_linkable(&self, session: SessionId, ino: InodeId) -> Result<bool> {
        self.txn.has(Table::SessionItem, &key::item(session, ino, Item::Linkable))
    }

    /// An anonymous inode gets a name, so it needs no holders any more.
    pub fn adopt_orphan(&mut self, ino: InodeId) -> Result<()> {
        if let Some(orphan) = self.txn.orphan(ino)? {
            for holder in orphan.holders {
                self.txn.set_item(holder, ino, Item::Hold, false)?;
            }
            self.txn.delete(Table::Orphan, &key::inode(ino))?;
        }
        self.txn.set_item(self.session, ino, Item::Linkable, false)?;
        self.counters.totals.inodes += 1;
        Ok(())
    }
}
