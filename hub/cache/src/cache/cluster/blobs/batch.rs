//! Stores many small blobs with one chunk and one command, and links them with another.

use super::{BlobStore, CANDIDATES, SHARED_MIN};
use crate::cache::cluster::entries::if_found;
use crate::cache::cluster::store::FILE_MODE;
use crate::cache::repo::require_path;
use crate::permits::StorePermit;
use bytes::Bytes;
use futures::future::try_join_all;
use hfcache_base::meta::{FillTarget, NewLink, Presence};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_layout::paths::{BLOBS, link_target, split_last};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::RepoFile;
use std::collections::HashSet;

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

impl BlobStore<'_> {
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
        let (store, mut links) = (self.store, Vec::new());
        for siblings in files.chunk_by(|a, b| split_last(&a.path).0 == split_last(&b.path).0) {
            siblings.iter().try_for_each(|file| require_path(&file.path))?;
            let dir = store.dir(split_last(&id.file_path(commit, &siblings[0].path)).0).await?;
            store.require_write(&dir).await?;
            links.extend(siblings.iter().map(|file| NewLink {
                parent: dir.ino,
                name: split_last(&file.path).1.into(),
                target: link_target(&file.path, file.etag()).into(),
            }));
        }
        store.files.make_links(links).await?;
        store.absence().mark_stored(id, commit).await
    }
}
