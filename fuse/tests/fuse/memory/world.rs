//! A mounted [`Memory`] with helpers for tests.

use super::Memory;
use hfcache_fuse::kernel::{Mount, MountOptions};
use hfcache_fuse::request::FileSystem;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

pub use hfcache_tests::eventually;

/// An empty directory in `/tmp`, removed on drop.
pub struct TempDir(pub PathBuf);

impl TempDir {
    pub fn new() -> Self {
        Self(tempfile::tempdir().unwrap().keep().canonicalize().unwrap())
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        // Unmount anything left by a failed test.
        while mounts().iter().any(|point| point == &self.0) {
            let _ = rustix::mount::unmount(&self.0, rustix::mount::UnmountFlags::DETACH);
        }
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Serves requests that wait, in all tests of a program.
pub fn runtime() -> tokio::runtime::Handle {
    static RUNTIME: LazyLock<tokio::runtime::Runtime> =
        LazyLock::new(|| tokio::runtime::Runtime::new().unwrap());
    RUNTIME.handle().clone()
}

/// All current mount points.
pub fn mounts() -> Vec<PathBuf> {
    let text = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
    text.lines().filter_map(|line| line.split(' ').nth(4)).map(PathBuf::from).collect()
}

/// A mounted [`Memory`]. Unmounted before its directory is removed.
pub struct World {
    pub fs: Arc<Memory>,
    pub mount: Mount,
    pub dir: TempDir,
}

impl World {
    pub fn new() -> Self {
        Self::with(|_| {})
    }

    pub fn with(change: impl FnOnce(&mut MountOptions)) -> Self {
        let dir = TempDir::new();
        let fs = Arc::new(Memory::default());
        let mut options = MountOptions::new(&dir.0, runtime());
        change(&mut options);
        let mount = Mount::start(options, Arc::clone(&fs) as Arc<dyn FileSystem>).unwrap();
        Self { fs, mount, dir }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.0.join(name)
    }
}

pub fn unmounted(path: &Path) -> bool {
    !mounts().iter().any(|point| point == path)
}
