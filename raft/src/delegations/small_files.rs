//! Bytes of small files. When a node decides about a directory, it keeps the bytes of new files with its
//! decision, as part of the inode, so that `close` waits for nobody. Before the decision is recorded, they
//! are stored on other nodes, those of several files in one chunk.

use crate::member::chunk_ids::ChunkIds;
use bytes::Bytes;
use futures::future::join_all;
use hfcache_base::limits::{GIB, INLINE_MAX, LATE_BYTES_MAX};
use hfcache_base::meta::{ChunkRef, Extent, JournalEntry, Op, Piece};
use hfcache_base::seam::{Chunks, Space};
use hfcache_base::{Error, Kind, Result, wire};
use serde_bytes::ByteBuf;
use std::sync::{Arc, OnceLock};
use tokio::sync::Semaphore;

/// Most bytes of files that share a chunk. To send one of them, a holder has to read and check all.
pub(super) const SHARED_MAX: usize = LATE_BYTES_MAX;
/// Chunks being stored at a time.
const PUTS_MAX: usize = 4;

fn inline(pieces: &[Piece]) -> &[u8] {
    if let [Piece::Inline(bytes)] = pieces { bytes } else { &[] }
}

fn pieces_of(op: &mut Op) -> Option<&mut Vec<Piece>> {
    let (Op::Commit { pieces, .. } | Op::CommitWithAttr { pieces, .. }) = op else { return None };
    Some(pieces)
}

/// How many bytes of a decision have to be stored first.
pub(crate) fn bytes_of(op: &Op) -> usize {
    let (Op::Commit { pieces, .. } | Op::CommitWithAttr { pieces, .. }) = op else { return 0 };
    let len = inline(pieces).len();
    if len > INLINE_MAX { len } else { 0 }
}

/// Whether there is so much space that these bytes will find some, even if other nodes write at full speed.
fn has_ample_space(space: Space) -> bool {
    space.free > (space.total / 20).max(GIB)
}

pub(crate) struct SmallFiles {
    chunk_ids: Arc<ChunkIds>,
    chunks: OnceLock<Arc<dyn Chunks>>,
    puts: Semaphore,
}

impl SmallFiles {
    pub fn new(chunk_ids: Arc<ChunkIds>) -> Self {
        Self { chunk_ids, chunks: OnceLock::new(), puts: Semaphore::new(PUTS_MAX) }
    }

    pub fn attach(&self, chunks: Arc<dyn Chunks>) {
        // There is only one.
        let _ = self.chunks.set(chunks);
    }

    /// Whether bytes may be stored later. If not, writers must wait, and are told if the disks are full.
    pub fn has_space(&self) -> bool {
        self.chunks.get().is_some_and(|chunks| has_ample_space(chunks.space()))
    }

    /// Stores the bytes of these decisions, which then refer to chunks.
    pub async fn store(&self, decisions: &mut [ByteBuf]) -> Result<()> {
        let mut found: Vec<(usize, JournalEntry)> = Vec::new();
        for (at, encoded) in decisions.iter().enumerate().filter(|(_, encoded)| encoded.len() > INLINE_MAX) {
            let decision: JournalEntry = wire::decode(encoded)?;
            if bytes_of(&decision.op) > 0 {
                found.push((at, decision));
            }
        }
        let files = found.iter_mut().filter_map(|(_, decision)| pieces_of(&mut decision.op)).collect();
        let stored = self.store_all(files).await;
        // Also after a failure: what was stored need not be stored again.
        for (at, decision) in found {
            decisions[at] = wire::encode(&decision).into();
        }
        stored
    }

    /// Stores the bytes of an operation that cannot be decided on this node after all.
    pub async fn store_one(&self, op: &mut Op) -> Result<()> {
        if bytes_of(op) == 0 {
            return Ok(());
        }
        self.store_all(Vec::from_iter(pieces_of(op))).await
    }

    async fn store_all(&self, files: Vec<&mut Vec<Piece>>) -> Result<()> {
        let mut groups: Vec<(usize, Vec<&mut Vec<Piece>>)> = Vec::new();
        for file in files {
            let len = inline(file).len();
            if len > LATE_BYTES_MAX {
                return Err(Kind::Invalid.into());
            }
            match groups.last_mut().filter(|(sum, _)| sum + len <= SHARED_MAX) {
                Some((sum, group)) => {
                    *sum += len;
                    group.push(file);
                }
                None => groups.push((len, vec![file])),
            }
        }
        let mut puts = Vec::with_capacity(groups.len());
        for (_, group) in groups {
            puts.push(self.store_group(group));
        }
        join_all(puts).await.into_iter().collect()
    }

    /// Stores the bytes of several files as one chunk.
    async fn store_group(&self, files: Vec<&mut Vec<Piece>>) -> Result<()> {
        let chunks = self.chunks.get().ok_or_else(|| Error::new(Kind::Unavailable, "no chunk store yet"))?;
        let parts: Vec<Bytes> = files.iter().map(|file| Bytes::copy_from_slice(inline(file))).collect();
        let _permit = self.puts.acquire().await;
        let id = self.chunk_ids.take().await?;
        let chunk: ChunkRef = match chunks.put(id, parts.clone()).await {
            Err(e) => {
                chunks.forget(id);
                return Err(e);
            }
            chunk => chunk?,
        };
        let mut chunk_offset = 0;
        for (file, part) in files.into_iter().zip(parts) {
            let len = part.len() as u32;
            *file = vec![Piece::Chunk(Extent { offset: 0, len, chunk_offset, chunk })];
            chunk_offset += len;
        }
        Ok(())
    }
}
