//! Xorbs: Xet clients cut files into chunks and send many of them together. Pure.
//!
//! ```text
//! xorb     chunk, chunk, …, and possibly a footer that repeats what the chunks tell
//! chunk    version u8 = 0 | packed length u24 | compression u8 | length u24 | packed bytes
//! ```
//!
//! A xorb is named by its hash: a tree of BLAKE3 hashes over its chunks. See
//! <https://huggingface.co/docs/xet/en/hashing>.

use crate::xet_hash::{Hash, OF_CHUNK, text, tree_hash};
use lz4_flex::frame::FrameDecoder;
use std::io::Read;
use std::ops::Range;

/// Most bytes of all chunks of a xorb, and most chunks.
const BYTES_MAX: usize = 64 << 20;
const CHUNKS_MAX: usize = 64 << 10;
/// Longest chunk. Clients use 128 KiB.
const CHUNK_MAX: usize = 1 << 20;
const HEADER: usize = 8;
/// How a footer begins.
const FOOTER: &[u8] = b"XETBLOB";

/// Unpacks a xorb while it arrives.
#[derive(Default)]
pub struct Unpacker {
    /// The start of a chunk that is not complete yet.
    open: Vec<u8>,
    chunks: Vec<(Hash, u64)>,
    len: usize,
    has_footer: bool,
}

impl Unpacker {
    /// Appends the content of complete chunks to `content`.
    pub fn push(&mut self, data: &[u8], content: &mut Vec<u8>) -> Result<(), &'static str> {
        if self.has_footer {
            return Ok(());
        }
        self.open.extend_from_slice(data);
        let mut start = 0;
        while let Some((header, rest)) = self.open[start..].split_first_chunk::<HEADER>() {
            if header.starts_with(FOOTER) {
                self.has_footer = true;
                break;
            }
            let [version, packed @ .., compression, a, b, c] = *header;
            let number = |[a, b, c]: [u8; 3]| u32::from_le_bytes([a, b, c, 0]) as usize;
            let packed = number(packed);
            let len = number([a, b, c]);
            if version != 0 || len > CHUNK_MAX || packed > 2 * CHUNK_MAX {
                return Err("a chunk of the xorb is damaged or of an unknown version");
            }
            let Some(packed) = rest.get(..packed) else { break };
            let before = content.len();
            unpack(compression, packed, len, content).ok_or("a chunk of the xorb is damaged")?;
            self.chunks.push((blake3::keyed_hash(&OF_CHUNK, &content[before..]).into(), len as u64));
            self.len += len;
            if self.len > BYTES_MAX || self.chunks.len() > CHUNKS_MAX {
                return Err("the xorb is too large");
            }
            start += HEADER + packed.len();
        }
        self.open.drain(..start);
        Ok(())
    }

    /// The hash of the xorb, and where its chunks are.
    pub fn finish(self) -> Result<(String, XorbChunks), &'static str> {
        if self.chunks.is_empty() || !self.open.is_empty() && !self.has_footer {
            return Err("the xorb is incomplete");
        }
        let ends = self.chunks.iter().scan(0, |end, (_, len)| {
            *end += *len as u32;
            Some(*end)
        });
        let chunks = XorbChunks(ends.collect());
        Ok((text(&tree_hash(self.chunks)), chunks))
    }
}

/// Appends what is packed, which must have this length.
fn unpack(compression: u8, packed: &[u8], len: usize, content: &mut Vec<u8>) -> Option<()> {
    let before = content.len();
    let decode = |content: &mut Vec<u8>| {
        FrameDecoder::new(packed).take(len as u64 + 1).read_to_end(content).ok().filter(|read| *read == len)
    };
    match compression {
        0 if packed.len() == len => content.extend_from_slice(packed),
        1 => drop(decode(content)?),
        2 => {
            // Every fourth byte is together, because the bytes of a number are similar to those of the next.
            let mut grouped = Vec::with_capacity(len);
            decode(&mut grouped)?;
            content.resize(before + len, 0);
            let mut bytes = grouped.iter();
            for group in 0..4 {
                let places = content[before..].iter_mut().skip(group).step_by(4);
                places.zip(&mut bytes).for_each(|(place, byte)| *place = *byte);
            }
        }
        _ => return None,
    }
    Some(())
}

/// Where each chunk of an unpacked xorb ends. Stored after its content, so that both appear at once.
#[derive(Debug, PartialEq, Eq)]
pub struct XorbChunks(Vec<u32>);

impl XorbChunks {
    /// How many bytes at the end of the file tell how many chunks there are.
    pub const COUNT: u64 = 4;

    pub fn to_bytes(&self) -> Vec<u8> {
        let count = self.0.len() as u32;
        self.0.iter().chain([&count]).flat_map(|number| number.to_le_bytes()).collect()
    }

    /// The length of [`Self::to_bytes`], from its last bytes.
    pub fn stored_len(count: &[u8]) -> Option<u64> {
        let count = u32::from_le_bytes(count.try_into().ok()?);
        (count as usize <= CHUNKS_MAX).then_some(Self::COUNT * (u64::from(count) + 1))
    }

    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (numbers, []) = bytes.as_chunks() else { return None };
        let numbers: Vec<u32> = numbers.iter().map(|number| u32::from_le_bytes(*number)).collect();
        let (count, ends) = numbers.split_last()?;
        (*count as usize == ends.len() && ends.is_sorted()).then(|| Self(ends.to_vec()))
    }

    /// The size of all chunks.
    pub fn bytes(&self) -> u64 {
        self.0.last().copied().unwrap_or(0).into()
    }

    /// The bytes of some chunks.
    pub fn range(&self, chunks: &Range<u32>) -> Option<Range<u64>> {
        let end_of = |chunk: u32| self.0.get(chunk as usize).map(|end| u64::from(*end));
        let start = if chunks.start == 0 { 0 } else { end_of(chunks.start - 1)? };
        let end = end_of(chunks.end.checked_sub(1)?)?;
        (start <= end).then_some(start..end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lz4_flex::frame::FrameEncoder;
    use std::io::Write;

    fn lz4(data: &[u8]) -> Vec<u8> {
        let mut encoder = FrameEncoder::new(Vec::new());
        encoder.write_all(data).unwrap();
        encoder.finish().unwrap()
    }

    fn chunk(compression: u8, packed: &[u8], len: usize) -> Vec<u8> {
        let number = |number: usize| number.to_le_bytes()[..3].to_vec();
        [vec![0], number(packed.len()), vec![compression], number(len), packed.to_vec()].concat()
    }

    fn unpacked(xorb: &[u8], piece: usize) -> Result<(String, Vec<u8>, XorbChunks), &'static str> {
        let mut unpacker = Unpacker::default();
        let mut content = Vec::new();
        for piece in xorb.chunks(piece) {
            unpacker.push(piece, &mut content)?;
        }
        let (hash, chunks) = unpacker.finish()?;
        Ok((hash, content, chunks))
    }

    #[test]
    fn chunks_of_all_kinds_are_unpacked_from_any_pieces() {
        let xorb =
            [chunk(0, b"plain", 5), chunk(1, &lz4(&[7; 900]), 900), chunk(2, &lz4(b"04815926a37b"), 12)]
                .concat();
        let wanted = [b"plain".to_vec(), vec![7; 900], b"0123456789ab".to_vec()].concat();
        let (hash, content, chunks) = unpacked(&xorb, 1 << 20).unwrap();
        assert_eq!((content.len(), &content[905..]), (wanted.len(), &wanted[905..]));
        for piece in [1, 7, 100] {
            assert_eq!(unpacked(&xorb, piece).unwrap().0, hash);
        }
        let with_footer = [xorb.as_slice(), b"XETBLOB\0anything"].concat();
        assert_eq!(unpacked(&with_footer, 9).unwrap().0, hash);
        assert_eq!(chunks.range(&(1..3)), Some(5..917));
        assert_eq!((chunks.range(&(0..4)), chunks.range(&(0..0))), (None, None));
        let stored = chunks.to_bytes();
        assert_eq!(XorbChunks::stored_len(&stored[stored.len() - 4..]), Some(stored.len() as u64));
        assert_eq!(XorbChunks::parse(&stored), Some(chunks));
        assert_eq!(XorbChunks::parse(&stored[4..]), None);
    }

    #[test]
    fn damaged_xorbs_are_refused() {
        let good = chunk(1, &lz4(&[7; 900]), 900);
        for bad in [
            Vec::new(),
            good[..good.len() - 1].to_vec(),
            [good.as_slice(), &good[..4]].concat(),
            chunk(1, &lz4(&[7; 900]), 899),
            chunk(1, &lz4(&[7; 900]), 901),
            chunk(1, b"no lz4", 6),
            chunk(0, b"plain", 4),
            chunk(3, b"plain", 5),
            chunk(0, &vec![0; CHUNK_MAX + 1], CHUNK_MAX + 1),
            [&[1], &good[1..]].concat(),
        ] {
            assert!(unpacked(&bad, 1 << 20).is_err(), "{:?}", &bad[..bad.len().min(20)]);
        }
        let many = chunk(0, &vec![0; CHUNK_MAX], CHUNK_MAX).repeat(65);
        assert_eq!(unpacked(&many, 1 << 20), Err("the xorb is too large"));
    }
}
