//! What the trash has of a repository.

use super::entries::if_found;
use super::store::Store;
use crate::layout::paths::{BLOBS, DAMAGED, split_last};
use crate::layout::repo_id::RepoId;
use crate::layout::tree::directories_above;
use hfcache_base::meta::{Attr, FileKind, TrashId};
use hfcache_base::{Error, InodeId, Kind, Result};
use std::collections::HashSet;

/// Entries read at a time.
const PAGE: usize = 1_024;
/// Most entries of one repository, which are all in memory.
const ENTRIES_MAX: usize = 4_000_000;

#[derive(Clone, Debug)]
pub(crate) struct TrashEntry {
    pub(crate) id: TrashId,
    /// In the directory of the repository. Empty for that directory itself.
    pub(crate) path: String,
    pub(crate) attr: Attr,
}

impl Store {
    /// Oldest first.
    pub(crate) async fn trashed(&self, id: &RepoId) -> Result<Vec<TrashEntry>> {
        let hub = self.files.path(self.dir("").await?.ino).await?;
        let top = [hub.as_slice(), id.directory().as_bytes()].join(&b'/');
        let mut found = Vec::new();
        let mut after = None;
        loop {
            let page = self.files.trash(after, PAGE).await?;
            let Some(last) = page.last() else { return Ok(found) };
            after = Some(last.id);
            for entry in page {
                if let Some(rest @ ([] | [b'/', ..])) = entry.path.strip_prefix(top.as_slice())
                    && let Ok(path) = std::str::from_utf8(rest)
                {
                    found.push(TrashEntry {
                        id: entry.id,
                        path: path.trim_start_matches('/').to_owned(),
                        attr: entry.attr,
                    });
                }
            }
            if found.len() > ENTRIES_MAX {
                return Err(Error::new(Kind::TooLarge, format!("the trash has too many files of {id}")));
            }
        }
    }

    /// The path of the blob that a link in the trash leads to.
    pub(crate) async fn blob_of(&self, link: &TrashEntry) -> Result<Option<String>> {
        if link.attr.kind != FileKind::Symlink {
            return Ok(None);
        }
        let target = if_found(self.files.readlink(link.id.ino).await)?;
        Ok(target.map(|target| format!("{BLOBS}/{}", split_last(&String::from_utf8_lossy(&target)).1)))
    }

    /// The files, links and directories of a repository, except those in `.damaged`, which no Hub has.
    pub(crate) async fn inodes(&self, id: &RepoId) -> Result<HashSet<InodeId>> {
        let damaged = self.find(&id.path(DAMAGED)).await?.map(|dir| dir.ino);
        self.inodes_below(&id.directory(), damaged).await
    }

    /// The inode at a path and all below it, except what is in the directory `skipped`.
    pub(crate) async fn inodes_below(
        &self,
        path: &str,
        skipped: Option<InodeId>,
    ) -> Result<HashSet<InodeId>> {
        let mut found = HashSet::new();
        let mut todo: Vec<Attr> = self.find(path).await?.into_iter().collect();
        while let Some(next) = todo.pop() {
            found.insert(next.ino);
            if next.kind == FileKind::Directory && Some(next.ino) != skipped {
                let entries = if_found(self.entries(&next).await)?.unwrap_or_default();
                todo.extend(entries.into_iter().map(|(_, attr)| attr));
            }
        }
        Ok(found)
    }

    /// Takes working files that were just removed out of the trash, if they belong to `owner`.
    pub(crate) async fn purge_removed(
        &self,
        inodes: impl IntoIterator<Item = InodeId>,
        owner: u32,
    ) -> Result<()> {
        let mut ids = Vec::new();
        for ino in inodes {
            if let Some(entry) = if_found(self.files.attr(ino).await)?
                && entry.attr.nlink == 0
                && entry.attr.uid == owner
            {
                ids.push(TrashId { at: entry.attr.ctime, ino });
            }
        }
        self.files.empty_trash(ids).await
    }

    /// Permanently deletes these inodes of a repository from the trash, except what other entries need to be
    /// restored: the blobs of their links, and the directories above them.
    pub(crate) async fn purge(&self, id: &RepoId, inodes: &HashSet<InodeId>) -> Result<()> {
        let (own, others): (Vec<_>, Vec<_>) =
            self.trashed(id).await?.into_iter().partition(|entry| inodes.contains(&entry.id.ino));
        let mut needed = HashSet::new();
        for entry in &others {
            for path in [Some(entry.path.clone()), self.blob_of(entry).await?].into_iter().flatten() {
                needed.extend(directories_above(&path).map(str::to_owned));
                needed.extend([path, String::new()]);
            }
        }
        for entry in &others {
            needed.remove(&entry.path);
        }
        let unneeded = own.iter().filter(|entry| !needed.contains(&entry.path));
        self.files.empty_trash(unneeded.map(|entry| entry.id).collect()).await
    }
}
