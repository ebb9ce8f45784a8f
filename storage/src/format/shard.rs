//! The shard file: one shard of one chunk. Little endian; every byte is covered by a checksum.
//!
//! ```text
//!      0  8   magic "hfshard\n"         the newline detects text-mode damage
//!      8  2   format version            2 if compressed, else 1; first, so that later versions can change the rest
//!     10  2   header length             512 up to COPY_MAX plain bytes of shard, else 4096
//!     12  1   k                         the shard's content depends on k and its index
//!     13  1   m at the time of writing  informational: copies may be added later
//!     14  1   shard index               0 for every copy (k = 1): copies are interchangeable
//!     15  1   0
//!     16  8   chunk id                  detects misnamed files
//!     24  4   chunk length
//!     28  4   shard length              redundant, to detect damage early
//!     32  4   cell length (1 MiB)
//!     36  4   number of cells n         at most 64, so the table always fits
//!     40  4n  CRC-32C of each cell      readers only check the cells they read
//!    ... 4n  length of each cell       only in version 2
//!    ...      0
//!   -4   4   CRC-32C of the header up to here
//!    ---      cells, one after the other, to the end of the file
//! ```
//!
//! The header of a large shard is one page, so that its cells are page-aligned for the page cache and direct
//! I/O. That of a small one is 512 bytes, so that a chunk of 16 KiB takes five 4 KiB blocks of the file
//! system and not six.
//!
//! A shard is written under a temporary name, synced, renamed, and its directory synced, so every file that
//! exists after a crash is complete. The name is `shards/PARTITION/CHUNK.K.INDEX`, in hexadecimal. It
//! includes `k` because a writer that loses a holder may write the same chunk again with another scheme, and
//! a late shard of the first attempt must not be mistaken for one of the second.

use super::codec::{self, Shard};
use super::compressed;
use bytes::Bytes;
use hfcache_base::limits::{CELL, CHUNK_MAX, COPY_MAX};
use hfcache_base::meta::ChunkRef;
use hfcache_base::planted::{Bug, planted};
use hfcache_base::{ChunkId, ClusterMap, Error, Kind, Partition, Result, Scheme, ShardIndex};
use serde::{Deserialize, Serialize};
use std::fmt;

const MAGIC: &[u8; 8] = b"hfshard\n";
/// Format versions.
const PLAIN: u16 = 1;
const COMPRESSED: u16 = 2;
/// Header size of a small shard.
pub const HEADER_SMALL: usize = 512;
/// Header size of all other shards; reading this much is always enough.
pub const HEADER_LARGE: usize = 4_096;
const TABLE: usize = 40;
/// Most cells per shard: a copy of the largest chunk.
pub const CELLS_MAX: usize = (CHUNK_MAX / CELL) as usize;

const _: () = assert!(TABLE + 8 * CELLS_MAX + 4 <= HEADER_LARGE && COPY_MAX <= CELL);

/// Identifies a shard in the cluster. Copies (`k = 1`) are interchangeable and all have index 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ShardKey {
    pub chunk: ChunkId,
    /// Number of data shards of its scheme.
    pub data: u8,
    pub index: ShardIndex,
}

impl ShardKey {
    /// The shard that belongs at position `place` of the chunk's partition.
    pub fn at(chunk: ChunkId, scheme: Scheme, place: u8) -> Self {
        let index = if scheme.data == 1 { 0 } else { place };
        Self { chunk, data: scheme.data, index: ShardIndex(index) }
    }

    pub fn file_name(self) -> String {
        format!("{:016x}.{:x}.{:x}", self.chunk.0, self.data, self.index.0)
    }

    pub fn directory(self) -> String {
        directory_of(ClusterMap::partition(self.chunk))
    }

    /// Parses the name of a file in directory `dir`; `None` if it is not a shard.
    pub fn parse(dir: &str, name: &str) -> Option<Self> {
        let mut parts = name.split('.');
        let chunk = parts.next()?;
        let data = parts.next()?;
        let index = parts.next()?;
        let key = Self {
            chunk: ChunkId(u64::from_str_radix(chunk, 16).ok()?),
            data: u8::from_str_radix(data, 16).ok()?,
            index: ShardIndex(u8::from_str_radix(index, 16).ok()?),
        };
        // Only accept the exact spelling: no sign, no capitals, no other directory.
        (parts.next().is_none() && key.data > 0 && key.file_name() == name && key.directory() == dir)
            .then_some(key)
    }
}

/// The name of the directory with a partition's shards.
pub fn directory_of(partition: Partition) -> String {
    format!("{:03x}", partition.0)
}

impl fmt::Display for ShardKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}k{}", self.chunk, self.index, self.data)
    }
}

/// The header of a shard file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    pub key: ShardKey,
    /// Length of the whole chunk.
    pub chunk_len: u32,
    /// `m` at the time of writing.
    pub parity: u8,
    /// Checksum of each cell.
    pub crcs: Vec<u32>,
    /// Stored length of each cell; empty unless the chunk is compressed. Messages carry it next to the
    /// header.
    #[serde(skip)]
    pub lens: Vec<u32>,
}

impl Header {
    /// Creates a valid header; [`Kind::Invalid`] if the values are inconsistent.
    pub fn new(key: ShardKey, chunk: ChunkRef, crcs: Vec<u32>) -> Result<Self> {
        Self::with_lens(key, chunk, crcs, Vec::new())
    }

    pub fn of_shard(key: ShardKey, chunk: ChunkRef, shard: &Shard) -> Result<Self> {
        let lens = shard.cells.iter().map(|cell| codec::total_len(&cell.parts) as u32);
        let lens = if chunk.compressed.is_some() { lens.collect() } else { Vec::new() };
        Self::with_lens(key, chunk, shard.crcs(), lens)
    }

    pub fn with_lens(key: ShardKey, chunk: ChunkRef, crcs: Vec<u32>, lens: Vec<u32>) -> Result<Self> {
        let header = Self { key, chunk_len: chunk.len, parity: chunk.scheme.parity, crcs, lens };
        header.check().map_err(|error| Error::new(Kind::Invalid, format!("shard {key}: {error}")))?;
        Ok(header)
    }

    /// Checks that the values are consistent, for headers from disk or network.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.chunk_len == 0 || self.chunk_len > CHUNK_MAX {
            return Err("impossible chunk length");
        }
        if self.key.data == 0 || usize::from(self.key.data) + usize::from(self.parity) > 255 {
            return Err("impossible scheme");
        }
        let total = if self.key.data == 1 { 1 } else { self.key.data + self.parity };
        if self.key.index.0 >= total {
            return Err("impossible shard index");
        }
        if self.crcs.len() != (self.plain_len() as usize).div_ceil(CELL as usize) {
            return Err("wrong number of cells");
        }
        let is_possible = |(len, row): (&u32, u32)| {
            let most = compressed::stored_len(self.plain_cell_len(row) as usize, false);
            (compressed::PREFIX + 1..=most).contains(&(*len as usize))
        };
        let is_complete = !self.is_compressed() || self.lens.len() == self.crcs.len();
        if !is_complete || !self.lens.iter().zip(0..).all(is_possible) {
            return Err("impossible cell lengths");
        }
        Ok(())
    }

    pub fn is_compressed(&self) -> bool {
        !self.lens.is_empty()
    }

    /// The scheme, as far as it matters for this shard.
    pub fn scheme(&self) -> Scheme {
        Scheme { data: self.key.data, parity: self.parity }
    }

    /// The length of the shard as stored.
    pub fn shard_len(&self) -> u32 {
        if self.is_compressed() { self.lens.iter().sum() } else { self.plain_len() }
    }

    fn plain_len(&self) -> u32 {
        self.scheme().shard_len(self.chunk_len, self.key.index.0)
    }

    pub fn header_len(&self) -> usize {
        if self.plain_len() <= COPY_MAX { HEADER_SMALL } else { HEADER_LARGE }
    }

    pub fn file_len(&self) -> u64 {
        self.header_len() as u64 + u64::from(self.shard_len())
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.header_len());
        out.extend_from_slice(MAGIC);
        let version = if self.is_compressed() { COMPRESSED } else { PLAIN };
        out.extend_from_slice(&version.to_le_bytes());
        out.extend_from_slice(&(self.header_len() as u16).to_le_bytes());
        out.extend_from_slice(&[self.key.data, self.parity, self.key.index.0, 0]);
        out.extend_from_slice(&self.key.chunk.0.to_le_bytes());
        for n in [self.chunk_len, self.shard_len(), CELL, self.crcs.len() as u32] {
            out.extend_from_slice(&n.to_le_bytes());
        }
        for n in self.crcs.iter().chain(&self.lens) {
            out.extend_from_slice(&n.to_le_bytes());
        }
        out.resize(self.header_len() - 4, 0);
        let crc = crc32c::crc32c(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    /// Parses the header at the start of a file. [`Kind::Version`] for a newer format, [`Kind::Corrupt`] for
    /// anything else that is invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        Self::parse(bytes).ok_or_else(|| Error::new(Kind::Corrupt, "damaged shard header"))?
    }

    fn parse(bytes: &[u8]) -> Option<Result<Self>> {
        let half = |at: usize| Some(u16::from_le_bytes(bytes.get(at..at + 2)?.try_into().ok()?));
        let word = |at: usize| Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?));
        if bytes.get(..8)? != MAGIC {
            return None;
        }
        let header_len = usize::from(half(10)?);
        if !(HEADER_SMALL..=HEADER_LARGE).contains(&header_len)
            || crc32c::crc32c(bytes.get(..header_len - 4)?) != word(header_len - 4)?
        {
            return None;
        }
        // After the checksum, so that a flipped bit counts as damage and not as a newer format.
        let version = half(8)?;
        if version != PLAIN && version != COMPRESSED {
            return Some(Err(Error::new(
                Kind::Version,
                format!("shard format {version}; this program supports {COMPRESSED}"),
            )));
        }
        let count = word(36)? as usize;
        if count > CELLS_MAX || word(32)? != CELL {
            return None;
        }
        let table = |from: usize| (from..from + count).map(|i| word(TABLE + 4 * i)).collect::<Option<_>>();
        let header = Self {
            key: ShardKey {
                chunk: ChunkId(u64::from_le_bytes(bytes.get(16..24)?.try_into().ok()?)),
                data: *bytes.get(12)?,
                index: ShardIndex(*bytes.get(14)?),
            },
            chunk_len: word(24)?,
            parity: *bytes.get(13)?,
            crcs: table(0)?,
            lens: if version == COMPRESSED { table(count)? } else { Vec::new() },
        };
        let good = header.check().is_ok()
            && header.header_len() == header_len
            && header.shard_len() == word(28)?
            && header.encode() == bytes.get(..header_len)?;
        good.then_some(Ok(header))
    }

    /// The length of a cell as stored.
    pub fn cell_len(&self, row: u32) -> u32 {
        self.lens.get(row as usize).copied().unwrap_or_else(|| self.plain_cell_len(row))
    }

    fn plain_cell_len(&self, row: u32) -> u32 {
        codec::cell_len(self.scheme(), self.chunk_len, self.key.index.0, row)
    }

    /// Where a cell begins in the file.
    pub fn offset(&self, row: u32) -> u64 {
        self.header_len() as u64 + (0..row).map(|row| u64::from(self.cell_len(row))).sum::<u64>()
    }

    /// Describes `data` as these cells, which must exist.
    pub(crate) fn cells(&self, first: u32, count: u32, data: Bytes) -> Cells {
        let rows = first as usize..(first + count) as usize;
        let lens = self.lens.get(rows.clone()).unwrap_or_default().to_vec();
        Cells { chunk_len: self.chunk_len, crcs: self.crcs[rows].to_vec(), lens, data }
    }
}

/// Consecutive cells of a shard.
pub struct Cells {
    /// Length of the whole chunk.
    pub chunk_len: u32,
    /// The checksum of each cell.
    pub crcs: Vec<u32>,
    /// The length of each cell; empty unless they are compressed.
    pub lens: Vec<u32>,
    pub data: Bytes,
}

impl Cells {
    pub fn plain(chunk_len: u32, crcs: Vec<u32>, data: Bytes) -> Self {
        Self { chunk_len, crcs, lens: Vec::new(), data }
    }

    pub fn is_compressed(&self) -> bool {
        !self.lens.is_empty()
    }

    /// Each cell with its checksum.
    pub fn split(&self) -> impl Iterator<Item = (Bytes, u32)> {
        let mut rest = self.data.clone();
        self.crcs.iter().enumerate().map(move |(at, crc)| {
            let len = self.lens.get(at).copied().unwrap_or(CELL) as usize;
            (rest.split_to(len.min(rest.len())), *crc)
        })
    }

    /// Whether the data matches the lengths and checksums.
    pub fn are_intact(&self) -> bool {
        let is_complete = if self.is_compressed() {
            let len: usize = self.lens.iter().map(|len| *len as usize).sum();
            self.lens.len() == self.crcs.len() && len == self.data.len()
        } else {
            self.data.len().div_ceil(CELL as usize) == self.crcs.len()
        };
        is_complete
            && self.split().all(|(cell, crc)| crc32c::crc32c(&cell) == crc || planted(Bug::DamagedShard))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(len: u32, data: u8, index: u8) -> Header {
        let scheme = Scheme { data, parity: 1 };
        let chunk = ChunkRef { id: ChunkId(0x1234_5678_9abc), len, scheme, compressed: None };
        let key = ShardKey::at(chunk.id, scheme, index);
        let cells = scheme.shard_len(len, key.index.0).div_ceil(CELL);
        Header::new(key, chunk, (0..cells).map(|i| i * 77).collect()).unwrap()
    }

    #[test]
    fn what_is_written_is_read() {
        for (len, data, index) in
            [(1, 1, 0), (16_384, 1, 1), (CHUNK_MAX, 1, 1), (CELL * 16, 2, 2), (CELL, 2, 1)]
        {
            let h = header(len, data, index);
            assert_eq!(Header::decode(&h.encode()).unwrap(), h);
            let mut more = h.encode();
            more.resize(more.len() + 5_000, 9);
            assert_eq!(Header::decode(&more).unwrap(), h);
        }
    }

    #[test]
    fn every_flipped_bit_is_found() {
        let good = header(3 * CELL + 1, 2, 0).encode();
        for at in 0..good.len() {
            for bit in [0, 5] {
                let mut bad = good.clone();
                bad[at] ^= 1 << bit;
                assert_eq!(Header::decode(&bad).unwrap_err().kind(), Kind::Corrupt, "byte {at}");
            }
        }
        for cut in 0..good.len() {
            assert!(Header::decode(&good[..cut]).is_err());
        }
    }

    #[test]
    fn a_later_format_is_not_called_damage() {
        let mut later = header(16_384, 1, 0).encode();
        later[8] = 3;
        let end = later.len() - 4;
        let crc = crc32c::crc32c(&later[..end]);
        later[end..].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(Header::decode(&later).unwrap_err().kind(), Kind::Version);
    }

    #[test]
    fn names_are_read_back_and_nothing_else_is() {
        let key = ShardKey { chunk: ChunkId(77), data: 2, index: ShardIndex(1) };
        let dir = key.directory();
        let name = key.file_name();
        assert_eq!(ShardKey::parse(&dir, &name), Some(key));
        for bad in ["", "x", "..", "lost+found", "4d.2.1", "000000000000004D.2.1", "000000000000004d.0.0"] {
            assert_eq!(ShardKey::parse(&dir, bad), None, "{bad}");
        }
        assert_eq!(ShardKey::parse("fff", &name), None);
        assert_eq!(ShardKey::parse(&dir, &format!("{name}.1")), None);
    }

    #[test]
    fn a_small_chunk_wastes_little() {
        let units = header(16_384, 1, 0).file_len().div_ceil(4_096);
        assert_eq!(units, 5);
    }

    /// The first released format must stay readable forever.
    #[test]
    fn golden() {
        let bytes = header(16_384, 1, 0).encode();
        let hex: String = bytes[..44].iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(
            hex,
            "68667368617264 0a 0100 0002 01 01 00 00 bc9a785634120000 00400000 00400000 00001000 01000000 00000000"
                .replace(' ', "")
        );
    }
}
