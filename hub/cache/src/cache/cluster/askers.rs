//! Who has asked for files of a repository. Some loaders take any snapshot for the whole model, and only ask the
//! Hub if there is none. So a download that has no weights yet is only in the views of those users. Likewise, only
//! they see that a part of a dataset was downloaded. All others see its whole list.

use super::entries::if_found;
use super::store::Store;
use crate::budget::slots::Uid;
use hfcache_base::{InodeId, Result};
use hfcache_layout::paths::{SNAPSHOTS, TREES};
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::weights::{Format, WeightSet};

/// The prefix of attributes on the directory `trees`, followed by the ID of a user, or by [`EVERYBODY`].
/// Without any such attribute, all views have all snapshots.
const ASKER: &str = "trusted.hfcache.asked.";
const EVERYBODY: &str = "all";
/// Stands for all commits of a dataset in the memory of a node.
const ANY_COMMIT: &str = "";

fn attribute(uid: Uid) -> String {
    format!("{ASKER}{}", uid.map_or_else(|| EVERYBODY.to_owned(), |uid| uid.to_string()))
}

/// Records and tells who has asked for a snapshot.
#[derive(Clone, Copy)]
pub struct SnapshotAskers<'a> {
    store: &'a Store,
}

impl Store {
    pub const fn snapshot_askers(&self) -> SnapshotAskers<'_> {
        SnapshotAskers { store: self }
    }
}

impl SnapshotAskers<'_> {
    /// The directory with the attributes; `None` if this repository has no use for them.
    async fn askers_dir(self, id: &RepoId) -> Result<Option<InodeId>> {
        if !matches!(id.kind, RepoKind::Model | RepoKind::Dataset) {
            return Ok(None);
        }
        Ok(self.store.find(&id.path(TREES)).await?.map(|dir| dir.ino))
    }

    async fn askers(self, dir: InodeId) -> Result<Vec<String>> {
        let names = if_found(self.store.files.xattrs(dir).await)?.unwrap_or_default().into_iter();
        Ok(names
            .filter_map(|name| String::from_utf8(name).ok())
            .filter(|name| name.starts_with(ASKER))
            .collect())
    }

    /// Whether a commit is a download that has weights, but none of them in its snapshot with all their shards.
    async fn lacks_weights(self, id: &RepoId, commit: &str) -> Result<bool> {
        let Some(repo) = self.store.existing(id).await? else { return Ok(false) };
        if !repo.records().of(commit).await?.is_download() {
            return Ok(false);
        }
        let tree = repo.tree(commit).await?.unwrap_or_default();
        let weights: Vec<_> = tree.files.iter().filter(|file| Format::of(&file.path).is_some()).collect();
        let blobs = repo.named_blobs(&weights.iter().map(|file| file.etag()).collect::<Vec<_>>()).await?;
        let sets = WeightSet::all(
            weights.iter().map(|file| (file.path.as_str(), file.size, blobs.contains_key(file.etag()))),
        );
        Ok(!sets.is_empty() && sets.iter().all(|set| set.cached < set.files))
    }

    /// Records that a user has asked for a commit; without a user, everybody. Call this before they get a
    /// file of it.
    pub async fn record_asker(self, id: &RepoId, commit: &str, uid: Uid) -> Result<()> {
        let Some(dir) = self.askers_dir(id).await? else { return Ok(()) };
        let is_model = id.kind == RepoKind::Model;
        let commit = if is_model { commit } else { ANY_COMMIT };
        if self.store.files.memory.askers.contains(dir, commit, uid) {
            return Ok(());
        }
        let recorded = async {
            let askers = self.askers(dir).await?;
            let is_shown = if askers.is_empty() {
                // What was there without the attributes stays in all views.
                self.store.find(&id.path(SNAPSHOTS)).await?.is_some()
            } else {
                askers.contains(&attribute(uid)) || is_model && askers.contains(&attribute(None))
            };
            if !is_shown
                && self.store.policy().await?.records_use()
                && (!is_model || self.lacks_weights(id, commit).await?)
            {
                self.store.files.set_xattr(dir, attribute(uid).as_bytes(), b"1").await?;
            }
            Ok(())
        };
        let recorded = recorded.await;
        // This also helps on a node that may not change the cache.
        self.store.files.memory.askers.insert(dir, commit, uid);
        recorded
    }

    /// Records that a user's client downloads from a dataset. It asks for no file if others have fetched them all.
    pub async fn record_download(self, id: &RepoId, uid: u32) {
        if id.kind == RepoKind::Dataset && uid != 0 {
            let _may_fail =
                self.store.files.unless_outage(self.record_asker(id, ANY_COMMIT, Some(uid))).await;
        }
    }

    /// Whether only others have chosen which files of a dataset are here.
    pub async fn is_left_by_others(self, id: &RepoId, uid: u32) -> Result<bool> {
        let Some(dir) = self.askers_dir(id).await? else { return Ok(false) };
        if self.store.files.memory.askers.contains(dir, ANY_COMMIT, Some(uid)) {
            return Ok(false);
        }
        let askers = self.askers(dir).await?;
        Ok(!askers.is_empty() && !askers.contains(&attribute(Some(uid))))
    }

    /// Whether the view of a user has the snapshot of a commit, or without a commit, any snapshot.
    pub async fn is_shown(self, id: &RepoId, commit: Option<&str>, uid: u32) -> Result<bool> {
        if id.kind != RepoKind::Model {
            return Ok(true);
        }
        let Some(dir) = self.askers_dir(id).await? else { return Ok(true) };
        let askers = self.askers(dir).await?;
        if askers.is_empty() || [Some(uid), None].into_iter().any(|uid| askers.contains(&attribute(uid))) {
            return Ok(true);
        }
        let commits = match commit {
            Some(commit) => vec![commit.to_owned()],
            None => self.store.repo(id).io.names(&id.path(SNAPSHOTS)).await?,
        };
        for commit in &commits {
            let has_asked = [Some(uid), None]
                .into_iter()
                .any(|uid| self.store.files.memory.askers.contains(dir, commit, uid));
            if has_asked || !self.lacks_weights(id, commit).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
