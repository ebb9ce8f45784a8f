//! Which version of each file the pages in the page cache belong to, also while the file is closed.

use hfcache_base::InodeId;
use hfcache_base::limits::BoundedMap;
use parking_lot::Mutex;

/// Most inodes to remember; beyond that, cached pages are dropped when a file is opened.
const INODES_MAX: usize = 1 << 20;

#[derive(Default)]
pub(crate) struct PageVersions(Mutex<BoundedMap<InodeId, u64, INODES_MAX>>);

impl PageVersions {
    /// An open will show this version. Returns whether the cached pages are of the same one.
    pub(crate) fn opened(&self, ino: InodeId, version: u64) -> bool {
        self.0.lock().insert(ino, version) == Some(version)
    }

    /// Moves cached pages to the next version, after a change by this node that they already include.
    pub(crate) fn advance(&self, ino: InodeId, from: u64, to: u64) {
        let mut versions = self.0.lock();
        if versions.get(&ino) == Some(&from) {
            versions.insert(ino, to);
        } else {
            versions.remove(&ino);
        }
    }

    /// The cached pages of an inode may be wrong.
    pub(crate) fn mark_stale(&self, ino: InodeId) {
        self.0.lock().remove(&ino);
    }

    pub(crate) fn mark_all_stale(&self) {
        self.0.lock().clear();
    }
}
