//! Who may read what, by the same rules as on the mount, where the kernel checks them. Pure.

use crate::acl::{Acl, Tag};
use crate::meta::Attr;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

pub use crate::rights::NOBODY;

pub const READ: u32 = 4;
/// Change a file, or names in a directory.
pub const WRITE: u32 = 2;
/// Use names in a directory.
pub const SEARCH: u32 = 1;

/// A user of the cluster. Clients that cannot be identified may read what all users may.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    pub uid: u32,
    /// The primary and all other groups.
    pub gids: Vec<u32>,
}

impl User {
    /// The user as whom the cluster does its own work.
    pub const SUPERUSER: Self = Self { uid: 0, gids: Vec::new() };
}

/// The attributes of an inode that decide who may use it.
#[derive(Clone, Copy, Debug)]
pub struct Ownership {
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

impl From<&Attr> for Ownership {
    fn from(attr: &Attr) -> Self {
        Self { mode: attr.mode, uid: attr.uid, gid: attr.gid }
    }
}

impl From<&Metadata> for Ownership {
    fn from(file: &Metadata) -> Self {
        Self { mode: file.mode() & 0o7777, uid: file.uid(), gid: file.gid() }
    }
}

/// Whether only some users may read this directory.
pub fn is_private(dir: impl Into<Ownership>) -> bool {
    !may(None, dir, None, READ | SEARCH)
}

/// Whether an ACL could change the result of [`may`].
pub fn depends_on_acl(user: Option<&User>, attr: &Attr) -> bool {
    user.is_some_and(|user| user.uid != 0 && user.uid != attr.uid) && attr.mode & 0o070 != 0
}

/// Whether the user may do all of `want` with an inode.
pub fn may(user: Option<&User>, attr: impl Into<Ownership>, acl: Option<&Acl>, want: u32) -> bool {
    let attr = attr.into();
    let allows = |permissions: u32| permissions & want == want;
    let Some(user) = user else { return allows(attr.mode) };
    if user.uid == 0 {
        return true;
    }
    if user.uid == attr.uid {
        return allows(attr.mode >> 6);
    }
    let Some(acl) = acl else {
        return allows(if user.gids.contains(&attr.gid) { attr.mode >> 3 } else { attr.mode });
    };
    let entries = acl.entries();
    let entry = |wanted| entries.iter().find(|(tag, _)| *tag == wanted).map(|(_, permissions)| *permissions);
    let mask = entry(Tag::Mask).unwrap_or(7);
    if let Some(named) = entry(Tag::User(user.uid)) {
        return allows(named & mask);
    }
    let of_group = |(tag, permissions): &(Tag, u32)| match tag {
        Tag::OwningGroup => user.gids.contains(&attr.gid).then_some(*permissions),
        Tag::Group(gid) => user.gids.contains(gid).then_some(*permissions),
        _ => None,
    };
    let mut groups = entries.iter().filter_map(of_group).peekable();
    if groups.peek().is_none() { allows(attr.mode) } else { groups.any(|group| allows(group & mask)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::InodeId;
    use crate::meta::{FileKind, Timestamp};

    fn attr(mode: u32) -> Attr {
        Attr {
            ino: InodeId(9),
            kind: FileKind::File,
            mode,
            nlink: 1,
            uid: 1000,
            gid: 100,
            rdev: 0,
            size: 0,
            allocated: 0,
            atime: Timestamp(0),
            mtime: Timestamp(0),
            ctime: Timestamp(0),
            data_version: 1,
        }
    }

    fn user(uid: u32, gids: &[u32]) -> Option<User> {
        Some(User { uid, gids: gids.to_vec() })
    }

    #[test]
    fn the_mode_decides_by_class() {
        let reads = |who: Option<User>, mode| may(who.as_ref(), &attr(mode), None, READ);
        assert!(reads(None, 0o604) && !reads(None, 0o660));
        assert!(reads(user(0, &[0]), 0o000));
        assert!(reads(user(1000, &[7]), 0o400) && !reads(user(1000, &[100]), 0o044));
        assert!(reads(user(7, &[7, 100]), 0o640) && !reads(user(7, &[7, 100]), 0o604));
        assert!(reads(user(7, &[7]), 0o604) && !reads(user(7, &[7]), 0o640));
    }

    #[test]
    fn a_list_decides_for_those_it_names() {
        // The owner, uid 7 and groups 100 (none) and 200, as the attribute stores them.
        let mut value = 2u32.to_le_bytes().to_vec();
        let entries: [(u16, u16, u32); 7] = [
            (1, 6, u32::MAX),
            (2, 4, 7),
            (2, 0, 8),
            (4, 0, u32::MAX),
            (8, 4, 200),
            (0x10, 5, u32::MAX),
            (0x20, 0, u32::MAX),
        ];
        for (tag, permissions, id) in entries {
            value.extend(tag.to_le_bytes());
            value.extend(permissions.to_le_bytes());
            value.extend(id.to_le_bytes());
        }
        let acl = Acl::parse(&value).unwrap().unwrap();
        // The group bits are the mask, not the rights of the owning group.
        let file = attr(0o650);
        let reads = |who: Option<User>| may(who.as_ref(), &file, Some(&acl), READ);
        assert!(reads(user(7, &[7])) && !reads(user(8, &[200])) && reads(user(9, &[200])));
        assert!(
            !reads(user(9, &[100])) && reads(user(9, &[100, 200])) && !reads(user(9, &[9])) && !reads(None)
        );
        assert!(depends_on_acl(user(7, &[]).as_ref(), &file) && !depends_on_acl(None, &file));
        assert!(!depends_on_acl(user(7, &[]).as_ref(), &attr(0o604)));
    }
}
