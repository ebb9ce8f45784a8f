//! What the mount asks about the files that a commit lists, but the cache does not store
//! (docs/adr/0034-a-commit-is-its-list.md).

use crate::access::User;
use crate::meta::{FileKind, Timestamp};
use crate::seam::views::Opener;
use crate::{InodeId, Result};
use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};

/// The inode numbers that a mount gives to names which only a list has.
pub const LISTED_NUMBERS: Range<u64> =
    InodeId::FIRST_UNSTORED.0 + (1 << 54)..InodeId::FIRST_UNSTORED.0 + (1 << 55);

/// The way on which a program has come to a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Face {
    Hub,
    ByName,
    /// The view of the user with this ID in the cluster.
    View(u32),
}

/// A thread that looks at the cache.
#[derive(Clone, Copy, Debug)]
pub struct Viewer {
    pub face: Face,
    pub opener: Opener,
}

/// A path below a stored directory. The kernel has checked the way to that inode, whatever name it has now.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Spot {
    pub dir: InodeId,
    /// Empty for the directory itself.
    pub path: String,
}

/// What a list has at a spot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shown {
    Directory,
    /// A name in a snapshot, with its target.
    Link(String),
    /// A name in `blobs`, with its size.
    Blob(u64),
}

/// How a page of a stored directory differs from what the viewer is shown.
#[derive(Debug, Default)]
pub struct PageChanges {
    /// The cookie, name and kind of each further entry, sorted.
    pub added: Vec<(u64, String, FileKind)>,
    /// The last cookie that this covers, if that is before the end of what was asked for.
    pub end: Option<u64>,
}

/// A file whose bytes are not here.
#[derive(Clone, Debug)]
pub enum Unstored {
    Absent(InodeId),
    /// A blob that only a list has.
    Listed(Spot),
}

/// What `stat` does with such a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnStat {
    Answer,
    Miss,
    /// It brings the bytes, and answers even if that fails.
    TryToBring,
    /// It brings the bytes, or else fails.
    Bring,
}

/// Computes what snapshots show from the lists of their commits.
#[async_trait]
pub trait CommitLists: Send + Sync + 'static {
    /// What the viewer finds at a spot where nothing is stored, with the time of its list.
    async fn find(&self, viewer: Viewer, spot: &Spot) -> Result<Option<(Shown, Timestamp)>>;
    /// Completes a page of a directory that has the `stored` names among these cookies.
    async fn page(
        &self,
        viewer: Viewer,
        dir: &Spot,
        cookies: RangeInclusive<u64>,
        stored: &BTreeSet<String>,
    ) -> Result<PageChanges>;
    /// Notes that a thread finds stored weights. Returns whether opening them may take more than their blob.
    async fn note_weights(&self, thread: u32, name: &Spot) -> Result<bool>;
    async fn on_stat(&self, opener: Opener, file: &Unstored) -> Result<OnStat>;
    /// Waits until a file has its bytes.
    async fn fetch(&self, user: &User, thread: u32, file: &Unstored) -> Result<()>;
    /// Notes that a program opens a list in this directory.
    async fn note_list_read(&self, opener: Opener, lists: InodeId) -> Result<()>;
    /// Whether this thread has just found weights that lack their settings.
    fn lacks_settings(&self, thread: u32) -> bool;
    /// If the file has such weights, brings their settings, or else fails.
    async fn require_settings(&self, user: &User, thread: u32, file: InodeId) -> Result<()>;
}
