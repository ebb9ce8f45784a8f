//! Permission checks by mode bits, following Linux. Pure.

use crate::request::{Call, Request};
use hfcache_base::meta::{Attr, FileKind, SET_GID, SetAttr, SetTime, XattrSpace};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Kind, Result};

/// Read a file, or list a directory.
const READ: u32 = 4;
/// Write to a file, or change names in a directory.
const WRITE: u32 = 2;
/// Execute a file, or search a directory.
pub(super) const SEARCH: u32 = 1;

/// The sticky bit: only owners may remove names from the directory.
pub(super) const STICKY: u32 = 0o1000;
const SET_ID: u32 = 0o6000;
/// Opens a program to run it, which needs no read permission.
const EXECUTE: u32 = 0x20;

/// A user with a single group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Credentials {
    pub uid: u32,
    pub gid: u32,
}

impl Credentials {
    /// Whether this is the owner or root.
    fn owns(self, attr: &Attr) -> bool {
        self.uid == 0 || self.uid == attr.uid
    }
}

/// Checks whether a squashed caller may do this. Returns a call to use instead, if it may do less than the
/// kernel thinks.
pub(super) fn check(view: &dyn MetaView, who: Credentials, request: &Request) -> Result<Option<Call>> {
    let attr = || view.attr(request.ino);
    match &request.call {
        Call::Lookup { .. } => require(&attr()?, who, SEARCH)?,
        Call::Access { want } => require(&attr()?, who, want & 7)?,
        Call::Open { flags } => require(&attr()?, who, wanted(*flags))?,
        Call::Opendir { .. } => require(&attr()?, who, READ)?,
        Call::Make { .. } | Call::Link { .. } | Call::Create { .. } | Call::Tmpfile { .. } => {
            may_change_names(&attr()?, who)?;
        }
        Call::Unlink { name } | Call::Rmdir { name } => check_removal(view, request.ino, name, who)?,
        Call::Rename { name, new_parent, new_name, .. } => {
            check_removal(view, request.ino, name, who)?;
            check_removal(view, *new_parent, new_name, who)?;
        }
        Call::Setattr { set, handle } => {
            let set = may_set(&attr()?, who, set, handle.is_some())?;
            return Ok(Some(Call::Setattr { set, handle: *handle }));
        }
        Call::Getxattr { name, .. } => may_get_xattr(&attr()?, who, XattrSpace::of(name)?)?,
        Call::Removexattr { name } => may_set_xattr(&attr()?, who, XattrSpace::of(name)?)?,
        Call::Setxattr { name, value, mode, kill_sgid } => {
            let attr = attr()?;
            may_set_xattr(&attr, who, XattrSpace::of(name)?)?;
            // The kernel assumes that the caller may keep it.
            let kill_sgid = *kill_sgid || who.uid != 0 && who.gid != attr.gid;
            let name = name.clone();
            let value = value.clone();
            return Ok(Some(Call::Setxattr { name, value, mode: *mode, kill_sgid }));
        }
        _ => {}
    }
    Ok(None)
}

fn require(attr: &Attr, who: Credentials, want: u32) -> Result<(), Kind> {
    if may(attr, who, want) { Ok(()) } else { Err(Kind::AccessDenied) }
}

/// Whether a name may be removed or replaced.
fn check_removal(view: &dyn MetaView, dir: InodeId, name: &[u8], who: Credentials) -> Result<()> {
    let dir = view.attr(dir)?;
    match view.lookup(dir.ino, name) {
        Ok(there) => may_remove(&dir, &there, who)?,
        Err(e) if e.kind() == Kind::NotFound => may_change_names(&dir, who)?,
        Err(e) => return Err(e),
    }
    Ok(())
}

/// Whether mode bits allow all of `want`.
pub(super) fn may(attr: &Attr, who: Credentials, want: u32) -> bool {
    if who.uid == 0 {
        // Root may do everything except run a program that nobody may run.
        let program = attr.kind == FileKind::File && want & SEARCH != 0;
        return !program || attr.mode & 0o111 != 0;
    }
    let class = if who.uid == attr.uid {
        6
    } else if who.gid == attr.gid {
        3
    } else {
        0
    };
    attr.mode >> class & want == want
}

/// The permissions that open(2)'s flags need.
pub(super) fn wanted(flags: u32) -> u32 {
    let mode = match flags as i32 & libc::O_ACCMODE {
        libc::O_RDONLY if flags & EXECUTE != 0 => SEARCH,
        libc::O_RDONLY => READ,
        libc::O_WRONLY => WRITE,
        _ => READ | WRITE,
    };
    if flags as i32 & libc::O_TRUNC != 0 { mode | WRITE } else { mode }
}

/// Whether names in a directory may be changed.
fn may_change_names(dir: &Attr, who: Credentials) -> Result<(), Kind> {
    require(dir, who, WRITE | SEARCH)
}

/// Whether a name may be removed from a directory.
fn may_remove(dir: &Attr, there: &Attr, who: Credentials) -> Result<(), Kind> {
    may_change_names(dir, who)?;
    if dir.mode & STICKY != 0 && !who.owns(there) && !who.owns(dir) {
        return Err(Kind::NotPermitted);
    }
    Ok(())
}

/// Checks whether attributes may be set. Returns those to set: without a set-group-id bit if the caller is
/// not in the group. With `open`, the caller has the file open for writing, so changing its size was
/// permitted then.
fn may_set(attr: &Attr, who: Credentials, set: &SetAttr, open: bool) -> Result<SetAttr, Kind> {
    let mut set = set.clone();
    let owns = who.owns(attr);
    if let Some(mode) = &mut set.mode {
        // The kernel does this for everyone who writes to a file with set-id bits.
        let clears = *mode & !SET_ID == attr.mode & !SET_ID && *mode & !attr.mode == 0;
        if !owns && !(clears && (open || may(attr, who, WRITE))) {
            return Err(Kind::NotPermitted);
        }
        let own_group = who.uid == 0 || who.gid == set.gid.unwrap_or(attr.gid);
        if !own_group && attr.kind != FileKind::Directory {
            *mode &= !SET_GID;
        }
    }
    if set.uid.is_some_and(|uid| who.uid != 0 && !(owns && uid == attr.uid)) {
        return Err(Kind::NotPermitted);
    }
    if set.gid.is_some_and(|gid| who.uid != 0 && !(owns && (gid == attr.gid || gid == who.gid))) {
        return Err(Kind::NotPermitted);
    }
    if set.size.is_some() && !open && !may(attr, who, WRITE) {
        return Err(Kind::AccessDenied);
    }
    // The kernel assumes that the caller may keep them.
    set.kill_suid |= set.size.is_some() && who.uid != 0;
    // Truncating a file sets its own times.
    if set.size.is_none() {
        let times = [set.atime, set.mtime];
        if !owns && times.iter().any(|t| matches!(t, Some(SetTime::To(_)))) {
            return Err(Kind::NotPermitted);
        }
        if !owns && times.iter().any(Option::is_some) && !may(attr, who, WRITE) {
            return Err(Kind::AccessDenied);
        }
    }
    Ok(set)
}

/// Whether an attribute may be read.
fn may_get_xattr(attr: &Attr, who: Credentials, space: XattrSpace) -> Result<(), Kind> {
    match space {
        XattrSpace::User => require(attr, who, READ),
        XattrSpace::Trusted => Err(Kind::NoData),
        XattrSpace::Security | XattrSpace::Access | XattrSpace::Default => Ok(()),
    }
}

/// Whether an attribute may be set or removed.
fn may_set_xattr(attr: &Attr, who: Credentials, space: XattrSpace) -> Result<(), Kind> {
    let owns = who.owns(attr);
    let sticky = attr.kind == FileKind::Directory && attr.mode & STICKY != 0;
    match space {
        XattrSpace::User if sticky && !owns => Err(Kind::NotPermitted),
        XattrSpace::User => require(attr, who, WRITE),
        XattrSpace::Access | XattrSpace::Default if owns => Ok(()),
        _ => Err(Kind::NotPermitted),
    }
}

const _: () = assert!(READ | WRITE | SEARCH == 7);

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::InodeId;
    use hfcache_base::meta::Timestamp;

    const ROOT: Credentials = Credentials { uid: 0, gid: 0 };
    const OWNER: Credentials = Credentials { uid: 1, gid: 9 };
    const MEMBER: Credentials = Credentials { uid: 2, gid: 1 };
    const OTHER: Credentials = Credentials { uid: 3, gid: 3 };

    fn attr(kind: FileKind, mode: u32) -> Attr {
        let start = Timestamp(0);
        Attr {
            ino: InodeId(5),
            kind,
            mode,
            nlink: 1,
            uid: 1,
            gid: 1,
            rdev: 0,
            size: 0,
            allocated: 0,
            atime: start,
            mtime: start,
            ctime: start,
            data_version: 1,
        }
    }

    fn file(mode: u32) -> Attr {
        attr(FileKind::File, mode)
    }

    #[test]
    fn the_first_class_that_fits_decides() {
        for (mode, want, owner, member, other, root) in [
            (0o640, READ, true, true, false, true),
            (0o640, WRITE, true, false, false, true),
            (0o077, READ, false, true, true, true),
            (0o604, READ, true, false, true, true),
            (0o711, SEARCH, true, true, true, true),
            (0o600, SEARCH, false, false, false, false),
            (0o000, READ | WRITE, false, false, false, true),
        ] {
            let file = file(mode);
            for (who, expected) in [(OWNER, owner), (MEMBER, member), (OTHER, other), (ROOT, root)] {
                assert_eq!(may(&file, who, want), expected, "{mode:o} {want} {who:?}");
            }
        }
        assert!(may(&attr(FileKind::Directory, 0), ROOT, SEARCH));
    }

    #[test]
    fn flags_of_open() {
        let flags = |f: i32| wanted(f as u32);
        assert_eq!(flags(libc::O_RDONLY), READ);
        assert_eq!(flags(libc::O_WRONLY | libc::O_APPEND), WRITE);
        assert_eq!(flags(libc::O_RDWR), READ | WRITE);
        assert_eq!(flags(libc::O_RDONLY | libc::O_TRUNC), READ | WRITE);
        assert_eq!(wanted(EXECUTE), SEARCH);
    }

    #[test]
    fn the_sticky_bit_keeps_what_is_others() {
        let plain = attr(FileKind::Directory, 0o777);
        let sticky = attr(FileKind::Directory, 0o1777);
        let theirs = Attr { uid: 8, ..file(0o666) };
        assert_eq!(may_remove(&plain, &theirs, OTHER), Ok(()));
        assert_eq!(may_remove(&sticky, &theirs, OTHER), Err(Kind::NotPermitted));
        assert_eq!(may_remove(&sticky, &theirs, Credentials { uid: 8, gid: 8 }), Ok(()));
        assert_eq!(may_remove(&sticky, &theirs, OWNER), Ok(()));
        assert_eq!(may_remove(&sticky, &theirs, ROOT), Ok(()));
        assert_eq!(may_remove(&attr(FileKind::Directory, 0o755), &theirs, OTHER), Err(Kind::AccessDenied));
    }

    #[test]
    fn attributes_are_their_owners() {
        let set = |change: fn(&mut SetAttr)| {
            let mut set = SetAttr::default();
            change(&mut set);
            set
        };
        let denied = |who, set: &SetAttr, mode| may_set(&file(mode), who, set, false).err();
        let chmod = set(|s| s.mode = Some(0o600));
        assert_eq!(
            (denied(OWNER, &chmod, 0), denied(OTHER, &chmod, 0o666)),
            (None, Some(Kind::NotPermitted))
        );
        let drop_set_id = set(|s| s.mode = Some(0o755));
        assert_eq!(denied(OTHER, &drop_set_id, 0o4755), Some(Kind::NotPermitted));
        assert!(may_set(&file(0o4755), OTHER, &drop_set_id, true).is_ok(), "by writing to it");
        assert_eq!(denied(OTHER, &set(|s| s.mode = Some(0o777)), 0o4777), None);
        // The owner is not in the group.
        let set_gid = set(|s| s.mode = Some(0o2755));
        assert_eq!(may_set(&file(0o755), OWNER, &set_gid, false).unwrap().mode, Some(0o755));
        assert_eq!(may_set(&file(0o755), ROOT, &set_gid, false).unwrap().mode, Some(0o2755));
        let chown = set(|s| s.uid = Some(2));
        assert_eq!((denied(OWNER, &chown, 0o777), denied(ROOT, &chown, 0)), (Some(Kind::NotPermitted), None));
        assert_eq!(denied(OWNER, &set(|s| s.uid = Some(1)), 0), None);
        assert_eq!(denied(OWNER, &set(|s| s.gid = Some(9)), 0), None);
        assert_eq!(denied(OWNER, &set(|s| s.gid = Some(8)), 0), Some(Kind::NotPermitted));
        assert_eq!(denied(MEMBER, &set(|s| s.gid = Some(1)), 0o777), Some(Kind::NotPermitted));
        let cut = set(|s| s.size = Some(0));
        assert_eq!(
            (denied(OTHER, &cut, 0o644), denied(OTHER, &cut, 0o646)),
            (Some(Kind::AccessDenied), None)
        );
        assert!(may_set(&file(0o644), OTHER, &cut, true).is_ok());
        let touch = set(|s| s.mtime = Some(SetTime::Now));
        assert_eq!(
            (denied(OTHER, &touch, 0o644), denied(OTHER, &touch, 0o646)),
            (Some(Kind::AccessDenied), None)
        );
        let back = set(|s| s.mtime = Some(SetTime::To(Timestamp(0))));
        assert_eq!((denied(OTHER, &back, 0o666), denied(OWNER, &back, 0)), (Some(Kind::NotPermitted), None));
    }

    #[test]
    fn attributes_need_the_rights_of_the_mode() {
        let mut attr = Attr { gid: 9, ..file(0o640) };
        let owner = Credentials { uid: 1, gid: 1 };
        let member = Credentials { uid: 2, gid: 9 };
        let other = Credentials { uid: 3, gid: 3 };
        let get = |who, space| may_get_xattr(&attr, who, space).err();
        assert_eq!((get(owner, XattrSpace::User), get(member, XattrSpace::User)), (None, None));
        assert_eq!(get(other, XattrSpace::User), Some(Kind::AccessDenied));
        assert_eq!(get(owner, XattrSpace::Trusted), Some(Kind::NoData));
        assert_eq!(get(other, XattrSpace::Access), None);
        let set = |who, space| may_set_xattr(&attr, who, space).err();
        assert_eq!(set(owner, XattrSpace::User), None);
        assert_eq!(set(member, XattrSpace::User), Some(Kind::AccessDenied));
        assert_eq!((set(owner, XattrSpace::Access), set(owner, XattrSpace::Default)), (None, None));
        assert_eq!(set(member, XattrSpace::Access), Some(Kind::NotPermitted));
        for space in [XattrSpace::Trusted, XattrSpace::Security] {
            assert_eq!(set(owner, space), Some(Kind::NotPermitted));
        }
        attr.kind = FileKind::Directory;
        attr.mode = 0o1777;
        let set = |who, space| may_set_xattr(&attr, who, space).err();
        assert_eq!(
            (set(owner, XattrSpace::User), set(other, XattrSpace::User)),
            (None, Some(Kind::NotPermitted))
        );
    }
}
