//! Cleans up what aborted test runs of this user left behind: processes, mounts, namespaces, control
//! groups, directories.
//!
//! Every [`crate::lab::Lab`] holds a lock on the file `alive` in its directory. If the file can be locked,
//! the directory is abandoned.

use crate::{debian, mounts, netns, sys};
use std::fs::File;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The directory of all labs of this user.
pub fn labs_root() -> PathBuf {
    let root = std::env::temp_dir().join(format!("hfcache-tests-{}", sys::uid()));
    if let Err(error) = std::fs::DirBuilder::new().mode(0o755).create(&root) {
        assert_eq!(error.kind(), std::io::ErrorKind::AlreadyExists, "create {}: {error}", root.display());
    }
    let found = std::fs::symlink_metadata(&root).expect("stat the directory of all labs");
    assert!(found.is_dir() && found.uid() == sys::uid(), "{} is not our directory", root.display());
    root
}

/// Processes with a path below `root` in their arguments. A lab's path is unique, so these are exactly its
/// nodes.
pub fn processes_of(root: &Path) -> Vec<u32> {
    let needle = format!("{}/", root.display()).into_bytes();
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|n| n.parse::<u32>().ok()) else { continue };
        if pid == std::process::id() || pid <= 1 {
            continue;
        }
        let Ok(arguments) = std::fs::read(entry.path().join("cmdline")) else { continue };
        if arguments.windows(needle.len()).any(|w| w == needle) {
            found.push(pid);
        }
    }
    found
}

/// Kills a lab's processes, detaches its mounts and removes its directory, unless a mount can't be detached.
pub fn clear(root: &Path) {
    for pid in processes_of(root) {
        let _ = sys::kill(pid, libc::SIGKILL);
    }
    mounts::detach_below(root);
    if mounts::below(root).is_empty() {
        let _ = std::fs::remove_dir_all(root);
    }
}

/// Cleans up abandoned labs. The caller must hold the machine's lock.
pub fn sweep() {
    for entry in std::fs::read_dir(labs_root()).into_iter().flatten().flatten() {
        let root = entry.path();
        if !entry.file_type().is_ok_and(|t| t.is_dir()) {
            continue;
        }
        let abandoned = match File::open(root.join("alive")) {
            Ok(file) => file.try_lock().is_ok(),
            Err(_) => true,
        };
        if abandoned {
            clear(&root);
        }
    }
    netns::sweep();
    debian::sweep();
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn an_abandoned_lab_is_cleared_with_its_processes() {
        let root = labs_root().join(format!("janitor-{}", std::process::id()));
        std::fs::create_dir_all(root.join("n1")).unwrap();
        let mut child = Command::new("tail")
            .arg("-F")
            .arg(root.join("n1/log"))
            .stderr(std::process::Stdio::null())
            .spawn()
            .unwrap();
        crate::eventually("the process shows up", || processes_of(&root) == [child.id()]);
        clear(&root);
        assert!(!child.wait().unwrap().success());
        assert!(!root.exists());
    }
}
