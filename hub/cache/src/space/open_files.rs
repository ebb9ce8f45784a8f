//! Finds the commits that programs on this node use. The node only sees which blobs they open, and several
//! commits may have the same one.

use super::uses::UseTracker;
use crate::cache::cluster::entries::if_found;
use crate::cache::cluster::{ExistingRepo, INDEXED_FILES_MAX};
use crate::cache::io::CacheIndex;
use hfcache_base::meta::Attr;
use hfcache_base::{InodeId, Result};
use hfcache_layout::paths::{SNAPSHOTS, TREES};
use hfcache_layout::repo_id::RepoId;
use std::collections::{BTreeSet, HashMap};

impl UseTracker {
    /// The repository that has this directory now.
    pub(super) async fn repo_in(&self, dir: InodeId) -> Result<Option<ExistingRepo>> {
        let path = if_found(self.meta.read_known(|view| view.path(dir)).await)?.unwrap_or_default();
        match path.rsplit(|byte| *byte == b'/').next().and_then(RepoId::from_directory) {
            Some(id) => self.store.existing(&id).await,
            None => Ok(None),
        }
    }

    /// A file that stays open or mapped counts for every commit that has it. One that was only read counts
    /// for those that this node is known to use, and for those that have nothing larger; if there are none,
    /// for all. Otherwise an unchanged `config.json` would keep every old revision of a popular model.
    pub(super) async fn record_commits(&self, repo: &ExistingRepo, files: &BTreeSet<InodeId>) -> Result<()> {
        // In other repositories, a file may be that of the next commit, which is no use of the only one.
        if let Some(only) = only_download(repo).await? {
            self.queue_use(&repo.id, &only);
            return Ok(());
        }
        let blobs = repo.blobs_with_inodes(files).await?;
        let mut users = HashMap::new();
        if blobs.len() <= INDEXED_FILES_MAX {
            users = self.store.blob_users(&repo.id, &blobs.keys().cloned().collect::<Vec<_>>()).await?;
        }
        // Files of a single commit come first, because they tell which commits are used.
        let mut groups: Vec<_> = users.into_iter().filter(|(_, users)| users.are_all).collect();
        groups.sort_by_key(|(_, users)| users.commits.len());
        let mut others = blobs.clone();
        for (etag, users) in groups {
            others.remove(&etag);
            self.record_users(repo, &blobs[&etag], users.commits).await?;
        }
        for (etag, blob) in others.clone() {
            if others.len() <= INDEXED_FILES_MAX && self.is_small_part_of_known(repo, &etag, &blob).await? {
                others.remove(&etag);
            }
        }
        if others.is_empty() {
            return Ok(());
        }
        let commits: Vec<_> = repo.commits().await?.into_iter().collect();
        let mut groups: Vec<_> = repo.commits_with(&commits, &others).await?.into_iter().collect();
        groups.sort_by_key(|(_, users)| users.len());
        for (etag, users) in groups {
            self.record_users(repo, &others[&etag], users.iter().map(|at| commits[*at].clone()).collect())
                .await?;
        }
        Ok(())
    }

    /// Records the use of a blob that these commits have.
    async fn record_users(&self, repo: &ExistingRepo, blob: &Attr, users: BTreeSet<String>) -> Result<()> {
        let key = |commit: &String| (repo.id.clone(), commit.clone());
        let is_known =
            |commit: &&String| users.len() == 1 || self.uses.lock().known.contains_key(&key(commit));
        let (known, others): (Vec<_>, Vec<_>) = users.iter().partition(is_known);
        for commit in others {
            let is_due = self.uses.lock().due.contains(&key(commit));
            if !is_due && (known.is_empty() || self.is_held(blob) || !has_larger(repo, commit, blob).await?) {
                self.uses.lock().due.insert(key(commit));
            }
        }
        known.into_iter().for_each(|commit| self.queue_use(&repo.id, commit));
        Ok(())
    }

    /// Whether a file that very many commits have was only read for one that this node is known to use.
    async fn is_small_part_of_known(&self, repo: &ExistingRepo, etag: &str, blob: &Attr) -> Result<bool> {
        let known: Vec<_> = self.uses.lock().known.keys().filter(|(id, _)| *id == repo.id).cloned().collect();
        let mut is_explained = false;
        for (id, commit) in known {
            if repo.tree(&commit).await?.is_some_and(|tree| tree.with_blob(etag).next().is_some()) {
                self.queue_use(&id, &commit);
                is_explained |= has_larger(repo, &commit, blob).await?;
            }
        }
        Ok(is_explained && !self.is_held(blob))
    }

    fn is_held(&self, blob: &Attr) -> bool {
        self.files.in_use(blob.ino).0 > 0 || self.uses.lock().mapped.contains(&blob.ino)
    }
}

/// The commit of a repository that has no other one, if that is a download.
async fn only_download(repo: &ExistingRepo) -> Result<Option<String>> {
    for part in [SNAPSHOTS, TREES] {
        // The size of a directory is the number of its entries.
        if repo.io.stat(&repo.id.path(part)).await?.is_some_and(|dir| dir.size > 1) {
            return Ok(None);
        }
    }
    let mut commits = repo.commits().await?;
    let Some(only) = commits.pop_first() else { return Ok(None) };
    if !commits.is_empty() {
        return Ok(None);
    }
    Ok(repo.records().of(&only).await?.is_download().then_some(only))
}

/// Whether the cache has a file of a commit that is larger than this one.
async fn has_larger(repo: &ExistingRepo, commit: &str, blob: &Attr) -> Result<bool> {
    match repo.records().of(commit).await?.list.and_then(|list| list.largest) {
        Some((_, size)) if size <= blob.size => Ok(false),
        Some((etag, _)) if repo.blob(&etag).await?.is_some() => Ok(true),
        _ => {
            let mut held = repo.snapshot(commit).await?.into_iter().filter_map(|entry| entry.content);
            Ok(held.any(|content| content.stat.size > blob.size))
        }
    }
}
