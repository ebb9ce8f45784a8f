//! Names outlive bytes (ADR 0030). Eviction drops the bytes of blobs, and keeps everything else. It marks the
//! directories that have nothing stored any more, so that listings and inventories can pass over them.

pub mod shared_links;
pub mod sources;
mod unhashed;

use super::entries::{ancestors, if_found};
use super::index::repo_view::{RepoView, entries};
use super::store::{CONCURRENCY, Store};
use crate::cache::io::{CacheIo, Locked};
use crate::cache::policy::RemovalMode;
use futures::future::try_join_all;
use hfcache_base::meta::{Attr, FileKind, Presence, Subject};
use hfcache_base::seam::MetaView;
use hfcache_base::{Error, InodeId, Result};
use hfcache_layout::paths::{BLOBS, EVICTED, FOLDERS, SNAPSHOTS, commit_of_folder};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::RepoFile;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long names outlive their bytes.
pub(crate) const AGE_MAX: Duration = Duration::from_secs(5 * 365 * 86_400);

/// Takes bytes out of the cache, and keeps the marks on directories right.
#[derive(Clone, Copy)]
pub struct Absence<'a> {
    store: &'a Store,
}

impl Store {
    pub const fn absence(&self) -> Absence<'_> {
        Absence { store: self }
    }

    /// The commit that `.by-name` shows.
    pub async fn commit_by_name(&self, id: &RepoId) -> Result<Option<String>> {
        self.repo(id).commit_by_name().await
    }

    /// The repository that has a file or directory, and its path there. For a blob, that is the one in `blobs`.
    pub async fn place_of(&self, attr: &Attr) -> Result<Option<(RepoId, String)>> {
        let Some(hub) = self.find("").await? else { return Ok(None) };
        let (ino, is_file) = (attr.ino, attr.kind == FileKind::File);
        let find = move |view: &dyn MetaView| {
            let dir = if is_file { view.directory_of(ino)? } else { ino };
            Ok(names_below(view, hub.ino, dir)?.map(|names| (dir, names)))
        };
        let Some((dir, mut names)) = if_found(self.files.view(find).await)?.flatten() else {
            return Ok(None);
        };
        let Some(id) = names.first().and_then(|name| RepoId::from_directory(name.as_bytes())) else {
            return Ok(None);
        };
        if is_file {
            let Some(repo) = self.existing(&id).await? else { return Ok(None) };
            if let Some(etag) = repo.blobs_with_inodes(&[ino].into()).await?.into_keys().next() {
                return Ok(Some((id, format!("{BLOBS}/{etag}"))));
            }
            let all = self.files.view(move |view| entries(view, dir, usize::MAX)).await?;
            let Some((name, _)) = all.into_iter().find(|(_, file)| file.ino == ino) else { return Ok(None) };
            names.push(name);
        }
        Ok(Some((id, names[1..].join("/"))))
    }
}

/// The names that lead from `top` to a directory; `None` if it is elsewhere.
pub fn names_below(view: &dyn MetaView, top: InodeId, dir: InodeId) -> Result<Option<Vec<String>>> {
    let Some(depth) = ancestors(view, dir)?.iter().position(|above| *above == top) else { return Ok(None) };
    let path = String::from_utf8_lossy(&view.path(dir)?).into_owned();
    let names: Vec<&str> = path.split('/').collect();
    Ok(Some(names[names.len() - depth..].iter().map(|name| (*name).to_owned()).collect()))
}

/// Whether a repository has absent commits, and nothing else.
fn is_all_absent(repo: &RepoView<'_>) -> Result<bool> {
    if repo.usage(BLOBS)?.bytes > 0 {
        return Ok(false);
    }
    let commits = repo.commits()?;
    Ok(!commits.is_empty() && commits.values().all(|files| files.is_absent()))
}

impl Absence<'_> {
    /// The commits that have been evicted, and have not been loaded since.
    pub async fn commits(self, id: &RepoId) -> Result<BTreeSet<String>> {
        let snapshots = self.store.view_repo(id, |repo| repo.some_entries(SNAPSHOTS, usize::MAX)).await?;
        Ok(snapshots.into_iter().flatten().filter(|(_, dir)| dir.is_absent()).map(|(name, _)| name).collect())
    }

    /// Drops the content that only these commits have. The lock is that for commits. What root has put into their
    /// snapshots stays, because nothing could bring it back.
    pub async fn evict(
        self,
        _: &Locked,
        id: &RepoId,
        commits: &BTreeSet<String>,
        to_trash: bool,
    ) -> Result<()> {
        let store = self.store;
        self.drop_unused(id, self.published_blobs(id, commits).await?, commits, to_trash).await?;
        let folders = store.view_repo(id, |repo| repo.some_entries(FOLDERS, usize::MAX)).await?;
        let folders =
            folders.into_iter().flatten().filter(|(name, _)| commits.contains(commit_of_folder(name)));
        let mut dirs: Vec<InodeId> = folders.map(|(_, dir)| dir.ino).collect();
        for commit in commits {
            if let Some(snapshot) = store.find(&id.snapshot_path(commit)).await?
                && store.files.quota(Subject::Tree(snapshot.ino)).await?.used.bytes == 0
            {
                dirs.push(snapshot.ino);
            }
        }
        store.files.set_presence(dirs, Presence::Dropped).await?;
        self.settle(id).await
    }

    /// The blobs that the lists of these commits name, or without a list, their links.
    pub async fn published_blobs(self, id: &RepoId, commits: &BTreeSet<String>) -> Result<BTreeSet<String>> {
        let repo = self.store.repo(id);
        let mut etags = BTreeSet::new();
        for commit in commits {
            // A list that cannot be read must not keep its commit from going.
            match repo.tree(commit).await {
                Ok(Some(tree)) => etags.extend(tree.files.iter().map(|file| file.etag().to_owned())),
                _ => etags.extend(repo.remover().linked_blobs(&id.snapshot_path(commit)).await?),
            }
        }
        Ok(etags)
    }

    /// Whether root has put a file of another size in the place of a blob of these commits.
    pub async fn has_replaced_blob(self, id: &RepoId, commits: &BTreeSet<String>) -> Result<bool> {
        let Some(repo) = self.store.existing(id).await? else { return Ok(false) };
        for commit in commits {
            let Ok(Some(tree)) = repo.tree(commit).await else { continue };
            let blobs = repo.named_blobs(&tree.files.iter().map(RepoFile::etag).collect::<Vec<_>>()).await?;
            if tree.files.iter().any(|file| blobs.get(file.etag()).is_some_and(|blob| blob.size != file.size))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Drops the bytes of those of these blobs that no stored commit has, except for the ones that `go`.
    pub(super) async fn drop_unused(
        self,
        id: &RepoId,
        etags: BTreeSet<String>,
        go: &BTreeSet<String>,
        to_trash: bool,
    ) -> Result<()> {
        let Some(repo) = self.store.existing(id).await? else { return Ok(()) };
        let unused = repo.remover().unused_blobs(etags, &(go | &self.commits(id).await?)).await?;
        let unused: Vec<&str> = unused.iter().map(String::as_str).collect();
        let mut blobs: Vec<(String, Attr)> = repo.named_blobs(&unused).await?.into_iter().collect();
        blobs.retain(|(_, blob)| blob.kind == FileKind::File && blob.allocated > 0);
        if !to_trash || !self.store.files.has_trash().await? {
            // In the order of the state's keys, so that each command changes few pages.
            blobs.sort_unstable_by_key(|(_, blob)| blob.ino);
            let inodes = blobs.iter().map(|(_, blob)| blob.ino).collect();
            return self.store.files.set_presence(inodes, Presence::Dropped).await;
        }
        blobs.retain(|(_, blob)| !blob.is_absent());
        for some in blobs.chunks(CONCURRENCY) {
            try_join_all(some.iter().map(|(etag, blob)| self.move_to_trash(id, etag, blob))).await?;
        }
        Ok(())
    }

    async fn move_to_trash(self, id: &RepoId, etag: &str, blob: &Attr) -> Result<()> {
        let store = self.store;
        let path = id.blob_path(&format!("{etag}{EVICTED}"));
        store.mark(&path).await?;
        if let Some(keeper) = store.find(&path).await?.filter(|keeper| keeper.size == 0) {
            store.open_readable(blob).await?.move_to(keeper.ino).await?;
        }
        store.remove(&path).await.map(drop)
    }

    /// Gives a commit files whose bytes are not here. It counts as absent unless it has others.
    pub async fn add(self, id: &RepoId, commit: &str, files: &[&RepoFile]) -> Result<()> {
        let store = self.store;
        let repo = store.repo(id);
        let blobs = store.dir(&id.path(BLOBS)).await?;
        let add = async |file: &RepoFile| {
            if file.size == 0 {
                return repo.writer().link_if_here(commit, file).await.map(drop);
            }
            if store.find_in(&blobs, file.etag()).await?.is_none() {
                store
                    .draft(&blobs, file.etag())
                    .await?
                    .publish_absent(file.size, blobs.ino, file.etag())
                    .await?;
            }
            repo.writer().link(commit, &file.path, file.etag()).await
        };
        for some in files.chunks(CONCURRENCY) {
            let additions: Vec<_> = some.iter().map(|file| add(file)).collect();
            try_join_all(additions).await?;
        }
        self.settle_commit(id, commit).await
    }

    /// Marks a commit as absent if it has absent files and no other bytes, and as present otherwise.
    pub async fn settle_commit(self, id: &RepoId, commit: &str) -> Result<()> {
        let entries = self.store.repo(id).snapshot(commit).await?;
        let has_absent = entries.iter().any(|entry| entry.presence == Presence::Dropped)
            || !self.unhashed(id, commit).await?.is_empty();
        let is_absent = has_absent
            && entries.iter().all(|entry| entry.content.as_ref().is_none_or(|of| of.stat.size == 0));
        self.mark(&id.snapshot_path(commit), if is_absent { Presence::Dropped } else { Presence::Present })
            .await?;
        self.settle(id).await
    }

    /// Marks a repository as absent if all of it is, and as present otherwise.
    pub async fn settle(self, id: &RepoId) -> Result<()> {
        let is_absent = self.store.view_repo(id, is_all_absent).await?.unwrap_or(false);
        self.mark(&id.directory(), if is_absent { Presence::Dropped } else { Presence::Present }).await
    }

    /// Marks a commit and its repository as present. Call this when the commit has got a file back.
    pub async fn mark_stored(self, id: &RepoId, commit: &str) -> Result<()> {
        self.mark(&id.directory(), Presence::Present).await?;
        self.mark(&id.snapshot_path(commit), Presence::Present).await
    }

    /// Removes the commits that were evicted more than five years ago, unless a directory of the site has them.
    pub async fn expire(self, id: &RepoId) -> Result<()> {
        let store = self.store;
        let expired = async || {
            let snapshots = store.view_repo(id, |repo| repo.some_entries(SNAPSHOTS, usize::MAX)).await?;
            let old = snapshots
                .into_iter()
                .flatten()
                .filter(|(_, dir)| dir.is_absent() && store.age(dir.ctime) > AGE_MAX);
            let mut commits = BTreeSet::new();
            for (commit, _) in old {
                if store.repo(id).records().of(&commit).await?.in_place().is_none() {
                    commits.insert(commit);
                }
            }
            Ok::<_, Error>(commits)
        };
        if !expired().await?.is_empty() {
            let repo = store.repo(id);
            let lock = repo.lock_to_remove().await?;
            repo.remover().remove(&lock, &expired().await?, RemovalMode::InPlace).await?;
        }
        self.settle(id).await
    }

    pub async fn mark(self, path: &str, presence: Presence) -> Result<()> {
        match self.store.find(path).await? {
            Some(dir) if dir.kind == FileKind::Directory && dir.presence() != presence => {
                self.store.files.set_presence(vec![dir.ino], presence).await
            }
            _ => Ok(()),
        }
    }
}
