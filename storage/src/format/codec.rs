//! Erasure coding of chunks. Pure. A chunk is split into cells of [`CELL`] bytes, which are striped over the
//! `k` data shards. The `i`-th cells of all data shards form a row, and each parity shard has one cell per
//! row, as long as the row's longest cell. Shorter cells are treated as zero-padded; the padding is neither
//! stored nor sent.
//!
//! ```text
//! chunk    c0 c1 c2 c3 c4 c5 c6      k = 2, m = 1, the last cell may be short
//! shard 0  c0    c2    c4    c6
//! shard 1     c1    c3    c5    -
//! shard 2  p0    p1    p2    p3      p_r = a * c_2r + b * c_2r+1 in GF(2^8)
//! ```
//!
//! This is the systematic Vandermonde code of reed-solomon-erasure. A shard depends only on `k` and its own
//! index, not on `m`. We get the coefficients from the crate (by running it on unit vectors) and apply them
//! to the cells in place, so nothing is padded and no data cell is copied.

use bytes::Bytes;
use hfcache_base::buffer::{Buffer, split};
use hfcache_base::limits::{CELL, CHUNK_MAX};
use hfcache_base::{Error, Kind, Result, Scheme};
use hfcache_galois::Instructions;
use parking_lot::Mutex;
use reed_solomon_erasure::galois_8::ReedSolomon;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// The bytes of a cell, in pieces.
pub type CellParts = Vec<Bytes>;

/// A cell: its bytes in pieces, and their checksum.
#[derive(Clone, Debug)]
pub struct Cell {
    pub parts: CellParts,
    /// CRC-32C of all parts.
    pub crc: u32,
}

/// The cells of one shard, in order.
#[derive(Clone, Debug, Default)]
pub struct Shard {
    pub cells: Vec<Cell>,
}

impl Shard {
    pub fn crcs(&self) -> Vec<u32> {
        self.cells.iter().map(|c| c.crc).collect()
    }

    /// All bytes, in pieces that share memory with the cells.
    pub fn parts(&self) -> Vec<Bytes> {
        self.cells.iter().flat_map(|c| c.parts.iter().cloned()).collect()
    }

    pub fn len(&self) -> usize {
        self.cells.iter().flat_map(|c| &c.parts).map(Bytes::len).sum()
    }

    /// True for data shards of chunks with fewer cells than data shards.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Plain length of cell `row` of shard `index` of a chunk of `len` bytes; 0 if there is no such cell.
pub fn cell_len(scheme: Scheme, len: u32, index: u8, row: u32) -> u32 {
    scheme.shard_len(len, index).saturating_sub(row.saturating_mul(CELL)).min(CELL)
}

/// Splits a chunk into cells, which share memory with it.
pub(crate) fn cut(data: &[Bytes]) -> Vec<CellParts> {
    split(data, CELL as usize).collect()
}

pub(crate) fn total_len<'a>(parts: impl IntoIterator<Item = &'a Bytes>) -> usize {
    parts.into_iter().map(Bytes::len).sum()
}

/// The checksum of a cell, which is only computed if it is not `known`.
pub(crate) fn checksum(parts: &[Bytes], known: Option<u32>) -> u32 {
    known.unwrap_or_else(|| parts.iter().fold(0, |crc, part| crc32c::crc32c_append(crc, part)))
}

/// Encodes a chunk into `k + m` shards. Data cells share memory with `data`. [`Kind::Invalid`] for an empty
/// chunk, one larger than [`CHUNK_MAX`], or an invalid scheme.
pub fn encode(scheme: Scheme, data: &[Bytes]) -> Result<Vec<Shard>> {
    encode_cells(scheme, cut(data), &[])
}

/// Like [`encode`], for cells of any lengths. `known` has their checksums, or is empty.
pub(crate) fn encode_cells(scheme: Scheme, cells: Vec<CellParts>, known: &[u32]) -> Result<Vec<Shard>> {
    let len = total_len(cells.iter().flatten());
    if len == 0 || len > CHUNK_MAX as usize || scheme.data == 0 {
        return Err(Error::new(Kind::Invalid, format!("chunk of {len} bytes as {scheme}")));
    }
    let k = usize::from(scheme.data);
    let mut shards = vec![Shard::default(); k];
    for (cell, parts) in cells.into_iter().enumerate() {
        let crc = checksum(&parts, known.get(cell).copied());
        shards[cell % k].cells.push(Cell { parts, crc });
    }
    if k == 1 {
        let copy = shards[0].clone();
        shards.resize(usize::from(scheme.total()), copy);
        return Ok(shards);
    }
    let given: Vec<u8> = (0..scheme.data).collect();
    let reconstructors =
        (scheme.data..scheme.total()).map(|parity| Reconstructor::new(scheme, parity, &given));
    let reconstructors = reconstructors.collect::<Result<Vec<_>>>()?;
    let mut parity = vec![Shard::default(); reconstructors.len()];
    for row in 0..shards[0].cells.len() {
        let parts = shards.iter().map(|shard| shard.cells.get(row).map_or(&[][..], |cell| &cell.parts));
        let longest = parts.clone().map(total_len).max().unwrap_or(0);
        let cells = parts.map(|parts| parts.iter().map(AsRef::as_ref).collect()).collect();
        for (shard, out) in parity.iter_mut().zip(make(&reconstructors, cells, longest)) {
            shard.cells.push(Cell { crc: crc32c::crc32c(&out), parts: vec![out] });
        }
    }
    shards.append(&mut parity);
    Ok(shards)
}

/// Computes cells of one shard from cells of `k` others.
#[derive(Clone, Debug)]
pub struct Reconstructor {
    factors: Vec<u8>,
}

impl Reconstructor {
    /// Prepares to compute shard `wanted` from the shards `given`, which must be `k` different ones.
    pub fn new(scheme: Scheme, wanted: u8, given: &[u8]) -> Result<Self> {
        let k = usize::from(scheme.data);
        let total = usize::from(scheme.total());
        let distinct = given.iter().collect::<std::collections::BTreeSet<_>>().len();
        if given.len() != k
            || distinct != k
            || given.iter().any(|g| *g >= scheme.total())
            || wanted >= scheme.total()
        {
            return Err(Error::new(Kind::Invalid, format!("shard {wanted} of {scheme} from {given:?}")));
        }
        if k == 1 {
            return Ok(Self { factors: vec![1] });
        }
        let unit = |at: usize| {
            let mut v = vec![0u8; k];
            v[at] = 1;
            v
        };
        if let Some(at) = given.iter().position(|g| *g == wanted) {
            return Ok(Self { factors: unit(at) });
        }
        let mut shards: Vec<Option<Vec<u8>>> = vec![None; total];
        for (at, index) in given.iter().enumerate() {
            shards[usize::from(*index)] = Some(unit(at));
        }
        code(scheme)?
            .reconstruct(&mut shards)
            .map_err(|e| Error::new(Kind::Internal, format!("decode {scheme}: {e:?}")))?;
        let factors = shards.swap_remove(usize::from(wanted)).unwrap_or_default();
        Ok(Self { factors })
    }

    /// Computes a cell of `len` bytes from the cells of the same row, in the order of `given`. Shorter cells
    /// are treated as zero-padded.
    pub fn cell(&self, cells: &[&[u8]], len: usize) -> Bytes {
        let cells = cells.iter().take(self.factors.len()).map(|cell| VecDeque::from([*cell])).collect();
        make(std::slice::from_ref(self), cells, len).swap_remove(0)
    }
}

/// Computes a cell of `len` bytes for each reconstructor, in one pass over the given cells. Those come in
/// pieces, and may end early.
fn make(reconstructors: &[Reconstructor], mut cells: Vec<VecDeque<&[u8]>>, len: usize) -> Vec<Bytes> {
    let factors = (0..cells.len())
        .map(|cell| reconstructors.iter().map(|reconstructor| reconstructor.factors[cell]).collect());
    let factors: Vec<Vec<u8>> = factors.collect();
    let mut made: Vec<_> = reconstructors.iter().map(|_| Buffer::take(len)).collect();
    let mut at = 0;
    let instructions = Instructions::best();
    while at < len
        && let Some(step) = cells.iter().filter_map(|pieces| Some(pieces.front()?.len().min(len - at))).min()
    {
        let mut inputs = Vec::with_capacity(cells.len());
        for (pieces, factors) in cells.iter_mut().zip(&factors) {
            let Some((now, later)) = pieces.pop_front().map(|piece| piece.split_at(step)) else { continue };
            inputs.push((factors.as_slice(), now));
            if !later.is_empty() {
                pieces.push_front(later);
            }
        }
        let mut outputs: Vec<_> = made.iter_mut().map(|cell| &mut cell[at..at + step]).collect();
        instructions.combine(&inputs, &mut outputs);
        at += step;
    }
    for cell in &mut made {
        cell[at..].fill(0);
    }
    made.into_iter().map(Buffer::into_bytes).collect()
}

/// The code of a scheme. Cached, because creating it inverts a matrix.
fn code(scheme: Scheme) -> Result<Arc<ReedSolomon>> {
    static CODES: Mutex<BTreeMap<(u8, u8), Arc<ReedSolomon>>> = Mutex::new(BTreeMap::new());
    let mut codes = CODES.lock();
    if let Some(code) = codes.get(&(scheme.data, scheme.parity)) {
        return Ok(code.clone());
    }
    let code = ReedSolomon::new(usize::from(scheme.data), usize::from(scheme.parity))
        .map_err(|e| Error::new(Kind::Invalid, format!("scheme {scheme}: {e:?}")))?;
    let code = Arc::new(code);
    codes.insert((scheme.data, scheme.parity), code.clone());
    Ok(code)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(len: usize, seed: u64) -> Vec<u8> {
        let mut x = seed | 1;
        let mut out = vec![0u8; len];
        for chunk in out.chunks_mut(8) {
            x = hfcache_base::placement::mix(x);
            chunk.copy_from_slice(&x.to_le_bytes()[..chunk.len()]);
        }
        out
    }

    /// Splits into uneven pieces that cross cell boundaries.
    fn pieces(data: &[u8], seed: u64) -> Vec<Bytes> {
        let whole = Bytes::copy_from_slice(data);
        let mut at = 0;
        let mut x = seed;
        let mut out = Vec::new();
        while at < whole.len() {
            x = hfcache_base::placement::mix(x);
            let n = (1 + x as usize % (CELL as usize * 3 / 2)).min(whole.len() - at);
            out.push(whole.slice(at..at + n));
            at += n;
        }
        out
    }

    fn flat(shard: &Shard, row: usize) -> Vec<u8> {
        shard.cells.get(row).map_or_else(Vec::new, |c| c.parts.concat())
    }

    fn check(scheme: Scheme, len: u32) {
        let data = bytes(len as usize, u64::from(len));
        let shards = encode(scheme, &pieces(&data, u64::from(len) + 7)).unwrap();
        assert_eq!(shards.len(), usize::from(scheme.total()));
        for (i, shard) in shards.iter().enumerate() {
            assert_eq!(shard.len(), scheme.shard_len(len, i as u8) as usize, "{scheme} {len} shard {i}");
            for (row, cell) in shard.cells.iter().enumerate() {
                let flat = cell.parts.concat();
                assert_eq!(crc32c::crc32c(&flat), cell.crc);
                assert_eq!(flat.len() as u32, cell_len(scheme, len, i as u8, row as u32));
            }
        }
        let k = usize::from(scheme.data);
        let joined: Vec<u8> =
            (0..len.div_ceil(CELL) as usize).flat_map(|c| flat(&shards[c % k], c / k)).collect();
        assert!(joined == data, "{scheme} {len}");
        // Any k shards can restore every other shard.
        for mask in 0u32..1 << scheme.total() {
            if mask.count_ones() != u32::from(scheme.data) {
                continue;
            }
            let given: Vec<u8> = (0..scheme.total()).filter(|i| mask & (1 << i) != 0).collect();
            for wanted in (0..scheme.total()).filter(|i| mask & (1 << i) == 0) {
                let reconstructor = Reconstructor::new(scheme, wanted, &given).unwrap();
                let row = shards[0].cells.len() - 1;
                let from: Vec<Vec<u8>> = given.iter().map(|g| flat(&shards[usize::from(*g)], row)).collect();
                let from: Vec<&[u8]> = from.iter().map(Vec::as_slice).collect();
                let made = reconstructor.cell(&from, cell_len(scheme, len, wanted, row as u32) as usize);
                assert!(
                    made == flat(&shards[usize::from(wanted)], row),
                    "{scheme} {len} {wanted} of {given:?}"
                );
            }
        }
    }

    #[test]
    fn any_k_shards_give_every_other_shard() {
        for (data, parity) in [(1, 0), (1, 1), (1, 2), (1, 3), (2, 1), (2, 2), (3, 2), (4, 2)] {
            let scheme = Scheme { data, parity };
            for len in [1, 4097, CELL - 1, CELL, CELL + 1, 3 * CELL + 5] {
                check(scheme, len);
            }
        }
        check(Scheme { data: 4, parity: 2 }, 8 * CELL);
        check(Scheme { data: 8, parity: 3 }, 2 * CELL + 1);
    }

    /// Stored shards were computed by it.
    #[test]
    fn parity_is_that_of_the_crate() {
        for (k, m) in [(2, 1), (4, 2), (5, 4), (8, 3)] {
            let scheme = Scheme { data: k, parity: m };
            let cell = CELL as usize;
            let data = bytes(usize::from(k) * cell - 77, 9);
            let shards = encode(scheme, &pieces(&data, 4)).unwrap();
            // Each column of bytes is a code word of its own. The crate is slow, so only the last ones are
            // compared.
            let tail = |shard| [flat(shard, 0), vec![0; 77]].concat()[cell - 1_000..cell].to_vec();
            let tails: Vec<_> = shards.iter().map(tail).collect();
            assert!(code(scheme).unwrap().verify(&tails).unwrap(), "{scheme}");
        }
    }

    #[test]
    fn a_parity_shard_does_not_depend_on_how_many_there_are() {
        let data = [Bytes::from(bytes(CELL as usize + 9, 3))];
        let few = encode(Scheme { data: 2, parity: 1 }, &data).unwrap();
        let many = encode(Scheme { data: 2, parity: 3 }, &data).unwrap();
        assert_eq!(few[2].crcs(), many[2].crcs());
    }

    #[test]
    fn data_cells_are_not_copied() {
        let data = Bytes::from(bytes(4 * CELL as usize, 5));
        let shards = encode(Scheme { data: 2, parity: 1 }, std::slice::from_ref(&data)).unwrap();
        assert_eq!(shards[1].cells[1].parts[0].as_ptr(), data[3 * CELL as usize..].as_ptr());
    }

    #[test]
    fn nonsense_is_refused() {
        let s = Scheme { data: 2, parity: 1 };
        assert!(encode(s, &[]).is_err());
        assert!(encode(Scheme { data: 0, parity: 1 }, &[Bytes::from_static(b"x")]).is_err());
        assert!(Reconstructor::new(s, 0, &[1]).is_err());
        assert!(Reconstructor::new(s, 0, &[1, 1]).is_err());
        assert!(Reconstructor::new(s, 0, &[1, 3]).is_err());
        assert!(Reconstructor::new(s, 3, &[1, 2]).is_err());
    }
}
