//! Large files in parts, as all current clients send them. Xorbs are unpacked and kept for some days, because clients refer to
//! what they have sent to the same address before. A shard then tells how to join their chunks to files.

use super::Push;
use super::body::{BodyLimit, Sent, invalid};
use crate::cache::cluster::content::Content;
use crate::cache::cluster::draft::Draft;
use crate::http::refusal::Refusal;
use crate::http::response::{Answered, BoxError};
use crate::layout::etag::hex;
use crate::layout::repo_id::RepoId;
use crate::xet::shard::{FilePart, ShardFile, parse};
use crate::xet::xorb::{Chunks, Hash, Unpacker, text};
use hfcache_base::meta::Attr;
use hyper::StatusCode;
use hyper::body::Body;
use ring::digest::{Context, SHA256};
use serde_json::{Value, json};
use std::collections::HashMap;

/// Clients have the same limit for a shard.
const SHARD: BodyLimit =
    BodyLimit { len_max: 64 << 20, memory_min: 20 << 20, memory_per_byte: 4, memory_max: 192 << 20 };
const XORB: BodyLimit = BodyLimit::streamed(128 << 20, 6 << 20);
/// Bytes to unpack at once. They can become 255 times as many.
const PACKED_PIECE: usize = 4 << 10;
/// Xorbs that are open for a shard.
const OPEN_MAX: usize = 64;
/// Bytes to read at once, and from how many on a part shares its place on the disks with the xorb.
const PIECE: u64 = 512 << 10;
const SHARED_MIN: u64 = 4 << 20;

/// A xorb that files are made of.
struct Xorb {
    content: Content,
    chunks: Chunks,
}

impl Push<'_> {
    pub(super) async fn xet_token(&self, id: &RepoId) -> Answered {
        Ok(self.pass(&self.writable(id).await?).for_xet(self.head))
    }

    pub(super) async fn receive_xorb<B: Body<Error: Into<BoxError>>>(
        &self,
        repo: &RepoId,
        day: u64,
        hash: &str,
        sent: &mut Sent<'_, B>,
    ) -> Result<Value, Refusal> {
        let xorbs = self.unfinished(repo, day).await?;
        if self.store.find_in(&xorbs, hash).await?.is_some() {
            sent.skip().await;
            return Ok(json!({ "was_inserted": false }));
        }
        sent.begin(&XORB).await?;
        let mut draft = self.store.draft(&xorbs, hash).await?;
        let (mut unpacker, mut content) = (Unpacker::default(), Vec::new());
        while let Some(piece) = sent.next().await? {
            for packed in piece.chunks(PACKED_PIECE) {
                unpacker.push(packed, &mut content).map_err(invalid)?;
                if content.len() as u64 >= PIECE {
                    draft.append(&content).await?;
                    content.clear();
                }
            }
        }
        let (found, chunks) = unpacker.finish().map_err(invalid)?;
        if found != hash {
            return Err(invalid("the xorb was damaged on its way: it has another hash"));
        }
        content.extend(chunks.to_bytes());
        draft.append(&content).await?;
        draft.publish().await?;
        Ok(json!({ "was_inserted": true }))
    }

    /// Stores the files of a shard. They can then be committed.
    pub(super) async fn receive_shard<B: Body<Error: Into<BoxError>>>(
        &self,
        repo: &RepoId,
        day: u64,
        sent: &mut Sent<'_, B>,
    ) -> Result<Value, Refusal> {
        let files = parse(&sent.read_all(&SHARD).await?);
        let files = files.ok_or_else(|| invalid("the shard is damaged or of an unknown version"))?;
        let xorbs = self.unfinished(repo, day).await?;
        let mut open = HashMap::new();
        for file in files {
            let held = match &file.sha256 {
                Some(sha256) => self.store.repo(repo).blob(sha256).await?,
                None => None,
            };
            if held.is_none() {
                self.join(&file, &xorbs, repo, &mut open).await?;
            }
        }
        Ok(json!({ "result": 1 }))
    }

    /// Joins the chunks of a file.
    async fn join(
        &self,
        file: &ShardFile,
        xorbs: &Attr,
        repo: &RepoId,
        open: &mut HashMap<Hash, Xorb>,
    ) -> Result<(), Refusal> {
        let mut draft = self.store.draft(xorbs, "file").await?;
        let mut hash = Context::new(&SHA256);
        for part in &file.parts {
            let xorb = match open.remove(&part.xorb) {
                Some(xorb) => xorb,
                None => self.open_xorb(xorbs, &part.xorb).await?,
            };
            append(&mut draft, &mut hash, &xorb, part).await?;
            if open.len() >= OPEN_MAX {
                open.clear();
            }
            open.insert(part.xorb, xorb);
        }
        let sha256 = hex(hash.finish());
        if file.sha256.as_ref().is_some_and(|wanted| *wanted != sha256) {
            return Err(invalid("the parts of a file do not have its sha256; upload it again"));
        }
        Ok(self.store.keep_blob(draft, repo, &sha256).await?)
    }

    async fn open_xorb(&self, xorbs: &Attr, hash: &Hash) -> Result<Xorb, Refusal> {
        let damaged = || invalid(format!("the xorb {} is damaged in the shared cache", text(hash)));
        let attr = self.store.find_in(xorbs, &text(hash)).await?.ok_or_else(|| {
            let message = "a part of the file is no longer here; upload it again after deleting ~/.cache/huggingface/xet";
            Refusal::new(StatusCode::CONFLICT, message)
        })?;
        let content = self.store.open(&attr).await?;
        let end = |len: u64| attr.size.checked_sub(len).ok_or_else(damaged);
        let count = content.read_exact(end(Chunks::COUNT)?, Chunks::COUNT).await?;
        let len = Chunks::stored_len(&count).ok_or_else(damaged)?;
        let chunks = Chunks::parse(&content.read_exact(end(len)?, len).await?).ok_or_else(damaged)?;
        Ok(Xorb { content, chunks })
    }
}

async fn append(draft: &mut Draft, hash: &mut Context, xorb: &Xorb, part: &FilePart) -> Result<(), Refusal> {
    let range =
        xorb.chunks.range(&part.chunks).ok_or_else(|| invalid("the shard refers to unknown chunks"))?;
    let shared = match range.end - range.start {
        SHARED_MIN.. => draft.share(&xorb.content, range.clone()).await?,
        _ => 0,
    };
    let mut at = range.start;
    while at < range.end {
        // Shared bytes are only read for the hash.
        let unshared = range.start + shared;
        let end = if at < unshared { unshared } else { range.end };
        let piece = xorb.content.read_exact(at, PIECE.min(end - at)).await?;
        hash.update(&piece);
        if at >= unshared {
            draft.append(&piece).await?;
        }
        at += piece.len() as u64;
    }
    Ok(())
}
