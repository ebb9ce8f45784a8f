//! Names: create, link, unlink, rmdir, rename. Checks are in the same order as in Linux.

use super::executor::{Executor, Step};
use super::key::{self, check_name};
use super::record::{Body, Inode, Orphan, Xattrs, map};
use crate::kv::{Table, Write as _};
use hfcache_base::limits::{LINK_MAX, SYMLINK_MAX};
use hfcache_base::meta::{Attr, Change, FileKind, NewNode, RenameMode, Reply, SET_GID, Usage};
use hfcache_base::{Feature, InodeId, Kind, Result};

pub(crate) struct Create<'a> {
    pub parent: InodeId,
    pub name: &'a [u8],
    pub node: &'a NewNode,
    pub mode: u32,
    pub umask: u32,
    pub uid: u32,
    pub gid: u32,
    pub exclusive: bool,
    /// Delegate the new directory to the session.
    pub delegated: bool,
}

impl<'a> Create<'a> {
    pub const fn of_root(parent: InodeId, name: &'a [u8], node: &'a NewNode, mode: u32) -> Self {
        Self { parent, name, node, mode, umask: 0, uid: 0, gid: 0, exclusive: true, delegated: false }
    }
}

pub(crate) struct Rename<'a> {
    pub from: (InodeId, &'a [u8]),
    pub to: (InodeId, &'a [u8]),
    pub mode: RenameMode,
    pub hold: bool,
    pub uid: u32,
}

impl Executor<'_> {
    /// A directory in which names can be added and removed.
    pub fn directory(&self, ino: InodeId) -> Step<Inode> {
        let inode = self.txn.inode(ino)?.ok_or(Kind::NotFound)?;
        if inode.attr.kind != FileKind::Directory {
            return Err(Kind::NotDirectory.into());
        }
        // A removed directory that is still open stays empty.
        if inode.attr.nlink == 0 {
            return Err(Kind::NotFound.into());
        }
        Ok(inode)
    }

    /// Adds a name, or gives it to another inode. Both inodes must be stored.
    pub fn put_name(&mut self, parent: InodeId, name: &[u8], ino: InodeId) -> Result<()> {
        self.index().index_name(parent, name, Some(ino))?;
        self.txn.save(Table::Dentry, &key::dentry(parent, name), &ino)
    }

    /// Records the current name of a directory.
    pub fn name_directory(&mut self, dir: InodeId, name: &[u8]) -> Result<()> {
        self.txn.save(Table::DirName, &key::inode(dir), &name.to_vec())
    }

    /// Changes an inode and reports it.
    pub fn edit(&mut self, ino: InodeId, change: impl FnOnce(&mut Inode)) -> Result<()> {
        let mut inode = self.txn.known_inode(ino)?;
        change(&mut inode);
        self.put_edited(inode)
    }

    fn put_edited(&mut self, mut inode: Inode) -> Result<()> {
        inode.attr.ctime = self.now();
        self.put_inode(&inode)?;
        self.changed(Change::Inode { ino: inode.attr.ino, data: false });
        Ok(())
    }

    /// Handles the move of an inode's name. If the inode's owner or root moves it into a shared tree, its
    /// permissions are adapted.
    fn edit_home(&mut self, ino: InodeId, from: InodeId, to: InodeId, by: u32) -> Result<()> {
        let mut now = self.txn.known_inode(ino)?;
        self.homes().move_home(&mut now, from, to)?;
        let share = match self.shared_trees().shares()?.get(&ino) {
            // A directory that is shared with a group of its own stays so.
            Some(own) if map(&*self.txn)?.has(Feature::OwnShare) => Some(*own),
            _ => self.shared_trees().share_over(to)?,
        };
        if let Some(share) = share
            && (by == 0 || by == now.attr.uid)
        {
            self.open(&mut now, share)?;
        }
        self.put_edited(now)
    }

    /// Updates a directory after its entries changed.
    pub fn edit_directory(&mut self, ino: InodeId, entries: i64, subdirectories: i32) -> Result<()> {
        let mut dir = self.txn.known_inode(ino)?;
        let now = self.now();
        dir.attr.size = dir.attr.size.saturating_add_signed(entries);
        dir.attr.nlink = dir.attr.nlink.saturating_add_signed(subdirectories);
        dir.attr.mtime = now;
        dir.attr.ctime = now;
        dir.attr.data_version = self.next_version(dir.attr.data_version);
        self.put_inode(&dir)?;
        self.changed(Change::Inode { ino, data: false });
        Ok(())
    }

    pub fn create(&mut self, ask: &Create<'_>) -> Step {
        let dir = self.directory(ask.parent)?;
        check_name(ask.name)?;
        if let Some(ino) = self.txn.named(ask.parent, ask.name)? {
            let attr = self.txn.known_attr(ino)?;
            return match (ask.node, ask.exclusive, attr.kind) {
                (NewNode::File, false, FileKind::File) => Ok(Reply::Entry { attr, created: false }),
                (NewNode::File, false, FileKind::Directory) => Err(Kind::IsDirectory.into()),
                // The kernel did not know this name, else it would have followed the link or opened the pipe.
                // `Stale` makes it look again.
                (NewNode::File, false, _) => Err(Kind::Stale.into()),
                _ => Err(Kind::Exists.into()),
            };
        }
        let (kind, body, rdev) = new_body(ask.node)?;
        let is_dir = kind == FileKind::Directory;
        if is_dir && dir.attr.nlink == u32::MAX {
            return Err(Kind::TooManyLinks.into());
        }
        let inherits = dir.attr.mode & SET_GID != 0;
        let (mut mode, lists) = self.xattrs().new_mode(&dir, kind, ask.mode, ask.umask)?;
        if is_dir && inherits {
            mode |= SET_GID;
        }
        let ino = self.next_inode();
        let now = self.now();
        let attr = Attr {
            ino,
            kind,
            mode,
            nlink: if is_dir { 2 } else { 1 },
            uid: ask.uid,
            gid: if inherits { dir.attr.gid } else { ask.gid },
            rdev,
            size: if let Body::Symlink { target } = &body { target.len() as u64 } else { 0 },
            allocated: 0,
            atime: now,
            mtime: now,
            ctime: now,
            data_version: self.next_version(0),
        };
        self.counters.totals.inodes += 1;
        let mut inode = Inode { attr, body, home: ask.parent, xattrs: Xattrs::default() };
        self.xattrs().give_lists(&mut inode, &lists)?;
        if let Some(share) = self.shared_trees().share_over(ask.parent)? {
            self.open(&mut inode, share)?;
        }
        self.put_inode(&inode)?;
        self.put_name(ask.parent, ask.name, ino)?;
        if is_dir {
            self.name_directory(ino, ask.name)?;
        }
        if is_dir && ask.delegated {
            self.delegations().delegate(ino, true)?;
        }
        self.changed(Change::Entry { parent: ask.parent, name: ask.name.to_vec() });
        self.edit_directory(ask.parent, 1, i32::from(is_dir))?;
        Ok(Reply::Entry { attr: inode.attr, created: true })
    }

    pub fn link(&mut self, ino: InodeId, parent: InodeId, name: &[u8]) -> Step {
        self.directory(parent)?;
        check_name(name)?;
        if self.txn.named(parent, name)?.is_some() {
            return Err(Kind::Exists.into());
        }
        let mut inode = self.txn.inode(ino)?.ok_or(Kind::NotFound)?;
        if inode.attr.kind == FileKind::Directory {
            return Err(Kind::NotPermitted.into());
        }
        match inode.attr.nlink {
            // Without a name it is only waiting to be deleted, unless it was created that way (O_TMPFILE).
            0 if !self.is_linkable(self.session, ino)? => return Err(Kind::NotFound.into()),
            LINK_MAX.. => return Err(Kind::TooManyLinks.into()),
            _ => {}
        }
        if inode.attr.nlink == 0 {
            self.adopt_orphan(ino)?;
        }
        self.put_name(parent, name, ino)?;
        self.changed(Change::Entry { parent, name: name.to_vec() });
        self.homes().add_name(&mut inode, parent)?;
        self.edit(ino, |old| {
            old.attr.nlink += 1;
            old.home = inode.home;
        })?;
        self.edit_directory(parent, 1, 0)?;
        let attr = self.txn.known_attr(ino)?;
        Ok(Reply::Entry { attr, created: false })
    }

    pub fn unlink(&mut self, parent: InodeId, name: &[u8], hold: bool) -> Step {
        self.directory(parent)?;
        check_name(name)?;
        let ino = self.txn.named(parent, name)?.ok_or(Kind::NotFound)?;
        if self.txn.known_attr(ino)?.kind == FileKind::Directory {
            return Err(Kind::IsDirectory.into());
        }
        self.drop_name(parent, name)?;
        self.drop_link(parent, name, ino, hold)?;
        self.edit_directory(parent, -1, 0)?;
        Ok(Reply::Done)
    }

    pub fn rmdir(&mut self, parent: InodeId, name: &[u8]) -> Step {
        self.directory(parent)?;
        check_name(name)?;
        let ino = self.txn.named(parent, name)?.ok_or(Kind::NotFound)?;
        let attr = self.txn.known_attr(ino)?;
        if attr.kind != FileKind::Directory {
            return Err(Kind::NotDirectory.into());
        }
        if attr.size != 0 {
            return Err(Kind::NotEmpty.into());
        }
        self.drop_name(parent, name)?;
        self.drop_link(parent, name, ino, false)?;
        self.edit_directory(parent, -1, -1)?;
        Ok(Reply::Done)
    }

    fn drop_name(&mut self, parent: InodeId, name: &[u8]) -> Result<()> {
        self.index().index_name(parent, name, None)?;
        self.txn.delete(Table::Dentry, &key::dentry(parent, name))?;
        self.changed(Change::Entry { parent, name: name.to_vec() });
        Ok(())
    }

    /// Removes one name of an inode, or the only name of a directory. If it was the last one, the inode
    /// becomes an orphan and may go to the trash.
    fn drop_link(&mut self, dir: InodeId, name: &[u8], ino: InodeId, hold: bool) -> Result<()> {
        let mut now = self.txn.known_inode(ino)?;
        self.homes().remove_name(&mut now, dir)?;
        let left = if now.is_directory() { 0 } else { now.attr.nlink.saturating_sub(1) };
        self.edit(ino, |inode| {
            inode.attr.nlink = left;
            inode.home = now.home;
        })?;
        if left > 0 {
            return Ok(());
        }
        self.counters.totals.inodes -= 1;
        // A session that has ended would hold it forever.
        let hold = hold && self.txn.is_alive(self.session)?;
        let holders = if hold { vec![self.session] } else { Vec::new() };
        if hold {
            self.txn.set_item(self.session, ino, key::Item::Hold, true)?;
        }
        let orphan = Orphan { since: self.now(), holders };
        self.txn.save(Table::Orphan, &key::inode(ino), &orphan)?;
        self.changed(Change::Orphaned(ino));
        if now.is_directory() {
            self.txn.delete(Table::DirName, &key::inode(ino))?;
            self.delegations().return_directory(ino)?;
        }
        self.trash().keep(dir, name, ino)
    }

    pub fn rename(&mut self, ask: &Rename<'_>) -> Step {
        let (parent, name) = ask.from;
        let (new_parent, new_name) = ask.to;
        self.directory(parent)?;
        let new_dir = self.directory(new_parent)?;
        check_name(name)?;
        check_name(new_name)?;
        let across = parent != new_parent;
        let ino = self.txn.named(parent, name)?.ok_or(Kind::NotFound)?;
        let target = self.txn.named(new_parent, new_name)?;
        match (ask.mode, target) {
            (RenameMode::NoReplace, Some(_)) => return Err(Kind::Exists.into()),
            (RenameMode::Exchange, None) => return Err(Kind::NotFound.into()),
            _ => {}
        }
        let is_dir = self.txn.known_attr(ino)?.kind == FileKind::Directory;
        if is_dir && across && self.is_below(new_parent, ino)? {
            return Err(Kind::Invalid.into());
        }
        let Some(target) = target else {
            if is_dir && across && new_dir.attr.nlink == u32::MAX {
                return Err(Kind::TooManyLinks.into());
            }
            return self.move_name(ask, ino, is_dir, None);
        };
        if target == ino {
            // Two names of the same inode: POSIX keeps both.
            return Ok(Reply::Done);
        }
        let there = self.txn.known_attr(target)?;
        let target_is_dir = there.kind == FileKind::Directory;
        if ask.mode == RenameMode::Exchange {
            if target_is_dir && across && self.is_below(parent, target)? {
                return Err(Kind::Invalid.into());
            }
            return self.exchange(ask, (ino, is_dir), (target, target_is_dir));
        }
        match (is_dir, target_is_dir) {
            (true, false) => return Err(Kind::NotDirectory.into()),
            (false, true) => return Err(Kind::IsDirectory.into()),
            (true, true) if there.size != 0 => return Err(Kind::NotEmpty.into()),
            _ => {}
        }
        self.move_name(ask, ino, is_dir, Some(target))
    }

    /// Performs a rename after all checks. Replaces `target`, if any, which is a directory exactly if `ino`
    /// is.
    fn move_name(&mut self, ask: &Rename<'_>, ino: InodeId, is_dir: bool, target: Option<InodeId>) -> Step {
        let (parent, name) = ask.from;
        let (new_parent, new_name) = ask.to;
        self.drop_name(parent, name)?;
        self.put_name(new_parent, new_name, ino)?;
        self.changed(Change::Entry { parent: new_parent, name: new_name.to_vec() });
        if let Some(target) = target {
            self.drop_link(new_parent, new_name, target, ask.hold)?;
        }
        if is_dir {
            self.name_directory(ino, new_name)?;
        }
        self.edit_home(ino, parent, new_parent, ask.uid)?;
        let dirs = i32::from(is_dir);
        let fresh = target.is_none();
        if parent == new_parent {
            self.edit_directory(parent, if fresh { 0 } else { -1 }, if fresh { 0 } else { -dirs })?;
        } else {
            self.edit_directory(parent, -1, -dirs)?;
            self.edit_directory(new_parent, i64::from(fresh), if fresh { dirs } else { 0 })?;
        }
        Ok(Reply::Done)
    }

    fn exchange(&mut self, ask: &Rename<'_>, one: (InodeId, bool), other: (InodeId, bool)) -> Step {
        let (parent, name) = ask.from;
        let (new_parent, new_name) = ask.to;
        self.put_name(parent, name, other.0)?;
        self.put_name(new_parent, new_name, one.0)?;
        for ((ino, is_dir), name) in [(other, name), (one, new_name)] {
            if is_dir {
                self.name_directory(ino, name)?;
            }
        }
        self.changed(Change::Entry { parent, name: name.to_vec() });
        self.changed(Change::Entry { parent: new_parent, name: new_name.to_vec() });
        self.edit_home(one.0, parent, new_parent, ask.uid)?;
        self.edit_home(other.0, new_parent, parent, ask.uid)?;
        if parent == new_parent {
            self.edit_directory(parent, 0, 0)?;
        } else {
            let moved = i32::from(one.1) - i32::from(other.1);
            self.edit_directory(parent, 0, -moved)?;
            self.edit_directory(new_parent, 0, moved)?;
        }
        Ok(Reply::Done)
    }

    /// Whether `dir` is `above` or below it.
    fn is_below(&self, dir: InodeId, above: InodeId) -> Result<bool> {
        let mut at = dir;
        while at != above {
            if at == InodeId::ROOT {
                return Ok(false);
            }
            at = self.txn.known_inode(at)?.home;
        }
        Ok(true)
    }
}

fn new_body(node: &NewNode) -> Result<(FileKind, Body, u32), Kind> {
    Ok(match node {
        NewNode::File => (FileKind::File, Body::File { inline: Default::default() }, 0),
        NewNode::Directory => (FileKind::Directory, Body::Directory { tree: Usage::default() }, 0),
        NewNode::Symlink(target) => match target.len() {
            0 => return Err(Kind::NotFound),
            _ if target.contains(&0) => return Err(Kind::Invalid),
            1..=SYMLINK_MAX => (FileKind::Symlink, Body::Symlink { target: target.clone() }, 0),
            _ => return Err(Kind::NameTooLong),
        },
        NewNode::Special(kind, rdev) => match kind {
            FileKind::Fifo | FileKind::Socket => (*kind, Body::Special, 0),
            FileKind::CharDevice | FileKind::BlockDevice => (*kind, Body::Special, *rdev),
            FileKind::File | FileKind::Directory | FileKind::Symlink => return Err(Kind::Invalid),
        },
    })
}
