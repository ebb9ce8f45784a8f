//! The files of the site's own file systems, which `hfcache import --in-place` has left where they are.

use crate::Result;
use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// What a file system says about a file without reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileStamp {
    pub size: u64,
    /// When the file was last written, in nanoseconds since 1970.
    pub modified: i64,
    pub changed: i64,
    /// `None` in the stamps that older versions have stored.
    #[serde(default)]
    pub owner: Option<u32>,
}

impl From<&std::fs::Metadata> for FileStamp {
    fn from(about: &std::fs::Metadata) -> Self {
        let time = |seconds: i64, nanos| seconds.saturating_mul(1_000_000_000).saturating_add(nanos);
        Self {
            size: about.size(),
            modified: time(about.mtime(), about.mtime_nsec()),
            changed: time(about.ctime(), about.ctime_nsec()),
            owner: Some(about.uid()),
        }
    }
}

impl FileStamp {
    /// Whether nobody has written to the file in between. The ctime does not tell, because each `chmod` changes it.
    pub const fn has_content_of(&self, other: &Self) -> bool {
        self.size == other.size && self.modified == other.modified
    }

    /// Whether the owner is the same, too. Users can give their own files any size and time, but no other owner.
    pub fn is_file_of(&self, other: &Self) -> bool {
        self.has_content_of(other) && self.owner == other.owner
    }
}

/// A path of the site, and with whose rights it is followed.
#[derive(Clone, Debug)]
pub struct SitePath {
    pub absolute: PathBuf,
    /// A directory above it, whose owners must be able to read the file. Without one, the node uses its own rights,
    /// and does not follow a link at the end of the path.
    pub owners_of: Option<PathBuf>,
}

impl SitePath {
    pub fn of_node(absolute: impl Into<PathBuf>) -> Self {
        Self { absolute: absolute.into(), owners_of: None }
    }
}

/// What a node finds at such a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiteEntry {
    Nothing,
    /// A regular file that may be read.
    File(FileStamp),
    /// One that cannot be listed counts as empty.
    Directory {
        is_mount: bool,
        is_empty: bool,
    },
    /// Anything else, and everything in a mount of hfcache.
    Other,
}

/// Whether a read has returned all of a file with this size.
pub const fn is_whole((bytes, stamp): &(Bytes, FileStamp), size: u64) -> bool {
    bytes.len() as u64 == size && stamp.size == size
}

/// Reads the site's file systems. A call may never return, which must not hold up those for other files.
#[async_trait]
pub trait SiteFiles: Send + Sync {
    /// Fails with [`crate::Kind::AccessDenied`] if the rights do not suffice.
    async fn describe(&self, path: &SitePath) -> Result<SiteEntry>;

    /// Returns fewer bytes at the end of the file, and the stamp that this very file has afterwards. It renews the
    /// access time, like the read of a job.
    async fn read(&self, path: &SitePath, offset: u64, len: usize) -> Result<(Bytes, FileStamp)>;

    /// Reads small files whole, each with the stamp that it has afterwards. `None` for one that cannot be read, or
    /// that has another size than the given one.
    async fn read_small(&self, files: Vec<(SitePath, u64)>) -> Result<Vec<Option<(Bytes, FileStamp)>>> {
        let mut all = Vec::new();
        for (path, size) in files {
            all.push(self.read(&path, 0, size as usize).await.ok().filter(|read| is_whole(read, size)));
        }
        Ok(all)
    }
}
