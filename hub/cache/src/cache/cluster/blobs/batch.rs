//! Stores many small blobs with one chunk and one command, and links them with another.

use super::{BlobStore, CANDIDATES, SHARED_MIN};
use crate::cache::cluster::entries::if_found;
use crate::cache::cluster::store::FILE_MODE;
use crate::cache::repo::require_path;
use crate::permits::StorePermit;
use bytes::Bytes;
use futures::future::try_join_all;
use hfcache_base::limits::{FILL_BYTES_MAX, FILL_FILES_MAX, SMALL_COPY_MAX};
use hfcache_base::meta::{FillTarget, NewLink, Presence};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_layout::paths::{BLOBS, link_target, split_last};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::RepoFile;
use std::collections::HashSet;

/// Fewer small files are handled quickly enough one by one.
pub const BATCHED_MIN: usize = 32;

/// Whether a file of this size can be part of a batch.
pub const fn is_small(size: u64) -> bool {
    size > 0 && size <= SMALL_COPY_MAX
}

/// Divides small files into batches.
pub fn divide<T>(files: impl IntoIterator<Item = T>, size: impl Fn(&T) -> u64) -> Vec<Vec<T>> {
    let (mut batches, mut bytes) = (Vec::<Vec<T>>::new(), 0);
    for file in files {
        bytes += size(&file);
        match batches.last_mut().filter(|last| last.len() < FILL_FILES_MAX && bytes <= FILL_BYTES_MAX) {
            Some(last) => last.push(file),
            None => {
                bytes = size(&file);
                batches.push(vec![file]);
            }
        }
    }
    batches
}

/// Whether a repository may store a blob with this name. Without an index, any may.
fn may_be_stored(view: &dyn MetaView, etag: &str) -> Result<bool> {
    let Some(dirs) = view.dirs_with_file(etag, InodeId(0), CANDIDATES)? else { return Ok(true) };
    for dir in &dirs {
        if if_found(view.lookup(*dir, etag.as_bytes()))?.is_some_and(|blob| !blob.is_absent()) {
            return Ok(true);
        }
    }
    Ok(dirs.len() == CANDIDATES)
}

/// What a batch has been refused is then done for each file, which waits for space and gives reasons.
fn unless_refused(result: Result<()>) -> Result<()> {
    match result {
        Err(e) if e.kind().is_full() || e.kind() == Kind::NotPermitted => Ok(()),
        result => result,
    }
}

impl BlobStore<'_> {
    /// Stores those of these blobs that batches can.
    pub(super) async fn try_batches(self, blobs: &[(StorePermit, Bytes)]) -> Result<()> {
        let Some((id, _)) = blobs.first().map(|(permit, _)| permit.blob()) else { return Ok(()) };
        // The files of a batch belong to root.
        if self.store.policy().await?.users_write() {
            return Ok(());
        }
        let (mut new, mut etags) = (Vec::new(), HashSet::new());
        for (permit, bytes) in blobs.iter().filter(|(_, bytes)| is_small(bytes.len() as u64)) {
            let (_, etag) = permit.blob();
            if self.store.repo(id).blob(etag).await?.is_none() && etags.insert(etag.to_owned()) {
                new.push((StorePermit::issue(id, etag), bytes.clone()));
            }
        }
        if new.is_empty() {
            return Ok(());
        }
        let duplicates = self.likely_duplicates(etags.into_iter().collect()).await?;
        for batch in divide(new, |(_, bytes)| bytes.len() as u64) {
            unless_refused(self.put_batch(id, batch, &duplicates).await)?;
        }
        Ok(())
    }

    /// See [`crate::cache::io::CacheIndex::try_links`].
    pub(crate) async fn try_links(self, id: &RepoId, commit: &str, links: &[(&str, &str)]) -> Result<()> {
        if links.len() < BATCHED_MIN || self.store.policy().await?.users_write() {
            return Ok(());
        }
        let Some(repo) = self.store.existing(id).await? else { return Ok(()) };
        let paths = links.iter().map(|(path, _)| (*path).to_owned()).collect();
        let linked: HashSet<String> = repo.paths_among(commit, paths).await?.into_iter().collect();
        let new: Vec<_> = links.iter().copied().filter(|(path, _)| !linked.contains(*path)).collect();
        unless_refused(self.make_links(id, commit, &new).await)
    }

    /// Those of these hashes for which it is worth looking for a duplicate.
    pub async fn likely_duplicates(self, etags: Vec<String>) -> Result<HashSet<String>> {
        let mirrored = self.store.mirror().known_hashes(etags.clone()).await?;
        let find = move |view: &dyn MetaView| {
            let likely = |etag: &String| Ok(may_be_stored(view, etag)?.then(|| etag.clone()));
            etags.iter().map(likely).filter_map(Result::transpose).collect::<Result<Vec<_>>>()
        };
        Ok(self.store.files.view(find).await?.into_iter().chain(mirrored).collect())
    }

    /// Stores small blobs of a repository, whose hashes the caller has checked. Leaves out those that it has, also if
    /// they are lost. `duplicates` comes from [`Self::likely_duplicates`].
    pub async fn put_batch(
        self,
        id: &RepoId,
        blobs: Vec<(StorePermit, Bytes)>,
        duplicates: &HashSet<String>,
    ) -> Result<()> {
        let store = self.store;
        let dir = store.dir(&id.path(BLOBS)).await?;
        store.require_write(&dir).await?;
        store.absence().mark(&id.directory(), Presence::Present).await?;
        let target = async |(permit, bytes): (StorePermit, Bytes)| {
            let (etag, size) = (permit.blob().1, bytes.len() as u64);
            if size >= SHARED_MIN
                && duplicates.contains(etag)
                && self.copy_sound_duplicate(&permit, size).await?
            {
                return Ok::<_, hfcache_base::Error>(None);
            }
            let target = match store.find_in(&dir, etag).await? {
                Some(blob) => FillTarget::Dropped(blob.ino),
                None => FillTarget::New { parent: dir.ino, name: etag.into(), mode: FILE_MODE },
            };
            Ok(Some((target, bytes)))
        };
        let targets: Vec<_> = blobs.into_iter().map(target).collect();
        let files = try_join_all(targets).await?.into_iter().flatten().collect();
        store.files.fill_batch(files, store.payer).await
    }

    /// Links files of a commit to their blobs. Leaves names that exist as they are.
    pub async fn link_batch(self, id: &RepoId, commit: &str, files: &[&RepoFile]) -> Result<()> {
        let links: Vec<_> = files.iter().map(|file| (file.path.as_str(), file.etag())).collect();
        self.make_links(id, commit, &links).await?;
        self.store.absence().mark_stored(id, commit).await
    }

    async fn make_links(self, id: &RepoId, commit: &str, files: &[(&str, &str)]) -> Result<()> {
        let (store, mut links) = (self.store, Vec::new());
        for siblings in files.chunk_by(|a, b| split_last(a.0).0 == split_last(b.0).0) {
            siblings.iter().try_for_each(|(path, _)| require_path(path))?;
            let dir = store.dir(split_last(&id.file_path(commit, siblings[0].0)).0).await?;
            store.require_write(&dir).await?;
            links.extend(siblings.iter().map(|(path, etag)| NewLink {
                parent: dir.ino,
                name: split_last(path).1.into(),
                target: link_target(path, etag).into(),
            }));
        }
        store.files.make_links(links).await
    }
}
