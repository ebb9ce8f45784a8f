//! Keeps a restore from giving files to other users.
//!
//! Restores go by path, but the directory at a path may be another one than before. Its owner can replace
//! what is in it, and its permissions decide who else gets there.

use hfcache_base::acl::ACCESS;
use hfcache_base::meta::{Attr, FileKind, Share};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Kind, Result};
use std::collections::BTreeMap;

/// The error for an entry whose directory was replaced by one that more users have access to.
pub const REPLACED: Kind = Kind::Changed;
/// The error for a private entry that a shared directory would open.
pub const PRIVATE: Kind = Kind::NotPermitted;

const STICKY: u32 = 0o1000;

/// Where an entry would be restored to.
#[derive(Clone, Copy)]
pub struct Destination {
    pub directory: InodeId,
    /// How many directories to compare, from this one upwards. Those above them were chosen by the user.
    pub levels: usize,
    /// Whether the running command has restored the directory.
    pub is_restored: bool,
}

/// The value of [`Destination::levels`] for a path in the tree. `to` is the argument of `--to`.
pub fn levels(target: &[u8], to: Option<&[u8]>) -> usize {
    let depth = |path: &[u8]| path.split(|b| *b == b'/').filter(|name| !name.is_empty()).count();
    depth(target).saturating_sub(1 + to.map_or(0, depth))
}

/// Compares the directories above an entry with those that it was in, from `was_in` in `then` upwards. Fails
/// with [`REPLACED`].
pub fn check_directories(
    then: &dyn MetaView,
    was_in: InodeId,
    entry: &Attr,
    now: &dyn MetaView,
    to: Destination,
) -> Result<()> {
    let mut old = was_in;
    let mut new = to.directory;
    for level in 0..to.levels {
        if old == new {
            break;
        }
        let is = now.attr(new)?;
        let was = match then.attr(old) {
            Ok(was) => was,
            // The trash forgets a directory when it restores it. Then only the owner is left to judge by.
            Err(e) if e.kind() == Kind::NotFound => {
                let is_safe = level > 0 || to.is_restored || is.uid == 0 || is.uid == entry.uid;
                return if is_safe || share_over(now, new)?.is_some() {
                    Ok(())
                } else {
                    Err(REPLACED.into())
                };
            }
            Err(e) => return Err(e),
        };
        if admits_more(then, &was, now, &is)? {
            return Err(REPLACED.into());
        }
        old = then.directory_of(old)?;
        new = now.directory_of(new)?;
    }
    Ok(())
}

/// Whether anybody may do more with the entries of the directory `is` than with those of `was`.
fn admits_more(then: &dyn MetaView, was: &Attr, now: &dyn MetaView, is: &Attr) -> Result<bool> {
    let old_acl = then.xattr(was.ino, ACCESS)?;
    let new_acl = now.xattr(is.ino, ACCESS)?;
    let was_open = |bits| was.mode & (bits | STICKY) == bits && old_acl.is_none();
    if was_open(0o777) {
        return Ok(false);
    }
    // In a shared directory, the owner has no more rights than the others.
    let is_equal = was_open(0o770) && is.gid == was.gid && share_over(now, is.ino)?.is_some();
    let has_new_owner = is.uid != was.uid && is.uid != 0 && !is_equal;
    let has_new_acl = old_acl != new_acl || new_acl.is_some() && is.gid != was.gid;
    let lost_sticky = was.mode & !is.mode & STICKY != 0 && is.mode & 0o022 != 0;
    let admits_others = is.mode & 0o077 != 0 && (has_new_acl || gained(was, is) != 0);
    Ok(has_new_owner || lost_sticky || admits_others)
}

/// The rights (`rwx`) that somebody other than the owner has on `is`, but not on `was`.
fn gained(was: &Attr, is: &Attr) -> u32 {
    let group = was.mode >> 3 & 7;
    let others = was.mode & 7;
    let had = if is.gid == was.gid { group << 3 | others } else { (group & others) * 0o11 };
    let new = is.mode & 0o077 & !had;
    new >> 3 | new & 7
}

/// Fails with [`PRIVATE`] if more users could read a new entry like `was` in this directory. `own` is its own
/// policy.
pub fn check_sharing(was: &Attr, own: Option<Share>, now: &dyn MetaView, directory: InodeId) -> Result<()> {
    let mut is = was.clone();
    if let Some(share) = own.or(share_over(now, directory)?) {
        share.open(&mut is);
    }
    if was.kind != FileKind::Symlink && gained(was, &is) & 4 != 0 { Err(PRIVATE.into()) } else { Ok(()) }
}

/// The policy for the entries of a directory.
fn share_over(view: &dyn MetaView, mut dir: InodeId) -> Result<Option<Share>> {
    let shares: BTreeMap<InodeId, Share> = view.shares()?.into_iter().collect();
    while !shares.contains_key(&dir) && dir != InodeId::ROOT {
        dir = view.parent(dir)?;
    }
    Ok(shares.get(&dir).copied())
}
