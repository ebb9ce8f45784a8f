//! Removes revisions, and the content that no other revision needs.

use super::io::{Locked, random_suffix};
use super::pins::require_no_pods;
use super::policy::RemovalMode;
use super::repo::Repo;
use super::scan::CachedFile;
use futures::FutureExt;
use hfcache_base::Result;
use hfcache_layout::branch::{HEADS, TAGS};
use hfcache_layout::paths::{
    FOLDERS, INCOMPLETE, REMOVED, RepoLock, UNFINISHED, blob_of_link, commit_of_folder,
};
use std::collections::{BTreeMap, BTreeSet};

/// Removes from one repository.
#[derive(Clone, Copy)]
pub struct RepoRemover<'a> {
    repo: &'a Repo,
}

impl Repo {
    pub const fn remover(&self) -> RepoRemover<'_> {
        RepoRemover { repo: self }
    }

    /// The lock for commits. Removing is how people get space again, so it does without if there is no space
    /// for its file. Uploads and imports then get no lock either.
    pub async fn lock_to_remove(&self) -> Result<Locked> {
        match self.lock(RepoLock::Commit).await {
            Err(e) if e.kind().is_full() => Ok(Box::new(())),
            lock => lock,
        }
    }
}

impl RepoRemover<'_> {
    /// Removes commits with their branches and pins. With the last commit, all goes except the rule of who
    /// may read. The lock is that for commits. If this is interrupted, it can be repeated.
    pub async fn remove(self, _: &Locked, commits: &BTreeSet<String>, how: RemovalMode) -> Result<()> {
        let pins = self.repo.pins().await?;
        require_no_pods(&self.repo.id, commits.iter().flat_map(|commit| pins.on(commit)))?;
        for commit in commits {
            self.repo.unpin(Some(commit), |_| true).await?;
            // First, so that nobody finds half of it, and the trash gets each file under the name of its
            // blob.
            for name in self.folders(commit).await? {
                let draft = self.repo.id.folder_draft_path(&name);
                self.repo.io.remove_all(&draft).await?;
                self.repo.io.rename(&self.repo.id.folder_path(&name), &draft).await?;
                self.repo.io.remove_all(&draft).await?;
            }
        }
        self.remove_refs_to(commits).await?;
        let mut removed = vec![self.repo.id.path(REMOVED)];
        for commit in commits {
            let snapshot = self.repo.id.snapshot_path(commit);
            match how {
                RemovalMode::InPlace => removed.push(snapshot),
                RemovalMode::AtOnce => {
                    let away = self.repo.id.path(&format!("{REMOVED}/{commit}.{}", random_suffix()?));
                    self.repo.io.rename(&snapshot, &away).await?;
                }
            }
        }
        if self.repo.other_commit(commits).await?.is_none() {
            return self.repo.clear().await;
        }
        let mut linked = BTreeSet::new();
        for dir in &removed {
            linked.append(&mut self.linked_blobs(dir).await?);
        }
        let unused = self.unused_blobs(linked, commits).await?;
        let blobs: Vec<String> = unused.iter().map(|etag| self.repo.id.blob_path(etag)).collect();
        self.repo
            .io
            .all(blobs.iter().map(|blob| self.repo.io.remove(blob).map(|r| r.map(drop)).boxed()).collect())
            .await?;
        if how == RemovalMode::InPlace {
            // Uploads get a new address, so that clients do not refer to content that has gone.
            self.repo.io.touch(&self.repo.id.path(UNFINISHED)).await?;
        }
        let records = commits.iter().flat_map(|commit| {
            // The origin goes last, so that the trash keeps its note of the removal the longest.
            [
                self.repo.id.no_exist_path(commit),
                self.repo.id.answers_path(commit),
                self.repo.id.tree_path(commit),
                self.repo.id.origin_path(commit),
            ]
        });
        removed.extend(records);
        for path in removed {
            self.repo.io.remove_all(&path).await?;
        }
        Ok(())
    }

    async fn remove_refs_to(self, commits: &BTreeSet<String>) -> Result<()> {
        let (mut gone, others): (BTreeMap<_, _>, BTreeMap<_, _>) =
            self.repo.all_refs().await?.into_iter().partition(|(_, commit)| commits.contains(commit));
        // A branch that had to leave its short name to a tag gets it. The tag goes afterwards, so that a
        // removal that is repeated still finds this work.
        for (long, commit) in &others {
            if let Some(name) = long.strip_prefix(HEADS)
                && gone.contains_key(&format!("{TAGS}{name}"))
            {
                gone.remove(name);
                self.repo.branches().set_ref(name, commit).await?;
                self.repo.branches().remove_ref(long).await?;
            }
        }
        for name in gone.keys() {
            self.repo.branches().remove_ref(name).await?;
        }
        Ok(())
    }

    /// The names of the folders of a commit, also of unfinished ones.
    async fn folders(self, commit: &str) -> Result<BTreeSet<String>> {
        let entries = self.repo.io.names(&self.repo.id.path(FOLDERS)).await?;
        let names = entries.iter().map(|entry| entry.trim_start_matches('.').trim_end_matches(INCOMPLETE));
        Ok(names.filter(|name| commit_of_folder(name) == commit).map(str::to_owned).collect())
    }

    pub(super) async fn remove_from_folders(self, commit: &str, path: &str) -> Result<()> {
        for name in self.folders(commit).await? {
            self.repo.io.remove(&format!("{}/{path}", self.repo.id.folder_path(&name))).await?;
        }
        Ok(())
    }

    /// Picks the blobs to which no snapshot has a link, apart from the snapshots of the commits that `go`.
    pub(crate) async fn unused_blobs(
        self,
        mut blobs: BTreeSet<String>,
        go: &BTreeSet<String>,
    ) -> Result<BTreeSet<String>> {
        let Some(other) = self.repo.other_commit(go).await? else { return Ok(blobs) };
        // Most files are the same in all commits.
        blobs = &blobs - &self.linked_blobs(&self.repo.id.snapshot_path(&other)).await?;
        let mut unused = BTreeSet::new();
        if !blobs.is_empty()
            && let Some(index) = self.repo.io.index()
        {
            index.catch_up().await?;
            let etags: Vec<_> = blobs.iter().cloned().collect();
            for (etag, users) in index.blob_users(&self.repo.id, &etags).await? {
                if !users.commits.is_subset(go) {
                    blobs.remove(&etag);
                } else if users.are_all {
                    unused.extend(blobs.take(&etag));
                }
            }
        }
        if !blobs.is_empty() {
            for commit in self.repo.commits().await?.difference(go) {
                blobs = &blobs - &self.linked_blobs(&self.repo.id.snapshot_path(commit)).await?;
                if blobs.is_empty() {
                    break;
                }
            }
        }
        Ok(&unused | &blobs)
    }

    /// How much space it frees to remove these commits.
    pub async fn frees(self, commits: &BTreeSet<String>) -> Result<u64> {
        let (mut blobs, mut plain) = (BTreeMap::new(), BTreeMap::new());
        for commit in commits {
            let files = self.repo.snapshot(commit).await?.into_iter().filter_map(CachedFile::of);
            for file in files.filter(|file| file.is_in(&self.repo.id)) {
                match file.etag {
                    Some(etag) => blobs.insert(etag, file.size),
                    None => plain.insert(file.inode, file.size),
                };
            }
        }
        let unused = self.unused_blobs(blobs.keys().cloned().collect(), commits).await?;
        Ok(unused.iter().map(|etag| blobs[etag]).chain(plain.into_values()).sum())
    }

    /// The blobs to which the links below a directory lead.
    pub(crate) async fn linked_blobs(self, dir: &str) -> Result<BTreeSet<String>> {
        if let Some(index) = self.repo.io.index() {
            return index.linked_blobs(dir).await;
        }
        let mut found = BTreeSet::new();
        for name in self.repo.io.names_below(dir).await? {
            let target = self.repo.io.read_link(&format!("{dir}/{name}")).await?.unwrap_or_default();
            found.extend(blob_of_link(&target));
        }
        Ok(found)
    }
}
