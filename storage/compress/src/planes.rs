//! Splits words of four bytes into planes, and joins them. Each half of a word is first rotated left by one
//! bit, which moves the sign away and the whole exponent of a bf16 or fp32 into one byte.
//!
//! The compiler vectorises the loops: with SSE2 or NEON, and once more with AVX2, which is chosen at run
//! time.

pub(crate) const PLANES: usize = 4;

pub(crate) type Word = [u8; PLANES];

/// The bytes that a word has in the planes.
#[inline(always)]
pub(crate) fn rotate([a, b, c, d]: Word) -> Word {
    [a << 1 | b >> 7, b << 1 | a >> 7, c << 1 | d >> 7, d << 1 | c >> 7]
}

#[inline(always)]
fn rotate_back([a, b, c, d]: Word) -> Word {
    [a >> 1 | b << 7, b >> 1 | a << 7, c >> 1 | d << 7, d >> 1 | c << 7]
}

/// Splits words into planes of bytes. Each plane must have a byte for each word.
pub(crate) fn split(words: &[Word], planes: [&mut [u8]; PLANES]) {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        // SAFETY: the processor has these instructions.
        return unsafe { split_with_avx2(words, planes) };
    }
    split_words(words, planes);
}

/// Joins planes of bytes into words. Each plane must have a byte for each word.
pub(crate) fn join(planes: [&[u8]; PLANES], words: &mut [Word]) {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        // SAFETY: the processor has these instructions.
        return unsafe { join_with_avx2(planes, words) };
    }
    join_words(planes, words);
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn split_with_avx2(words: &[Word], planes: [&mut [u8]; PLANES]) {
    split_words(words, planes);
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn join_with_avx2(planes: [&[u8]; PLANES], words: &mut [Word]) {
    join_words(planes, words);
}

#[inline(always)]
fn split_words(words: &[Word], planes: [&mut [u8]; PLANES]) {
    let [a, b, c, d] = planes;
    for ((((word, a), b), c), d) in words.iter().zip(a).zip(b).zip(c).zip(d) {
        [*a, *b, *c, *d] = rotate(*word);
    }
}

#[inline(always)]
fn join_words(planes: [&[u8]; PLANES], words: &mut [Word]) {
    let [a, b, c, d] = planes;
    for ((((word, a), b), c), d) in words.iter_mut().zip(a).zip(b).zip(c).zip(d) {
        *word = rotate_back([*a, *b, *c, *d]);
    }
}
