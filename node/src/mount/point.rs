//! The mount point of a node: created, checked, and protected while nothing is mounted.

use anyhow::{Context, Result, bail};
use hfcache_fuse::kernel::mount_point::{self, MountPoint};
use rustix::fs::{IFlags, Mode, OFlags};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

/// Mode of a mount point that is created by root.
const MODE_OF_ROOT: u32 = 0o555;

/// Checks the mount point of an existing node. Creates it if it has disappeared, as on machines that boot
/// from a fresh image and only keep their data disk. Does not create its parent, which may be a disk that is
/// not mounted.
pub fn check(point: &Path) -> Result<()> {
    if is_missing(point)? {
        create(point)?;
        protect(point);
    }
    Ok(())
}

/// Whether [`check`] would create it. Fails where that does, but changes nothing.
pub fn is_missing(point: &Path) -> Result<bool> {
    let is_missing = mount_point::check(point)? == MountPoint::Missing;
    if is_missing && !point.parent().is_some_and(Path::exists) {
        let shown = point.display();
        bail!("mount point {shown} is missing.\nCreate it (`mkdir -p {shown}`) and start again.");
    }
    Ok(is_missing)
}

/// Checks the mount point of a new node and creates it if it is missing.
pub fn create(point: &Path) -> Result<()> {
    match mount_point::check(point)? {
        MountPoint::Missing => make(point).with_context(|| format!("create mount point {}", point.display())),
        MountPoint::Empty | MountPoint::Dead => Ok(()),
    }
}

/// A mount point created by root is not writable, so that programs cannot fill the disk below while nothing
/// is mounted. Other users need write permission for `fusermount3`.
fn make(point: &Path) -> std::io::Result<()> {
    if let Some(parent) = point.parent() {
        std::fs::create_dir_all(parent)?;
    }
    let mode = if rustix::process::geteuid().is_root() { MODE_OF_ROOT } else { 0o755 };
    std::fs::DirBuilder::new().mode(mode).create(point)
}

/// Makes a mount point that [`create`] has created immutable, so that not even root can write to it while
/// nothing is mounted. Files from a backup or a script would be hidden by the mount, or keep the node from
/// starting. Does nothing if the file system does not support this.
pub fn protect(point: &Path) {
    let made_here = std::fs::metadata(point).is_ok_and(|m| m.uid() == 0 && m.mode() & 0o7777 == MODE_OF_ROOT);
    // Directories below /tmp must stay deletable.
    let passing = |dir: &Path| std::fs::metadata(dir).is_ok_and(|m| m.mode() & 0o1002 == 0o1002);
    if made_here && rustix::process::geteuid().is_root() && !point.ancestors().any(passing) {
        mark(point, true);
    }
}

/// Undoes [`protect`] when the mount point is no longer needed.
pub fn unprotect(point: &Path) {
    mark(point, false);
}

fn mark(point: &Path, immutable: bool) {
    let marked = || {
        let dir = rustix::fs::open(point, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        let flags = rustix::fs::ioctl_getflags(&dir)?;
        let wanted = if immutable { flags | IFlags::IMMUTABLE } else { flags - IFlags::IMMUTABLE };
        if wanted == flags { Ok(()) } else { rustix::fs::ioctl_setflags(&dir, wanted) }
    };
    if let Err(e) = marked() {
        tracing::debug!(error = %e, point = %point.display(), immutable, "set the immutable flag of the mount point");
    }
}

/// Formats a device number as in the mount table.
pub fn device_name(device: u64) -> String {
    format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_node_creates_the_parent_of_its_mount_point() {
        let dir = tempfile::tempdir().unwrap();
        let point = dir.path().join("a/m");
        assert!(check(&point).unwrap_err().to_string().contains("mkdir -p"));
        create(&point).unwrap();
        std::fs::remove_dir(&point).unwrap();
        check(&point).unwrap();
        assert!(point.is_dir());
    }
}
