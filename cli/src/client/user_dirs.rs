//! Directories for what must not come from other users, or reach them: compiled kernels, prepared datasets
//! and assets. Each user has one that nobody else can write to; a group shares one only if an administrator
//! has set it up.

use anyhow::{Context, Result, bail};
use hfcache_base::seam::views::{CALLER, user_directory};
use hfcache_node::accounts::Database;
use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The directory of this user, which is created if necessary, or that of a group.
pub fn directory(mount: &Path, name: &str, group: Option<&str>) -> Result<PathBuf> {
    let top = mount.join(name);
    if !top.is_dir() {
        bail!("{0} does not exist; create it as root: mkdir -m 1777 {0}", top.display());
    }
    match group {
        None => own(&top.join(user_directory(uid_in(mount)))),
        Some(group) => of_group(&top, group),
    }
}

/// The number by which a mount knows this user. In a container, they may have another one.
pub fn uid_in(mount: &Path) -> u32 {
    let mut value = [0; 16];
    let told = rustix::fs::getxattr(mount, CALLER, &mut value).ok();
    let told = told.and_then(|len| std::str::from_utf8(&value[..len]).ok()?.parse().ok());
    told.unwrap_or_else(|| rustix::process::geteuid().as_raw())
}

fn own(dir: &Path) -> Result<PathBuf> {
    let uid = rustix::process::geteuid().as_raw();
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(e) if e.kind() != ErrorKind::AlreadyExists => {
            return Err(e).with_context(|| format!("create {}", dir.display()));
        }
        _ => {}
    }
    // Somebody else may have created it first.
    let about = fs::symlink_metadata(dir).with_context(|| format!("check {}", dir.display()))?;
    if !about.is_dir() || about.uid() != uid || about.mode() & 0o022 != 0 {
        bail!(
            "other users can write to {}, and your jobs would use what they put there; remove it, or ask root to",
            dir.display()
        );
    }
    Ok(dir.to_owned())
}

fn of_group(top: &Path, group: &str) -> Result<PathBuf> {
    let gid = Database::Group.id(group)?;
    let dir = top.join(format!("gid-{gid}"));
    let about = fs::symlink_metadata(&dir);
    if !about.is_ok_and(|about| about.is_dir() && about.gid() == gid && about.mode() & 0o002 == 0) {
        bail!(
            "the group {group} has no directory in {1} yet. An administrator creates it with: mkdir -p {0} && hfcache share set {0} --group {group}",
            dir.display(),
            top.display()
        );
    }
    Ok(dir)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_node::handlers::space::share::JIT;
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn nobody_else_can_write_to_the_directory() {
        let temporary = tempfile::tempdir().unwrap();
        let mount = temporary.path().to_owned();
        assert!(directory(&mount, JIT, None).unwrap_err().to_string().contains("mkdir"));
        fs::create_dir(mount.join(JIT)).unwrap();
        let dir = directory(&mount, JIT, None).unwrap();
        assert_eq!(
            (directory(&mount, JIT, None).unwrap(), dir.metadata().unwrap().mode() & 0o777),
            (dir.clone(), 0o700)
        );
        fs::set_permissions(&dir, Permissions::from_mode(0o777)).unwrap();
        assert!(directory(&mount, JIT, None).is_err());
        assert!(directory(&mount, JIT, Some("0")).unwrap_err().to_string().contains("share set"));
    }
}
