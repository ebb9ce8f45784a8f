//! The files of a cache in a directory. All calls block, so their futures are ready at once.

use super::hashing::open;
use super::parallel::each;
use super::place::read_acl;
use super::stored::{is_only_listed, presence, stored_metadata};
use crate::cache::io::{CacheIo, Locked, Stat, random_suffix};
use async_trait::async_trait;
use futures::executor::block_on;
use futures::future::BoxFuture;
use hfcache_base::meta::{FileKind, Presence, Timestamp};
use hfcache_base::{Error, Kind, Result};
use hfcache_layout::paths::{TREE_MAX, split_last};
use hfcache_layout::repo_id::split_path;
use hfcache_layout::tree::{Tree, parse_tree};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fs::{self, File, FileType, Metadata, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirEntryExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(Debug)]
pub(crate) struct Directory {
    pub(crate) root: PathBuf,
    /// Directories with their links resolved, because most files are in the same one.
    resolved: Mutex<HashMap<PathBuf, PathBuf>>,
}

/// Turns the error for a missing file or directory into `None`.
pub(super) fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        Err(e) if e.raw_os_error() == Some(libc::ELOOP) => Ok(None),
        Err(e) => Err(e),
    }
}

/// Creates a file that an import fills from front to back. `O_NOATIME` lets a node send the bytes on from its memory.
/// That only pays for root, because the node reads the files of other users again to check them.
pub(super) fn create_draft(path: &Path) -> io::Result<File> {
    let flags = if rustix::process::geteuid().is_root() { libc::O_NOATIME } else { 0 };
    File::options().read(true).write(true).create_new(true).custom_flags(flags).open(path)
}

/// Returns `false` if the name exists.
fn is_new<T>(created: io::Result<T>) -> io::Result<bool> {
    match created {
        Err(e) if e.kind() == ErrorKind::AlreadyExists => Ok(false),
        created => created.map(|_| true),
    }
}

fn kind(of: FileType) -> FileKind {
    match of {
        _ if of.is_dir() => FileKind::Directory,
        _ if of.is_symlink() => FileKind::Symlink,
        _ if of.is_file() => FileKind::File,
        // All others are equally useless here.
        _ => FileKind::Fifo,
    }
}

fn stat(about: &Metadata) -> Stat {
    let time = |seconds: i64, nanos| Timestamp(seconds.saturating_mul(1_000_000_000).saturating_add(nanos));
    Stat {
        kind: kind(about.file_type()),
        size: about.size(),
        uid: about.uid(),
        gid: about.gid(),
        mode: about.mode(),
        inode: (about.dev(), about.ino()),
        accessed: time(about.atime(), about.atime_nsec()),
        modified: time(about.mtime(), about.mtime_nsec()),
        changed: time(about.ctime(), about.ctime_nsec()),
    }
}

/// A name in an open directory, wherever that is by now.
fn entry(dir: &File, name: &str) -> PathBuf {
    format!("/proc/self/fd/{}/{name}", dir.as_raw_fd()).into()
}

fn open_dir(path: &Path, flags: i32) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_PATH | libc::O_DIRECTORY | flags).open(path)
}

impl Directory {
    pub(crate) fn new(root: PathBuf) -> Self {
        Self { root, resolved: Mutex::default() }
    }

    /// Calls `change` with a path that leads to this name in the cache, and nowhere else.
    fn beneath<T>(
        &self,
        path: &str,
        create: bool,
        change: impl FnOnce(&Path) -> io::Result<T>,
    ) -> io::Result<T> {
        let invalid =
            || io::Error::new(ErrorKind::InvalidInput, format!("{path:?} is not a path in a cache"));
        let names = split_path(path).ok_or_else(invalid)?;
        let (name, dirs) = names.split_last().ok_or_else(invalid)?;
        if create && !self.root.exists() {
            super::sync::create_dirs(&self.root)?;
        }
        let mut dir = open_dir(&self.root, 0)?;
        for (depth, name) in dirs.iter().enumerate() {
            let next = entry(&dir, name);
            dir = match open_dir(&next, libc::O_NOFOLLOW) {
                Err(e) if e.kind() == ErrorKind::NotFound && create => {
                    is_new(fs::create_dir(&next))?;
                    open_dir(&next, libc::O_NOFOLLOW)?
                }
                Err(e) if e.kind() == ErrorKind::NotADirectory && depth == 0 => {
                    let shown = self.root.join(name);
                    return Err(io::Error::other(format!(
                        "{} is a link; use the cache that it leads to",
                        shown.display()
                    )));
                }
                opened => opened?,
            };
        }
        change(&entry(&dir, name))
    }

    /// Runs `create` on a name that may not exist yet.
    pub(crate) fn create<T>(&self, path: &str, create: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
        self.beneath(path, true, create)
    }

    /// Runs `change` on a name that exists; `None` if it does not.
    fn change<T>(&self, path: &str, change: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<Option<T>> {
        if_found(self.beneath(path, false, change))
    }

    /// Resolves all links in the path of a name that is no link itself.
    fn resolve(&self, path: &str) -> io::Result<PathBuf> {
        let (dir, name) = split_last(path);
        let dir = self.root.join(dir);
        let known = self.resolved.lock().get(&dir).cloned();
        let resolved = known.map_or_else(|| fs::canonicalize(&dir), Ok)?;
        let path = resolved.join(name);
        self.resolved.lock().insert(dir, resolved);
        Ok(path)
    }
}

#[async_trait]
impl CacheIo for Directory {
    async fn stat(&self, path: &str) -> Result<Option<Stat>> {
        Ok(if_found(stored_metadata(&self.root.join(path)))?.as_ref().map(stat))
    }

    async fn presence(&self, path: &str) -> Result<Presence> {
        Ok(presence(&self.root.join(path)))
    }

    async fn file_behind(&self, path: &str) -> Result<Option<(PathBuf, Stat)>> {
        let find = || {
            let about = stored_metadata(&self.root.join(path))?;
            if !about.is_symlink() {
                return Ok((self.resolve(path)?, stat(&about)));
            }
            stored_metadata(&self.root.join(split_last(path).0).join(fs::read_link(self.root.join(path))?))?;
            let resolved = fs::canonicalize(self.root.join(path))?;
            fs::metadata(&resolved).map(|about| (resolved, stat(&about)))
        };
        Ok(if_found(find())?.filter(|(_, stat)| stat.kind == FileKind::File))
    }

    async fn list(&self, dir: &str) -> Result<Vec<(String, FileKind)>> {
        let mut found = Vec::new();
        for entry in if_found(fs::read_dir(self.root.join(dir)))?.into_iter().flatten() {
            let entry = entry?;
            if is_only_listed(&entry.path(), entry.ino()) {
                continue;
            }
            found.extend(entry.file_name().into_string().ok().zip(if_found(entry.file_type())?.map(kind)));
        }
        found.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(found)
    }

    async fn read(&self, path: &str, max: u64) -> Result<Option<Vec<u8>>> {
        let Some(file) = if_found(open(&self.root.join(path)))? else { return Ok(None) };
        let mut content = Vec::new();
        file.take(max + 1).read_to_end(&mut content)?;
        if content.len() as u64 > max { Err(Kind::TooLarge.into()) } else { Ok(Some(content)) }
    }

    async fn read_tree(&self, path: &str) -> Result<Option<Arc<Tree>>> {
        Ok(self.read(path, TREE_MAX).await?.and_then(|json| parse_tree(&json)).map(Arc::new))
    }

    async fn read_link(&self, path: &str) -> Result<Option<String>> {
        let path = self.root.join(path);
        match if_found(stored_metadata(&path).and_then(|_| fs::read_link(&path))) {
            Err(e) if e.kind() == ErrorKind::InvalidInput => Ok(None),
            target => Ok(target?.map(|target| target.to_string_lossy().into_owned())),
        }
    }

    async fn acl(&self, path: &str) -> Result<Option<Vec<u8>>> {
        Ok(if_found(read_acl(&self.root.join(path)))?.flatten())
    }

    async fn make_dir(&self, path: &str) -> Result<()> {
        Ok(self.create(path, |path| is_new(fs::create_dir(path))).map(drop)?)
    }

    async fn put(&self, path: &str, content: &[u8]) -> Result<()> {
        let random = random_suffix()?;
        let put = |path: &Path| {
            let temporary = path.with_added_extension(format!("{random}.tmp"));
            let mut file = File::create_new(&temporary)?;
            // Closing a file does not tell whether its content was stored.
            let stored = file.write_all(content).and_then(|()| file.sync_all());
            stored
                .and_then(|()| fs::rename(&temporary, path))
                .inspect_err(|_| drop(fs::remove_file(&temporary)))
        };
        Ok(self.create(path, put)?)
    }

    async fn mark(&self, path: &str) -> Result<()> {
        Ok(self.create(path, |path| is_new(File::create_new(path))).map(drop)?)
    }

    async fn touch(&self, path: &str) -> Result<()> {
        let touch = |path: &Path| {
            let now = rustix::fs::Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_NOW };
            let times = rustix::fs::Timestamps { last_access: now, last_modification: now };
            Ok(rustix::fs::utimensat(rustix::fs::CWD, path, &times, rustix::fs::AtFlags::SYMLINK_NOFOLLOW)?)
        };
        Ok(self.change(path, touch).map(drop)?)
    }

    async fn symlink(&self, path: &str, target: &str) -> Result<bool> {
        Ok(self.create(path, |path| is_new(symlink(target, path)))?)
    }

    async fn rename(&self, from: &str, to: &str) -> Result<()> {
        // A failure at the target must not look like a source that is gone.
        let rename =
            |from: &Path| fs::symlink_metadata(from).map(|_| self.create(to, |to| fs::rename(from, to)));
        Ok(self.change(from, rename)?.unwrap_or(Ok(()))?)
    }

    async fn remove(&self, path: &str) -> Result<bool> {
        Ok(self.change(path, |path| fs::remove_file(path))?.is_some())
    }

    async fn remove_dir(&self, path: &str) -> Result<bool> {
        match self.change(path, |path| fs::remove_dir(path)) {
            Err(e) if e.kind() == ErrorKind::DirectoryNotEmpty => Ok(false),
            removed => Ok(removed.map(|_| true)?),
        }
    }

    async fn remove_all(&self, path: &str) -> Result<()> {
        let remove = |path: &Path| {
            if fs::symlink_metadata(path)?.is_dir() {
                fs::remove_dir_all(path)
            } else {
                fs::remove_file(path)
            }
        };
        Ok(self.change(path, remove).map(drop)?)
    }

    async fn sync(&self, dirs: &[String]) -> Result<()> {
        Ok(dirs.iter().try_for_each(|dir| super::sync::sync_dir(&self.root.join(dir)))?)
    }

    async fn lock(&self, path: &str, wait: bool) -> Result<Locked> {
        let mut options = File::options();
        options.write(true).create(true).truncate(false).custom_flags(libc::O_NOFOLLOW);
        loop {
            let file = self.create(path, |path| options.open(path))?;
            match if wait { file.lock().map_err(TryLockError::Error) } else { file.try_lock() } {
                Err(TryLockError::WouldBlock) => return Err(Kind::WouldBlock.into()),
                Err(TryLockError::Error(e)) if e.kind() != ErrorKind::Unsupported => {
                    return Err(Error::io(e));
                }
                // Some parallel file systems are mounted without locks. Nobody else gets one there, either.
                Err(TryLockError::Error(_)) => return Ok(Box::new(file)),
                Ok(()) => {}
            }
            // The last holder may have removed the file, and then its lock excludes nobody.
            let locked = stat(&file.metadata()?).inode;
            if self.stat(path).await?.is_some_and(|named| named.inode == locked) {
                return Ok(Box::new(file));
            }
        }
    }

    async fn is_locked(&self, path: &str) -> bool {
        match if_found(open(&self.root.join(path))) {
            Ok(file) => {
                file.is_some_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
            }
            Err(_) => true,
        }
    }

    async fn all<'a>(&self, changes: Vec<BoxFuture<'a, Result<()>>>) -> Result<()> {
        let changes: Vec<_> = changes.into_iter().map(Mutex::new).collect();
        each(&changes, |change| block_on(change.lock().as_mut())).into_iter().collect()
    }
}
