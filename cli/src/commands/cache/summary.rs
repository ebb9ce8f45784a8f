//! What the table of `hfcache ls` says about a repository. Large ones are not looked at file by file.

use super::{node_of, scan};
use crate::commands::prelude::*;
use hfcache_hub::{CachedRepo, PlainCache, PlainRepo};
use hfcache_node::handlers::space::quota::{Du, PathUsage, USER_PATHS_MAX};
use rustix::fs::{Access, access};
use std::collections::HashSet;

/// Each file has a blob and at least one link.
const SCANNED_INODES_MAX: u64 = 2_000;

pub struct Summary {
    pub repo: CachedRepo,
    pub size: u64,
    pub files: u64,
}

impl From<CachedRepo> for Summary {
    fn from(repo: CachedRepo) -> Self {
        Self { size: repo.size(), files: repo.files(), repo }
    }
}

pub fn is_readable(repo: &PlainRepo) -> bool {
    access(repo.dir().join("."), Access::READ_OK).is_ok()
}

/// Looks at every file where there are no counters: outside of a cluster, or in a container.
pub fn summarize(cache: &PlainCache, repos: &[PlainRepo]) -> Vec<Summary> {
    let client = node_of(cache.path()).map(|node| Client { data: Some(node.data), json: false });
    let usage = |paths: Vec<PathBuf>| client.as_ref()?.ask(Du { paths, user: None }).ok();
    let dirs: Vec<PathBuf> =
        repos.iter().filter(|repo| is_readable(repo)).map(|repo| repo.dir().into()).collect();
    let counted = dirs.chunks(USER_PATHS_MAX).filter_map(|dirs| usage(dirs.to_vec())).flatten();
    let large: HashSet<PathBuf> =
        counted.filter(|used| used.inodes > SCANNED_INODES_MAX).map(|used| used.path).collect();
    let outline = |repo: &PlainRepo| {
        let below = |dir| {
            usage(vec![dir])?.pop().map(|PathUsage { bytes, inodes, .. }| (bytes, inodes.saturating_sub(1)))
        };
        let (size, files) = below(repo.dir().join("blobs"))?;
        Some(Summary { repo: repo.outline(|dir| Some(below(dir)?.1)).ok()?, size, files })
    };
    let one = |repo: &PlainRepo| {
        let outlined = large.contains(repo.dir()).then(|| outline(repo)).flatten();
        outlined.or_else(|| scan(std::slice::from_ref(repo)).pop().map(Summary::from))
    };
    repos.iter().filter_map(one).collect()
}
