//! Joins stored xorbs to files. Clients refer to xorbs that they have sent earlier that day, but keeping
//! those would keep the content of pruned commits. So a xorb is replaced by an index of where blobs have its
//! bytes.

use super::UNNAMED_FILE;
use super::body::invalid;
use aws_lc_rs::digest::{Context, SHA256};
use futures::future::try_join_all;
use hfcache_base::interval::IntervalSet;
use hfcache_base::limits::BoundedMap;
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::{InodeId, Result};
use hfcache_cache::access::OWN_WORK;
use hfcache_cache::cache::cluster::content::FileReader;
use hfcache_cache::cache::cluster::draft::Draft;
use hfcache_cache::cache::cluster::entries::if_found;
use hfcache_cache::cache::cluster::store::{CONCURRENCY, Store};
use hfcache_cache::cache::io::CacheIo;
use hfcache_gateway::http::error::ApiError;
use hfcache_layout::etag::hex;
use hfcache_layout::paths::UNFINISHED;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::xet::shard::{ShardFile, XetFilePart};
use hfcache_layout::xet::xorb::XorbChunks;
use hfcache_layout::xet_hash::{Hash, text};
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

/// Xorbs that are open for a shard.
const OPEN_MAX: usize = 64;
/// Bytes to read at once, and from how many on a part shares its place on the disks with its source.
pub(super) const PIECE: u64 = 512 << 10;
const SHARED_MIN: u64 = 4 << 20;
/// The largest size of a xorb's index: enough for an entry for each chunk.
const INDEX_MAX: u64 = 2 << 20;
/// Followed by a uid, the attribute of a xorb that this user has sent. It is empty once they have given the
/// xorb up.
const SENT_BY: &str = "trusted.hfcache.sent-by.";

/// Where a range of a xorb's bytes is: in which blob, and at which offset.
#[derive(Clone, Serialize, Deserialize)]
struct IndexEntry {
    bytes: Range<u64>,
    blob: String,
    offset: u64,
}

#[derive(Default)]
struct XorbIndex {
    entries: Vec<IndexEntry>,
    covered: IntervalSet,
}

impl XorbIndex {
    fn add(&mut self, entry: IndexEntry) {
        if !entry.bytes.is_empty() && !self.covered.contains(&entry.bytes) {
            self.covered.insert(entry.bytes.clone());
            self.entries.push(entry);
        }
    }
}

enum XorbBytes {
    Stored(FileReader),
    InBlobs(Vec<IndexEntry>),
}

struct Xorb {
    bytes: XorbBytes,
    chunks: XorbChunks,
}

/// The xorbs that one shard refers to.
pub(super) struct Xorbs<'a> {
    store: &'a Store,
    /// A token. While it lives, the files that this upload has open are no use of their commits.
    upload: Arc<()>,
    repo: &'a RepoId,
    dir: Attr,
    open: BoundedMap<Hash, Arc<Xorb>, OPEN_MAX>,
    /// Where the files of this shard have their bytes.
    used: HashMap<Hash, XorbIndex>,
}

fn index_name(hash: &Hash) -> String {
    format!("{}.index", text(hash))
}

fn gone() -> ApiError {
    let message =
        "a part of the file is no longer here; upload it again after deleting ~/.cache/huggingface/xet";
    ApiError::new(StatusCode::CONFLICT, message)
}

impl<'a> Xorbs<'a> {
    pub(super) fn new(store: &'a Store, repo: &'a RepoId, dir: Attr) -> Self {
        Self { store, upload: Arc::new(()), repo, dir, open: BoundedMap::default(), used: HashMap::new() }
    }

    /// Opens a xorb or an index. Returns the table of chunks at its end, and the length before that.
    /// `None` if it is missing or damaged.
    async fn open_file(&self, name: &str) -> Result<Option<(FileReader, XorbChunks, u64)>> {
        let Some(attr) = self.store.find_in(&self.dir, name).await? else { return Ok(None) };
        let Some(content) = if_found(self.store.open(&attr, OWN_WORK).await)? else { return Ok(None) };
        let Some(count_at) = attr.size.checked_sub(XorbChunks::COUNT) else { return Ok(None) };
        let count = content.read_exact(count_at, XorbChunks::COUNT).await?;
        let Some(len) = XorbChunks::stored_len(&count).filter(|len| *len <= attr.size) else {
            return Ok(None);
        };
        let chunks = XorbChunks::parse(&content.read_exact(attr.size - len, len).await?);
        Ok(chunks.map(|chunks| (content, chunks, attr.size - len)))
    }

    async fn read_index(&self, hash: &Hash) -> Result<Option<(Vec<IndexEntry>, XorbChunks)>> {
        let Some((content, chunks, len @ ..=INDEX_MAX)) = self.open_file(&index_name(hash)).await? else {
            return Ok(None);
        };
        let entries: Option<Vec<IndexEntry>> =
            serde_json::from_slice(&content.read_exact(0, len).await?).ok();
        Ok(entries.map(|entries| (entries, chunks)))
    }

    async fn load(&self, hash: &Hash) -> Result<Option<Xorb>> {
        if let Some((content, chunks, _)) = self.open_file(&text(hash)).await? {
            return Ok(Some(Xorb { bytes: XorbBytes::Stored(content), chunks }));
        }
        Ok(self
            .read_index(hash)
            .await?
            .map(|(entries, chunks)| Xorb { bytes: XorbBytes::InBlobs(entries), chunks }))
    }

    /// The xorb of a part, and which of its bytes that is.
    async fn locate(&mut self, part: &XetFilePart) -> Result<(Arc<Xorb>, Range<u64>), ApiError> {
        let xorb = match self.open.remove(&part.xorb) {
            Some(xorb) => xorb,
            None => Arc::new(self.load(&part.xorb).await?.ok_or_else(gone)?),
        };
        self.open.insert(part.xorb, Arc::clone(&xorb));
        self.used.entry(part.xorb).or_default();
        let range =
            xorb.chunks.range(&part.chunks).ok_or_else(|| invalid("the shard refers to unknown chunks"))?;
        tokio::task::coop::consume_budget().await;
        Ok((xorb, range))
    }

    pub(super) async fn size_of(&mut self, file: &ShardFile) -> Result<u64, ApiError> {
        let mut size = 0;
        for part in &file.parts {
            let (_, range) = self.locate(part).await?;
            size += range.end - range.start;
        }
        Ok(size)
    }

    /// Returns the file and its sha256.
    pub(super) async fn join(&mut self, file: &ShardFile) -> Result<(Draft, String), ApiError> {
        let mut draft = self.store.draft(&self.dir, "file").await?;
        let mut hash = Context::new(&SHA256);
        for part in &file.parts {
            let (xorb, mut range) = self.locate(part).await?;
            match &xorb.bytes {
                XorbBytes::Stored(content) => append(&mut draft, &mut hash, content, range).await?,
                XorbBytes::InBlobs(entries) => {
                    while !range.is_empty() {
                        let (blob, found) = self.find_in_blob(entries, &range).await?;
                        range.start += found.end - found.start;
                        append(&mut draft, &mut hash, &blob, found).await?;
                    }
                }
            }
        }
        Ok((draft, hex(hash.finish())))
    }

    /// A blob that has the beginning of these bytes of a xorb, and where.
    async fn find_in_blob(
        &self,
        entries: &[IndexEntry],
        bytes: &Range<u64>,
    ) -> Result<(FileReader, Range<u64>), ApiError> {
        let entry = entries.iter().find(|entry| entry.bytes.contains(&bytes.start)).ok_or_else(gone)?;
        let start = entry.offset.saturating_add(bytes.start - entry.bytes.start);
        let end = start.saturating_add(bytes.end.min(entry.bytes.end) - bytes.start);
        let blob = self.store.readable(self.store.repo(self.repo).blob(&entry.blob).await?).await?;
        let blob = blob.filter(|blob| end <= blob.size).ok_or_else(gone)?;
        self.store.files.memory.open.ignore(blob.ino, &self.upload);
        let permit = self.store.access_policy().await?.let_out(self.repo, UNNAMED_FILE, &entry.blob)?;
        Ok((self.store.open(&blob, permit).await?, start..end))
    }

    /// Records that a blob has the parts of a file. If that is wrong, a later file fails its checksum.
    pub(super) async fn record_blob(&mut self, file: &ShardFile, sha256: &str) -> Result<(), ApiError> {
        let mut offset = 0;
        for part in &file.parts {
            let (_, bytes) = self.locate(part).await?;
            let len = bytes.end - bytes.start;
            self.used.entry(part.xorb).or_default().add(IndexEntry {
                bytes,
                blob: sha256.to_owned(),
                offset,
            });
            offset += len;
        }
        Ok(())
    }

    /// Writes the indexes, and removes the xorbs of which blobs have all bytes.
    pub(super) async fn release(mut self) -> Result<()> {
        let mut used = std::mem::take(&mut self.used).into_iter();
        while used.len() > 0 {
            let batch: Vec<_> =
                used.by_ref().take(CONCURRENCY).map(|(hash, index)| self.release_one(hash, index)).collect();
            try_join_all(batch).await?;
        }
        Ok(())
    }

    async fn release_one(&self, hash: Hash, mut index: XorbIndex) -> Result<()> {
        let Some(Xorb { chunks, .. }) = self.load(&hash).await? else { return Ok(()) };
        // The newest blobs come first, because they are pruned last.
        for entry in self.read_index(&hash).await?.map(|(entries, _)| entries).unwrap_or_default() {
            if self.store.repo(self.repo).blob(&entry.blob).await?.is_some() {
                index.add(entry);
            }
        }
        let mut draft = self.store.draft(&self.dir, &index_name(&hash)).await?;
        // Text and numbers always have a JSON form.
        draft
            .append(&[serde_json::to_vec(&index.entries).unwrap_or_default(), chunks.to_bytes()].concat())
            .await?;
        draft.publish().await?;
        if index.covered.contains(&(0..chunks.bytes())) {
            purge(self.store, &self.dir, &text(&hash)).await?;
        }
        Ok(())
    }

    /// Removes the xorbs of a shard that was refused.
    pub(super) async fn discard(self, uid: u32) -> Result<()> {
        let names: Vec<String> = self.used.keys().map(text).collect();
        Sender::new(self.store, uid).give_up(self.repo, &self.dir, &names).await
    }
}

/// One user's part of the xorbs of a repository. Several users can send the same xorb, which is stored once.
pub(super) struct Sender<'a> {
    store: &'a Store,
    mark: Vec<u8>,
}

impl<'a> Sender<'a> {
    pub(super) fn new(store: &'a Store, uid: u32) -> Self {
        Self { store, mark: format!("{SENT_BY}{uid}").into_bytes() }
    }

    pub(super) async fn mark(&self, xorb: InodeId) -> Result<()> {
        self.store.files.set_xattr(xorb, &self.mark, b"1").await
    }

    async fn has_mark(&self, xorb: InodeId, mark: &[u8]) -> Result<bool> {
        let value = if_found(self.store.files.xattr(xorb, mark).await)?.flatten();
        Ok(value.is_some_and(|value| !value.is_empty()))
    }

    /// The names of this user's xorbs in the directory of a day, and their total size.
    pub(super) async fn xorbs(&self, dir: &Attr) -> Result<(Vec<String>, u64)> {
        let (mut names, mut bytes) = (Vec::new(), 0_u64);
        for (name, attr) in self.store.entries(dir).await? {
            if self.has_mark(attr.ino, &self.mark).await? {
                names.push(String::from_utf8_lossy(&name).into_owned());
                bytes = bytes.saturating_add(attr.allocated);
            }
        }
        Ok((names, bytes))
    }

    /// Frees the xorbs of a refused upload. The next upload gets a new address, and sends all again.
    pub(super) async fn give_up(&self, repo: &RepoId, dir: &Attr, names: &[String]) -> Result<()> {
        self.store.touch(&repo.path(UNFINISHED)).await?;
        for name in names {
            self.give_up_one(dir, name).await?;
        }
        Ok(())
    }

    /// Removes a xorb, unless another user needs it.
    async fn give_up_one(&self, dir: &Attr, name: &str) -> Result<()> {
        let Some(xorb) = self.store.find_in(dir, name).await? else { return Ok(()) };
        let files = &self.store.files;
        for other in if_found(files.xattrs(xorb.ino).await)?.unwrap_or_default() {
            let is_sender = other.starts_with(SENT_BY.as_bytes()) && other != self.mark;
            if is_sender && self.has_mark(xorb.ino, &other).await? {
                return if_found(files.set_xattr(xorb.ino, &self.mark, b"").await).map(drop);
            }
        }
        purge(self.store, dir, name).await
    }
}

/// Removes a file, which does not stay in the trash.
async fn purge(store: &Store, dir: &Attr, name: &str) -> Result<()> {
    let Some(file) = store.find_in(dir, name).await? else { return Ok(()) };
    if_found(store.files.unlink(store.caller(), dir.ino, name.as_bytes()).await)?;
    if_found(store.files.purge(file.ino).await).map(drop)
}

/// Removes all files that were sent on a day, without the trash.
pub(super) async fn purge_all(store: &Store, dir: &Attr) -> Result<()> {
    for (name, attr) in store.entries(dir).await? {
        if attr.kind == FileKind::File {
            purge(store, dir, &String::from_utf8_lossy(&name)).await?;
        }
    }
    Ok(())
}

async fn append(draft: &mut Draft, hash: &mut Context, from: &FileReader, range: Range<u64>) -> Result<()> {
    let shared = match range.end - range.start {
        SHARED_MIN.. => draft.share(from, range.clone()).await?,
        _ => 0,
    };
    let mut at = range.start;
    while at < range.end {
        // Shared bytes are only read for the hash.
        let unshared = range.start + shared;
        let end = if at < unshared { unshared } else { range.end };
        let piece = from.read_exact(at, PIECE.min(end - at)).await?;
        hash.update(&piece);
        if at >= unshared {
            draft.append(&piece).await?;
        }
        at += piece.len() as u64;
    }
    Ok(())
}
