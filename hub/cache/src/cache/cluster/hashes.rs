//! Which hash a file really has. In a shared directory, anybody can change a blob without changing its name.
//! So each version of a file is hashed once before it is sent.

use super::content::FileReader;
use super::memory::is_sealed;
use super::node_files::NodeFiles;
use crate::budget::current_user;
use crate::budget::slots::Slots;
use crate::threads::compute;
use futures::FutureExt;
use futures::future::try_join_all;
use hfcache_base::meta::Attr;
use hfcache_base::{Error, Kind, Result};
use hfcache_layout::etag::{ContentHash, Deserved, HashKind, TEXT_PROBE};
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
/// Limits how many larger files are hashed at a time.
static HASHING: LazyLock<Slots> = LazyLock::new(|| Slots::new(8));

fn version_note(file: &Attr) -> (&'static [u8], String) {
    (NOTE, format!("{} {} ", file.ino.0, file.data_version))
}

/// The attributes that can have the hash of a file, each with the text before it.
fn notes(file: &Attr) -> Vec<(&'static [u8], String)> {
    let mut notes = vec![version_note(file)];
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

    /// Whether a file is what the name of its blob says.
    pub async fn has_hash(self: &Arc<Self>, file: &Attr, etag: &str) -> Result<bool> {
        let is_right = self.deserves(file, etag).await?;
        if !is_right {
            HashKind::ALL.into_iter().for_each(|kind| self.memory.hashes.forget(file, kind, WRONG_AGE_MAX));
        }
        Ok(is_right)
    }

    /// Like [`Self::has_hash`], where a no is nothing unusual.
    pub async fn deserves(self: &Arc<Self>, file: &Attr, etag: &str) -> Result<bool> {
        for kind in ContentHash::of_name(etag).kinds_to_try(file.size) {
            if self.hash(file, kind, Some(etag)).await?.has(etag) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Like [`Self::deserves`], before bytes are given up. It also notices if root has written to a sealed file, and
    /// has set its time back.
    pub(crate) async fn version_deserves(self: &Arc<Self>, file: &Attr, etag: &str) -> Result<bool> {
        if !is_sealed(file) {
            return self.deserves(file, etag).await;
        }
        let (name, prefix) = version_note(file);
        if self.xattr(file.ino, name).await? == Some((prefix + etag).into_bytes()) {
            return Ok(true);
        }
        let _place = if file.size < NOTED_MIN { None } else { Some(HASHING.acquire(current_user()).await) };
        let is_right = FileReader::open(self, file.ino).await?.deserves(file.size, etag).await?;
        if is_right {
            self.record_hash(file, etag).await;
        }
        Ok(is_right)
    }

    /// The hash that a file outside of `blobs` most likely has on the Hub.
    pub async fn etag_of(self: &Arc<Self>, file: &Attr) -> Result<ContentHash> {
        let start = FileReader::open(self, file.ino).await?.read_exact(0, file.size.min(TEXT_PROBE)).await?;
        let kind = HashKind::guess(file.size, &start);
        Ok(ContentHash::new(kind, self.hash(file, kind, None).await?.name))
    }

    /// Hashes a file. For a large one, the work goes on if the caller gives up, because clients try again.
    async fn hash(self: &Arc<Self>, file: &Attr, kind: HashKind, wanted: Option<&str>) -> Result<Deserved> {
        if let Some(name) =
            self.noted_hash(file).await?.filter(|name| ContentHash::of_name(name).kind == kind)
        {
            return Ok(Deserved::only(name));
        }
        if file.size < NOTED_MIN && !self.memory.hashes.has(file, kind) {
            let hash = self.read_hash(file, kind).await?;
            drop(self.memory.hashes.get_or_start(file, kind, || ready(Ok(hash.clone())).boxed()));
            return Ok(hash);
        }
        let hashing = self.memory.hashes.get_or_start(file, kind, || {
            let files = Arc::clone(self);
            let file = file.clone();
            let wanted = wanted.map(str::to_owned);
            let user = current_user();
            let task = tokio::spawn(async move {
                let _place = HASHING.acquire(user).await;
                let hash = files.read_hash(&file, kind).await?;
                let name = wanted.as_ref().unwrap_or(&hash.name);
                if hash.has(name) {
                    files.record_hash(&file, name).await;
                }
                Ok::<_, Error>(hash)
            });
            task.map(|done| done.map_or(Err(Kind::Canceled), |hash| hash.map_err(|e| e.kind()))).boxed()
        });
        hashing.await.map_err(|error| {
            self.memory.hashes.forget(file, kind, Duration::ZERO);
            Error::from(error).context("hash a file")
        })
    }

    async fn read_hash(self: &Arc<Self>, file: &Attr, kind: HashKind) -> Result<Deserved> {
        // A small file has no note, so each search for duplicates may hash it.
        let content = if file.size < NOTED_MIN {
            FileReader::open_unnoticed(self, file.ino).await?
        } else {
            FileReader::open(self, file.ino).await?
        };
        let hash = content.hash(file.size, kind).await?;
        self.require_unchanged(file).await.map(|_| hash)
    }
}

impl FileReader {
    /// Whether the first `size` bytes deserve the name of a blob.
    pub async fn deserves(&self, size: u64, etag: &str) -> Result<bool> {
        for kind in ContentHash::of_name(etag).kinds_to_try(size) {
            if self.hash(size, kind).await?.has(etag) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The names that the first `size` bytes deserve.
    pub async fn hash(&self, size: u64, kind: HashKind) -> Result<Deserved> {
        let mut hash = kind.hash(size);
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
