//! Bind mounts.

use super::records::VolumeRecord;
use anyhow::{Context, Result};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount_bind, mount_remount, unmount};
use std::fs::DirBuilder;
use std::io::ErrorKind;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

/// Mounts a directory at the target of a volume, instead of what is there. `staging` is a private path.
pub fn bind(dir: &OwnedFd, staging: &Path, volume: &VolumeRecord) -> Result<()> {
    let mut flags = MountFlags::BIND | MountFlags::NOSUID | MountFlags::NODEV;
    flags.set(MountFlags::RDONLY, !volume.is_writable());
    flags.set(MountFlags::NOEXEC, volume.asked.no_exec);
    let target = &volume.asked.target;
    // Only the flags with which a mount is made reach the kubelet's namespace. So the target is a copy of a
    // mount that has them.
    let mount = || {
        for point in [staging, target] {
            detach(point)?;
            match DirBuilder::new().mode(0o500).create(point) {
                Err(e) if e.kind() != ErrorKind::AlreadyExists => return Err(e.into()),
                _ => {}
            }
        }
        mount_bind(format!("/proc/self/fd/{}", dir.as_raw_fd()), staging)?;
        mount_remount(staging, flags, "")?;
        anyhow::Ok(mount_bind(staging, target)?)
    };
    let mounted = mount().with_context(|| format!("mount at {}", target.display()));
    remove(staging).and(mounted)
}

/// Detaches all mounts at a path. Never asks the file system, so it works while that hangs.
fn detach(point: &Path) -> Result<()> {
    loop {
        match unmount(point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
            Ok(()) => {}
            Err(Errno::INVAL | Errno::NOENT) => return Ok(()),
            Err(e) => return Err(e).with_context(|| format!("unmount {}", point.display())),
        }
    }
}

/// Unmounts, and removes the mount point.
pub fn remove(point: &Path) -> Result<()> {
    detach(point)?;
    match std::fs::remove_dir(point) {
        Err(e) if e.kind() != ErrorKind::NotFound => {
            Err(e).with_context(|| format!("remove {}", point.display()))
        }
        _ => Ok(()),
    }
}
