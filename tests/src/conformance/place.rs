//! Where suites run: on an ext4 image, or on the mount of a cluster node.

use super::tools;
use crate::{Cluster, Lab, janitor, mounts, sys};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Enough for every suite; the image is sparse.
const IMAGE_BYTES: u64 = 4 << 30;
/// Time for a suite on both file systems on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(1800);

/// A cluster of three nodes, and an ext4 file system.
#[derive(Debug)]
pub struct Places {
    ext4: PathBuf,
    other: PathBuf,
    cluster: Option<Cluster>,
    lab: std::sync::Arc<Lab>,
}

impl Places {
    /// Needs root, because the suites change users and mount file systems.
    pub fn new(name: &str, timeout: Option<Duration>) -> Self {
        assert!(
            sys::is_root(),
            "{name} needs root: it changes users, creates devices and mounts an ext4 image"
        );
        let lab = std::sync::Arc::new(Lab::with_timeout(name, timeout.unwrap_or(TIMEOUT)));
        let image = lab.root().join("ext4.img");
        let file = std::fs::File::create_new(&image).expect("create the image");
        file.set_len(IMAGE_BYTES).expect("size the image");
        let image = image.to_str().expect("a UTF-8 path");
        tools::call(&tools::from_debian("mkfs.ext4", "e2fsprogs"), &["-q", "-F", image]);
        let ext4 = lab.dir("e4");
        let other = lab.dir("other");
        let at = ext4.to_str().expect("a UTF-8 path");
        tools::call(&tools::from_debian("mount", "mount"), &["-o", "loop", image, at]);
        sys::mount_tmpfs(&other, 64 << 20).expect("mount a tmpfs");
        let cluster = Some(Cluster::start_in(&lab, "", 3));
        Self { ext4, other, cluster, lab }
    }

    /// A new directory on ext4.
    pub fn ext4(&self, name: &str) -> PathBuf {
        fresh(&self.ext4, name)
    }

    /// A new directory on the first node's mount.
    pub fn mount(&self, name: &str) -> PathBuf {
        fresh(&self.cluster().path(0, ""), name)
    }

    /// A third file system, on another device.
    pub fn other(&self) -> &Path {
        &self.other
    }

    /// A directory for the test's own files.
    pub fn scratch(&self, name: &str) -> PathBuf {
        self.lab.dir(name)
    }

    pub fn cluster(&self) -> &Cluster {
        self.cluster.as_ref().expect("the cluster is running")
    }

    /// Checks that every node is still running, that the cluster is healthy, and that all nodes stop cleanly.
    pub fn finish(mut self) {
        let mut cluster = self.cluster.take().expect("the cluster is running");
        cluster.wait_healthy();
        cluster.stop_all();
    }
}

impl Drop for Places {
    fn drop(&mut self) {
        self.cluster = None;
        // A hanging suite may still use them.
        for pid in janitor::processes_of(self.lab.root()) {
            let _ = sys::kill(pid, libc::SIGKILL);
        }
        mounts::detach_below(&self.ext4);
        mounts::detach_below(&self.other);
    }
}

fn fresh(root: &Path, name: &str) -> PathBuf {
    let dir = root.join(name);
    std::fs::create_dir(&dir).unwrap_or_else(|error| panic!("create {}: {error}", dir.display()));
    dir
}
