//! Finds a file of the mirror by its hash, so that equal content is stored once. Its owner may have changed or
//! removed it since, so whoever uses it checks its hash.

use super::MirrorStore;
use crate::cache::cluster::entries::if_found;
use hfcache_base::meta::{Attr, FileKind, NewNode};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_layout::paths::{MIRRORED, NOTES};
use std::collections::BTreeMap;

/// A smaller file is not worth the inode that leads to it.
const INDEXED_MIN: u64 = 64 << 10;

fn file_with_hash(view: &dyn MetaView, index: InodeId, hash: &str) -> Result<Option<Attr>> {
    let target = view.lookup(index, hash.as_bytes()).and_then(|link| view.readlink(link.ino));
    let Ok(ino) = String::from_utf8_lossy(&if_found(target)?.unwrap_or_default()).parse() else {
        return Ok(None);
    };
    let file = if_found(view.attr(InodeId(ino)))?;
    Ok(file.filter(|file| file.kind == FileKind::File && file.nlink > 0 && !file.is_absent()))
}

impl MirrorStore {
    /// A stored file that had this hash.
    pub(crate) async fn with_hash(&self, hash: &str) -> Result<Option<Attr>> {
        let Some(index) = self.store.find(&format!("{NOTES}/{MIRRORED}")).await? else { return Ok(None) };
        let hash = hash.to_owned();
        self.store.files.view(move |view| file_with_hash(view, index.ino, &hash)).await
    }

    /// Those of these hashes that a stored file had.
    pub(crate) async fn known_hashes(&self, hashes: Vec<String>) -> Result<Vec<String>> {
        let Some(index) = self.store.find(&format!("{NOTES}/{MIRRORED}")).await? else {
            return Ok(Vec::new());
        };
        let find = move |view: &dyn MetaView| {
            let known = |hash: &String| Ok(file_with_hash(view, index.ino, hash)?.map(|_| hash.clone()));
            hashes.iter().map(known).filter_map(Result::transpose).collect()
        };
        self.store.files.view(find).await
    }

    /// How many bytes of these blobs, given with their sizes, the mirror has too, by its directories. This finds one
    /// file for each hash, and does not check it.
    pub(crate) async fn places_of_hashes(&self, blobs: &[(String, u64)]) -> Result<BTreeMap<InodeId, u64>> {
        let blobs: Vec<_> = blobs.iter().filter(|(_, size)| *size >= INDEXED_MIN).cloned().collect();
        let index =
            if blobs.is_empty() { None } else { self.store.find(&format!("{NOTES}/{MIRRORED}")).await? };
        let Some(index) = index else { return Ok(BTreeMap::new()) };
        let find = move |view: &dyn MetaView| {
            // All at once, so that a light member needs few round trips for them.
            let files: Vec<_> = blobs.iter().map(|(hash, _)| file_with_hash(view, index.ino, hash)).collect();
            let mut places = BTreeMap::new();
            for ((_, size), file) in blobs.iter().zip(files) {
                if let Some(file) = file? {
                    *places.entry(view.directory_of(file.ino)?).or_default() += size;
                }
            }
            Ok(places)
        };
        self.store.files.view(find).await
    }

    /// Records that this version of a file has this hash.
    pub(super) async fn remember_version(&self, file: &Attr, hash: &str) -> Result<()> {
        let (store, ino) = (&self.store, file.ino);
        store.files.record_hash(file, hash).await;
        if file.size >= INDEXED_MIN {
            store.make_notes().await?;
            let dir = store.dir(&format!("{NOTES}/{MIRRORED}")).await?;
            self.forget_hash(hash, None).await?;
            store.make(&dir, hash, NewNode::Symlink(ino.0.to_string().into()), 0o777).await?;
        }
        Ok(())
    }

    /// Removes the record of a hash, or `only` if it leads to that file.
    pub async fn forget_hash(&self, hash: &str, only: Option<InodeId>) -> Result<()> {
        let store = &self.store;
        let Some(dir) = store.find(&format!("{NOTES}/{MIRRORED}")).await? else { return Ok(()) };
        let Some(link) = store.find_in(&dir, hash).await? else { return Ok(()) };
        if only.is_some() && self.with_hash(hash).await?.is_some_and(|file| Some(file.ino) != only) {
            return Ok(());
        }
        if_found(store.files.unlink(store.caller(), dir.ino, hash.as_bytes()).await)?;
        let _gone = store.files.purge(link.ino).await;
        Ok(())
    }
}
