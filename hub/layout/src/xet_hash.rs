//! The hashes of Xet: a tree of BLAKE3 hashes over chunks, whose ends depend on their content. See
//! <https://huggingface.co/docs/xet/en/hashing> and <https://huggingface.co/docs/xet/en/chunking>. Pure.

const CHUNK_MIN: usize = 8 << 10;
const CHUNK_MAX: usize = 128 << 10;
/// The start of a chunk, which does not go into the rolling hash.
const SKIPPED: usize = CHUNK_MIN - 65;
/// A chunk ends where the rolling hash has none of these bits.
const END_MASK: u64 = 0xffff << 48;
/// The average, and the most, nodes below a node of the tree.
const BRANCHES: u64 = 4;
const BRANCHES_MAX: usize = 9;

pub(crate) const OF_CHUNK: [u8; 32] = [
    102, 151, 245, 119, 91, 149, 80, 222, 49, 53, 203, 172, 165, 151, 24, 28, 157, 228, 33, 16, 155, 235, 43,
    88, 180, 208, 176, 75, 147, 173, 242, 41,
];
const OF_NODE: [u8; 32] = [
    1, 126, 197, 199, 165, 71, 41, 150, 253, 148, 102, 102, 180, 138, 2, 230, 93, 221, 83, 111, 55, 199, 109,
    210, 248, 99, 82, 230, 74, 83, 113, 63,
];

pub type Hash = [u8; 32];

/// Four numbers, as Xet writes hashes.
fn words(hash: &Hash) -> [u64; 4] {
    let (words, _) = hash.as_chunks();
    std::array::from_fn(|i| words.get(i).map_or(0, |word| u64::from_le_bytes(*word)))
}

pub fn text(hash: &Hash) -> String {
    words(hash).iter().map(|word| format!("{word:016x}")).collect()
}

/// The hash of chunks with these hashes and lengths.
pub(crate) fn tree_hash(mut nodes: Vec<(Hash, u64)>) -> Hash {
    while nodes.len() > 1 {
        let mut above = Vec::new();
        let mut rest = nodes.as_slice();
        while !rest.is_empty() {
            let ends = |(hash, _): &(Hash, u64)| words(hash)[3].is_multiple_of(BRANCHES);
            let most = rest.len().min(BRANCHES_MAX);
            let end = (2..most).find(|i| ends(&rest[*i])).map_or(most, |i| i + 1);
            let (group, others) = rest.split_at(end);
            let listed: String =
                group.iter().map(|(hash, len)| format!("{} : {len}\n", text(hash))).collect();
            let hash = blake3::keyed_hash(&OF_NODE, listed.as_bytes()).into();
            above.push((hash, group.iter().map(|(_, len)| len).sum()));
            rest = others;
        }
        nodes = above;
    }
    nodes.first().map_or([0; 32], |(hash, _)| *hash)
}

/// The Xet hash of a file that is being read.
#[derive(Clone)]
pub struct XetHash {
    chunk_min: usize,
    rolling: u64,
    open: blake3::Hasher,
    chunks: Vec<(Hash, u64)>,
}

impl XetHash {
    /// Two hashers: one cuts files as the specification and `hf_xet` do, and one as `huggingface.js` does.
    /// That also ends a chunk just before its least size, so most large files that a browser has uploaded
    /// have another hash.
    pub(crate) fn both() -> [Self; 2] {
        let open = blake3::Hasher::new_keyed(&OF_CHUNK);
        [CHUNK_MIN, SKIPPED].map(|chunk_min| Self {
            chunk_min,
            rolling: 0,
            open: open.clone(),
            chunks: Vec::new(),
        })
    }

    pub fn update(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            let end = self.find_end(data);
            let (piece, rest) = data.split_at(end.unwrap_or(data.len()));
            self.open.update(piece);
            if end.is_some() {
                self.end_chunk();
            }
            data = rest;
        }
    }

    /// How many of these bytes complete the open chunk.
    fn find_end(&mut self, data: &[u8]) -> Option<usize> {
        let before = self.open.count() as usize;
        let room = CHUNK_MAX - before;
        let (mut at, end) = (SKIPPED.saturating_sub(before), room.min(data.len()));
        let mut rolling = self.rolling;
        while at < end {
            rolling = (rolling << 1).wrapping_add(gearhash::DEFAULT_TABLE[usize::from(data[at])]);
            at += 1;
            if rolling & END_MASK == 0 && before + at >= self.chunk_min {
                return Some(at);
            }
        }
        self.rolling = rolling;
        (end == room).then_some(end)
    }

    fn end_chunk(&mut self) {
        self.chunks.push((self.open.finalize().into(), self.open.count()));
        self.open.reset();
        self.rolling = 0;
    }

    pub fn finish(mut self) -> String {
        if self.open.count() > 0 {
            self.end_chunk();
        }
        if self.chunks.is_empty() {
            return text(&[0; 32]);
        }
        text(blake3::keyed_hash(&[0; 32], &tree_hash(self.chunks)).as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hashes(content: &[u8], piece: usize) -> [String; 2] {
        XetHash::both().map(|mut hash| {
            content.chunks(piece).for_each(|piece| hash.update(piece));
            hash.finish()
        })
    }

    #[test]
    fn hashes_are_those_of_hf_xet() {
        let next = |state: &u64| {
            Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407))
        };
        let random = std::iter::successors(next(&1), next).map(|state| (state >> 56) as u8);
        let long = Vec::from_iter(random.take(1 << 20).chain(vec![0; 300_000]));
        // From `hf_xet.hash_files`.
        for piece in [1_000, 1 << 20] {
            assert_eq!(
                hashes(&long, piece)[0],
                "20384f22639716e9aec3723dff06701132e249c34f60a16d3fadebe26d0e2651"
            );
        }
        assert_eq!(
            hashes(b"hello", 2)[0],
            "48a3213a086cad271381aafe47232eb5df291a963cebbfec071972eff45eb422"
        );
        assert_eq!(hashes(b"", 1)[0], "0".repeat(64));
    }

    #[test]
    fn only_browsers_end_a_chunk_before_its_least_size() {
        let end = "e11c3d2e7fb2abb97bf8164033a5bc9f20535e539385f13df3b6708a1dc88cae\
                   9a601a9af094fc946539b9c65a85830e8818bb17ebc8f52d63737b57863a0576";
        let end = data_encoding::HEXLOWER.decode(end.as_bytes()).unwrap();
        let ending_at = |len: usize| hashes(&[vec![0; len - 64], end.clone(), vec![0; 100]].concat(), 999);
        let [specified, of_browser] = ending_at(CHUNK_MIN - 1);
        assert_eq!(specified, "40539cf509ca6bc100769a5805a8c99c041dc787cd66e1619a37f15a2df7a560");
        assert_ne!(specified, of_browser);
        assert_eq!(
            ending_at(CHUNK_MIN),
            ["86816060c0d5aedc8f476b1ec70ee53115a02bc12b104cfe7dfbf757a499c587"; 2]
        );
    }
}
