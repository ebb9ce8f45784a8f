//! Shards of Xet: lists of files with the chunks that they consist of. Pure.
//!
//! ```text
//! shard    header of 48 bytes | file, file, … | end mark | what the xorbs contain, and a footer
//! file     entries of 48 bytes: its hash, flags and number of parts | parts | checksums of parts? | its sha256?
//! part     hash of a xorb | flags u32 | bytes u32 | first chunk u32 | end u32
//! ```

use crate::xet_hash::{Hash, text};
use std::ops::Range;

const ENTRY: usize = 48;
const TAG: &[u8] = b"HFRepoMetaData\0";
const VERSION: u64 = 2;
const HAS_CHECKSUMS: u32 = 1 << 31;
const HAS_SHA256: u32 = 1 << 30;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardFile {
    pub parts: Vec<XetFilePart>,
    pub sha256: Option<String>,
}

/// Some chunks of a xorb.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct XetFilePart {
    pub xorb: Hash,
    pub chunks: Range<u32>,
}

struct Entry {
    hash: Hash,
    numbers: [u32; 4],
}

fn entry(bytes: &[u8; ENTRY]) -> Entry {
    let number = |at: usize| u32::from_le_bytes(std::array::from_fn(|i| bytes[32 + 4 * at + i]));
    Entry { hash: std::array::from_fn(|i| bytes[i]), numbers: std::array::from_fn(number) }
}

/// The files of a shard; `None` if it is damaged or of an unknown version.
pub fn parse(shard: &[u8]) -> Option<Vec<ShardFile>> {
    let (entries, _) = shard.as_chunks::<ENTRY>();
    let (header, mut rest) = entries.split_first()?;
    let version = u64::from_le_bytes(*header[32..].first_chunk()?);
    if !header.starts_with(TAG) || version != VERSION {
        return None;
    }
    let mut files = Vec::new();
    loop {
        let (first, following) = rest.split_first()?;
        let Entry { hash, numbers: [flags, count, ..] } = entry(first);
        if hash == [0xff; 32] {
            return Some(files);
        }
        let (parts, mut following) = following.split_at_checked(count as usize)?;
        let part = |bytes| {
            let Entry { hash, numbers: [_, _, start, end] } = entry(bytes);
            XetFilePart { xorb: hash, chunks: start..end }
        };
        if flags & HAS_CHECKSUMS != 0 {
            following = following.get(count as usize..)?;
        }
        let mut sha256 = None;
        if flags & HAS_SHA256 != 0 {
            let (found, others) = following.split_first()?;
            sha256 = Some(text(&entry(found).hash));
            following = others;
        }
        files.push(ShardFile { parts: joined(parts.iter().map(part)), sha256 });
        rest = following;
    }
}

/// Merges parts that are neighbours in a xorb.
fn joined(parts: impl Iterator<Item = XetFilePart>) -> Vec<XetFilePart> {
    let mut all: Vec<XetFilePart> = Vec::new();
    for part in parts {
        match all.last_mut() {
            Some(last) if last.xorb == part.xorb && last.chunks.end == part.chunks.start => {
                last.chunks.end = part.chunks.end;
            }
            _ => all.push(part),
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(hash: u8, numbers: [u32; 4]) -> Vec<u8> {
        [vec![hash; 32], numbers.iter().flat_map(|number| number.to_le_bytes()).collect()].concat()
    }

    fn shard(entries: &[Vec<u8>]) -> Vec<u8> {
        let mut header = vec![0; ENTRY];
        header[..TAG.len()].copy_from_slice(TAG);
        header[32] = 2;
        [&[header], entries].concat().concat()
    }

    #[test]
    fn files_are_found_with_and_without_more() {
        let end = line(0xff, [0; 4]);
        let with_all = [
            line(1, [HAS_CHECKSUMS | HAS_SHA256, 3, 0, 0]),
            line(7, [0, 5, 0, 2]),
            line(7, [0, 5, 2, 3]),
            line(7, [0, 5, 1, 3]),
            line(9, [0; 4]),
            line(9, [0; 4]),
            line(9, [0; 4]),
            line(0xab, [0; 4]),
        ];
        let plain = [line(2, [0, 1, 0, 0]), line(8, [0, 5, 4, 6])];
        let more = [end.clone(), b"anything".to_vec()];
        let bytes = shard(&[with_all.as_slice(), &plain, &more].concat());
        let part = |xorb: u8, chunks| XetFilePart { xorb: [xorb; 32], chunks };
        let wanted = [
            ShardFile { parts: vec![part(7, 0..3), part(7, 1..3)], sha256: Some("ab".repeat(32)) },
            ShardFile { parts: vec![part(8, 4..6)], sha256: None },
        ];
        assert_eq!(parse(&bytes), Some(wanted.to_vec()));
        assert_eq!(parse(&shard(std::slice::from_ref(&end))), Some(Vec::new()));
        for bad in [
            Vec::new(),
            shard(&[]),
            shard(&plain),
            shard(&[line(2, [0, u32::MAX, 0, 0]), end.clone()]),
            shard(&[line(2, [HAS_CHECKSUMS, 1, 0, 0]), end.clone()]),
            shard(&[end])[1..].to_vec(),
        ] {
            assert_eq!(parse(&bad), None);
        }
    }
}
