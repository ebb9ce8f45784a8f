//! Sums of multiples of byte strings in GF(2^8), which is all that erasure coding does with data. A crate of
//! its own, so that it is optimised in debug builds, too.
//!
//! A product is the sum of two table entries, one for each half of the byte. Vector instructions look up 16
//! or 32 of them at once.

mod lanes;

use lanes::{Table, combine_with};

/// x^8 + x^4 + x^3 + x^2 + 1, as in reed-solomon-erasure and ISA-L. Stored shards depend on it.
const POLYNOMIAL: u16 = 0x11d;
/// How many outputs are computed in one pass over the inputs.
const CONCURRENCY: usize = 3;

static TABLES: [Table; 256] = {
    let mut tables = [[[0; 16]; 2]; 256];
    let mut at = 0;
    while at < 256 * 16 {
        let factor = at / 16;
        let half = at % 16;
        tables[factor][0][half] = multiply(factor as u8, half as u8);
        tables[factor][1][half] = multiply(factor as u8, (half as u8) << 4);
        at += 1;
    }
    tables
};

const fn multiply(a: u8, mut b: u8) -> u8 {
    let mut a = a as u16;
    let mut product = 0;
    while b != 0 {
        product ^= a * (b & 1) as u16;
        a = (a << 1) ^ (POLYNOMIAL * (a >> 7));
        b >>= 1;
    }
    product as u8
}

#[derive(Clone, Copy, Debug)]
enum Set {
    Plain,
    #[cfg(target_arch = "x86_64")]
    Ssse3,
    #[cfg(target_arch = "x86_64")]
    Avx2,
    #[cfg(target_arch = "aarch64")]
    Neon,
}

/// A set of instructions that this processor has. All give the same result.
#[derive(Clone, Copy, Debug)]
pub struct Instructions(Set, &'static str);

impl Instructions {
    /// The slowest first.
    pub fn available() -> impl Iterator<Item = Self> {
        let all = [
            (Self(Set::Plain, "plain"), true),
            #[cfg(target_arch = "x86_64")]
            (Self(Set::Ssse3, "SSSE3"), is_x86_feature_detected!("ssse3")),
            #[cfg(target_arch = "x86_64")]
            (Self(Set::Avx2, "AVX2"), is_x86_feature_detected!("avx2")),
            #[cfg(target_arch = "aarch64")]
            (Self(Set::Neon, "NEON"), std::arch::is_aarch64_feature_detected!("neon")),
        ];
        all.into_iter().filter_map(|(set, is_there)| is_there.then_some(set))
    }

    pub fn best() -> Self {
        Self::available().last().unwrap_or(Self(Set::Plain, "plain"))
    }

    pub const fn name(self) -> &'static str {
        self.1
    }

    /// Sets output `j` to the sum of `factors[j] * bytes` over all inputs, which are `(factors, bytes)`.
    ///
    /// # Panics
    ///
    /// If inputs and outputs differ in length, or an input lacks a factor.
    pub fn combine(self, inputs: &[(&[u8], &[u8])], outputs: &mut [&mut [u8]]) {
        for (outputs, first) in outputs.chunks_mut(CONCURRENCY).zip((0..).step_by(CONCURRENCY)) {
            match outputs {
                [a] => self.pass(inputs, first, [a]),
                [a, b] => self.pass(inputs, first, [a, b]),
                [a, b, c] => self.pass(inputs, first, [a, b, c]),
                _ => unreachable!("chunks have one to three outputs"),
            }
        }
    }

    fn pass<const N: usize>(self, inputs: &[(&[u8], &[u8])], first: usize, mut outputs: [&mut [u8]; N]) {
        let tables = |factors: &[u8]| std::array::from_fn(|at| TABLES[usize::from(factors[first + at])]);
        let inputs: Vec<([Table; N], &[u8])> =
            inputs.iter().map(|(factors, bytes)| (tables(factors), *bytes)).collect();
        // SAFETY: only `available` makes a `Self`, and only for instructions that the processor has.
        let done = unsafe {
            match self.0 {
                Set::Plain => 0,
                #[cfg(target_arch = "x86_64")]
                Set::Ssse3 => lanes::x86::with_ssse3(&inputs, &mut outputs),
                #[cfg(target_arch = "x86_64")]
                Set::Avx2 => lanes::x86::with_avx2(&inputs, &mut outputs),
                #[cfg(target_arch = "aarch64")]
                Set::Neon => lanes::arm::with_neon(&inputs, &mut outputs),
            }
        };
        // SAFETY: single bytes need no special instructions.
        unsafe { combine_with::<u8, N>(&inputs, &mut outputs, done) };
    }
}
