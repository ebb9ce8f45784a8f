//! Finds out which commits programs have open, on any node.

use crate::cache::cluster::ExistingRepo;
use crate::cache::cluster::entries::{ancestors, if_found};
use crate::cache::cluster::memory::programs::ClientProcess;
use crate::cache::cluster::node_cache::ClusterCache;
use crate::cache::cluster::store::Store;
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_layout::paths::{BLOBS, FOLDERS, SNAPSHOTS};
use std::collections::BTreeSet;

/// Files to look up in one view.
pub(crate) const BATCH: usize = 256;
/// Most files that a node names. If it has more open, it names their repository.
const NAMED_MAX: usize = 10_000;

/// The directory of the repository whose content a file is. Reading branches or lists is no use of a model.
pub(crate) fn repo_of(view: &dyn MetaView, hub: InodeId, file: InodeId) -> Result<Option<InodeId>> {
    let Some(dir) = if_found(view.directory_of(file))? else { return Ok(None) };
    let above = ancestors(view, dir)?;
    let Some(&[part, repo, _]) = above.windows(3).find(|dirs| dirs[2] == hub) else { return Ok(None) };
    let is_part = |name: &str| view.lookup(repo, name.as_bytes()).is_ok_and(|found| found.ino == part);
    Ok([BLOBS, FOLDERS, SNAPSHOTS].into_iter().any(is_part).then_some(repo))
}

impl ClusterCache {
    /// The files of the repository with this directory that are open or mapped on this node, or those
    /// directly in any other directory. The directory itself stands for all of them.
    pub async fn open_files_in(&self, repo: InodeId) -> Result<BTreeSet<InodeId>> {
        open_here(&self.upkeep, repo).await
    }
}

pub(crate) async fn open_here(store: &Store, repo: InodeId) -> Result<BTreeSet<InodeId>> {
    let (files, open) = (store.files.unlimited(), &store.files.memory.open);
    // In this order, because a program maps a file before it closes it.
    let mut all = files.open_files();
    all.extend(open.programs.mapped_files().await?);
    let all = open.without_ignored(all);
    let mut found = BTreeSet::new();
    let hub = store.dir("").await?.ino;
    for batch in all.chunks(BATCH) {
        let place = |view: &dyn MetaView, file| match repo_of(view, hub, file)? {
            None => if_found(view.directory_of(file)),
            repo => Ok(repo),
        };
        let find = |view: &dyn MetaView| batch.iter().map(|file| place(view, *file)).collect();
        let repos: Vec<Option<InodeId>> = files.meta().read_known(find).await?;
        found.extend(batch.iter().zip(repos).filter(|(_, of)| *of == Some(repo)).map(|(file, _)| *file));
        tokio::task::yield_now().await;
    }
    Ok(if found.len() > NAMED_MAX { BTreeSet::from([repo]) } else { found })
}

impl ExistingRepo {
    /// Picks the commits that have one of the `open` files.
    async fn commits_with_files(
        &self,
        commits: &[String],
        open: &BTreeSet<InodeId>,
    ) -> Result<BTreeSet<String>> {
        if open.is_empty() {
            return Ok(BTreeSet::new());
        }
        if open.contains(&self.dir().ino) {
            return Ok(commits.iter().cloned().collect());
        }
        let users = self.commits_with(commits, &self.blobs_with_inodes(open).await?).await?;
        Ok(users.into_values().flatten().map(|at| commits[at].clone()).collect())
    }

    /// Picks the commits that a program has open on any node, apart from the `excused` program on this
    /// machine. The files of the `staying` commits do not count.
    pub(super) async fn open_commits(
        &self,
        commits: &[String],
        excused: Option<ClientProcess>,
        staying: &[String],
    ) -> Result<BTreeSet<String>> {
        let programs = &self.store.files.memory.open.programs;
        let mut open = open_here(&self.store, self.dir().ino).await?;
        if let Some(process) = excused
            && !open.is_empty()
        {
            open = &open - &programs.files_only_of(process).await?;
        }
        open.extend(programs.open_elsewhere(self.dir().ino).await?);
        if !open.is_empty() && !staying.is_empty() {
            let blobs = self.blobs_with_inodes(&open).await?;
            for etag in self.commits_with(staying, &blobs).await?.keys() {
                open.remove(&blobs[etag].ino);
            }
        }
        self.commits_with_files(commits, &open).await
    }
}
