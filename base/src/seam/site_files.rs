//! The files of the site's own file systems, which `hfcache import --in-place` has left where they are.

use crate::Result;
use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::os::unix::fs::MetadataExt;

/// What a file system says about a file without reading it. It changes with the content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileStamp {
    pub size: u64,
    /// When the file was last written, in nanoseconds since 1970.
    pub modified: i64,
    pub changed: i64,
}

impl From<&std::fs::Metadata> for FileStamp {
    fn from(about: &std::fs::Metadata) -> Self {
        let time = |seconds: i64, nanos| seconds.saturating_mul(1_000_000_000).saturating_add(nanos);
        Self {
            size: about.size(),
            modified: time(about.mtime(), about.mtime_nsec()),
            changed: time(about.ctime(), about.ctime_nsec()),
        }
    }
}

/// Reads paths below the directory `tree`. A call may never return, which must not hold up those for other trees.
#[async_trait]
pub trait SiteFiles: Send + Sync {
    /// The stamp of a file. `None` if this node has no such file or directory, or may not read it.
    async fn stamp(&self, tree: &str, path: &str) -> Result<Option<FileStamp>>;

    /// Returns fewer bytes at the end of the file.
    async fn read(&self, tree: &str, path: &str, offset: u64, len: usize) -> Result<Bytes>;
}
