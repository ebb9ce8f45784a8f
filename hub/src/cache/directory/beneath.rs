//! Changes names in a repository without following links. All users may write to a shared cache. Otherwise, they could replace a
//! directory by a link, and root would remove or write files elsewhere.

use super::{PlainRepo, if_found, invalid};
use crate::layout::repo_id::split_path;
use std::fs::{File, OpenOptions};
use std::io::{Error, ErrorKind, Result};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

fn open_dir(path: &Path) -> Result<File> {
    let flags = libc::O_PATH | libc::O_DIRECTORY | libc::O_NOFOLLOW;
    OpenOptions::new().read(true).custom_flags(flags).open(path)
}

/// A name in an open directory, wherever that is by now.
fn entry(dir: &File, name: &str) -> PathBuf {
    format!("/proc/self/fd/{}/{name}", dir.as_raw_fd()).into()
}

/// Creates an empty file, unless there is one. Does not follow links.
pub(crate) fn create_mark(path: &Path) -> Result<()> {
    match File::create_new(path) {
        Err(e) if e.kind() == ErrorKind::AlreadyExists => Ok(()),
        created => created.map(drop),
    }
}

impl PlainRepo {
    /// Calls `change` with a path that leads to a name in this repository, and nowhere else. `None` if there is no such
    /// directory or file.
    pub(crate) fn at<T>(&self, path: &str, change: impl FnOnce(&Path) -> Result<T>) -> Result<Option<T>> {
        let names =
            split_path(path).ok_or_else(|| invalid(format!("{path:?} is not a path in a repository")))?;
        let (name, dirs) = names.split_last().ok_or(ErrorKind::InvalidInput)?;
        let mut dir = match open_dir(self.dir()) {
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
            Err(e) if e.kind() == ErrorKind::NotADirectory => {
                let why = format!("{} is a link; use the cache that it leads to", self.dir().display());
                return Err(Error::new(ErrorKind::NotADirectory, why));
            }
            opened => opened?,
        };
        for name in dirs {
            let Some(next) = if_found(open_dir(&entry(&dir, name)))? else { return Ok(None) };
            dir = next;
        }
        if_found(change(&entry(&dir, name)))
    }
}
