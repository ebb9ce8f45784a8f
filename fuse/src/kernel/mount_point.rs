//! Checks mount points, and removes dead mounts from them.

use super::{fusermount, mountinfo};
use hfcache_base::{Error, Kind, Result};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;
use tracing::info;

/// File system type of our mounts in the mount table.
pub const TYPE: &str = "fuse.hfcache";
/// Timeout for a `statfs` of an existing mount.
const PROBE: Duration = Duration::from_secs(5);

/// The state of a mount point that can be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MountPoint {
    Empty,
    Missing,
    /// The mount of a process that died is still there. The next mount replaces it.
    Dead,
}

/// Checks a mount point without changing it. Fails if something is in the way; the error says how to fix
/// that.
pub fn check(point: &Path) -> Result<MountPoint> {
    match resolve(point) {
        Ok(point) => inspect(&point),
        Err(e) if e.kind() == Kind::NotFound => Ok(MountPoint::Missing),
        Err(e) => Err(e),
    }
}

/// Removes dead mounts from a mount point and returns its path without symbolic links.
pub fn prepare(wanted: &Path) -> Result<PathBuf> {
    let missing = || {
        let shown = wanted.display();
        Error::new(
            Kind::NotFound,
            format!("mount point {shown} is missing: create it with `mkdir -p {shown}`"),
        )
    };
    let point = resolve(wanted).map_err(|e| if e.kind() == Kind::NotFound { missing() } else { e })?;
    loop {
        match inspect(&point)? {
            MountPoint::Missing => return Err(missing()),
            MountPoint::Empty => return point.canonicalize().map_err(|e| failed(wanted, e)),
            // There may be several.
            MountPoint::Dead => {
                info!(point = %point.display(), "removing a dead mount");
                detach(&point)?;
            }
        }
    }
}

fn inspect(point: &Path) -> Result<MountPoint> {
    let shown = point.display();
    // Check the mount table first, because accessing a dead mount could hang.
    if let Some(mount) = mountinfo::top(point)? {
        if mount.kind == TYPE && is_dead(point) {
            return Ok(MountPoint::Dead);
        }
        let message = format!(
            "{shown} is already a mount point ({} {}).\nUnmount it (`umount {shown}`), or use another directory.",
            mount.kind, mount.source
        );
        return Err(Error::new(Kind::Busy, message));
    }
    let mut entries = match std::fs::read_dir(point) {
        Ok(entries) => entries,
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(MountPoint::Missing),
        Err(e) if e.kind() == ErrorKind::NotADirectory => {
            return Err(Error::new(Kind::NotDirectory, format!("mount point {shown} is not a directory")));
        }
        Err(e) => return Err(failed(point, e)),
    };
    let Some(entry) = entries.next() else { return Ok(MountPoint::Empty) };
    let name = entry.map_err(|e| failed(point, e))?.file_name();
    let message = format!(
        "mount point {shown} is not empty (it contains {name:?}), and mounting would hide its files.\n\
         They were written while nothing was mounted. Move them away and try again:\n  \
         mv {shown} {shown}.before && mkdir {shown}"
    );
    Err(Error::new(Kind::NotEmpty, message))
}

fn failed(point: &Path, e: std::io::Error) -> Error {
    Error::io(e).context(format!("check mount point {}", point.display()))
}

/// Resolves symbolic links without touching whatever may be mounted there.
pub fn resolve(wanted: &Path) -> Result<PathBuf> {
    let absolute = std::path::absolute(wanted).map_err(|e| failed(wanted, e))?;
    let path = resolve_parent(wanted, &absolute)?;
    if mountinfo::top(&path)?.is_some() {
        return Ok(path);
    }
    match path.read_link() {
        // Only one level of links may lead to a dead mount.
        Ok(target) => resolve_parent(wanted, &path.with_file_name(target)),
        Err(_) => Ok(path),
    }
}

fn resolve_parent(wanted: &Path, path: &Path) -> Result<PathBuf> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(Error::new(Kind::Invalid, format!("{} can't be a mount point", wanted.display())));
    };
    Ok(parent.canonicalize().map_err(|e| failed(wanted, e))?.join(name))
}

/// Whether the server of a mount is gone. Uses `statfs` on a separate thread, because it hangs if the server
/// does: it always goes to the server, while the kernel may serve `stat` from its cache.
pub fn is_dead(point: &Path) -> bool {
    let (send, receive) = mpsc::sync_channel(1);
    let point = point.to_owned();
    let ask = move || {
        let dead = matches!(rustix::fs::statfs(&point), Err(Errno::NOTCONN | Errno::CONNABORTED));
        let _ = send.send(dead);
    };
    let started = std::thread::Builder::new().name("probe-mount".to_owned()).spawn(ask);
    started.is_ok() && receive.recv_timeout(PROBE).unwrap_or(false)
}

/// Whether the mount with this device number is there, and nothing is mounted over it.
pub fn is_mounted(point: &Path, device: &str) -> Result<bool> {
    Ok(mountinfo::top(point)?.is_some_and(|mounted| mounted.kind == TYPE && mounted.device == device))
}

/// Ends a mount whose process cannot: all requests fail, and open files, too.
pub fn end(point: &Path, device: &str) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        abort(device);
        return fusermount::unmount(point, true);
    }
    // FORCE aborts the connection.
    unmount(point, UnmountFlags::FORCE | UnmountFlags::DETACH)
}

/// Aborts a connection through its control file, if that is available. The mount's owner may do this.
pub(super) fn abort(device: &str) {
    let path = format!("/sys/fs/fuse/connections/{}/abort", device.rsplit(':').next().unwrap_or_default());
    if let Err(error) = std::fs::write(&path, "1") {
        info!(%error, path, "abort the FUSE connection");
    }
}

/// Unmounts, even if files are open.
pub fn detach(point: &Path) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        return fusermount::unmount(point, true);
    }
    unmount(point, UnmountFlags::DETACH)
}

fn unmount(point: &Path, flags: UnmountFlags) -> Result<()> {
    rustix::mount::unmount(point, UnmountFlags::NOFOLLOW | flags)
        .map_err(|e| Error::io(e.into()).context(format!("unmount {}", point.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_point_must_be_an_empty_directory() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().to_owned();
        let point = dir.join("m");
        assert_eq!(check(&point).unwrap(), MountPoint::Missing);
        std::fs::create_dir_all(&point).unwrap();
        assert_eq!(check(&point).unwrap(), MountPoint::Empty);
        std::fs::write(point.join("x"), "").unwrap();
        assert!(check(&point).unwrap_err().to_string().contains("not empty"));
        assert!(check(&point.join("x")).unwrap_err().to_string().contains("not a directory"));
        assert!(check(Path::new("/proc")).unwrap_err().to_string().contains("already"));
    }
}
