//! The cells of a compressed chunk. Pure. Each describes itself, so that one which was reconstructed from
//! parity can be cut to its length and checked without the header of its lost shard.
//!
//! ```text
//! 0  4   length n of the payload
//! 4  4   CRC-32C of the plain bytes
//! 8  n   payload: compressed, or the plain bytes if n is their length
//!        zeros up to a multiple of 4 KiB, for direct reads; not in the last cell of a chunk
//! ```

use super::codec::{CellParts, checksum, total_len};
use bytes::Bytes;
use hfcache_base::buffer::{Buffer, join};
use hfcache_base::planted::{Bug, planted};
use hfcache_base::{Error, Kind, Result};

pub const PREFIX: usize = 8;
const PAGE: usize = 4_096;
/// The smallest chunk to compress. Smaller ones would hardly save a block on the disk.
pub const CHUNK_MIN: u32 = 2 * PAGE as u32;

static ZEROS: [u8; PAGE] = [0; PAGE];

/// The length of a cell with a payload of this length.
pub const fn stored_len(payload: usize, is_last: bool) -> usize {
    if is_last { PREFIX + payload } else { (PREFIX + payload).next_multiple_of(PAGE) }
}

fn prefix(payload: usize, crc: u32) -> [u8; PREFIX] {
    (u64::from(crc) << 32 | payload as u64).to_le_bytes()
}

/// The length of the payload and the checksum of the plain bytes.
pub(crate) fn parse_prefix(cell: &[u8]) -> Result<(usize, u32)> {
    let both = u64::from_le_bytes(*cell.first_chunk().ok_or_else(too_short)?);
    Ok((both as u32 as usize, (both >> 32) as u32))
}

fn too_short() -> Error {
    Error::new(Kind::Corrupt, "a compressed cell is too short")
}

/// Compresses a cell; `None` if it does not shrink. `known` is its checksum.
pub fn compress(parts: &[Bytes], known: Option<u32>, is_last: bool) -> Option<Bytes> {
    let plain = join(parts);
    let mut cell = Buffer::take(stored_len(plain.len(), false));
    let payload = hfcache_compress::compress(&plain, &mut cell[PREFIX..])?;
    cell.truncate(stored_len(payload, is_last));
    cell[..PREFIX].copy_from_slice(&prefix(payload, checksum(parts, known)));
    cell[PREFIX + payload..].fill(0);
    Some(cell.into_bytes())
}

/// The cells of a chunk, given what [`compress`] has made of each. `None` if the chunk is better left plain.
pub(crate) fn assemble(
    plain: &[CellParts],
    known: &[u32],
    shrunk: Vec<Option<Bytes>>,
) -> Option<Vec<CellParts>> {
    let raw_len = |at: usize| stored_len(total_len(&plain[at]), at + 1 == plain.len());
    let lens = shrunk.iter().enumerate().map(|(at, cell)| cell.as_ref().map_or(raw_len(at), Bytes::len));
    if !hfcache_compress::is_worthwhile(lens.sum(), total_len(plain.iter().flatten())) {
        return None;
    }
    let cells = shrunk.into_iter().enumerate().map(|(at, cell)| match cell {
        Some(cell) => vec![cell],
        None => raw(&plain[at], known.get(at).copied(), raw_len(at)),
    });
    Some(cells.collect())
}

fn raw(plain: &[Bytes], known: Option<u32>, stored_len: usize) -> CellParts {
    let payload = total_len(plain);
    let mut parts = vec![Bytes::copy_from_slice(&prefix(payload, checksum(plain, known)))];
    parts.extend_from_slice(plain);
    parts.push(Bytes::from_static(&ZEROS[..stored_len - PREFIX - payload]));
    parts
}

/// Cuts a reconstructed cell, which is as long as the longest of its row.
pub(crate) fn trim(cell: &Bytes, is_last: bool) -> Result<Bytes> {
    let len = stored_len(parse_prefix(cell)?.0, is_last);
    Ok(cell.slice_ref(cell.get(..len).ok_or_else(too_short)?))
}

/// The `len` plain bytes of a cell, and their verified checksum. [`Kind::Corrupt`] for anything else.
pub fn decompress(cell: &Bytes, len: usize) -> Result<(Bytes, u32)> {
    let (payload_len, crc) = parse_prefix(cell)?;
    let payload = cell[PREFIX..].get(..payload_len).ok_or_else(too_short)?;
    let plain = if payload_len == len {
        cell.slice_ref(payload)
    } else {
        let mut plain = Buffer::take(len);
        hfcache_compress::decompress(payload, &mut plain)
            .map_err(|e| Error::new(Kind::Corrupt, "decompress a cell").with_source(e))?;
        plain.into_bytes()
    };
    if crc32c::crc32c(&plain) != crc && !planted(Bug::DamagedShard) {
        return Err(Error::new(Kind::Corrupt, "checksum mismatch after decompression"));
    }
    Ok((plain, crc))
}
