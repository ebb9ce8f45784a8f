//! What a front end does for the files below it.

use hfcache_base::InodeId;
use hfcache_base::seam::LocalFile;
use std::sync::{Arc, OnceLock};

/// The caches of a front end. What it has not cached is ignored.
pub trait FrontCache: Send + Sync + 'static {
    /// Invalidates attributes. Never blocks.
    fn attr_changed(&self, ino: InodeId);
    /// Invalidates attributes and pages. May block on pages being read, so never call it from a thread that a
    /// request waits for.
    fn data_changed(&self, ino: InodeId);
    /// Invalidates the page that has this offset. May block while that page is being read or written.
    fn page_changed(&self, ino: InodeId, offset: u64);
    /// An open file has grown, so mappings can be read up to its new end, and pages after `from` are
    /// outdated. May block while one of these is being read.
    fn grown(&self, ino: InodeId, from: u64, size: u64);
    /// Removes a name that is gone or refers to something else. Waits for requests in flight in that
    /// directory.
    fn name_gone(&self, dir: InodeId, name: &[u8]);
    /// Makes the front end look a name up again on its next use. Waits like [`FrontCache::name_gone`].
    fn expire_name(&self, dir: InodeId, name: &[u8]);
    /// Whether both are supported. If not, names must not be cacheable.
    fn keeps_names(&self) -> bool;
    /// Whether cached pages show at once what was written past the cache.
    fn is_coherent_with_direct_writes(&self) -> bool;
    /// Whether it can read copies of files by itself.
    fn can_share(&self) -> bool;
    /// Lets the front end read this copy of a file by itself. Returns its number, or `None` if that is not
    /// possible.
    fn share(&self, copy: &dyn LocalFile) -> Option<u32>;
    /// Releases the number of a shared file, which will not be opened under it again.
    fn unshare(&self, number: u32);
}

/// Set once the front end is ready.
pub(crate) type Front = Arc<OnceLock<Arc<dyn FrontCache>>>;
