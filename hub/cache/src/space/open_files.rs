//! Finds the commits that programs on this node use. The node only sees which blobs they open, and several
//! commits may have the same one.

use super::uses::UseTracker;
use crate::cache::cluster::entries::if_found;
use crate::cache::cluster::index::repo_view::RepoView;
use crate::cache::cluster::{ExistingRepo, INDEXED_FILES_MAX, VISITED_FILES_MAX};
use crate::cache::io::CacheIndex;
use hfcache_base::meta::Attr;
use hfcache_base::{InodeId, Result};
use hfcache_layout::paths::{SNAPSHOTS, TREES};
use hfcache_layout::repo_id::RepoId;
use std::collections::{BTreeSet, HashMap};

/// Most names of a snapshot to look at for its largest stored file.
const SAMPLE: usize = 100;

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
        // Where users upload, a file may be that of the next commit, which is no use of the only one.
        if let Some(only) = only_commit(repo).await? {
            self.queue_use(&repo.id, &only);
            return Ok(());
        }
        let files: Vec<InodeId> = files.iter().copied().collect();
        let all = if files.len() > INDEXED_FILES_MAX { Some(repo.commits().await?) } else { None };
        let (mut sizes, mut others) = (LargestFiles::default(), HashMap::new());
        for some in files.chunks(INDEXED_FILES_MAX) {
            let mut blobs = repo.blobs_with_inodes(&some.iter().copied().collect()).await?;
            let users = self.store.blob_users(&repo.id, &blobs.keys().cloned().collect::<Vec<_>>()).await?;
            let groups = users.into_iter().filter(|(_, users)| users.are_all);
            let groups =
                groups.filter_map(|(etag, users)| Some((blobs.remove(&etag)?, users.commits))).collect();
            self.record_groups(repo, groups, &mut sizes).await?;
            others.extend(blobs);
            let is_due = |commit: &String| self.uses.lock().due.contains(&(repo.id.clone(), commit.clone()));
            if all.as_ref().is_some_and(|all| all.iter().all(is_due)) {
                return Ok(());
            }
        }
        for (etag, blob) in others.clone() {
            if others.len() <= INDEXED_FILES_MAX
                && self.is_small_part_of_known(repo, &etag, &blob, &mut sizes).await?
            {
                others.remove(&etag);
            }
        }
        if others.is_empty() {
            return Ok(());
        }
        // The index cannot tell who has these blobs. A large commit is not searched, so it may have any of them.
        let (mut small, mut large) = (Vec::new(), BTreeSet::new());
        for commit in repo.commits().await? {
            if is_large(repo, &commit).await? {
                large.insert(commit);
            } else {
                small.push(commit);
            }
        }
        let mut users = repo.commits_with(&small, &others).await?;
        let group = |(etag, blob): (String, Attr)| {
            let found = users.remove(&etag).into_iter().flatten().map(|at| &small[at]);
            (blob, found.chain(&large).cloned().collect())
        };
        let groups = others.into_iter().map(group).collect();
        self.record_groups(repo, groups, &mut sizes).await
    }

    /// Records the use of blobs, each with the commits that have it.
    async fn record_groups(
        &self,
        repo: &ExistingRepo,
        mut groups: Vec<(Attr, BTreeSet<String>)>,
        sizes: &mut LargestFiles,
    ) -> Result<()> {
        let key = |commit: &String| (repo.id.clone(), commit.clone());
        // Files of a single commit come first, because they tell which commits are used.
        groups.sort_by_key(|(_, users)| users.len());
        for (blob, users) in groups {
            let is_known =
                |commit: &&String| users.len() == 1 || self.uses.lock().known.contains_key(&key(commit));
            let (known, others): (Vec<_>, Vec<_>) = users.iter().partition(is_known);
            for commit in others {
                let is_due = self.uses.lock().due.contains(&key(commit));
                if !is_due
                    && (known.is_empty() || self.is_held(&blob) || sizes.of(repo, commit).await? <= blob.size)
                {
                    self.uses.lock().due.insert(key(commit));
                }
            }
            known.into_iter().for_each(|commit| self.queue_use(&repo.id, commit));
        }
        Ok(())
    }

    /// Whether a file that very many commits have was only read for one that this node is known to use.
    async fn is_small_part_of_known(
        &self,
        repo: &ExistingRepo,
        etag: &str,
        blob: &Attr,
        sizes: &mut LargestFiles,
    ) -> Result<bool> {
        let known: Vec<_> = self.uses.lock().known.keys().filter(|(id, _)| *id == repo.id).cloned().collect();
        let mut is_explained = false;
        for (id, commit) in known {
            if !is_large(repo, &commit).await?
                && repo.tree(&commit).await?.is_some_and(|tree| tree.with_blob(etag).next().is_some())
            {
                self.queue_use(&id, &commit);
                is_explained |= sizes.of(repo, &commit).await? > blob.size;
            }
        }
        Ok(is_explained && !self.is_held(blob))
    }

    fn is_held(&self, blob: &Attr) -> bool {
        self.files.in_use(blob.ino).0 > 0 || self.uses.lock().mapped.contains(&blob.ino)
    }
}

/// The commit of a repository that has no other one, if that is a download or in place.
async fn only_commit(repo: &ExistingRepo) -> Result<Option<String>> {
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
    let record = repo.records().of(&only).await?;
    Ok((record.is_download() || record.in_place().is_some()).then_some(only))
}

async fn is_large(repo: &ExistingRepo, commit: &str) -> Result<bool> {
    Ok(repo.store.file_count(&repo.id, commit).await? > VISITED_FILES_MAX)
}

/// The size of the largest stored file of each commit that one pass has looked at.
#[derive(Default)]
struct LargestFiles(HashMap<String, u64>);

impl LargestFiles {
    /// If the largest file of the list is not stored, this goes by a sample. A size that is too small only keeps the
    /// commit for longer.
    async fn of(&mut self, repo: &ExistingRepo, commit: &str) -> Result<u64> {
        if let Some(size) = self.0.get(commit) {
            return Ok(*size);
        }
        let size = match repo.records().of(commit).await?.list.and_then(|list| list.largest) {
            Some((etag, size)) if repo.blob(&etag).await?.is_some() => size,
            _ => {
                let commit = commit.to_owned();
                let sample = move |repo: &RepoView<'_>| repo.contents(&repo.files_of(&commit, SAMPLE)?.0);
                let files = repo.store.view_repo(&repo.id, sample).await?.into_iter().flatten().flatten();
                files.filter(|file| !file.is_absent()).map(|file| file.size).max().unwrap_or(0)
            }
        };
        self.0.insert(commit.to_owned(), size);
        Ok(size)
    }
}
