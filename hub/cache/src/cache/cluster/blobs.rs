//! Stores blobs. In a managed cache, equal content is stored once, whichever repositories contain it: each
//! has a file with permissions of its own, and all of them refer to the same data.

pub mod batch;

use super::content::FileReader;
use super::draft::Draft;
use super::entries::if_found;
use super::index::repo_of_blobs;
use super::store::Store;
use crate::permits::StorePermit;
use bytes::Bytes;
use futures::future::try_join_all;
use hfcache_base::access::{READ, SEARCH};
use hfcache_base::meta::{Attr, Payer, Presence};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_files::Caller;
use hfcache_layout::paths::BLOBS;
use hfcache_layout::repo_id::RepoId;

/// Repositories to ask the index for at a time. The first one nearly always does.
const CANDIDATES: usize = 4;
/// The smallest size at which content is worth sharing if it has arrived anyway.
pub(super) const SHARED_MIN: u64 = 64 << 10;
const CHECKED_PIECE: u32 = 8 << 20;

/// Stores the blobs of repositories.
#[derive(Clone, Copy)]
pub struct BlobStore<'a> {
    store: &'a Store,
}

impl Store {
    pub const fn blobs(&self) -> BlobStore<'_> {
        BlobStore { store: self }
    }
}

impl BlobStore<'_> {
    /// Makes a draft, whose hash the caller has checked, a blob of a repository.
    pub async fn keep_blob(self, draft: Draft, permit: &StorePermit) -> Result<()> {
        if draft.len() >= SHARED_MIN && self.copy_sound_duplicate(permit, draft.len()).await? {
            draft.remove();
            return Ok(());
        }
        self.publish_blob(draft, permit).await
    }

    /// An absent blob keeps its inode, because programs and folders refer to that.
    pub async fn publish_blob(self, draft: Draft, permit: &StorePermit) -> Result<()> {
        let (store, files) = (self.store, &self.store.files);
        let (repo, etag) = permit.blob();
        draft.save().await?;
        let blobs = store.dir(&repo.path(BLOBS)).await?;
        let (ino, len) = (draft.content().ino(), draft.len());
        let Some(absent) =
            store.find_in(&blobs, etag).await?.filter(|old| old.is_absent() && old.size == len)
        else {
            store.billing().charge(repo, ino, len).await?;
            files.record_hash(&files.attr(ino).await?.attr, etag).await;
            return draft.rename(blobs.ino, etag).await;
        };
        // A lost one still counts for its payer.
        if absent.presence() == Presence::Dropped {
            store.billing().charge(repo, ino, len).await?;
            if store.payer.is_some() || files.payer(absent.ino).await?.is_some() {
                files.set_payer(absent.ino, store.payer.unwrap_or(Payer { uid: 0, gid: 0 })).await?;
            }
        }
        store.absence().mark(&repo.directory(), Presence::Present).await?;
        draft.fill(&absent).await?;
        files.record_hash(&files.attr(absent.ino).await?.attr, etag).await;
        Ok(())
    }

    /// Stores blobs of one repository, whose hashes the caller has checked, unless it has them.
    pub async fn put_blobs(self, blobs: &[(StorePermit, Bytes)]) -> Result<()> {
        self.try_batches(blobs).await?;
        try_join_all(blobs.iter().map(|(permit, content)| self.put_blob(permit, content))).await.map(drop)
    }

    async fn put_blob(self, permit: &StorePermit, content: &[u8]) -> Result<()> {
        let (repo, etag) = permit.blob();
        if self.store.repo(repo).blob(etag).await?.is_some() {
            return Ok(());
        }
        let mut draft = self.store.draft(&self.store.dir(&repo.path(BLOBS)).await?, etag).await?;
        draft.append(content).await?;
        self.keep_blob(draft, permit).await
    }

    /// Takes a blob from another repository that `reader` may read. Returns whether there was one.
    pub async fn copy_duplicate(self, reader: &Store, permit: &StorePermit, size: u64) -> Result<bool> {
        self.copy_from(reader, permit, size, false).await
    }

    /// Like [`Self::copy_duplicate`], for whoever has or had the content: they learn nothing from a repository
    /// that they may not read, and must not get bytes that are lost.
    pub async fn copy_sound_duplicate(self, permit: &StorePermit, size: u64) -> Result<bool> {
        self.copy_from(&self.store.as_root(), permit, size, true).await
    }

    /// Whether a file can be read from the disks of the cluster, whatever copies this node has.
    pub async fn has_all_shards(self, file: &Attr) -> bool {
        let files = &self.store.files;
        let Ok(open) = files.open(Caller::default(), file.ino).await else { return false };
        for offset in (0..file.size).step_by(CHECKED_PIECE as usize) {
            if files.read_stored(&open, offset, CHECKED_PIECE).await.is_err() {
                return false;
            }
        }
        true
    }

    async fn copy_from(
        self,
        reader: &Store,
        permit: &StorePermit,
        size: u64,
        must_be_sound: bool,
    ) -> Result<bool> {
        let (repo, etag) = permit.blob();
        let Some(original) = reader.blobs().find_original(etag, size, must_be_sound).await? else {
            return Ok(false);
        };
        let blobs = self.store.dir(&repo.path(BLOBS)).await?;
        let Some(copy) = self.draft_copy(&original, &blobs, etag).await? else { return Ok(false) };
        self.publish_blob(copy, permit).await.map(|()| true)
    }

    /// Makes a file of root that shares the data of a sound one with this hash, if the user may read one.
    pub(super) async fn draft_duplicate(
        self,
        etag: &str,
        size: u64,
        dir: &Attr,
        name: &str,
    ) -> Result<Option<Draft>> {
        let Some(original) = self.find_original(etag, size, true).await? else { return Ok(None) };
        self.store.as_root().blobs().draft_copy(&original, dir, name).await
    }

    /// `None` if the original has changed since its hash was checked, as a file of the mirror may.
    async fn draft_copy(
        self,
        (file, content): &(Attr, FileReader),
        dir: &Attr,
        name: &str,
    ) -> Result<Option<Draft>> {
        let copy = self.store.copy_into(content, file.size, dir, name).await?;
        Ok(content.require_unchanged(file).await.is_ok().then_some(copy))
    }

    /// Opens a stored blob with this name in any repository that the user may read. For root, a file of the mirror
    /// will do, too.
    pub async fn find_duplicate(
        self,
        etag: &str,
        size: u64,
        must_be_sound: bool,
    ) -> Result<Option<FileReader>> {
        Ok(self.find_original(etag, size, must_be_sound).await?.map(|(_, content)| content))
    }

    /// Opens a file if it has this content. The size counts, too: the id of a file in git's format SHA-256 is also the
    /// sha256 of a longer one.
    async fn open_if_equal(
        self,
        file: Attr,
        etag: &str,
        size: u64,
        must_be_sound: bool,
    ) -> Option<(Attr, FileReader)> {
        if file.is_absent() || file.size != size {
            return None;
        }
        self.store.require(&file, READ).await.ok()?;
        let content = FileReader::open_unnoticed(&self.store.files, file.ino).await.ok()?;
        let is_equal = self.store.files.has_hash(&file, etag).await.ok()?
            && (!must_be_sound || self.has_all_shards(&file).await);
        is_equal.then_some((file, content))
    }

    async fn find_original(
        self,
        etag: &str,
        size: u64,
        must_be_sound: bool,
    ) -> Result<Option<(Attr, FileReader)>> {
        if !self.store.policy().await?.deduplicates() {
            return Ok(None);
        }
        let mut after = InodeId(0);
        loop {
            let (repos, last) = self.repos_with(etag, after).await?;
            for id in repos {
                // Others may be removed meanwhile, or be restricted further down.
                let Ok(Some(duplicate)) = self.blob_in(&id, etag).await else { continue };
                if let Some(found) = self.open_if_equal(duplicate, etag, size, must_be_sound).await {
                    return Ok(Some(found));
                }
            }
            let Some(last) = last else { break };
            after = last;
        }
        if self.store.user.as_ref().is_some_and(|user| user.uid == 0)
            && let Some(file) = self.store.mirror().with_hash(etag).await?
        {
            return Ok(self.open_if_equal(file, etag, size, must_be_sound).await);
        }
        Ok(None)
    }

    /// All repositories that have a blob, whether it is stored or absent.
    pub async fn holders(self, etag: &str) -> Result<Vec<RepoId>> {
        let mut holders = Vec::new();
        let mut after = Some(InodeId(0));
        while let Some(last) = after {
            let repos;
            (repos, after) = self.repos_with(etag, last).await?;
            for id in repos {
                holders.extend(self.blob_in(&id, etag).await?.map(|_| id));
            }
        }
        Ok(holders)
    }

    /// Some repositories that may have a blob, and where to go on if there are more. Without an index, these are
    /// all repositories.
    async fn repos_with(self, etag: &str, after: InodeId) -> Result<(Vec<RepoId>, Option<InodeId>)> {
        let (hub, etag) = (self.store.dir("").await?.ino, etag.to_owned());
        let find = move |view: &dyn MetaView| {
            let Some(dirs) = view.dirs_with_file(&etag, after, CANDIDATES)? else { return Ok(None) };
            let repos: Vec<_> = dirs.iter().map(|dir| if_found(repo_of_blobs(view, hub, *dir))).collect();
            let repos = repos.into_iter().collect::<Result<Vec<_>>>()?.into_iter().flatten().flatten();
            Ok(Some((repos.collect(), dirs.get(CANDIDATES - 1).copied())))
        };
        match self.store.files.view(find).await? {
            Some(found) => Ok(found),
            None => Ok((self.store.repo_dirs(None).await?.into_iter().map(|(id, _)| id).collect(), None)),
        }
    }

    async fn blob_in(self, id: &RepoId, etag: &str) -> Result<Option<Attr>> {
        // This is not the repository that the task works on, so it does not count as seen.
        let mut at = self.store.dir("").await?;
        for (name, want) in [(id.directory().as_str(), READ | SEARCH), (BLOBS, SEARCH)] {
            let Some(dir) = self.store.find_in(&at, name).await? else { return Ok(None) };
            self.store.require(&dir, want).await?;
            at = dir;
        }
        self.store.find_in(&at, etag).await
    }
}
