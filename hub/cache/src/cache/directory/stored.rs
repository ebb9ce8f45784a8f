//! Tells what is stored from what is absent in a cache that may be in the mount.

use hfcache_base::meta::Presence;
use hfcache_base::seam::views::PRESENCE;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Asks the directory, because the mount may not show the file itself.
pub(super) fn presence(path: &Path) -> Presence {
    let Some((dir, name)) = path.parent().zip(path.file_name()) else { return Presence::Present };
    let mut value = [0];
    match rustix::fs::getxattr(dir, format!("{PRESENCE}{}", name.display()), &mut value).map(|_| value[0]) {
        Ok(value) if value == Presence::Lost as u8 => Presence::Lost,
        Ok(value) if value == Presence::Dropped as u8 => Presence::Dropped,
        _ => Presence::Present,
    }
}

/// Like [`fs::symlink_metadata`]. An absent file counts as missing, so that no command downloads it by reading.
pub(super) fn stored_metadata(path: &Path) -> io::Result<Metadata> {
    let about = fs::symlink_metadata(path)?;
    // The mount shows absent files with one block.
    if about.is_file() && about.blocks() == 1 && presence(path) != Presence::Present {
        return Err(ErrorKind::NotFound.into());
    }
    Ok(about)
}

/// Whether a file is in a mount of hfcache. Such a file is no copy outside of the cluster.
pub(super) fn is_in_mount(about: &Metadata) -> bool {
    let device = format!("{}:{}", rustix::fs::major(about.dev()), rustix::fs::minor(about.dev()));
    let is_it = |line: &str| line.split(' ').nth(2) == Some(&device) && line.contains(" - fuse.hfcache ");
    fs::read("/proc/self/mountinfo").is_ok_and(|table| String::from_utf8_lossy(&table).lines().any(is_it))
}
