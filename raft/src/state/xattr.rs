//! Extended attributes, including ACLs. An ACL and the permission bits are two forms of the same information;
//! this module keeps them consistent.

use super::executor::{Executor, Step};
use super::key;
use super::record::{Inode, Xattrs};
use super::share::share_of;
use super::transaction::Transaction;
use crate::kv::{Table, Write as _};
use hfcache_base::acl::{self, Acl};
use hfcache_base::limits::{XATTR_INODE_MAX, XATTR_LIST_MAX, XATTR_VALUE_MAX};
use hfcache_base::meta::{Change, FileKind, Payer, Reply, SET_GID, XATTR_CAPABILITY, XattrMode, XattrSpace};
use hfcache_base::{InodeId, Kind, Result};

const PERMISSIONS: u32 = 0o777;

pub(crate) struct SetXattr<'a> {
    pub name: &'a [u8],
    pub value: &'a [u8],
    pub mode: XattrMode,
    pub kill_sgid: bool,
}

/// The namespace of an attribute, if an inode of this kind can have it.
fn space(kind: FileKind, name: &[u8]) -> Result<XattrSpace, Kind> {
    let space = XattrSpace::of(name)?;
    match (space, kind) {
        // For symlinks and special files, the permission bits do not control who may write to the inode
        // itself.
        (XattrSpace::User, FileKind::File | FileKind::Directory) => Ok(space),
        (XattrSpace::User, _) => Err(Kind::NotPermitted),
        (XattrSpace::Access | XattrSpace::Default, FileKind::Symlink) => Err(Kind::NotSupported),
        (XattrSpace::Default, FileKind::Directory) => Ok(space),
        (XattrSpace::Default, _) => Err(Kind::AccessDenied),
        _ => Ok(space),
    }
}

/// The stored attributes and ACLs of inodes.
pub(crate) struct XattrRecords<'t, 'a> {
    txn: &'t mut Transaction<'a>,
    changes: &'t mut Vec<Change>,
}

impl XattrRecords<'_, '_> {
    /// Sets an attribute. The caller writes the inode.
    fn put_xattr(&mut self, inode: &mut Inode, name: &[u8], value: &[u8]) -> Step<()> {
        let mut sums = inode.xattrs;
        if let Some(old) = self.txn.xattr(inode, name)? {
            sums.take(name, &old);
        }
        sums.add(name, value);
        let list = sums.names as usize;
        if list > XATTR_LIST_MAX || list + sums.values as usize > XATTR_INODE_MAX {
            return Err(Kind::NoSpace.into());
        }
        inode.xattrs = sums;
        self.txn.save(Table::Xattr, &key::xattr(inode.attr.ino, name), &value.to_vec())?;
        Ok(())
    }

    /// Removes an attribute, if it exists. The caller writes the inode.
    fn delete_xattr(&mut self, inode: &mut Inode, name: &[u8]) -> Result<()> {
        if let Some(old) = self.txn.xattr(inode, name)? {
            inode.xattrs.take(name, &old);
            self.txn.delete(Table::Xattr, &key::xattr(inode.attr.ino, name))?;
        }
        Ok(())
    }

    /// Stores an ACL, unless the permission bits already express it.
    fn put_acl(&mut self, inode: &mut Inode, list: &Acl) -> Step<()> {
        if list.is_mode() {
            return Ok(self.delete_xattr(inode, acl::ACCESS)?);
        }
        self.put_xattr(inode, acl::ACCESS, &list.to_bytes())
    }

    fn acl(&self, inode: &Inode, name: &[u8]) -> Result<Option<Acl>> {
        let Some(value) = self.txn.xattr(inode, name)? else { return Ok(None) };
        Acl::parse(&value).map_err(|_| super::record::damaged("invalid access control list"))
    }

    /// Updates the ACL after the permission bits were set. The caller writes the inode.
    pub fn chmod_acl(&mut self, inode: &mut Inode) -> Result<()> {
        let Some(mut list) = self.acl(inode, acl::ACCESS)? else { return Ok(()) };
        list.set_mode(inode.attr.mode);
        // Its size does not change, so it fits.
        self.txn.save(Table::Xattr, &key::xattr(inode.attr.ino, acl::ACCESS), &list.to_bytes())?;
        self.changes.push(Change::Acl(inode.attr.ino));
        Ok(())
    }

    /// Drops file capabilities after the file changed. The caller writes the inode.
    pub fn kill_capability(&mut self, inode: &mut Inode) -> Result<()> {
        self.delete_xattr(inode, XATTR_CAPABILITY)
    }

    /// The permission bits and ACLs of a new inode in `dir`, see [`Self::give_lists`].
    pub fn new_mode(&self, dir: &Inode, kind: FileKind, mode: u32, umask: u32) -> Result<(u32, Lists)> {
        if kind == FileKind::Symlink {
            return Ok((PERMISSIONS, Lists::default()));
        }
        let mode = mode & 0o7777;
        let Some(default) = self.acl(dir, acl::DEFAULT)? else {
            return Ok((mode & !(umask & PERMISSIONS), Lists::default()));
        };
        let access = default.inherit(mode);
        let mode = mode & !PERMISSIONS | access.mode();
        let default = (kind == FileKind::Directory).then_some(default);
        Ok((mode, Lists { access: (!access.is_mode()).then_some(access), default }))
    }

    /// Stores the ACLs of a new inode. They are no larger than those of its directory. The caller writes the
    /// inode.
    pub fn give_lists(&mut self, inode: &mut Inode, lists: &Lists) -> Result<()> {
        for (name, list) in [(acl::ACCESS, &lists.access), (acl::DEFAULT, &lists.default)] {
            let Some(list) = list else { continue };
            let value = list.to_bytes();
            inode.xattrs.add(name, &value);
            self.txn.save(Table::Xattr, &key::xattr(inode.attr.ino, name), &value)?;
        }
        Ok(())
    }

    pub fn free_xattrs(&mut self, inode: &Inode) -> Result<()> {
        if inode.xattrs.is_empty() {
            return Ok(());
        }
        for at in self.txn.keys(Table::Xattr, &key::inode(inode.attr.ino))? {
            self.txn.delete(Table::Xattr, &at)?;
        }
        Ok(())
    }
}

impl<'a> Executor<'a> {
    pub fn xattrs(&mut self) -> XattrRecords<'_, 'a> {
        XattrRecords { txn: self.txn, changes: &mut self.changes }
    }

    pub fn set_xattr(&mut self, ino: InodeId, ask: &SetXattr<'_>) -> Step {
        let mut inode = self.txn.inode(ino)?.ok_or(Kind::Stale)?;
        if ask.name == Payer::XATTR && self.has_payers()? {
            return self.set_payer(inode, ask.value);
        }
        let space = space(inode.attr.kind, ask.name)?;
        if ask.value.len() > XATTR_VALUE_MAX {
            return Err(Kind::ValueTooLong.into());
        }
        if !space.is_acl() {
            let there = self.txn.xattr(&inode, ask.name)?.is_some();
            match ask.mode {
                XattrMode::Create if there => return Err(Kind::Exists.into()),
                XattrMode::Replace if !there => return Err(Kind::NoData.into()),
                _ => {}
            }
            self.xattrs().put_xattr(&mut inode, ask.name, ask.value)?;
            return self.xattr_changed(inode, false);
        }
        let list = Acl::parse(ask.value)?;
        match (space, list) {
            (XattrSpace::Access, Some(list)) => {
                self.xattrs().put_acl(&mut inode, &list)?;
                let attr = &mut inode.attr;
                attr.mode = attr.mode & !PERMISSIONS | list.mode();
                if ask.kill_sgid {
                    attr.mode &= !SET_GID;
                }
            }
            (_, Some(list)) => self.xattrs().put_xattr(&mut inode, acl::DEFAULT, &list.to_bytes())?,
            (_, None) => self.xattrs().delete_xattr(&mut inode, ask.name)?,
        }
        self.xattr_changed(inode, true)
    }

    fn set_payer(&mut self, mut inode: Inode, value: &[u8]) -> Step {
        if inode.attr.kind != FileKind::File || inode.attr.uid != 0 || Payer::parse(value).is_none() {
            return Err(Kind::Invalid.into());
        }
        let before = inode.clone();
        let old_payer = super::record::payer(&*self.txn, &before)?;
        self.xattrs().put_xattr(&mut inode, Payer::XATTR, value)?;
        // Writing the inode subtracts its old record from whoever pays for that now.
        self.ledger.count(&before, old_payer, -1);
        self.accounts().count_inode(&before, 1)?;
        self.xattr_changed(inode, false)
    }

    pub fn remove_xattr(&mut self, ino: InodeId, name: &[u8]) -> Step {
        let mut inode = self.txn.inode(ino)?.ok_or(Kind::Stale)?;
        let space = space(inode.attr.kind, name)?;
        if self.txn.xattr(&inode, name)?.is_none() {
            // Without an ACL, the permission bits are the list, so removing it succeeds.
            let gone = space.is_acl();
            return if gone { Ok(Reply::Attr(inode.attr)) } else { Err(Kind::NoData.into()) };
        }
        self.xattrs().delete_xattr(&mut inode, name)?;
        self.xattr_changed(inode, space.is_acl())
    }

    fn xattr_changed(&mut self, mut inode: Inode, acl: bool) -> Step {
        if acl && let Some(share) = share_of(&*self.txn, &inode)? {
            self.open(&mut inode, share)?;
        }
        inode.attr.ctime = self.now();
        self.put_inode(&inode)?;
        let ino = inode.attr.ino;
        if acl {
            self.changed(Change::Acl(ino));
        }
        self.changed(Change::Inode { ino, data: false });
        Ok(Reply::Attr(inode.attr))
    }
}

/// The ACLs that a new inode inherits.
#[derive(Default)]
pub(crate) struct Lists {
    access: Option<Acl>,
    default: Option<Acl>,
}

impl Xattrs {
    pub fn is_empty(&self) -> bool {
        self.names == 0
    }

    fn add(&mut self, name: &[u8], value: &[u8]) {
        self.names += name.len() as u32 + 1;
        self.values += value.len() as u32;
    }

    fn take(&mut self, name: &[u8], value: &[u8]) {
        self.names = self.names.saturating_sub(name.len() as u32 + 1);
        self.values = self.values.saturating_sub(value.len() as u32);
    }
}
