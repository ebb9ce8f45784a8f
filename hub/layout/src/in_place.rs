//! A directory of the site as the source of absent files (ADR 0033).

use crate::etag::git_oid;
use crate::paths::{BLOBS, NOTES, SNAPSHOTS, SOURCES};
use crate::repo_id::RepoId;
use hfcache_base::seam::site_files::{FileStamp, SitePath};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;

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

    /// The path under which people know a file of a commit in this directory.
    pub fn shown_path(&self, id: &RepoId, commit: &str, path: &str) -> String {
        let is_cache = self.path.rsplit('/').next().unwrap_or_default() == id.directory();
        if is_cache { format!("{SNAPSHOTS}/{commit}/{path}") } else { path.to_owned() }
    }

    /// A place in this directory. The owners of the tree can change it, so it is read with their rights, as in an import.
    pub fn site_path(&self, place: &str) -> SitePath {
        SitePath { absolute: Path::new(&self.dir()).join(place), owners_of: Some(self.tree.clone().into()) }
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
