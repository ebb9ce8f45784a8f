//! Who may read a repository in an ordinary directory: what a source says, and how a target is closed if no
//! node can do that.

use super::PlainRepo;
use super::place::{DiskPlace, user};
use hfcache_base::access::{Ownership, READ, SEARCH, User, may};
use hfcache_base::acl::{ACCESS, Acl, Tag};
use hfcache_base::meta::SET_GID;
use hfcache_layout::rules::imported::Restriction;
use hfcache_layout::rules::readers::{GATE, GATED_UPSTREAM, Readers, RepoGate, named_users};
use rustix::io::Errno;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

/// What tells that a cluster has had a repository.
#[derive(Clone, Copy)]
pub(super) struct Traces {
    pub(super) has_origins: bool,
    /// One of them is of a kind that only nodes write.
    pub(super) is_from_node: bool,
}

/// What the permissions of a directory say.
pub(super) fn readers_of(dir: &DiskPlace) -> Result<Readers> {
    let about = dir.metadata()?;
    let [acl, gate, gated] = [ACCESS, GATE, GATED_UPSTREAM].map(|name| dir.xattr(name));
    Ok(Readers::of((&about).into(), acl?.as_deref(), gate?.as_deref(), gated?.is_some()))
}

/// The restriction of a repository in a source. A umask closes directories, too, but all of a cache alike,
/// and that does not make the public models in it private.
pub(super) fn restriction(dir: &DiskPlace, traces: Traces) -> Result<Option<Restriction>> {
    let mut readers = readers_of(dir)?;
    if readers == Readers::Everybody {
        return Ok(None);
    }
    let about = dir.metadata()?;
    let acl = dir.xattr(ACCESS)?;
    let rule = |about: &fs::Metadata| {
        (about.mode() & (SET_GID | 0o055), (about.mode() & 0o050 != 0).then(|| about.gid()))
    };
    let cache = dir.join("..");
    let is_like_cache = cache.metadata().is_ok_and(|cache| rule(&cache) == rule(&about))
        && cache.xattr(ACCESS).is_ok_and(|of_cache| of_cache == acl);
    let is_roots = about.uid() == 0;
    let is_for_group = traces.has_origins && is_roots && about.gid() != 0;
    if !(traces.is_from_node || is_for_group || !is_like_cache) {
        return Ok(None);
    }
    if !(traces.has_origins || is_roots || about.mode() & SET_GID != 0 || acl.is_some()) {
        // No cluster has set these permissions, but its owner.
        return closed_unlike(dir, &cache);
    }
    // A user's copy gets their primary group if they are not in the right one, and that may be everybody's.
    if !is_roots
        && matches!(readers, Readers::Group(_))
        && user(about.uid()).gids.first().is_none_or(|primary| *primary == about.gid())
    {
        readers = Readers::Custom { mode: about.mode() & 0o7777, uid: about.uid(), gid: about.gid(), acl };
    }
    Ok(Some(Restriction { readers, author: dir.author()? }))
}

/// The readers of a folder or file, if they are fewer than those of a directory above it.
pub(super) fn closed_unlike(place: &DiskPlace, above: &DiskPlace) -> Result<Option<Restriction>> {
    let readers = plain_readers(place)?;
    let is_closed = readers != Readers::Everybody && !plain_readers(above)?.is_within(&readers);
    if !is_closed {
        return Ok(None);
    }
    Ok(Some(Restriction { readers, author: place.author()? }))
}

/// Finds a restriction that a directory has and its parent lacks. Ignores parents such as `/tmp`, where each
/// user's folders are closed as a matter of course.
pub(super) fn closed_among_neighbours(dir: &DiskPlace) -> Option<Restriction> {
    let above = DiskPlace::new(dir.resolved().ok()?.parent()?).ok()?;
    if above.metadata().ok()?.mode() & libc::S_ISVTX != 0 {
        return None;
    }
    closed_unlike(dir, &above).ok()?
}

/// Who can read a file or a directory, as a rule for a repository.
fn plain_readers(place: &DiskPlace) -> Result<Readers> {
    readers_with(place, if place.is_dir() { READ | SEARCH } else { READ })
}

/// The restrictions of the directories through which a path leads.
pub(super) fn closed_on_way(path: &Path) -> Result<Vec<(Restriction, String)>> {
    let mut found = Vec::new();
    for dir in path.ancestors() {
        let place = DiskPlace::new(dir)?;
        let readers = readers_with(&place, SEARCH)?;
        if readers != Readers::Everybody {
            found.push((Restriction { readers, author: place.author()? }, place.shown()));
        }
    }
    Ok(found)
}

fn readers_with(place: &DiskPlace, want: u32) -> Result<Readers> {
    let (about, acl) = (place.metadata()?, place.xattr(ACCESS)?);
    let list = acl.as_deref().and_then(|acl| Acl::parse(acl).ok().flatten());
    let dir = Ownership::from(&about);
    let reads = |uid, gids| may(Some(&User { uid, gids }), dir, list.as_ref(), want);
    let named: Vec<_> = list.iter().flat_map(|list| list.entries()).map(|(tag, _)| *tag).collect();
    let mut gate = RepoGate::private([dir.uid].into_iter().filter(|uid| *uid != 0).collect());
    let mut are_all = reads(u32::MAX, Vec::new());
    for tag in named.into_iter().chain([Tag::Group(dir.gid)]) {
        let (id, is_reader, guests) = match tag {
            Tag::User(uid) => (uid, reads(uid, Vec::new()), &mut gate.guests.users),
            Tag::Group(gid) => (gid, reads(u32::MAX, vec![gid]), &mut gate.guests.groups),
            _ => continue,
        };
        guests.extend(Some(id).filter(|id| is_reader && *id != 0));
        are_all &= is_reader;
    }
    // A group cannot be let in except for one member.
    if list.iter().flat_map(named_users).any(|uid| !reads(uid, Vec::new())) {
        gate.guests.groups.clear();
    }
    Ok(if are_all { Readers::Everybody } else { Readers::Gate(gate) })
}

/// Creates the directory of a repository for its group, or else for this user alone. Fails if there is one with
/// more readers. Returns the readers.
pub(super) fn close(repo: &PlainRepo, restriction: &Restriction) -> Result<Readers> {
    let me = user(rustix::process::geteuid().as_raw());
    let group = match restriction.readers_for(&me, None) {
        Readers::Group(group) => Some(group),
        _ => None,
    };
    let cache = &repo.cache;
    cache.files.create(&repo.id.directory(), |path| {
        match DirBuilder::new().mode(0o700).create(path) {
            Err(e) if e.kind() == ErrorKind::AlreadyExists => return Ok(()),
            created => created?,
        }
        let dir = File::options().read(true).custom_flags(libc::O_DIRECTORY | libc::O_NOFOLLOW).open(path)?;
        match rustix::fs::fremovexattr(&dir, ACCESS) {
            Ok(()) | Err(Errno::NODATA | Errno::NOTSUP) => {}
            Err(e) => return Err(e.into()),
        }
        let has_group = group.is_some() && fchown(&dir, None, group).is_ok();
        let writes = fs::metadata(cache.path())?.mode() & 0o020;
        // The set-group-id bit tells the next import that this is no effect of a umask.
        dir.set_permissions(Permissions::from_mode(SET_GID | if has_group { 0o750 | writes } else { 0o700 }))
    })?;
    // Not every file system keeps permissions.
    let dir = DiskPlace::new(cache.path())?.join(repo.id.directory());
    let about = dir.metadata()?;
    let present = readers_of(&dir)?;
    if about.uid() != me.uid || about.mode() & 0o077 != 0 {
        let chosen = group.map_or_else(|| restriction.readers.clone(), Readers::Group);
        restriction.require_within(&repo.id, &present, &chosen).map_err(Error::other)?;
    }
    Ok(present)
}
