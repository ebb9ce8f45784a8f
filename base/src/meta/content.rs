use crate::{ChunkId, InodeId, Scheme};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "ChunkLayout", into = "ChunkLayout")]
pub struct ChunkRef {
    pub id: ChunkId,
    /// The length, at most [`crate::limits::CHUNK_MAX`].
    pub len: u32,
    pub scheme: Scheme,
    /// The length of all its data shards, if its cells are compressed. Above 0 and below `len`.
    pub compressed: Option<u32>,
}

impl ChunkRef {
    /// Bytes on disks, without redundancy.
    pub fn stored_len(&self) -> u32 {
        self.compressed.unwrap_or(self.len)
    }

    /// Bytes that compression saves.
    pub fn saved(&self) -> u32 {
        self.len.saturating_sub(self.stored_len())
    }

    /// The stored length of a shard. An estimate if it is compressed: only its header knows.
    pub fn shard_len(&self, index: u8) -> u32 {
        self.stored_share(self.scheme.shard_len(self.len, index)) as u32
    }

    fn stored_share(&self, plain: u32) -> u64 {
        u64::from(plain) * u64::from(self.stored_len()) / u64::from(self.len.max(1))
    }
}

/// Both lengths of a chunk as one number, the compressed one in its upper half. Numbers are encoded with a
/// variable length, so a plain chunk is written as its length alone.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct ChunkLengths(u64);

impl ChunkLengths {
    pub fn new(plain: u32, compressed: Option<u32>) -> Self {
        Self(u64::from(compressed.unwrap_or(0)) << 32 | u64::from(plain))
    }

    pub fn plain(self) -> u32 {
        self.0 as u32
    }

    pub fn compressed(self) -> Option<u32> {
        Some((self.0 >> 32) as u32).filter(|len| *len > 0)
    }
}

type ChunkLayout = (ChunkId, ChunkLengths, Scheme);

impl From<ChunkLayout> for ChunkRef {
    fn from((id, lengths, scheme): ChunkLayout) -> Self {
        Self { id, len: lengths.plain(), scheme, compressed: lengths.compressed() }
    }
}

impl From<ChunkRef> for ChunkLayout {
    fn from(chunk: ChunkRef) -> Self {
        (chunk.id, ChunkLengths::new(chunk.len, chunk.compressed), chunk.scheme)
    }
}

/// Maps file bytes `[offset, offset + len)` to chunk bytes `[chunk_offset, chunk_offset + len)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    pub offset: u64,
    /// Never 0.
    pub len: u32,
    pub chunk_offset: u32,
    pub chunk: ChunkRef,
}

impl Extent {
    pub const fn end(&self) -> u64 {
        self.offset + self.len as u64
    }

    /// The extent's share of [`ChunkRef::stored_len`].
    pub fn stored_len(&self) -> u64 {
        self.chunk.stored_share(self.len)
    }
}

/// The bytes of a file: extents over inline bytes over zeros, truncated to the inode's size.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Content {
    /// Stored in the inode, from offset 0.
    pub inline: Vec<u8>,
    /// Sorted by offset, without overlaps. Gaps are inline bytes or holes.
    pub extents: Vec<Extent>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Piece {
    /// Replaces the whole file with these bytes (at most [`crate::limits::INLINE_MAX`]).
    Inline(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Maps this range to a chunk.
    Chunk(Extent),
    /// Turns the range into zeros.
    Hole { offset: u64, len: u64 },
}

/// A file that gets all of its bytes at once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FillTarget {
    /// One whose bytes were dropped. It keeps its inode, size and times.
    Dropped(InodeId),
    /// A new file of root.
    New {
        parent: InodeId,
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
        mode: u32,
    },
}

/// One of many symbolic links that are created at once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewLink {
    pub parent: InodeId,
    #[serde(with = "serde_bytes")]
    pub name: Vec<u8>,
    #[serde(with = "serde_bytes")]
    pub target: Vec<u8>,
}
