//! Attributes of inodes: owner, mode, size and times.

use super::Delta;
use crate::kv::Read;
use crate::state::executor::{Executor, Step};
use crate::state::record::Inode;
use crate::state::share::share_of;
use hfcache_base::limits::{FILE_SIZE_MAX, TOUCH_MAX};
use hfcache_base::meta::{Attr, Change, FileKind, Presence, Reply, SET_GID, SetAttr, SetTime, Timestamp};
use hfcache_base::{InodeId, Kind, Result};

const STICKY: u32 = 0o1000;
const SET_UID: u32 = 0o4000;
const GROUP_EXEC: u32 = 0o010;

/// Owner, group and sticky bit: what [`Change::Owner`] reports.
fn owners(attr: &Attr) -> (u32, u32, bool) {
    (attr.uid, attr.gid, attr.kind == FileKind::Directory && attr.mode & STICKY != 0)
}

impl Executor<'_> {
    pub fn set_attr(&mut self, ino: InodeId, set: &SetAttr) -> Step {
        let mut inode = self.txn.inode(ino)?.ok_or(Kind::Stale)?;
        if let Some(size) = set.size {
            match inode.attr.kind {
                FileKind::File if size > 0 && inode.attr.is_absent() => return Err(Kind::NoData.into()),
                FileKind::File if size <= FILE_SIZE_MAX => {}
                FileKind::File => return Err(Kind::TooLarge.into()),
                FileKind::Directory => return Err(Kind::IsDirectory.into()),
                _ => return Err(Kind::Invalid.into()),
            }
        }
        if set.uid == Some(u32::MAX) || set.gid == Some(u32::MAX) {
            return Err(Kind::Invalid.into());
        }
        if *set == SetAttr::default() {
            return Ok(Reply::Attr(inode.attr));
        }
        let now = self.now();
        let before = owners(&inode.attr);
        inode.attr.ctime = now;
        let opened = set_permissions(&*self.txn, &mut inode, set)?;
        if set.mode.is_some() || opened {
            self.xattrs().chmod_acl(&mut inode)?;
        }
        if !inode.is_directory() && (sets_owner(set) || set.size.is_some() || set.kill_suid) {
            self.xattrs().kill_capability(&mut inode)?;
        }
        let data = set.size.is_some_and(|size| size != inode.attr.size);
        if let (true, Some(size)) = (data, set.size) {
            let mut delta = Delta::default();
            self.extents().clear(&mut inode, size..u64::MAX, &mut delta)?;
            self.chunks().count_refs(delta)?;
            inode.attr.size = size;
            inode.attr.set_presence(Presence::Present);
            inode.attr.mtime = now;
            inode.attr.data_version = self.next_version(inode.attr.data_version);
        }
        let time = |t: SetTime| match t {
            SetTime::Now => now,
            SetTime::To(t) => t,
        };
        if let Some(t) = set.atime {
            inode.attr.atime = time(t);
        }
        if let Some(t) = set.mtime {
            inode.attr.mtime = time(t);
        }
        self.put_inode(&inode)?;
        if before != owners(&inode.attr) {
            self.changed(Change::Owner(ino));
        }
        self.changed(Change::Inode { ino, data });
        Ok(Reply::Attr(inode.attr))
    }

    pub fn touch(&mut self, reads: &[(InodeId, Timestamp)]) -> Step {
        if reads.len() > TOUCH_MAX {
            return Err(Kind::Invalid.into());
        }
        let mut touched = 0;
        for (ino, read) in reads {
            let Some(mut inode) = self.txn.inode(*ino)? else { continue };
            if !inode.attr.atime_due(*read) {
                continue;
            }
            inode.attr.atime = *read;
            self.put_inode(&inode)?;
            self.changed(Change::Inode { ino: *ino, data: false });
            touched += 1;
        }
        Ok(Reply::Count(touched))
    }
}

const fn sets_owner(set: &SetAttr) -> bool {
    set.uid.is_some() || set.gid.is_some()
}

/// Sets owner, group and mode, by the rules of chown(2) and of the shared tree that the inode is in. Returns
/// whether the tree's policy had to change something.
fn set_permissions<R: Read + ?Sized, I>(store: &R, inode: &mut Inode<I>, set: &SetAttr) -> Result<bool> {
    let share = if set.mode.is_some() || sets_owner(set) { share_of(store, inode)? } else { None };
    let attr = &mut inode.attr;
    attr.uid = set.uid.unwrap_or(attr.uid);
    attr.gid = set.gid.unwrap_or(attr.gid);
    if let Some(mode) = set.mode {
        attr.mode = mode & 0o7777;
    } else if sets_owner(set) && attr.kind != FileKind::Directory {
        kill_set_id(&mut attr.mode);
    }
    if set.kill_suid && attr.kind == FileKind::File {
        kill_set_id(&mut attr.mode);
    }
    Ok(share.is_some_and(|share| share.open(attr)))
}

/// See [`MetaView::has_attr`](hfcache_base::seam::MetaView::has_attr).
pub(crate) fn has_attr<I>(store: &impl Read, mut inode: Inode<I>, set: &SetAttr) -> Result<bool> {
    let changes_more = set.size.is_some() || set.atime.is_some() || set.mtime.is_some();
    // An ACL may differ although the mode is the same, and a chown removes capabilities.
    if changes_more || !inode.xattrs.is_empty() {
        return Ok(false);
    }
    let before = inode.attr.clone();
    set_permissions(store, &mut inode, set)?;
    Ok(inode.attr == before)
}

/// What a write or chown by an unprivileged user does. As on Linux, set-gid without group-execute stays: it
/// marks mandatory locking and is no privilege.
fn kill_set_id(mode: &mut u32) {
    *mode &= !SET_UID;
    if *mode & GROUP_EXEC != 0 {
        *mode &= !SET_GID;
    }
}
