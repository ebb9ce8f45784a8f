//! Makes new names durable. Only `fsync` does that in the mount: the kernel passes neither `sync` nor `syncfs` on to it.

use super::{PlainRepo, if_found};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Makes the names in a directory durable, if it exists.
pub(crate) fn sync_dir(dir: &Path) -> Result<()> {
    let opened = if_found(File::options().read(true).custom_flags(libc::O_DIRECTORY).open(dir));
    match opened.and_then(|dir| dir.map_or(Ok(()), |dir| dir.sync_all())) {
        // Some network file systems need no such call, and refuse it.
        Err(e) if matches!(e.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        synced => synced.map_err(|e| Error::new(e.kind(), format!("sync {}: {e}", dir.display()))),
    }
}

/// Creates a directory and those above it, durably.
pub(crate) fn create_dirs(dir: &Path) -> Result<()> {
    let dir = std::path::absolute(dir)?;
    let new = dir.ancestors().take_while(|dir| !dir.exists()).count();
    fs::create_dir_all(&dir)?;
    dir.ancestors().skip(1).take(new).try_for_each(sync_dir)
}

impl PlainRepo {
    /// Makes these paths in the repository durable, with all directories above them. Their content must be durable already.
    pub(crate) fn sync(&self, paths: impl IntoIterator<Item = String>) -> Result<()> {
        let mut dirs = BTreeSet::new();
        for path in paths {
            dirs.extend(Path::new(&path).ancestors().skip(1).map(|dir| self.dir().join(dir)));
        }
        dirs.extend(self.dir().parent().map(Path::to_owned));
        dirs.iter().rev().try_for_each(|dir| sync_dir(dir))
    }

    /// The same for everything that belongs to a commit. Call this before a branch refers to it.
    pub(crate) fn sync_commit<'a>(
        &self,
        commit: &str,
        files: impl Iterator<Item = &'a String>,
        absent: &[String],
    ) -> Result<()> {
        sync_dir(&self.dir().join("blobs"))?;
        let files = files.map(|path| format!("snapshots/{commit}/{path}"));
        let absent = absent.iter().map(|path| format!(".no_exist/{commit}/{path}"));
        self.sync(files.chain(absent).chain([format!("trees/{commit}.json")]))
    }

    /// The same for branches, also those that an interrupted command has moved.
    pub(crate) fn sync_refs(&self) -> Result<()> {
        self.sync(self.all_refs()?.into_iter().map(|(name, _)| format!("refs/{name}")))
    }
}
