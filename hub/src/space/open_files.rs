//! Finds the commits that programs on this node use. The node only sees which blobs they open, and several
//! commits may have the same one.

use super::CacheSpace;
use crate::cache::cluster::ExistingRepo;
use crate::cache::cluster::entries::if_found;
use crate::layout::managed::ManagedSettings;
use crate::layout::repo_id::RepoId;
use hfcache_base::{InodeId, Result};
use std::collections::BTreeSet;

impl CacheSpace {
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
        let commits: Vec<String> = repo.commits().await?.into_iter().collect();
        // In other repositories, a file may be that of the next commit, which is no use of the only one.
        if let [only] = commits.as_slice()
            && repo.origin(only).await?.is_some_and(|origin| origin.is_download())
        {
            self.queue_use(&repo.id, only);
            return Ok(());
        }
        let blobs = repo.blob_attrs().await?;
        let mut largest = vec![0; commits.len()];
        let mut groups = Vec::new();
        for (etag, users) in repo.commits_with(&commits, &blobs).await? {
            let blob = &blobs[&etag];
            users.iter().for_each(|at| largest[*at] = blob.size.max(largest[*at]));
            if files.contains(&blob.ino) {
                groups.push((blob, users));
            }
        }
        // Files of a single commit come first, because they tell which commits are used.
        groups.sort_by_key(|(_, users)| users.len());
        for (blob, users) in groups {
            let is_held = self.files.in_use(blob.ino).0 > 0 || self.uses.lock().mapped.contains(&blob.ino);
            let key = |at: &usize| (repo.id.clone(), commits[*at].clone());
            let is_known = |at: &&usize| users.len() == 1 || self.uses.lock().known.contains_key(&key(at));
            let known: Vec<&usize> = users.iter().filter(is_known).collect();
            let possible =
                users.iter().filter(|at| is_held || known.is_empty() || blob.size >= largest[**at]);
            self.uses.lock().due.extend(possible.map(key));
            known.into_iter().for_each(|at| self.queue_use(&repo.id, &commits[*at]));
        }
        Ok(())
    }

    /// Stops the removal of commits whose files are open or mapped on this node.
    pub(super) async fn object_to_removals(&self, settings: &ManagedSettings) -> Result<()> {
        let now = self.clock.now();
        // The node looks for mappings more often than this.
        self.uses.lock().watched.retain(|_, used| now.since(*used) < settings.protection() / 2);
        let dirs: Vec<InodeId> = self.uses.lock().watched.keys().copied().collect();
        for dir in dirs {
            if self.store.is_marked(dir).await?
                && let Some(repo) = self.repo_in(dir).await?
                && let Some(commit) = self.open_and_marked(&repo).await?
            {
                self.keep_open(&repo.id, &commit).await?;
            }
        }
        Ok(())
    }

    async fn open_and_marked(&self, repo: &ExistingRepo) -> Result<Option<String>> {
        let mut marked = Vec::new();
        for commit in repo.commits().await? {
            if self.store.is_being_removed(&repo.id, &commit).await? {
                marked.push(commit);
            }
        }
        if marked.is_empty() {
            return Ok(None);
        }
        let mut open = self.host.mapped_files().await?;
        open.extend(self.files.open_files());
        open.retain(|file| !self.uses.lock().ignored.contains_key(file));
        let mut blobs = repo.blob_attrs().await?;
        blobs.retain(|_, blob| open.contains(&blob.ino));
        let users = repo.commits_with(&marked, &blobs).await?;
        Ok(users.into_values().flatten().next().map(|at| marked.swap_remove(at)))
    }

    /// Stops the removal of a commit, because a program has one of its files open.
    pub async fn keep_open(&self, id: &RepoId, commit: &str) -> Result<()> {
        if self.host.may_change() {
            self.store.object(id, commit).await
        } else {
            self.record_use_elsewhere(id, commit, true).await
        }
    }
}
