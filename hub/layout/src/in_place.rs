//! A directory of the site as the source of absent files (ADR 0033).

use crate::etag::git_oid;
use crate::paths::{BLOBS, NOTES, SNAPSHOTS, SOURCES};
use hfcache_base::seam::site_files::FileStamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The directory that has the files of a commit: a folder, or a repository of a cache.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InPlace {
    /// The directory that was imported, as an absolute path without links.
    pub tree: String,
    /// The path below the tree. May be empty.
    pub path: String,
}

/// What an import has seen in such a directory: for each path, the stamp of its file and the name of its blob.
pub type Stamps = BTreeMap<String, (FileStamp, String)>;

impl InPlace {
    /// The absolute path.
    pub fn dir(&self) -> String {
        if self.path.is_empty() { self.tree.clone() } else { format!("{}/{}", self.tree, self.path) }
    }

    /// The path in the tree for one in this directory.
    pub fn join(&self, path: &str) -> String {
        if self.path.is_empty() { path.to_owned() } else { format!("{}/{path}", self.path) }
    }

    /// Where such a directory can have a file of a commit.
    pub fn places(commit: &str, path: &str, etag: &str) -> [String; 3] {
        [path.to_owned(), format!("{BLOBS}/{etag}"), format!("{SNAPSHOTS}/{commit}/{path}")]
    }
}

/// Where the cache keeps the [`Stamps`] of the directory with this absolute path.
pub fn stamps_path(dir: &str) -> String {
    format!("{NOTES}/{SOURCES}/{}.json", git_oid(dir.as_bytes()))
}
