//! Who may read a repository in an ordinary directory: what a source says, and how a target is closed if no
//! node can do that.

use super::PlainRepo;
use super::mirror::source::{NFS4_ACL, names_somebody};
use super::place::{DiskPlace, read_acl, read_xattr, user};
use hfcache_base::access::{Ownership, READ, SEARCH, User, may};
use hfcache_base::acl::{ACCESS, Acl, Tag};
use hfcache_base::meta::SET_GID;
use hfcache_layout::rules::imported::Restriction;
use hfcache_layout::rules::readers::{GATE, GATED_UPSTREAM, Readers, RepoGate, named_users};
use rustix::io::Errno;
use std::collections::{BTreeSet, HashSet};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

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

/// The restriction that a repository takes along, also to another site. A umask closes directories, too, but all of a
/// cache alike, and that does not make the public models in it private.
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
fn closed_unlike(place: &DiskPlace, above: &DiskPlace) -> Result<Option<Restriction>> {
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
    readers_with(&place.resolved()?, if place.is_dir() { READ | SEARCH } else { READ })
}

/// The directories and files that keep people from some files.
#[derive(Default)]
pub(super) struct Barriers {
    /// The directory whose names are given away, too. Above it, people only have to pass.
    top: Option<PathBuf>,
    seen: HashSet<PathBuf>,
    /// Each set of readers, with the first path that has it.
    pub(super) closed: Vec<(Readers, PathBuf)>,
}

impl Barriers {
    /// Those on the way to a directory.
    pub(super) fn on_way(dir: &Path) -> Result<Self> {
        let mut barriers = Self::default();
        barriers.add_way(dir).map(|()| barriers)
    }

    /// From now on, counts who can list the directories below this one.
    pub(super) fn enter(&mut self, top: &Path) {
        self.top = Some(top.to_owned());
    }

    pub(super) fn add_way(&mut self, dir: &Path) -> Result<()> {
        for dir in dir.ancestors() {
            if !self.seen.insert(dir.to_owned()) {
                break;
            }
            let real = dir.canonicalize()?;
            if real == dir {
                let is_listed = self.top.as_ref().is_some_and(|top| dir.starts_with(top));
                self.add(dir, if is_listed { READ | SEARCH } else { SEARCH })?;
            } else {
                self.add_way(&real)?;
            }
        }
        Ok(())
    }

    pub(super) fn add_file(&mut self, file: &Path) -> Result<()> {
        file.parent().map_or(Ok(()), |dir| self.add_way(dir))?;
        if file.is_symlink() { self.add_file(&file.canonicalize()?) } else { self.add(file, READ) }
    }

    fn add(&mut self, path: &Path, want: u32) -> Result<()> {
        let readers = readers_with(path, want)?;
        if readers != Readers::Everybody && self.closed.iter().all(|(known, _)| *known != readers) {
            self.closed.push((readers, path.to_owned()));
        }
        Ok(())
    }

    pub(super) fn readers(&self) -> Vec<Readers> {
        self.closed.iter().map(|(readers, _)| readers.clone()).collect()
    }
}

/// Those whom all these rules let in. Nobody knows the members of a group, so a group only counts if each rule names
/// it. If `owner` is among them, the repository is theirs.
pub(super) fn common_readers(rules: &[Readers], owner: u32) -> Readers {
    let lists: Vec<_> = rules.iter().filter_map(Readers::list).collect();
    let Some(first) = lists.first() else { return Readers::Everybody };
    let named: BTreeSet<u32> = lists.iter().flat_map(|list| &list.users).copied().collect();
    let is_reader = |uid: &u32| rules.iter().all(|rule| rule.admit(&user(*uid)));
    let (owners, users) = named.into_iter().filter(is_reader).partition(|uid| *uid == owner);
    let mut gate = RepoGate::private(owners);
    gate.guests.users = users;
    gate.guests
        .groups
        .extend(first.groups.iter().filter(|gid| lists.iter().all(|list| list.groups.contains(gid))));
    Readers::Gate(gate)
}

fn readers_with(path: &Path, want: u32) -> Result<Readers> {
    let (about, acl) = (fs::metadata(path)?, read_acl(path)?);
    let list = acl.as_deref().and_then(|acl| Acl::parse(acl).ok().flatten());
    let dir = Ownership::from(&about);
    let reads = |uid, gids| may(Some(&User { uid, gids }), dir, list.as_ref(), want);
    let named: Vec<_> = list.iter().flat_map(|list| list.entries()).map(|(tag, _)| *tag).collect();
    let mut gate =
        RepoGate::private([dir.uid].into_iter().filter(|uid| *uid != 0 && reads(*uid, Vec::new())).collect());
    // Its entries may deny what the mode allows.
    if read_xattr(path, NFS4_ACL)?.is_some_and(|list| names_somebody(&list)) {
        return Ok(Readers::Gate(gate));
    }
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

/// The access control list of a directory of root for these readers; `None` if it needs none, or none would do.
fn list_for(readers: &Readers) -> Option<Vec<u8>> {
    let named = readers.list().filter(|named| !named.is_empty())?;
    let tags = named.users.iter().copied().map(Tag::User).chain(named.groups.into_iter().map(Tag::Group));
    let mut list = tags.fold(Acl::of_mode(0o700), |list, tag| list.with(tag, Some(READ | SEARCH)));
    // A group may be let in except for some members.
    if let Readers::Custom { acl: Some(old), .. } = readers {
        for uid in named_users(&Acl::parse(old).ok()??).filter(|uid| !named.users.contains(uid)) {
            list = list.with_user(uid, Some(0));
        }
    }
    Some(list.to_bytes())
}

/// Creates the directory of a repository for its group, or else for this user alone. Root can name all its readers.
/// Fails if there is one with more readers. Returns the readers.
pub(super) fn close(repo: &PlainRepo, restriction: &Restriction) -> Result<Readers> {
    let me = user(rustix::process::geteuid().as_raw());
    let (group, list) = match restriction.readers_for(&me, None) {
        Readers::Group(group) => (Some(group), None),
        readers => (None, if me.uid == 0 { list_for(&readers) } else { None }),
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
        dir.set_permissions(Permissions::from_mode(
            SET_GID | if has_group { 0o750 | writes } else { 0o700 },
        ))?;
        match list
            .as_ref()
            .map(|list| rustix::fs::fsetxattr(&dir, ACCESS, list, rustix::fs::XattrFlags::empty()))
        {
            None | Some(Ok(()) | Err(Errno::NOTSUP)) => Ok(()),
            Some(Err(e)) => Err(e.into()),
        }
    })?;
    // Not every file system keeps permissions.
    let dir = DiskPlace::new(cache.path())?.join(repo.id.directory());
    let about = dir.metadata()?;
    let present = readers_of(&dir)?;
    let has_list = list.is_some() && dir.xattr(ACCESS)? == list;
    if about.uid() != me.uid || about.mode() & 0o077 != 0 && !has_list {
        let chosen = group.map_or_else(|| restriction.readers.clone(), Readers::Group);
        restriction.require_within(&repo.id, &present, &chosen).map_err(Error::other)?;
    }
    Ok(present)
}
