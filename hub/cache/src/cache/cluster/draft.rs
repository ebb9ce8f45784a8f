//! Files that get their name when they are complete.

use super::content::FileReader;
use super::entries::if_found;
use super::store::{FILE_MODE, Store};
use crate::cache::io::random_suffix;
use bytes::Bytes;
use hfcache_base::acl::{ACCESS, Acl, DEFAULT};
use hfcache_base::meta::{Attr, Presence, RenameMode, SetAttr};
use hfcache_base::{InodeId, Kind, Result};
use hfcache_layout::paths::{BLOBS, INCOMPLETE, RESUMABLE};
use hfcache_layout::repo_id::RepoId;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// Bytes to read at once if data cannot be shared.
const PIECE: u64 = 512 << 10;
/// How long to wait for space on a full disk, where other writers give up their staging files with their next
/// write. Waiting saves transferring bytes again.
const STAGING_WAIT: Duration = Duration::from_secs(5);
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(100);

/// A file that is being written.
pub struct Draft {
    content: Arc<FileReader>,
    store: Store,
    dir: InodeId,
    /// `None` once it has its final name.
    temporary: Option<String>,
    name: String,
    len: u64,
    /// Whether to keep the file when this is dropped before it is published.
    is_kept: bool,
}

impl Store {
    pub async fn draft(&self, dir: &Attr, name: &str) -> Result<Draft> {
        // Clients of the Hub use the same names, and remove old ones.
        self.open_draft(dir, name, format!("{name}.{}{INCOMPLETE}", random_suffix()?), false).await
    }

    /// Continues a blob where an earlier attempt, on any node, has ended. The caller holds the lock for its
    /// download.
    pub async fn resume(&self, repo: &RepoId, etag: &str) -> Result<Draft> {
        let dir = self.dir(&repo.path(BLOBS)).await?;
        let temporary = format!("{etag}{RESUMABLE}");
        // A crash has left it after its bytes had moved on.
        if self.find_in(&dir, &temporary).await?.is_some_and(|old| old.is_absent()) {
            self.discard(&repo.blob_path(&temporary)).await?;
        }
        self.open_draft(&dir, etag, temporary, true).await
    }

    /// Starts a blob as a copy of a file. Both refer to the same data, but later changes of that file do not
    /// reach the copy.
    pub async fn copy(&self, from: &FileReader, size: u64, repo: &RepoId, etag: &str) -> Result<Draft> {
        self.copy_into(from, size, &self.dir(&repo.path(BLOBS)).await?, etag).await
    }

    /// Like [`Self::copy`], for any directory.
    pub(super) async fn copy_into(
        &self,
        from: &FileReader,
        size: u64,
        dir: &Attr,
        name: &str,
    ) -> Result<Draft> {
        let mut draft = self.draft(dir, name).await?;
        draft.share(from, 0..size).await?;
        while draft.len() < size {
            draft.append(&from.read_exact(draft.len(), PIECE.min(size - draft.len())).await?).await?;
        }
        Ok(draft)
    }

    /// Creates the temporary file. Only one that is kept may exist already.
    async fn open_draft(&self, dir: &Attr, name: &str, temporary: String, is_kept: bool) -> Result<Draft> {
        self.require_write(dir).await?;
        let created = self.files.create(self.caller(), dir.ino, temporary.as_bytes(), FILE_MODE, !is_kept);
        let (attr, file) = created.await?;
        Ok(Draft {
            content: Arc::new(FileReader::new(&self.files, file)),
            store: self.clone(),
            dir: dir.ino,
            temporary: Some(temporary),
            name: name.to_owned(),
            len: attr.size,
            is_kept,
        })
    }
}

impl Draft {
    pub async fn append(&mut self, data: &[u8]) -> Result<()> {
        self.append_bytes(Bytes::copy_from_slice(data)).await
    }

    pub async fn append_bytes(&mut self, data: Bytes) -> Result<()> {
        let limit = STAGING_WAIT.max(self.store.eviction_wait);
        self.retry_while_full(limit, || self.content.write(self.len, data.clone())).await?;
        self.len += data.len() as u64;
        Ok(())
    }

    /// Gives it the readers of a new file in `dir`. Those in `blobs`, where it was made, may be fewer.
    pub(super) async fn inherit_from(&self, dir: &Attr, blobs: &Attr) -> Result<()> {
        let files = &self.store.files;
        let Some(wanted) = files.xattr(dir.ino, DEFAULT).await? else { return Ok(()) };
        match Acl::parse(&wanted)? {
            Some(list) if files.xattr(blobs.ino, DEFAULT).await? != Some(wanted) => {
                files.set_xattr(self.content.ino(), ACCESS, &list.inherit(FILE_MODE).to_bytes()).await
            }
            _ => Ok(()),
        }
    }

    /// Makes the written bytes durable.
    pub async fn save(&self) -> Result<()> {
        self.retry_while_full(self.store.eviction_wait, || self.content.save()).await
    }

    /// Repeats an attempt that finds no space, until the pauses add up to `limit`.
    async fn retry_while_full<F>(&self, limit: Duration, attempt: impl Fn() -> F) -> Result<()>
    where
        F: Future<Output = Result<()>>,
    {
        let mut waited = Duration::ZERO;
        loop {
            match attempt().await {
                Err(error) if error.kind() == Kind::NoSpace && waited < limit => {}
                result => return result,
            }
            // The pauses grow, because each attempt may send whole chunks to other nodes.
            let pause = RETRY_PAUSE_MIN.max(waited / 10);
            self.store.files.clock().sleep(pause).await;
            waited += pause;
        }
    }

    /// Appends a part of another file, so that both have the same place on the disks. Returns for how many
    /// bytes this was possible.
    pub async fn share(&mut self, from: &FileReader, range: Range<u64>) -> Result<u64> {
        let copied = self.content.copy(self.len, from, range).await?;
        self.len += copied;
        Ok(copied)
    }

    pub const fn len(&self) -> u64 {
        self.len
    }

    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The file, to read it before it is complete.
    pub fn content(&self) -> Arc<FileReader> {
        Arc::clone(&self.content)
    }

    /// Removes the file.
    pub fn remove(mut self) {
        self.is_kept = false;
    }

    /// Makes the file durable and gives it its name, replacing an older file.
    pub async fn publish(self) -> Result<()> {
        self.save().await?;
        let dir = self.dir;
        let name = self.name.clone();
        self.rename(dir, &name).await
    }

    /// Gives its bytes to an absent file, unless somebody else has been faster.
    pub async fn fill(self, absent: &Attr) -> Result<()> {
        match self.content.move_to(absent.ino).await {
            Err(error) if error.kind() != Kind::Exists => return Err(error),
            _ => self.remove_now().await,
        }
        Ok(())
    }

    /// Makes an empty draft an absent file of this size. Does nothing if the name exists.
    pub(crate) async fn publish_absent(self, size: u64, dir: InodeId, name: &str) -> Result<()> {
        let (files, ino) = (&self.store.files, self.content.ino());
        files.set_attr(ino, SetAttr { size: Some(size), ..SetAttr::default() }).await?;
        files.set_presence(vec![ino], Presence::Dropped).await?;
        match self.rename_as(dir, name, RenameMode::NoReplace).await {
            Err(error) if error.kind() == Kind::Exists => Ok(()),
            renamed => renamed,
        }
    }

    /// Gives a file that was saved its name.
    pub(super) async fn rename(self, dir: InodeId, name: &str) -> Result<()> {
        self.rename_as(dir, name, RenameMode::Replace).await
    }

    async fn rename_as(mut self, dir: InodeId, name: &str, mode: RenameMode) -> Result<()> {
        let Some(temporary) = &self.temporary else { return Ok(()) };
        let from = (self.dir, temporary.as_bytes());
        let to = (dir, name.as_bytes());
        self.store.files.rename(self.store.caller(), from, to, mode).await?;
        self.temporary = None;
        Ok(())
    }

    /// Like [`Draft::remove`], and returns when the name is gone.
    pub async fn remove_now(mut self) {
        self.is_kept = false;
        if let Some(removal) = self.start_removal() {
            let _ended = removal.await;
        }
    }

    fn start_removal(&mut self) -> Option<JoinHandle<()>> {
        let temporary = self.temporary.take()?;
        if self.is_kept {
            return None;
        }
        let files = Arc::clone(&self.store.files);
        let caller = self.store.caller();
        let dir = self.dir;
        let ino = self.content.ino();
        Some(self.store.files.runtime().spawn(async move {
            // A rename that was given up may still have happened, so the file is only emptied once it has no
            // name.
            let removed = async {
                files.unlink(caller, dir, temporary.as_bytes()).await?;
                files.discard(ino).await
            };
            if let Err(error) = if_found(removed.await) {
                tracing::debug!(name = temporary, error = %error, "remove an unfinished file");
            }
        }))
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        self.start_removal();
    }
}
