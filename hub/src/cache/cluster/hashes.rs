//! Which hash a file really has. In a shared directory, anybody can change a blob without changing its name.
//! So each version of a file is hashed once before it is sent.

use super::content::Content;
use super::memory::is_sealed;
use super::node_files::NodeFiles;
use crate::budget::current_user;
use crate::layout::etag::{Naming, TEXT_PROBE};
use crate::slots::Slots;
use crate::threads::compute;
use futures::FutureExt;
use futures::future::try_join_all;
use hfcache_base::meta::Attr;
use hfcache_base::{Error, Kind, Result};
use std::future::ready;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

/// Attribute with the inode, the version of its content, and the hash of that. Users cannot set it.
const NOTE: &[u8] = b"trusted.hfcache.hash";
/// Like [`NOTE`], with the size and mtime of a sealed file in place of its version. So it stays valid when the
/// content is compressed or recoded.
const SEALED_NOTE: &[u8] = b"trusted.hfcache.sealed-hash";
/// Hashing a smaller file on each node is cheaper than a note for all.
const NOTED_MIN: u64 = 1 << 20;
const PIECE: u64 = 4 << 20;
/// How long to believe that a file is wrong. The fault may be in this node's copy, which can be repaired.
const WRONG_AGE_MAX: Duration = Duration::from_secs(10);
/// Larger files that are hashed at a time.
static HASHING: LazyLock<Slots> = LazyLock::new(|| Slots::new(8));

/// The attributes that can have the hash of a file, each with the text before it.
fn notes(file: &Attr) -> Vec<(&'static [u8], String)> {
    let mut notes = vec![(NOTE, format!("{} {} ", file.ino.0, file.data_version))];
    if is_sealed(file) {
        notes.push((SEALED_NOTE, format!("{} {} {} ", file.ino.0, file.size, file.mtime.0)));
    }
    notes
}

impl NodeFiles {
    /// Records that this version of a file has this hash. Nodes that may not change anything do without.
    pub(crate) async fn record_hash(&self, file: &Attr, hash: &str) {
        if file.size < NOTED_MIN {
            return;
        }
        let notes: Vec<_> = notes(file).into_iter().map(|(name, prefix)| (name, prefix + hash)).collect();
        let recorded: Vec<_> =
            notes.iter().map(|(name, note)| self.set_xattr(file.ino, name, note.as_bytes())).collect();
        if let Err(error) = try_join_all(recorded).await {
            tracing::debug!(ino = %file.ino, %error, "record the hash of a file");
        }
    }

    pub(crate) async fn noted_hash(&self, file: &Attr) -> Result<Option<String>> {
        for (name, prefix) in notes(file) {
            let note = self.xattr(file.ino, name).await?.and_then(|note| String::from_utf8(note).ok());
            if let Some(hash) = note.as_ref().and_then(|note| note.strip_prefix(&prefix)) {
                return Ok(Some(hash.to_owned()));
            }
        }
        Ok(None)
    }

    pub(crate) async fn has_hash(self: &Arc<Self>, file: &Attr, etag: &str) -> Result<bool> {
        let is_right = self.hash(file, Naming::of(etag), Some(etag)).await? == etag;
        if !is_right {
            self.memory.hashes.forget(file, Naming::of(etag), WRONG_AGE_MAX);
        }
        Ok(is_right)
    }

    /// The name that a file outside of `blobs` most likely has on the Hub.
    pub(crate) async fn etag_of(self: &Arc<Self>, file: &Attr) -> Result<String> {
        let start = Content::open(self, file.ino).await?.read_exact(0, file.size.min(TEXT_PROBE)).await?;
        self.hash(file, Naming::guess(file.size, &start), None).await
    }

    /// With a large file, this goes on if the caller gives up, because clients try again.
    async fn hash(self: &Arc<Self>, file: &Attr, naming: Naming, wanted: Option<&str>) -> Result<String> {
        if let Some(hash) = self.noted_hash(file).await?.filter(|hash| Naming::of(hash) == naming) {
            return Ok(hash);
        }
        if file.size < NOTED_MIN && !self.memory.hashes.has(file, naming) {
            let hash = self.read_hash(file, naming).await?;
            drop(self.memory.hashes.get_or_start(file, naming, || ready(Ok(hash.clone())).boxed()));
            return Ok(hash);
        }
        let hashing = self.memory.hashes.get_or_start(file, naming, || {
            let files = Arc::clone(self);
            let file = file.clone();
            let wanted = wanted.map(str::to_owned);
            let user = current_user();
            let task = tokio::spawn(async move {
                let _place = HASHING.acquire(user).await;
                let hash = files.read_hash(&file, naming).await?;
                if wanted.is_none_or(|wanted| wanted == hash) {
                    files.record_hash(&file, &hash).await;
                }
                Ok::<_, Error>(hash)
            });
            task.map(|done| done.map_or(Err(Kind::Canceled), |hash| hash.map_err(|e| e.kind()))).boxed()
        });
        hashing.await.map_err(|kind| {
            self.memory.hashes.forget(file, naming, Duration::ZERO);
            Error::from(kind).context("hash a file")
        })
    }

    async fn read_hash(self: &Arc<Self>, file: &Attr, naming: Naming) -> Result<String> {
        let hash = Content::open(self, file.ino).await?.hash(file.size, naming).await?;
        self.require_unchanged(file).await.map(|_| hash)
    }
}

impl Content {
    /// The name that the first `size` bytes deserve.
    pub(crate) async fn hash(&self, size: u64, naming: Naming) -> Result<String> {
        let mut hash = naming.hash(size);
        for offset in (0..size).step_by(PIECE as usize) {
            let piece = self.read_exact(offset, PIECE.min(size - offset)).await?;
            hash = compute(move || {
                hash.update(&piece);
                hash
            })
            .await?;
        }
        Ok(hash.finish())
    }
}
