//! A commit as one viewer sees it (docs/adr/0034-a-commit-is-its-list.md).

use crate::ahead::sets::shards_of;
use hfcache_base::Result;
use hfcache_base::seam::lists::Shown;
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_layout::paths::link_target;
use hfcache_layout::tree::{RepoFile, Tree};
use hfcache_layout::weights::roles::{INDEX, is_setting};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// How much of a list is shown beyond what the cache stores.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    Nothing,
    /// What a loader would do without in silence: settings, and the other shards of a set.
    Companions,
    All,
}

pub(super) struct Sight<'a> {
    repo: &'a ExistingRepo,
    commit: &'a str,
    pub(super) tree: Arc<Tree>,
    extent: Extent,
    /// For each shard that has been looked at, whether the snapshot has one of its set.
    begun: Mutex<HashMap<String, bool>>,
}

pub(super) fn prefix_of(dir: &str) -> String {
    if dir.is_empty() { String::new() } else { format!("{dir}/") }
}

pub(super) fn files_below<'a>(tree: &'a Tree, prefix: &str) -> (usize, &'a [RepoFile]) {
    let first = tree.files.partition_point(|file| file.path.as_str() < prefix);
    let count = tree.files[first..].partition_point(|file| file.path.starts_with(prefix));
    (first, &tree.files[first..first + count])
}

/// The name in a directory that leads to a file below it, and whether that is the file itself.
pub(super) fn name_in<'a>(prefix: &str, file: &'a RepoFile) -> (&'a str, bool) {
    let rest = &file.path[prefix.len()..];
    rest.split_once('/').map_or((rest, true), |(name, _)| (name, false))
}

impl<'a> Sight<'a> {
    pub(super) fn new(repo: &'a ExistingRepo, commit: &'a str, tree: Arc<Tree>, extent: Extent) -> Self {
        Self { repo, commit, tree, extent, begun: Mutex::default() }
    }

    /// Whether a file is a shard or the index of a set of which the snapshot has a shard.
    async fn is_begun(&self, path: &str) -> Result<bool> {
        if let Some(is_begun) = self.begun.lock().get(path) {
            return Ok(*is_begun);
        }
        let shards: Vec<&RepoFile> = match path.strip_suffix(INDEX).and_then(|whole| whole.rsplit_once('.')) {
            Some((stem, ending)) => {
                let is_shard =
                    |file: &&RepoFile| file.path.rsplit_once('.').is_some_and(|(_, of)| of == ending);
                files_below(&self.tree, stem).1.iter().filter(is_shard).collect()
            }
            None => shards_of(&self.repo.id, &self.tree, path).unwrap_or_default(),
        };
        let mut is_begun = false;
        for shard in &shards {
            is_begun = is_begun
                || self.repo.store.find(&self.repo.id.file_path(self.commit, &shard.path)).await?.is_some();
        }
        // The files that an index stands for may be several sets.
        if !path.ends_with(INDEX) {
            self.begun.lock().extend(shards.iter().map(|shard| (shard.path.clone(), is_begun)));
        }
        Ok(is_begun)
    }

    async fn shows(&self, file: &RepoFile) -> Result<bool> {
        Ok(match self.extent {
            Extent::Nothing => false,
            Extent::Companions => is_setting(file) || self.is_begun(&file.path).await?,
            Extent::All => true,
        })
    }

    pub(super) async fn find(&self, path: &str) -> Result<Option<Shown>> {
        if let Some(file) = self.tree.file(path) {
            return Ok(self.shows(file).await?.then(|| Shown::Link(link_target(path, file.etag()))));
        }
        for file in files_below(&self.tree, &prefix_of(path)).1 {
            if self.shows(file).await? {
                return Ok(Some(Shown::Directory));
            }
        }
        Ok(None)
    }
}
