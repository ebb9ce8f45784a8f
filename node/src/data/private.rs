//! Keeps other users of this machine out of a node's directories, which contain everybody's files
//! unencrypted.

use anyhow::{Context, Result, bail};
use rustix::fs::Mode;
use rustix::process::geteuid;
use std::fs::{DirBuilder, Metadata, Permissions, create_dir_all, metadata, set_permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::path::Path;

const PRIVATE: u32 = 0o700;
/// Exists in new ext4 file systems.
pub const LOST_FOUND: &str = "lost+found";

/// Makes new files of this process private by default.
pub fn start() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// Creates a private directory for a new node; its parents get the usual mode. An existing directory is only
/// used if this does not lock other users out of their files.
pub fn make(dir: &Path) -> Result<()> {
    let shown = dir.display();
    if let Some(above) = dir.parent() {
        create_dir_all(above).with_context(|| format!("create {}", above.display()))?;
    }
    match DirBuilder::new().mode(PRIVATE).create(dir) {
        Ok(()) => return Ok(()),
        Err(e) if e.kind() == ErrorKind::AlreadyExists => {}
        Err(e) => return Err(e).with_context(|| format!("create directory {shown}")),
    }
    let there = metadata(dir).with_context(|| format!("access {shown}"))?;
    if !there.is_dir() {
        bail!("{shown} is not a directory; choose another one");
    }
    if !is_private(&there) {
        for entry in dir.read_dir().with_context(|| format!("list {shown}"))? {
            let name = entry.with_context(|| format!("list {shown}"))?.file_name();
            if name != LOST_FOUND {
                bail!(
                    "{shown} is open to other users and not empty (it contains {name:?}). hfcache makes its \
                     directories private, which would lock them out.\nUse a separate directory, such as {}.",
                    dir.join("hfcache").display()
                );
            }
        }
    }
    close(dir)
}

/// Makes a directory of this node private, if it exists.
pub fn close(dir: &Path) -> Result<()> {
    let shown = dir.display();
    let there = match metadata(dir) {
        Ok(there) => there,
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(e).with_context(|| format!("access {shown}")),
    };
    if is_private(&there) {
        return Ok(());
    }
    let me = geteuid().as_raw();
    if there.uid() != me && chown(dir, Some(me), None).is_err() {
        bail!(
            "{shown} belongs to user {}, who could read everything in it.\n\
             Change its owner (`chown -R {me} {shown}`), or run hfcache as that user.",
            there.uid()
        );
    }
    set_permissions(dir, Permissions::from_mode(PRIVATE)).with_context(|| format!("make {shown} private"))?;
    // Some file systems accept any mode but do not store it.
    if !is_private(&metadata(dir).with_context(|| format!("access {shown}"))?) {
        bail!(
            "other users can read {shown}, because its file system does not store permissions.\n\
             Use one that does, such as ext4 or XFS."
        );
    }
    tracing::warn!(dir = %shown, was = format!("{:04o}", there.mode() & 0o7777), "made directory private");
    Ok(())
}

pub fn is_private(dir: &Metadata) -> bool {
    dir.uid() == geteuid().as_raw() && dir.mode() & 0o777 == PRIVATE
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::TempDir;

    fn mode(dir: &Path) -> u32 {
        metadata(dir).unwrap().mode() & 0o777
    }

    #[test]
    fn directories_are_closed_and_those_above_are_not() {
        let dir = TempDir::new().unwrap();
        let own = dir.path().join("above/own");
        let above = dir.path().join("above");
        make(&own).unwrap();
        assert_eq!(mode(&own), PRIVATE);
        assert_ne!(mode(&above), PRIVATE);
        for open in [0o755, 0o770, 0o701, 0o500] {
            set_permissions(&own, Permissions::from_mode(open)).unwrap();
            close(&own).unwrap();
            assert_eq!(mode(&own), PRIVATE);
        }
        close(&dir.path().join("missing")).unwrap();
    }

    #[test]
    fn nobody_is_locked_out_of_his_files() {
        let dir = TempDir::new().unwrap();
        let own = dir.path().join("disk");
        std::fs::create_dir_all(own.join(LOST_FOUND)).unwrap();
        make(&own).unwrap();
        assert_eq!(mode(&own), PRIVATE);
        // A private directory may contain anything, such as files from an earlier attempt.
        std::fs::write(own.join("file"), "").unwrap();
        make(&own).unwrap();
        set_permissions(&own, Permissions::from_mode(0o755)).unwrap();
        let error = make(&own).unwrap_err().to_string();
        assert!(error.contains("\"file\"") && error.contains("disk/hfcache"), "{error}");
        assert_eq!(mode(&own), 0o755);
        assert!(make(&own.join("file")).unwrap_err().to_string().contains("not a directory"));
    }
}
