//! Tells what is stored from what is absent in a cache that may be in the mount.

use hfcache_base::meta::Presence;
use hfcache_base::seam::lists::LISTED_NUMBERS;
use hfcache_base::seam::views::PRESENCE;
use rustix::io::Errno;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Asks the directory, because the mount may not show the file itself.
fn ask_presence(path: &Path) -> Result<u8, Errno> {
    let (dir, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
    let mut value = [0];
    rustix::fs::getxattr(dir, format!("{PRESENCE}{}", name.display()), &mut value).map(|_| value[0])
}

pub(super) fn presence(path: &Path) -> Presence {
    match ask_presence(path) {
        Ok(value) if value == Presence::Lost as u8 => Presence::Lost,
        Ok(value) if value == Presence::Dropped as u8 => Presence::Dropped,
        _ => Presence::Present,
    }
}

/// Whether the mount shows a name only because the list of a commit has it.
pub(super) fn is_only_listed(path: &Path, ino: u64) -> bool {
    LISTED_NUMBERS.contains(&ino) && ask_presence(path) == Err(Errno::NOENT)
}

/// Like [`fs::symlink_metadata`]. A file without bytes counts as missing, so that no command downloads it by reading.
pub(super) fn stored_metadata(path: &Path) -> io::Result<Metadata> {
    let about = fs::symlink_metadata(path)?;
    // The mount shows absent files with one block.
    if about.is_file() && about.blocks() == 1 && presence(path) != Presence::Present
        || is_only_listed(path, about.ino())
    {
        return Err(ErrorKind::NotFound.into());
    }
    Ok(about)
}

/// Whether a file is in a mount of hfcache. Such a file is no copy outside of the cluster.
pub(super) fn is_in_mount(about: &Metadata) -> bool {
    let device = format!("{}:{}", rustix::fs::major(about.dev()), rustix::fs::minor(about.dev()));
    let is_it = |line: &str| line.split(' ').nth(2) == Some(&device) && line.contains(" - fuse.hfcache ");
    // The number of a disk rules that out, and reading the table costs more than a small file.
    rustix::fs::major(about.dev()) == 0
        && fs::read("/proc/self/mountinfo")
            .is_ok_and(|table| String::from_utf8_lossy(&table).lines().any(is_it))
}
