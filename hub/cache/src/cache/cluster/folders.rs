//! A commit as a folder of plain files, for containers and for programs that do not follow links. The files
//! are hard links to the blobs, so they share their data, their local copies and the page cache. The mount
//! shows them with one link.

use super::entries::if_found;
use super::store::Store;
use crate::cache::io::CacheIo;
use crate::cache::repo::{Repo, require_path};
use futures::FutureExt;
use hfcache_base::meta::Presence;
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_layout::paths::{RepoLock, folder_name, split_last};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::RepoFile;

/// Makes the folders of commits.
#[derive(Clone, Copy)]
pub struct Folders<'a> {
    store: &'a Store,
}

impl Store {
    pub const fn folders(&self) -> Folders<'_> {
        Folders { store: self }
    }
}

impl Folders<'_> {
    /// Makes the folder of a commit, or mends it. It appears with all files or not at all. Changes nothing if
    /// it is right.
    pub async fn make_folder(self, id: &RepoId, commit: &str, marks: Option<&str>) -> Result<()> {
        self.make(id, commit, marks, false).await
    }

    /// Makes a folder that a backup names, also of absent files. If a file has not come back, there is no folder.
    pub async fn restore(self, id: &RepoId, commit: &str, marks: Option<&str>) -> Result<()> {
        if if_found(self.make(id, commit, marks, true).await)?.is_none() {
            return Ok(());
        }
        let presence = self.store.presence(&id.snapshot_path(commit)).await?;
        self.store.absence().mark(&id.folder_path(&folder_name(commit, marks)), presence).await
    }

    async fn make(self, id: &RepoId, commit: &str, marks: Option<&str>, takes_absent: bool) -> Result<()> {
        let repo = self.store.repo(id);
        let name = folder_name(commit, marks);
        let folder = id.folder_path(&name);
        let tree = repo.tree(commit).await?.ok_or_else(|| {
            let reason = format!(
                "nobody knows all files of {id}@{commit}; a bundle with this commit brings their list"
            );
            Error::new(Kind::NotFound, reason)
        })?;
        let mut files: Vec<_> = tree.files.iter().collect();
        if let Some(marks) = marks {
            if marks.len() != files.len() {
                return Err(Error::new(Kind::Invalid, format!("the selection is not one of {id}@{commit}")));
            }
            let mut marks = marks.bytes();
            files.retain(|_| marks.next() == Some(b'1'));
        }
        if self.store.find(&folder).await?.is_some()
            && self.unlinked(&repo, commit, &folder, &files, takes_absent).await?.is_empty()
        {
            return self.store.absence().mark(&folder, Presence::Present).await;
        }
        let _lock = repo.lock(RepoLock::Commit).await?;
        let is_new = self.store.find(&folder).await?.is_none();
        let dir = if is_new { id.folder_draft_path(&name) } else { folder.clone() };
        let unlinked = self.unlinked(&repo, commit, &dir, &files, takes_absent).await?;
        self.store.make_dir(&dir).await?;
        self.store
            .all(unlinked.iter().map(|(path, blob)| self.hard_link(path, *blob).boxed()).collect())
            .await?;
        repo.writer().sync(unlinked.into_iter().map(|(path, _)| path)).await?;
        if is_new {
            self.store.rename(&dir, &folder).await?;
        }
        repo.writer().sync([folder].into_iter()).await
    }

    /// The paths in a folder that do not lead to their blobs yet. Fails if a blob is missing.
    async fn unlinked(
        self,
        repo: &Repo,
        commit: &str,
        dir: &str,
        files: &[&RepoFile],
        takes_absent: bool,
    ) -> Result<Vec<(String, InodeId)>> {
        let mut found = Vec::new();
        for file in files {
            require_path(&file.path)?;
            let entry = repo.entry(commit, file.path.clone()).await?;
            let blob = match (entry.content, entry.etag) {
                (None, Some(etag)) if takes_absent => {
                    self.store.find(&repo.id.blob_path(&etag)).await?.map(|blob| blob.ino)
                }
                (content, _) => content.map(|content| InodeId(content.stat.inode.1)),
            };
            let blob = blob.ok_or_else(|| {
                let id = &repo.id;
                let path = &file.path;
                Error::new(
                    Kind::NotFound,
                    format!("{path} of {id} is not in the cache; run `hfcache pull {id}@{commit}`"),
                )
            })?;
            let path = format!("{dir}/{}", file.path);
            if self.store.find(&path).await?.is_none_or(|linked| linked.ino != blob) {
                found.push((path, blob));
            }
        }
        Ok(found)
    }

    /// Gives a file a name in a folder, in place of whatever has that name.
    pub async fn hard_link(self, path: &str, blob: InodeId) -> Result<()> {
        self.store.remove(path).await?;
        let (dir, name) = split_last(path);
        let dir = self.store.dir(dir).await?;
        self.store.require_write(&dir).await?;
        self.store.files.link(self.store.caller(), blob, dir.ino, name.as_bytes()).await
    }
}
