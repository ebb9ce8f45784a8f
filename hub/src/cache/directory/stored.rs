//! Tells what is stored from what the mount shows in place of evicted and lost files.

use hfcache_base::seam::views::{PLACEHOLDERS, is_placeholder};
use std::fs::{self, DirEntry, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::Path;

/// Like [`fs::symlink_metadata`]. A placeholder counts as missing, so that no command downloads it by looking.
pub(super) fn stored_metadata(path: &Path) -> io::Result<Metadata> {
    let about = fs::symlink_metadata(path)?;
    if is_placeholder(about.ino(), about.ctime()) { Err(ErrorKind::NotFound.into()) } else { Ok(about) }
}

/// The entries of a directory, without placeholders.
pub(super) fn stored_entries(dir: &Path) -> io::Result<Vec<DirEntry>> {
    let mut entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    entries.retain(|entry| !PLACEHOLDERS.contains(&entry.ino()) || stored_metadata(&entry.path()).is_ok());
    Ok(entries)
}
