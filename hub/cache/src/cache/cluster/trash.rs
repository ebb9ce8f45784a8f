//! What the trash has of a repository.

use super::entries::if_found;
use super::store::Store;
use hfcache_base::meta::{Attr, FileKind, TrashId, Trashed};
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_layout::etag::is_etag;
use hfcache_layout::paths::{
    ANSWERS, BEHIND, BLOBS, DAMAGED, INCOMPLETE, NO_EXIST, ORIGINS, PINS, PUBLISHED_REFS, PULLS, REFS,
    SNAPSHOTS, TREES, UNFINISHED, UPSTREAM, split_last,
};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::directories_above;
use std::collections::{BTreeSet, HashSet};

/// Most entries of one repository, which are all in memory.
const ENTRIES_MAX: usize = 4_000_000;
/// The names in a repository under which the cache keeps its own records.
const RECORDS: [&str; 11] =
    [ANSWERS, BEHIND, NO_EXIST, ORIGINS, PINS, PUBLISHED_REFS, PULLS, REFS, TREES, UNFINISHED, UPSTREAM];

#[derive(Clone, Debug)]
pub struct TrashEntry {
    pub id: TrashId,
    /// The path in the directory of the repository. Empty for that directory itself.
    pub path: String,
    pub attr: Attr,
}

/// The part of the trash that has come from the cache.
#[derive(Clone, Copy)]
pub struct CacheTrash<'a> {
    store: &'a Store,
}

impl Store {
    pub const fn trash(&self) -> CacheTrash<'_> {
        CacheTrash { store: self }
    }
}

impl CacheTrash<'_> {
    /// Oldest first.
    pub async fn trashed(self, id: &RepoId) -> Result<Vec<TrashEntry>> {
        let hub = self.store.files.path(self.store.dir("").await?.ino).await?;
        let top = [hub.as_slice(), id.directory().as_bytes()].join(&b'/');
        let entries =
            self.store.files.trash_below(top.clone(), ENTRIES_MAX).await.map_err(|e| match e.kind() {
                Kind::TooLarge => Error::new(Kind::TooLarge, format!("the trash has too many files of {id}")),
                _ => e,
            })?;
        let relative = |entry: Trashed| {
            let path = std::str::from_utf8(entry.path.get(top.len()..)?).ok()?.trim_start_matches('/');
            Some(TrashEntry { id: entry.id, path: path.to_owned(), attr: entry.attr })
        };
        Ok(entries.into_iter().filter_map(relative).collect())
    }

    /// The path of the blob that a link in the trash leads to.
    pub(crate) async fn blob_of(self, link: &TrashEntry) -> Result<Option<String>> {
        if link.attr.kind != FileKind::Symlink {
            return Ok(None);
        }
        let target = if_found(self.store.files.readlink(link.id.ino).await)?;
        Ok(target.map(|target| format!("{BLOBS}/{}", split_last(&String::from_utf8_lossy(&target)).1)))
    }

    /// The inode at a path and all below it.
    pub async fn inodes_below(self, path: &str) -> Result<HashSet<InodeId>> {
        let mut found = HashSet::new();
        let mut todo: Vec<Attr> = self.store.find(path).await?.into_iter().collect();
        while let Some(next) = todo.pop() {
            found.insert(next.ino);
            if next.kind == FileKind::Directory {
                let entries = if_found(self.store.entries(&next).await)?.unwrap_or_default();
                todo.extend(entries.into_iter().map(|(_, attr)| attr));
            }
        }
        Ok(found)
    }

    /// Takes working files that were just removed out of the trash, if they belong to `owner`.
    pub async fn purge_removed(self, inodes: impl IntoIterator<Item = InodeId>, owner: u32) -> Result<()> {
        let mut ids = Vec::new();
        for ino in inodes {
            if let Some(entry) = if_found(self.store.files.attr(ino).await)?
                && entry.attr.nlink == 0
                && entry.attr.uid == owner
            {
                ids.push(TrashId { at: entry.attr.ctime, ino });
            }
        }
        self.store.files.empty_trash(ids).await
    }

    /// Permanently deletes what the trash has got of a repository since it had the `earlier` entries. It spares
    /// what was in `.damaged`, which no Hub has, and what other entries need to be restored: the blobs of their
    /// links, and the directories above them.
    ///
    /// `published` has the blobs of the removed commits. If root has put anything else there, no download brings that
    /// back, so all stays in the trash, and this returns `false`.
    pub async fn purge(
        self,
        id: &RepoId,
        earlier: &[TrashEntry],
        published: &BTreeSet<String>,
    ) -> Result<bool> {
        let earlier: HashSet<TrashId> = earlier.iter().map(|entry| entry.id).collect();
        let is_own = |entry: &TrashEntry| {
            !earlier.contains(&entry.id) && entry.path.split_once('/').is_none_or(|(dir, _)| dir != DAMAGED)
        };
        let (own, others): (Vec<_>, Vec<_>) = self.trashed(id).await?.into_iter().partition(is_own);
        for entry in &own {
            if self.was_added(entry, published).await? {
                return Ok(false);
            }
        }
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
        self.store.files.empty_trash(unneeded.map(|entry| entry.id).collect()).await.map(|()| true)
    }

    /// Whether somebody has put this into a repository by hand. The files of folders are further names of blobs,
    /// so they never reach the trash by themselves.
    async fn was_added(self, entry: &TrashEntry, published: &BTreeSet<String>) -> Result<bool> {
        let (top, below) = entry.path.split_once('/').unwrap_or((&entry.path, ""));
        Ok(match top {
            _ if entry.attr.kind == FileKind::Directory => false,
            SNAPSHOTS => {
                self.blob_of(entry).await?.is_none_or(|blob| !published.contains(split_last(&blob).1))
            }
            BLOBS => !below.split('.').next().is_some_and(is_etag) && !below.ends_with(INCOMPLETE),
            _ => !RECORDS.contains(&top) && !top.ends_with(INCOMPLETE),
        })
    }
}
