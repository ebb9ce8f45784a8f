//! Takes the blobs of an import from the user's inbox. The user can still change the files there, so what is hashed is
//! a copy: in memory for a batch of small files, and otherwise a file that shares the data.

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use futures::{StreamExt, stream};
use hfcache_base::limits::SMALL_COPY_MAX;
use hfcache_base::meta::{Attr, FileKind, SetAttr, SetTime};
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::access::policy::AccessPolicy;
use hfcache_cache::access::{OWN_WORK, for_restore};
use hfcache_cache::cache::cluster::blobs::batch::{BATCHED_MIN, divide, is_small};
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::io::CacheIo;
use hfcache_cache::permits::StorePermit;
use hfcache_cache::threads::compute;
use hfcache_layout::etag::ContentHash;
use hfcache_layout::repo_id::RepoId;

const CONCURRENT_BLOBS: usize = 16;
const CONCURRENT_BATCHES: usize = 4;

/// The blobs that an import has brought.
pub(super) struct Inbox<'a> {
    /// Stores the blobs in this repository.
    pub(super) store: &'a Store,
    pub(super) id: &'a RepoId,
    /// Acts with the rights of the user.
    pub(super) theirs: &'a Store,
    /// The path of the directory with the blobs.
    pub(super) dir: String,
    /// No rule or withdrawal applies to root's backup.
    pub(super) access_policy: Option<&'a AccessPolicy>,
}

impl Inbox<'_> {
    /// A batch would store bytes again that the inbox shares with other files.
    pub(super) async fn take_all(&self, etags: Vec<String>, shares_data: bool) -> Result<()> {
        if !shares_data {
            self.take_small(&etags).await?;
        }
        let taken = stream::iter(etags).map(|etag| self.take(etag));
        // A failure must not interrupt the others, whose blob may just have left the inbox.
        taken.buffer_unordered(CONCURRENT_BLOBS).collect::<Vec<_>>().await.into_iter().collect()
    }

    fn permit(&self, etag: &str) -> Result<StorePermit> {
        Ok(match self.access_policy {
            Some(access_policy) => access_policy.let_in(self.id, "one of its files", etag)?,
            None => for_restore(self.id, etag),
        })
    }

    fn path(&self, etag: &str) -> String {
        format!("{}/{etag}", self.dir)
    }

    /// `None` if the repository has the blob, or adding the commit will fail.
    async fn find(&self, etag: &str) -> Result<Option<Attr>> {
        Ok(self.theirs.find(&self.path(etag)).await?.filter(|file| file.kind == FileKind::File))
    }

    /// `None` unless a file is allowed, can be read, and has the right content.
    async fn read_checked(&self, etag: &str, file: &Attr) -> Option<(StorePermit, Bytes)> {
        let permit = self.permit(etag).ok()?;
        let bytes = self.theirs.open(file, OWN_WORK).await.ok()?.read_all(file.size).await.ok()?;
        let hash = ContentHash::of_name(etag);
        let check = move || hash.fits(&bytes).then(|| (permit, bytes.into()));
        compute(check).await.ok()?
    }

    /// Whatever is unusual stays in the inbox. It is then taken by itself, which gives the reason if that fails.
    async fn take_small(&self, etags: &[String]) -> Result<()> {
        let mut small = Vec::new();
        for etag in etags {
            let file = self.find(etag).await?.filter(|file| is_small(file.size));
            small.extend(file.map(|file| (etag.clone(), file)));
        }
        if small.len() < BATCHED_MIN {
            return Ok(());
        }
        let batches = stream::iter(divide(small, |(_, file)| file.size));
        let taken = batches.map(|batch| self.take_batch(batch));
        taken.buffer_unordered(CONCURRENT_BATCHES).collect::<Vec<_>>().await.into_iter().collect()
    }

    async fn take_batch(&self, batch: Vec<(String, Attr)>) -> Result<()> {
        let reads: Vec<_> = batch.iter().map(|(etag, file)| self.read_checked(etag, file)).collect();
        let read = join_all(reads).await;
        let (files, blobs): (Vec<_>, Vec<_>) =
            batch.into_iter().zip(read).filter_map(|(file, blob)| Some((file, blob?))).unzip();
        try_join_all(files.iter().map(|(etag, file)| self.release(etag, file)).collect::<Vec<_>>()).await?;
        self.store.blobs().put_blobs(&blobs).await?;
        let uses: Vec<_> = files.iter().map(|(etag, file)| self.keep_last_use(etag, file)).collect();
        try_join_all(uses).await.map(drop)
    }

    async fn take(&self, etag: String) -> Result<()> {
        let (store, id, theirs, path) = (self.store, self.id, self.theirs, self.path(&etag));
        let Some(file) = self.find(&etag).await? else { return Ok(()) };
        let permit = self.permit(&etag)?;
        let copy = store.copy(&theirs.open(&file, OWN_WORK).await?, file.size, id, &etag).await?;
        // The command has hashed it, but only root can be believed, and it does not wait until a small file is stored.
        let is_believed = theirs.caller().uid == 0 && file.size > SMALL_COPY_MAX;
        if !is_believed && !copy.content().deserves(copy.len(), &etag).await? {
            theirs.remove(&path).await?;
            // It is the rest of an attempt that has failed, and somebody else has brought it since.
            if store.repo(id).blob(&etag).await?.is_some() {
                return Ok(());
            }
            return Err(Error::new(
                Kind::Corrupt,
                format!("blob {etag} has changed on its way; repeat the import"),
            ));
        }
        self.release(&etag, &file).await?;
        store.blobs().keep_blob(copy, &permit).await?;
        self.keep_last_use(&etag, &file).await
    }

    /// Call this before the blob is stored, so that it does not count twice for the user.
    async fn release(&self, etag: &str, file: &Attr) -> Result<()> {
        self.theirs.remove(&self.path(etag)).await?;
        if file.nlink == 1 && [0, file.uid].contains(&self.theirs.caller().uid) {
            let _gone = self.store.files.discard(file.ino).await;
        }
        Ok(())
    }

    /// Eviction goes by the last use in the other cache, which the file in the inbox has had.
    async fn keep_last_use(&self, etag: &str, file: &Attr) -> Result<()> {
        let Some(blob) = self.store.find(&self.id.blob_path(etag)).await? else { return Ok(()) };
        let used = SetAttr { atime: Some(SetTime::To(file.atime.min(blob.atime))), ..SetAttr::default() };
        self.store.files.set_attr(blob.ino, used).await.map(drop)
    }
}
