//! Absent files of which only the path and the size are known, as in a commit that was restored without its list.
//! They are in the snapshot itself, and move to `blobs` when the Hub has told their hashes.
//!
//! All changes need the lock for commits, and can be repeated.

use super::Absence;
use crate::cache::cluster::store::CONCURRENCY;
use crate::cache::io::random_suffix;
use futures::future::try_join_all;
use hfcache_base::Result;
use hfcache_base::meta::{FileKind, Presence};
use hfcache_layout::paths::{BLOBS, split_last};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::{FileSizes, RepoFile};

impl Absence<'_> {
    /// The paths of such files in a commit. Listings of the cache leave them out, like all absent files.
    pub async fn unhashed(self, id: &RepoId, commit: &str) -> Result<Vec<String>> {
        let mut paths = Vec::new();
        let top = self.store.find(&id.snapshot_path(commit)).await?;
        let mut todo: Vec<_> = top.map(|dir| (String::new(), dir)).into_iter().collect();
        while let Some((path, entry)) = todo.pop() {
            if entry.kind == FileKind::Directory {
                let below = |name: &[u8]| format!("{path}/{}", String::from_utf8_lossy(name));
                let entries = self.store.entries(&entry).await?;
                todo.extend(entries.into_iter().map(|(name, attr)| (below(&name), attr)));
            } else if entry.is_absent() {
                paths.push(path.trim_start_matches('/').to_owned());
            }
        }
        Ok(paths)
    }

    /// Gives a commit those of these files that it lacks.
    pub(crate) async fn add_unhashed(self, id: &RepoId, commit: &str, files: &FileSizes) -> Result<()> {
        let store = self.store;
        let snapshot = id.snapshot_path(commit);
        if store.find(&snapshot).await?.is_none() {
            store.dir(&snapshot).await?;
            self.mark(&snapshot, Presence::Dropped).await?;
        }
        let blobs = store.dir(&id.path(BLOBS)).await?;
        let add = async |path: &str, size: u64| {
            let place = id.file_path(commit, path);
            if store.find(&place).await?.is_some() {
                return Ok(());
            }
            let (dir, name) = split_last(&place);
            let draft = store.draft(&blobs, &random_suffix()?).await?;
            draft.publish_absent(size, store.dir(dir).await?.ino, name).await
        };
        let files: Vec<(&String, &u64)> = files.iter().collect();
        for some in files.chunks(CONCURRENCY) {
            let additions: Vec<_> = some.iter().map(|(path, size)| add(path, **size)).collect();
            try_join_all(additions).await?;
        }
        self.settle_commit(id, commit).await
    }

    /// Moves a file to `blobs`, now that its hash is known. The file keeps its inode, unless that blob exists.
    pub async fn give_hash(self, id: &RepoId, commit: &str, file: &RepoFile) -> Result<()> {
        let store = self.store;
        let Some(old) = store.find(&id.file_path(commit, &file.path)).await? else { return Ok(()) };
        // An empty file is never absent.
        if old.kind != FileKind::File || old.size > 0 && !old.is_absent() {
            return Ok(());
        }
        let blobs = store.dir(&id.path(BLOBS)).await?;
        let in_folder = format!("{}/{}", id.folder_path(commit), file.path);
        match store.find_in(&blobs, file.etag()).await? {
            None if old.size == file.size => {
                store.files.link(store.caller(), old.ino, blobs.ino, file.etag().as_bytes()).await?;
            }
            Some(blob) if blob.ino != old.ino && store.find(&in_folder).await?.is_some() => {
                store.folders().hard_link(&in_folder, blob.ino).await?;
            }
            _ => {}
        }
        store.repo(id).writer().link(commit, &file.path, file.etag()).await
    }
}
