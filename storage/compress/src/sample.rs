//! Chooses the method for a block from the entropy of a small sample. It knows no file formats.

use crate::planes::{PLANES, Word, rotate};
use std::sync::LazyLock;

/// The sample consists of so many runs of so many words, spread evenly.
const RUNS: usize = 16;
const RUN: usize = 64;
const SAMPLE_BYTES: usize = RUNS * RUN * PLANES;
/// Bits per byte above which coding saves too little.
const DENSE: f32 = 7.5;
/// Bits per byte below which data is mostly repetitions, such as masks. A Huffman code misses those.
const SPARSE: f32 = 1.5;
/// Bits per byte that planes must save. Text has the same bytes in all of them.
const GAIN_MIN: f32 = 0.25;

/// `n * log2(n)` for each possible count.
static WEIGHTS: LazyLock<Vec<f32>> =
    LazyLock::new(|| (0..=SAMPLE_BYTES).map(|n| n as f32 * (n.max(1) as f32).log2()).collect());

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    Raw,
    /// zstd at level 1.
    General,
    Planes {
        /// Numbers begin at odd offsets.
        is_odd: bool,
        /// The planes that are worth a Huffman code.
        coded: [bool; PLANES],
    },
}

type Histogram = [u16; 256];

pub(crate) fn choose(block: &[u8]) -> Method {
    if block.len() <= SAMPLE_BYTES {
        return Method::General;
    }
    let unrotated = count(block, |word| word);
    if mean(unrotated.each_ref().map(entropy)) > DENSE {
        return Method::Raw;
    }
    let mixed = entropy(&std::array::from_fn(|byte| unrotated.iter().map(|plane| plane[byte]).sum()));
    let even = count(block, rotate).each_ref().map(entropy);
    let odd = count(&block[1..], rotate).each_ref().map(entropy);
    let is_odd = mean(odd) < mean(even);
    let planes = if is_odd { odd } else { even };
    if mean(planes) < SPARSE || mixed - mean(planes) < GAIN_MIN {
        return Method::General;
    }
    Method::Planes { is_odd, coded: planes.map(|bits| bits <= DENSE) }
}

fn count(block: &[u8], transform: impl Fn(Word) -> Word) -> [Histogram; PLANES] {
    let (words, _) = block.as_chunks();
    let step = (words.len() - RUN) / (RUNS - 1);
    let mut planes = [[0; 256]; PLANES];
    for run in 0..RUNS {
        for word in &words[run * step..][..RUN] {
            for (plane, byte) in planes.iter_mut().zip(transform(*word)) {
                plane[usize::from(byte)] += 1;
            }
        }
    }
    planes
}

/// Bits per byte, with the Miller-Madow correction: a small sample looks more orderly than its source.
fn entropy(histogram: &Histogram) -> f32 {
    let weights = WEIGHTS.as_slice();
    let total = f32::from(histogram.iter().sum::<u16>());
    let weight: f32 = histogram.iter().map(|count| weights[usize::from(*count)]).sum();
    let seen = histogram.iter().filter(|count| **count > 0).count() as f32;
    total.log2() - weight / total + (seen - 1.0) / (2.0 * total * std::f32::consts::LN_2)
}

fn mean(bits: [f32; PLANES]) -> f32 {
    bits.iter().sum::<f32>() / PLANES as f32
}
