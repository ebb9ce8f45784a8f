//! How a file looks to Xet clients: as chunks of one size in xorbs of one size. Only the file exists; what
//! clients ask for is made from it. Pure.

use crate::etag::hex;
use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use serde_json::{Map, Value, json};
use std::ops::Range;

/// The longest that clients accept.
const CHUNK: u64 = 128 << 10;
/// The bytes before each chunk.
const HEADER: u64 = 8;
const CHUNKS_OF_XORB: u64 = 256;
const XORB: u64 = CHUNKS_OF_XORB * CHUNK;
/// Most xorbs to describe at once. Clients ask for a part of a file at a time.
const XORBS_MAX: u64 = 10_000;

pub struct XetPlan<'a> {
    pub sha256: &'a str,
    /// The size of the file, which is more than 0.
    pub size: u64,
}

impl XetPlan<'_> {
    /// Clients remember xorbs by their hash, so it must not be that of a xorb with other content.
    fn hash(&self, xorb: u64) -> String {
        hex(digest(&SHA256, format!("{} {xorb}", self.sha256).as_bytes()))
    }

    /// Where the bytes of chunks are in their xorb.
    fn bytes(&self, xorb: u64, chunks: &Range<u64>) -> Range<u64> {
        let content = self.size.min(xorb * XORB + chunks.end * CHUNK) - xorb * XORB;
        chunks.start * (CHUNK + HEADER)..content + chunks.end * HEADER
    }

    /// Tells how to put a part of the file together. `url` is where a xorb is. `None` if the part is too
    /// large.
    pub fn describe(&self, part: &Range<u64>, url: impl Fn(u64) -> String) -> Option<Value> {
        let first = part.start / CHUNK;
        let last = part.end.div_ceil(CHUNK);
        let xorbs = first / CHUNKS_OF_XORB..last.div_ceil(CHUNKS_OF_XORB);
        if xorbs.end - xorbs.start > XORBS_MAX {
            return None;
        }
        let mut terms = Vec::new();
        let mut places = Map::new();
        for xorb in xorbs {
            let before = xorb * CHUNKS_OF_XORB;
            let chunks = first.max(before) - before..last.min(before + CHUNKS_OF_XORB) - before;
            let bytes = self.bytes(xorb, &chunks);
            let hash = self.hash(xorb);
            let count = chunks.end - chunks.start;
            let range = json!({ "start": chunks.start, "end": chunks.end });
            let len = bytes.end - bytes.start - count * HEADER;
            terms.push(json!({ "hash": hash, "unpacked_length": len, "range": range }));
            let bytes = json!({ "start": bytes.start, "end": bytes.end - 1 });
            places
                .insert(hash, json!([{ "url": url(xorb), "ranges": [{ "chunks": range, "bytes": bytes }] }]));
        }
        Some(
            json!({ "offset_into_first_range": part.start - first * CHUNK, "terms": terms, "xorbs": places }),
        )
    }

    /// The length of a xorb; 0 if there is none with this number.
    pub fn xorb_len(&self, xorb: u64) -> u64 {
        let start = xorb.saturating_mul(XORB);
        let content = self.size.saturating_sub(start).min(XORB);
        content + content.div_ceil(CHUNK) * HEADER
    }

    /// The part of the file that some bytes of a xorb contain. They must be whole chunks, as in the
    /// description.
    pub fn content(&self, xorb: u64, bytes: &Range<u64>) -> Option<Range<u64>> {
        let chunks = bytes.start / (CHUNK + HEADER)..bytes.end.div_ceil(CHUNK + HEADER);
        let is_whole =
            !bytes.is_empty() && bytes.end <= self.xorb_len(xorb) && self.bytes(xorb, &chunks) == *bytes;
        is_whole.then(|| {
            let start = xorb * XORB;
            start + chunks.start * CHUNK..self.size.min(start + chunks.end * CHUNK)
        })
    }
}

/// Puts headers before the chunks of a part of a file, which arrives in pieces of any length.
pub struct Framer {
    /// Bytes that have not arrived yet.
    left: u64,
    /// Bytes that the current chunk still lacks.
    open: u64,
}

impl Framer {
    pub const fn new(len: u64) -> Self {
        Self { left: len, open: 0 }
    }

    pub fn push(&mut self, mut piece: Bytes) -> Vec<Bytes> {
        let mut framed = Vec::new();
        while !piece.is_empty() && self.left > 0 {
            if self.open == 0 {
                self.open = self.left.min(CHUNK);
                let [a, b, c, ..] = self.open.to_le_bytes();
                // Version 0; its length, not compressed, and its length again.
                framed.push(Bytes::copy_from_slice(&[0, a, b, c, 0, a, b, c]));
            }
            let next = piece.split_to(piece.len().min(self.open as usize));
            self.open -= next.len() as u64;
            self.left -= next.len() as u64;
            framed.push(next);
        }
        framed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 2 * XORB + 5 * CHUNK + 77;
    const PLAN: XetPlan<'_> = XetPlan { sha256: "ab", size: SIZE };

    fn describe(part: Range<u64>) -> Value {
        PLAN.describe(&part, |xorb| xorb.to_string()).unwrap()
    }

    /// Follows a description as a client does.
    fn rebuild(file: &[u8], part: Range<u64>) -> Vec<u8> {
        let plan = describe(part.clone());
        let mut all = Vec::new();
        for term in plan["terms"].as_array().unwrap() {
            let place = &plan["xorbs"][term["hash"].as_str().unwrap()][0];
            let range = &place["ranges"][0];
            assert_eq!(range["chunks"], term["range"]);
            let number = |value: &Value| value.as_u64().unwrap();
            let bytes = number(&range["bytes"]["start"])..number(&range["bytes"]["end"]) + 1;
            let content = PLAN.content(place["url"].as_str().unwrap().parse().unwrap(), &bytes).unwrap();
            let mut framer = Framer::new(content.end - content.start);
            let content = &file[content.start as usize..content.end as usize];
            let framed = content.chunks(300_001).flat_map(|piece| framer.push(Bytes::copy_from_slice(piece)));
            let framed = framed.collect::<Vec<_>>().concat();
            assert_eq!(framed.len() as u64, bytes.end - bytes.start);
            let mut rest = framed.as_slice();
            let before = all.len();
            while let Some((header, following)) = rest.split_first_chunk::<8>() {
                let len = u32::from_le_bytes([header[1], header[2], header[3], 0]) as usize;
                assert_eq!((header[0], header[4], &header[1..4]), (0, 0, &header[5..]));
                all.extend_from_slice(&following[..len]);
                rest = &following[len..];
            }
            assert_eq!((all.len() - before) as u64, number(&term["unpacked_length"]));
        }
        let skip = plan["offset_into_first_range"].as_u64().unwrap() as usize;
        all[skip..][..(part.end - part.start) as usize].to_vec()
    }

    #[test]
    fn any_part_of_a_file_can_be_put_together() {
        let file: Vec<u8> = (0..SIZE).map(|at| (at ^ at >> 8 ^ at >> 17) as u8).collect();
        for part in [
            0..SIZE,
            0..1,
            SIZE - 1..SIZE,
            CHUNK - 1..CHUNK,
            CHUNK..CHUNK + 1,
            CHUNK - 1..CHUNK + 1,
            XORB - 1..XORB,
            XORB..XORB + 1,
            XORB - 1..XORB + 1,
            XORB..2 * XORB,
            2 * XORB + 5 * CHUNK..SIZE,
            7..2 * XORB + 9,
        ] {
            assert!(rebuild(&file, part.clone()) == file[part.start as usize..part.end as usize], "{part:?}");
        }
        assert_eq!(describe(0..1)["terms"].as_array().unwrap().len(), 1);
        assert_eq!(describe(XORB - 1..XORB + 1)["terms"].as_array().unwrap().len(), 2);
    }

    #[test]
    fn only_whole_chunks_of_the_file_are_found() {
        let frame = CHUNK + HEADER;
        assert_eq!(PLAN.content(1, &(frame..3 * frame)), Some(XORB + CHUNK..XORB + 3 * CHUNK));
        assert_eq!((PLAN.xorb_len(2), PLAN.xorb_len(3)), (5 * frame + 77 + HEADER, 0));
        assert_eq!(PLAN.content(2, &(5 * frame..PLAN.xorb_len(2))), Some(SIZE - 77..SIZE));
        for (xorb, bytes) in [
            (0, 0..0),
            (0, 1..frame),
            (0, 0..frame - 1),
            (3, 0..frame),
            (u64::MAX, 0..frame),
            (0, 0..u64::MAX),
        ] {
            assert_eq!(PLAN.content(xorb, &bytes), None, "{xorb} {bytes:?}");
        }
    }

    #[test]
    fn descriptions_have_a_limit() {
        let huge = XetPlan { sha256: "ab", size: u64::MAX / 2 };
        assert!(huge.describe(&(0..huge.size), |_| String::new()).is_none());
        assert!(huge.describe(&(huge.size - 9..huge.size), |_| String::new()).is_some());
    }
}
