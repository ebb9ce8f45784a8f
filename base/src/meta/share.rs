//! Shared trees: a policy for modes and groups that keeps users from locking each other out.

use super::{Attr, FileKind, SET_GID};
use serde::{Deserialize, Serialize};

const OTHERS: u32 = 0o007;

/// The policy of a directory and everything below it. All users get the permissions of the owner, so nobody
/// is locked out by a umask, a 0600 temporary file or a `chmod 0700`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// Everything belongs to this group, and only its members are users of the tree. `None` means everyone.
    pub group: Option<u32>,
}

impl Share {
    /// The mode bits of an entry in the tree when `mode` was requested. Directories are set-gid and never
    /// sticky, so that every user can delete and replace. Files are never set-id, because others can write
    /// them.
    pub const fn mode(self, kind: FileKind, mode: u32) -> u32 {
        if matches!(kind, FileKind::Symlink) {
            return mode;
        }
        let owner = mode >> 6 & 7;
        let wide = owner << 6 | owner << 3 | owner;
        let bits = (wide | mode & 0o777) & if self.group.is_some() { !OTHERS } else { !0 };
        if matches!(kind, FileKind::Directory) { bits | SET_GID } else { bits }
    }

    /// The group of an entry in the tree when `gid` was requested.
    pub const fn gid(self, gid: u32) -> u32 {
        match self.group {
            Some(group) => group,
            None => gid,
        }
    }

    /// Applies the policy; returns whether anything changed.
    pub fn open(self, attr: &mut Attr) -> bool {
        let mode = self.mode(attr.kind, attr.mode);
        let gid = self.gid(attr.gid);
        let changed = (mode, gid) != (attr.mode, attr.gid);
        attr.mode = mode;
        attr.gid = gid;
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_owner_may_all_may_or_the_group() {
        let all = Share { group: None };
        let group = Share { group: Some(7) };
        for (kind, mode, for_all, for_group) in [
            (FileKind::File, 0o600, 0o666, 0o660),
            (FileKind::File, 0o644, 0o666, 0o660),
            (FileKind::File, 0o444, 0o444, 0o440),
            (FileKind::File, 0o700, 0o777, 0o770),
            (FileKind::File, 0o6755, 0o777, 0o770),
            (FileKind::File, 0o007, 0o007, 0),
            (FileKind::File, 0, 0, 0),
            (FileKind::Directory, 0o700, 0o2777, 0o2770),
            (FileKind::Directory, 0o1777, 0o2777, 0o2770),
            (FileKind::Directory, 0o555, 0o2555, 0o2550),
            (FileKind::Socket, 0o755, 0o777, 0o770),
            (FileKind::Symlink, 0o777, 0o777, 0o777),
        ] {
            assert_eq!(all.mode(kind, mode), for_all, "{kind:?} {mode:o}");
            assert_eq!(group.mode(kind, mode), for_group, "{kind:?} {mode:o} for a group");
            assert_eq!(all.mode(kind, for_all), for_all, "twice");
            assert_eq!(group.mode(kind, for_group), for_group, "twice");
        }
        assert_eq!((all.gid(3), group.gid(3)), (3, 7));
    }
}
