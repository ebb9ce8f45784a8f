//! Reads a tree of the site for its mirror. Its owners can change it meanwhile, so no link is followed, and each
//! entry is described through a descriptor.

use super::sync::{MirrorSupply, SuppliedFile};
use crate::cache::directory::hashing::{copy, guess, hash, open, true_kind};
use crate::cache::directory::invalid;
use crate::cache::directory::place::handle;
use hfcache_base::acl::{ACCESS, Acl, DEFAULT};
use hfcache_base::meta::FileKind;
use hfcache_base::seam::site_files::FileStamp;
use hfcache_layout::etag::{ContentHash, is_etag};
use hfcache_layout::mirror::plan::{MirrorOriginal, MirrorSource, Sighting};
use hfcache_layout::mirror::{
    ENTRIES_MAX, IMPORTED, MirrorRights, MirrorShape, SNAPSHOT_DIRECTORIES, decode, encode, in_mount, split,
};
use hfcache_layout::secrets::{SEARCHED_MAX, has_token};
use rustix::buffer::spare_capacity;
use rustix::fs::{CWD, Mode, OFlags, getxattr, listxattr, openat, readlinkat};
use rustix::io::Errno;
use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{Error, ErrorKind, Read, Result};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

const XATTR_MAX: usize = 64 << 10;
pub(crate) const NFS4_ACL: &[u8] = b"system.nfs4_acl";
/// Most directories inside each other. Each takes a descriptor while the tree is read.
const DEPTH_MAX: usize = 256;
/// Most bytes in a path, as in Linux.
const PATH_MAX: usize = 4_095;

/// The device and the inode of a file.
pub type SiteInode = (u64, u64);

/// A tree of the site, as it was when it was read.
pub struct SiteTree {
    pub source: MirrorSource,
    inodes: HashMap<String, SiteInode>,
    /// The hashes of files that have been read already.
    pub hashes: HashMap<SiteInode, (FileStamp, String)>,
    mount: PathBuf,
    mount_points: HashSet<String>,
    mount_device: u64,
    xattr_names: Vec<u8>,
}

/// Opens a name itself, also a link, without access to its content.
fn open_name(dir: impl AsFd, name: &OsStr, more: OFlags) -> Result<File> {
    Ok(openat(dir, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC | more, Mode::empty())?.into())
}

fn kind_of(about: &Metadata) -> FileKind {
    match about.file_type() {
        kind if kind.is_dir() => FileKind::Directory,
        kind if kind.is_symlink() => FileKind::Symlink,
        kind if kind.is_fifo() => FileKind::Fifo,
        kind if kind.is_socket() => FileKind::Socket,
        kind if kind.is_char_device() => FileKind::CharDevice,
        kind if kind.is_block_device() => FileKind::BlockDevice,
        _ => FileKind::File,
    }
}

/// Whether an access control list of NFSv4 says more than the mode (RFC 7530, section 6.2.1).
pub(crate) fn names_somebody(list: &[u8]) -> bool {
    let mut rest = list.get(4..).unwrap_or_default();
    // Each entry has a type, flags, a mask, and then the length and the padded text of whom it concerns.
    while let Some((head, tail)) = rest.split_first_chunk::<16>() {
        let len = u32::from_be_bytes([head[12], head[13], head[14], head[15]]) as usize;
        if !matches!(tail.get(..len), Some(b"OWNER@" | b"GROUP@" | b"EVERYONE@")) {
            return true;
        }
        rest = tail.get(len.next_multiple_of(4)..).unwrap_or_default();
    }
    false
}

/// A fault for which the whole tree is refused.
fn refusal(path: &str, why: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::Unsupported, format!("{} {why}", decode(path).display()))
}

impl SiteTree {
    /// Describes the tree at an absolute path without links. Reads no file. `mount` is that of the cluster.
    pub fn scan(top: &Path, mount: &Path, mount_points: &[PathBuf]) -> Result<Self> {
        let mut tree = Self {
            source: MirrorSource::default(),
            inodes: HashMap::new(),
            hashes: HashMap::new(),
            mount: mount.to_owned(),
            mount_points: mount_points.iter().map(encode).collect(),
            mount_device: mount.metadata()?.dev(),
            xattr_names: Vec::with_capacity(XATTR_MAX),
        };
        let mut dir = open_name(CWD, "/".as_ref(), OFlags::DIRECTORY)?;
        let mut path = String::new();
        for name in top.iter().skip(1) {
            tree.describe(&dir, &path)?;
            dir = open_name(&dir, name, OFlags::DIRECTORY)?;
            path = format!("{path}/{}", encode(name));
        }
        tree.describe(&dir, &path)?;
        tree.add_below(&dir, &path, 0)?;
        tree.source.top = path;
        Ok(tree)
    }

    /// Adds an entry, and returns whether it is a directory to look into.
    fn describe(&mut self, file: &File, path: &str) -> Result<bool> {
        let about = file.metadata()?;
        let (kind, stamp) = (kind_of(&about), FileStamp::from(&about));
        let mut shape = MirrorShape { kind, size: 0, mtime: stamp.modified, target: String::new() };
        let (uid, gid, mode) = (about.uid(), about.gid(), about.mode() & 0o7777);
        let mut rights = MirrorRights { uid, gid, mode, ..MirrorRights::default() };
        let mut is_moved = about.dev() == self.mount_device;
        match kind {
            FileKind::Symlink => {
                shape.target = encode(OsStr::from_bytes(readlinkat(file, "", Vec::new())?.as_bytes()));
                let own_mirror = || self.mount.join(in_mount(path));
                is_moved = shape.target.contains(IMPORTED)
                    && decode(path).canonicalize().is_ok_and(|target| target == own_mirror());
            }
            FileKind::File => {
                shape.size = about.size();
                self.inodes.insert(path.to_owned(), (about.dev(), about.ino()));
            }
            FileKind::CharDevice | FileKind::BlockDevice => shape.size = about.rdev() & u64::from(u32::MAX),
            FileKind::Directory | FileKind::Fifo | FileKind::Socket => {}
        }
        if kind != FileKind::Symlink {
            self.read_lists(file, path, &mut rights)?;
        }
        let sighting = if is_moved { Sighting::MovedIn } else { Sighting::Whole };
        let is_mount = kind == FileKind::Directory && self.mount_points.contains(path);
        self.source.entries.insert(path.to_owned(), MirrorOriginal { shape, rights, is_mount, sighting });
        Ok(kind == FileKind::Directory && !is_moved)
    }

    fn read_lists(&mut self, file: &File, path: &str, rights: &mut MirrorRights) -> Result<()> {
        let file = handle(file);
        self.xattr_names.clear();
        match listxattr(&file, spare_capacity(&mut self.xattr_names)) {
            Ok(_) | Err(Errno::NOTSUP) => {}
            Err(e) => return Err(e.into()),
        }
        for name in self.xattr_names.split(|byte| *byte == 0) {
            if ![ACCESS, DEFAULT, NFS4_ACL].contains(&name) {
                continue;
            }
            let mut value = Vec::with_capacity(XATTR_MAX);
            match getxattr(&file, name, spare_capacity(&mut value)) {
                Err(Errno::NODATA) => continue,
                read => read?,
            };
            if name == NFS4_ACL {
                if names_somebody(&value) {
                    let why = "has an access control list of NFSv4, which the mirror cannot keep. Import its \
                               models by their names instead, with --user or --group";
                    return Err(refusal(path, why));
                }
                continue;
            }
            let list = Acl::parse(&value).map_err(|_| invalid("its access control list is invalid"))?;
            if name == ACCESS {
                rights.acl = list.filter(|list| !list.is_mode()).map(|list| list.to_bytes());
            } else {
                rights.default_acl = list.map(|list| list.to_bytes());
            }
        }
        Ok(())
    }

    /// Only fails if the whole tree is refused. After other faults, the directory is known in part.
    fn add_below(&mut self, dir: &File, path: &str, depth: usize) -> Result<()> {
        if depth > DEPTH_MAX {
            return Err(refusal(path, format!("is deeper than the limit of {DEPTH_MAX} directories")));
        }
        let mut fault = None;
        let entries = fs::read_dir(handle(dir)).and_then(Iterator::collect::<Result<Vec<_>>>);
        for entry in entries.unwrap_or_else(|error| {
            fault = Some(format!("it cannot be listed: {error}"));
            Vec::new()
        }) {
            match self.add(dir, path, &entry, depth) {
                Err(error) if error.kind() == ErrorKind::Unsupported => return Err(error),
                Err(error) => {
                    fault = Some(format!("{} in it cannot be read: {error}", entry.file_name().display()))
                }
                Ok(()) => {}
            }
        }
        if let Some((fault, original)) = fault.zip(self.source.entries.get_mut(path)) {
            original.sighting = Sighting::Partial(fault);
        }
        Ok(())
    }

    fn add(&mut self, dir: &File, above: &str, entry: &fs::DirEntry, depth: usize) -> Result<()> {
        let (name, is_dir) = (entry.file_name(), entry.file_type()?.is_dir());
        if is_dir && SNAPSHOT_DIRECTORIES.iter().any(|snapshots| name == *snapshots) {
            return Ok(());
        }
        let path = format!("{above}/{}", encode(&name));
        if self.source.entries.len() >= ENTRIES_MAX {
            let why =
                format!("is past the limit of {ENTRIES_MAX} files in one import; import the tree in parts");
            return Err(refusal(&path, why));
        }
        if path.len() > PATH_MAX && decode(&path).as_os_str().len() > PATH_MAX {
            return Err(refusal(&path, format!("is longer than the limit of {PATH_MAX} bytes")));
        }
        // Only with this flag does an automounter mount it.
        let file = match open_name(dir, &name, if is_dir { OFlags::DIRECTORY } else { OFlags::empty() }) {
            // Somebody has just removed it. For a directory, the automounter may have failed instead.
            Err(error) if error.kind() == ErrorKind::NotFound && !is_dir => return Ok(()),
            file => file?,
        };
        if is_dir && !self.mount_points.contains(&path) && file.metadata()?.dev() != dir.metadata()?.dev() {
            self.mount_points.insert(path.clone());
        }
        if self.describe(&file, &path)? { self.add_below(&file, &path, depth + 1) } else { Ok(()) }
    }

    /// Fails unless a file is still the one that was described.
    fn require_same(&self, file: &File, path: &str) -> Result<Metadata> {
        let about = file.metadata()?;
        let (stamp, shape) = (FileStamp::from(&about), &self.source.entries[path].shape);
        let is_same = self.inodes.get(path) == Some(&(about.dev(), about.ino()))
            && (stamp.size, stamp.modified) == (shape.size, shape.mtime);
        if is_same { Ok(about) } else { Err(invalid("it has changed while it was read")) }
    }

    fn open(&self, path: &str) -> Result<File> {
        let found = open_name(CWD, decode(path).as_os_str(), OFlags::empty())?;
        self.require_same(&found, path)?;
        open(&handle(&found))
    }

    fn known_hash(&self, path: &str) -> Option<String> {
        let (stamp, hash) = self.hashes.get(self.inodes.get(path)?)?;
        let shape = &self.source.entries[path].shape;
        ((stamp.size, stamp.modified) == (shape.size, shape.mtime)).then(|| hash.clone())
    }
}

impl MirrorSupply for SiteTree {
    fn inspect(&self, path: &str, is_in_place: bool) -> Result<SuppliedFile> {
        let mut found = SuppliedFile { hash: self.known_hash(path), has_token: false, is_in_place };
        let size = self.source.entries[path].shape.size;
        let needs_hash = found.hash.is_none() && !is_in_place;
        if !needs_hash && size > SEARCHED_MAX {
            return Ok(found);
        }
        let file = self.open(path)?;
        if size <= SEARCHED_MAX {
            let mut content = Vec::with_capacity(size as usize);
            (&file).take(SEARCHED_MAX).read_to_end(&mut content)?;
            found.has_token = has_token(&content);
        }
        if needs_hash {
            // A blob of a cache shares its data with that of its repository, so it needs the same kind of hash.
            let name = split(path).map(|(_, name)| name).filter(|name| is_etag(name));
            found.hash = Some(match name {
                Some(name) if true_kind(&file, &ContentHash::of_name(name), &|_| ())?.is_some() => {
                    name.to_owned()
                }
                _ => hash(&file, guess(&file)?, &|_| ())?.name,
            });
        }
        self.require_same(&file, path).map(|_| found)
    }

    fn copy(&self, path: &str, hash: &str, to: &mut File, progress: &(dyn Fn(u64) + Sync)) -> Result<()> {
        let (file, wanted) = (self.open(path)?, ContentHash::of_name(hash));
        if copy(&file, to, wanted.kind, progress)?.has(hash) || true_kind(to, &wanted, &|_| ())?.is_some() {
            return Ok(());
        }
        Err(invalid("it has changed while it was read"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_nfs_that_only_repeats_the_mode_names_nobody() {
        let list = |whom: &[&str]| {
            let mut list = (whom.len() as u32).to_be_bytes().to_vec();
            for who in whom {
                list.extend([0, 0, 0x0012_00a9, who.len() as u32].into_iter().flat_map(u32::to_be_bytes));
                list.extend(who.bytes());
                list.resize(list.len().next_multiple_of(4), 0);
            }
            list
        };
        assert!(!names_somebody(&list(&["OWNER@", "GROUP@", "EVERYONE@"])));
        assert!(names_somebody(&list(&["OWNER@", "EVERYONE@", "bob@example.org"])));
    }
}
