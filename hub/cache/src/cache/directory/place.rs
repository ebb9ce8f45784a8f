//! Reads what people bring, with their rights. Root and curators import for others, who could lead them
//! anywhere with a link.
//!
//! Paths are followed name by name through open directories, so nothing can be exchanged after it was
//! checked. Whoever owns a link on the way, or a directory of the source, must have access to all that
//! follows. Only root could let the kernel check that, so this compares modes and access control lists
//! itself.

use super::hashing::{open, read_whole};
use super::invalid;
use super::stored::{is_only_listed, presence};
use hfcache_base::access::{NOBODY, READ, SEARCH, User, may};
use hfcache_base::acl::{ACCESS, Acl};
use hfcache_base::meta::Presence;
use hfcache_layout::paths::{FILES_MAX, TREE_MAX};
use hfcache_layout::rules::imported::Author;
use hfcache_layout::tree::{Tree, parse_tree};
use parking_lot::Mutex;
use rustix::fs::{CWD, Mode, OFlags, openat, readlinkat};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, FileType, Metadata};
use std::io::{Error, ErrorKind, Result};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Component, Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Most links in a path, as in Linux.
const LINKS_MAX: usize = 40;
/// Largest extended attribute.
const ACL_MAX: usize = 64 << 10;
/// How long the groups of a user count. The directory service may have been away when it was asked.
const GROUPS_AGE_MAX: Duration = Duration::from_secs(30);

/// A path in a source, which need not exist.
#[derive(Clone, Debug)]
pub struct DiskPlace {
    source: Arc<Walk>,
    below: PathBuf,
}

/// How far a path was followed.
#[derive(Clone, Debug)]
struct Walk {
    at: Arc<File>,
    about: Metadata,
    /// The path, with links resolved.
    path: PathBuf,
    /// The other users who have chosen where it leads.
    owners: Vec<u32>,
    links: usize,
}

pub(super) fn read_acl(path: &Path) -> Result<Option<Vec<u8>>> {
    read_xattr(path, ACCESS)
}

pub(super) fn read_xattr(path: &Path, name: &[u8]) -> Result<Option<Vec<u8>>> {
    let mut value = Vec::with_capacity(ACL_MAX);
    match rustix::fs::getxattr(path, name, rustix::buffer::spare_capacity(&mut value)) {
        Ok(_) => Ok(Some(value)),
        Err(Errno::NODATA | Errno::NOTSUP) => Ok(None),
        Err(e) => Err(e.into()),
    }
}

/// A user with their groups. Runs `id`, because a static program cannot ask LDAP. Unknown users have no
/// groups.
pub(super) fn user(uid: u32) -> User {
    if uid == rustix::process::geteuid().as_raw() {
        let groups =
            [rustix::process::getegid()].into_iter().chain(rustix::process::getgroups().unwrap_or_default());
        return User { uid, gids: groups.map(|group| group.as_raw()).collect() };
    }
    static GROUPS: Mutex<BTreeMap<u32, (Instant, Vec<u32>)>> = Mutex::new(BTreeMap::new());
    let known = GROUPS.lock().get(&uid).filter(|(asked, _)| asked.elapsed() < GROUPS_AGE_MAX).cloned();
    let (_, gids) = known.unwrap_or_else(|| {
        let said = Command::new("id").args(["-G", &uid.to_string()]).output().map(|said| said.stdout);
        let said = String::from_utf8_lossy(&said.unwrap_or_default()).into_owned();
        let answer: (_, Vec<u32>) = (Instant::now(), said.split_whitespace().flat_map(str::parse).collect());
        GROUPS.lock().insert(uid, answer.clone());
        answer
    });
    User { uid, gids }
}

/// A path that leads to this very inode.
pub(super) fn handle(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Opens a name itself, also a link, without access to its content.
pub(super) fn open_name(dir: impl AsFd, name: &OsStr) -> Result<(Arc<File>, Metadata)> {
    let open = |more: OFlags| {
        openat(&dir, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC | more, Mode::empty())
    };
    // Only with this flag does an automounter mount it.
    let file = File::from(open(OFlags::DIRECTORY).or_else(|_| open(OFlags::empty()))?);
    let about = file.metadata()?;
    Ok((Arc::new(file), about))
}

impl Walk {
    fn handle(&self) -> PathBuf {
        handle(&self.at)
    }

    fn add_owner(&mut self, uid: u32) {
        if uid != 0 && uid != rustix::process::geteuid().as_raw() && !self.owners.contains(&uid) {
            self.owners.push(uid);
        }
    }

    /// Fails unless all owners may do this here.
    fn require(&self, want: u32) -> Result<()> {
        // The owner of a file could give themselves any right.
        for uid in self.owners.iter().filter(|uid| **uid != self.about.uid()) {
            let acl = read_acl(&self.handle())?.map(|value| Acl::parse(&value)).transpose();
            let acl = acl.map_err(|_| invalid("invalid access control list"))?.flatten();
            if !may(Some(&user(*uid)), &self.about, acl.as_ref(), want) {
                let who = match *uid {
                    NOBODY => "not all users may read".to_owned(),
                    uid => format!("user {uid}, who owns the source or a link in it, may not read"),
                };
                let reason = format!("it leads to {}, which {who}", self.path.display());
                return Err(Error::new(ErrorKind::PermissionDenied, reason));
            }
        }
        Ok(())
    }

    /// `source` is the directory that was typed, once it is found.
    fn follow(&mut self, path: &Path, source: Option<&Path>) -> Result<()> {
        for name in path.components().filter(|name| *name != Component::CurDir) {
            if name != Component::RootDir {
                self.require(SEARCH)?;
            }
            let (next, about) = open_name(&self.at, name.as_os_str())?;
            if about.is_symlink() {
                self.follow_link(&next, about.uid(), source)?;
                continue;
            }
            match name {
                Component::ParentDir => drop(self.path.pop()),
                _ => self.path.push(name),
            }
            if about.is_dir() && source.is_some_and(|source| self.path.starts_with(source)) {
                self.add_owner(about.uid());
            }
            self.at = next;
            self.about = about;
        }
        Ok(())
    }

    fn follow_link(&mut self, link: &File, owner: u32, source: Option<&Path>) -> Result<()> {
        self.links += 1;
        if self.links > LINKS_MAX {
            return Err(Errno::LOOP.into());
        }
        self.add_owner(owner);
        let target = readlinkat(link, "", Vec::new())?;
        let target = Path::new(OsStr::from_bytes(target.as_bytes()));
        let start = self.clone();
        self.follow(target, source)?;
        // Root also owns the links in what root has copied or unpacked, so they count as anybody's.
        if start.owners.is_empty()
            && source.is_some_and(|source| start.path.starts_with(source) && !self.path.starts_with(source))
            && rustix::process::geteuid().is_root()
        {
            *self = Self { owners: vec![NOBODY], ..start };
            self.follow(target, source)?;
        }
        Ok(())
    }
}

impl DiskPlace {
    /// A source, by the path that was typed.
    pub fn new(typed: &Path) -> Result<Self> {
        let start = if typed.is_absolute() { Component::RootDir } else { Component::CurDir };
        let (at, about) = open_name(CWD, start.as_os_str())?;
        let path = std::path::absolute(start)?;
        let mut walk = Walk { at, about, path, owners: Vec::new(), links: 0 };
        walk.follow(typed, None)?;
        walk.add_owner(walk.about.uid());
        Ok(Self { source: Arc::new(walk), below: PathBuf::new() })
    }

    pub fn join(&self, path: impl AsRef<Path>) -> Self {
        Self { source: Arc::clone(&self.source), below: self.below.join(path) }
    }

    /// The directory that was typed, without links.
    pub fn top(&self) -> &Path {
        &self.source.path
    }

    /// The path below [`Self::top`].
    pub fn below(&self) -> &Path {
        &self.below
    }

    /// The whole path, for messages only.
    pub fn shown(&self) -> String {
        self.source.path.join(&self.below).components().as_path().display().to_string()
    }

    fn walk(&self, path: &Path, want: u32) -> Result<Walk> {
        let mut walk = Walk::clone(&self.source);
        walk.follow(path, Some(&self.source.path))?;
        walk.require(want).map(|()| walk)
    }

    /// Where it is, without links.
    pub(crate) fn resolved(&self) -> Result<PathBuf> {
        Ok(self.walk(&self.below, READ)?.path)
    }

    /// The user whose rights count here, unless that is the one who runs this.
    pub(crate) fn owner(&self) -> Result<Option<User>> {
        Ok(self.walk(&self.below, READ)?.owners.first().copied().map(user))
    }

    /// Who could have written this file, or chosen the permissions of this directory.
    pub fn author(&self) -> Result<Author> {
        let Walk { about, mut owners, .. } = self.walk(&self.below, READ)?;
        owners.push(about.uid());
        owners.retain(|uid| *uid != 0);
        owners.dedup();
        // A file system without owners, such as FAT, shows its files as programs of root.
        let is_open = !about.is_dir() && about.mode() & 0o122 != 0;
        Ok(match owners[..] {
            [] if !is_open => Author::Root,
            [uid] if uid != NOBODY => Author::User(uid),
            _ => Author::Anybody,
        })
    }

    pub(super) fn xattr(&self, name: &[u8]) -> Result<Option<Vec<u8>>> {
        read_xattr(&self.walk(&self.below, READ)?.handle(), name)
    }

    /// Follows links. Fails if it may not be read.
    pub fn metadata(&self) -> Result<Metadata> {
        Ok(self.walk(&self.below, READ)?.about)
    }

    /// Like [`Self::metadata`], with a descriptor that gives no access to the content.
    pub(super) fn inode(&self) -> Result<(Arc<File>, Metadata)> {
        self.walk(&self.below, READ).map(|found| (found.at, found.about))
    }

    pub fn is_dir(&self) -> bool {
        self.metadata().is_ok_and(|about| about.is_dir())
    }

    /// The target of a link; `None` if this is no link.
    pub(crate) fn link_target(&self) -> Option<PathBuf> {
        let dir = self.walk(self.below.parent()?, SEARCH).ok()?;
        fs::read_link(dir.handle().join(self.below.file_name()?)).ok()
    }

    pub(super) fn presence(&self) -> Presence {
        let dir = self.below.parent().and_then(|dir| self.walk(dir, SEARCH).ok());
        dir.zip(self.below.file_name())
            .map_or(Presence::Present, |(dir, name)| presence(&dir.handle().join(name)))
    }

    /// Opens a regular file.
    pub fn open(&self) -> Result<File> {
        let found = self.walk(&self.below, READ)?;
        if found.about.is_file() { open(&found.handle()) } else { Err(invalid("this is not a regular file")) }
    }

    /// Reads the whole file. Fails if it has more than `max` bytes.
    pub fn read(&self, max: u64) -> Result<Vec<u8>> {
        read_whole(self.open()?, max)
    }

    /// A list of files; `None` if there is none that can be used. Clients create it for themselves only, and
    /// others do without.
    pub(crate) fn read_tree(&self) -> Result<Option<Tree>> {
        use ErrorKind::{FileTooLarge, NotADirectory, NotFound, PermissionDenied};
        match self.read(TREE_MAX) {
            Err(e) if matches!(e.kind(), NotFound | NotADirectory | PermissionDenied | FileTooLarge) => {
                Ok(None)
            }
            json => Ok(parse_tree(&json?)),
        }
    }

    /// Names with their types; none if this is no directory. A name that is not UTF-8 leads nowhere, so that
    /// whoever opens it reports it.
    pub(super) fn entries(&self) -> Result<BTreeMap<String, FileType>> {
        let mut found = BTreeMap::new();
        let dir = match self.walk(&self.below, READ) {
            Ok(dir) if dir.about.is_dir() => dir,
            Err(e) if !matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                return Err(Error::new(e.kind(), format!("{}: {e}", self.shown())));
            }
            _ => return Ok(found),
        };
        for entry in std::fs::read_dir(dir.handle())? {
            let entry = entry?;
            // Packing or importing such a file would download it.
            if is_only_listed(&entry.path(), entry.ino()) {
                continue;
            }
            found.insert(entry.file_name().to_string_lossy().into_owned(), entry.file_type()?);
        }
        Ok(found)
    }

    /// The names in this directory, sorted.
    pub fn names(&self) -> Result<Vec<String>> {
        Ok(self.entries()?.into_keys().collect())
    }

    /// The paths of all files and links below a directory, sorted.
    pub fn names_below(&self) -> Result<Vec<String>> {
        self.names_except(|_| false)
    }

    /// Like [`Self::names_below`]. Gives the paths of the directories that it `skips` instead of their files.
    pub(super) fn names_except(&self, skips: impl Fn(&str) -> bool) -> Result<Vec<String>> {
        let mut found = Vec::new();
        let mut todo = vec![String::new()];
        while let Some(prefix) = todo.pop() {
            for (name, kind) in self.join(&prefix).entries()? {
                if kind.is_dir() && !skips(&name) {
                    todo.push(format!("{prefix}{name}/"));
                } else {
                    found.push(format!("{prefix}{name}"));
                }
            }
            if found.len() + todo.len() > FILES_MAX {
                return Err(invalid(format!("there are more than {FILES_MAX} files in {}", self.shown())));
            }
        }
        found.sort();
        Ok(found)
    }
}
