//! One loop for all instruction sets, and what it needs of each.

/// The products of a factor with the low and with the high half of a byte.
pub type Table = [[u8; 16]; 2];

/// Bytes that the processor works on at once.
///
/// # Safety
///
/// The processor must have the instructions of the type, and pointers must be valid for its size.
pub trait Lanes: Copy {
    unsafe fn zero() -> Self;
    /// Reads a value, and returns the low and the high halves of its bytes.
    unsafe fn halves(from: *const u8) -> [Self; 2];
    /// Adds the products of these halves.
    unsafe fn add(self, table: &Table, halves: [Self; 2]) -> Self;
}

/// Computes the outputs from the offset `from` on, as far as whole steps reach. Returns where it has stopped.
///
/// # Safety
///
/// The processor must have the instructions of `L`.
#[inline(always)]
pub unsafe fn combine_with<L: Lanes, const N: usize>(
    inputs: &[([Table; N], &[u8])],
    outputs: &mut [&mut [u8]; N],
    from: usize,
) -> usize {
    let len = outputs[0].len();
    let width = size_of::<L>();
    let mut lengths =
        inputs.iter().map(|(_, bytes)| bytes.len()).chain(outputs.iter().map(|bytes| bytes.len()));
    assert!(lengths.all(|other| other == len), "inputs and outputs differ in length");
    // Two vectors share each load of a table. Single bytes have to reach the end.
    let vectors = width.min(2);
    let mut at = from;
    while at + vectors * width <= len {
        // SAFETY: all slices have `len` bytes, and the step ends within them.
        unsafe {
            let mut sums = [[L::zero(); 2]; N];
            for (tables, bytes) in inputs {
                let halves = [0, vectors - 1].map(|vector| bytes.as_ptr().add(at + vector * width));
                let halves = [L::halves(halves[0]), L::halves(halves[1])];
                for (sum, table) in sums.iter_mut().zip(tables) {
                    *sum = [sum[0].add(table, halves[0]), sum[1].add(table, halves[1])];
                }
            }
            for (sum, output) in sums.iter().zip(outputs.iter_mut()) {
                std::ptr::copy_nonoverlapping(
                    sum.as_ptr().cast(),
                    output.as_mut_ptr().add(at),
                    vectors * width,
                );
            }
        }
        at += vectors * width;
    }
    at
}

impl Lanes for u8 {
    unsafe fn zero() -> Self {
        0
    }

    unsafe fn halves(from: *const u8) -> [Self; 2] {
        // SAFETY: see the trait.
        let byte = unsafe { from.read() };
        [byte & 15, byte >> 4]
    }

    unsafe fn add(self, table: &Table, [low, high]: [Self; 2]) -> Self {
        self ^ table[0][usize::from(low & 15)] ^ table[1][usize::from(high & 15)]
    }
}

/// Implements [`Lanes`] for a vector type, and a function that runs the loop with it.
macro_rules! vector {
    ($name:ident, $feature:literal, $type:ty, $splat:ident, $and:ident, $xor:ident, $look_up:ident, $high:expr, $table:expr) => {
        // SAFETY of all blocks: see the trait.
        impl Lanes for $type {
            #[inline(always)]
            unsafe fn zero() -> Self {
                unsafe { $splat(0) }
            }

            #[inline(always)]
            unsafe fn halves(from: *const u8) -> [Self; 2] {
                unsafe {
                    let bytes = from.cast::<Self>().read_unaligned();
                    [$and(bytes, $splat(15)), $and($high(bytes), $splat(15))]
                }
            }

            #[inline(always)]
            unsafe fn add(self, table: &Table, [low, high]: [Self; 2]) -> Self {
                unsafe {
                    $xor(self, $xor($look_up($table(&table[0]), low), $look_up($table(&table[1]), high)))
                }
            }
        }

        #[target_feature(enable = $feature)]
        pub fn $name<const N: usize>(inputs: &[([Table; N], &[u8])], outputs: &mut [&mut [u8]; N]) -> usize {
            // SAFETY: this function can only be called if the processor has the instructions.
            unsafe { combine_with::<$type, N>(inputs, outputs, 0) }
        }
    };
}

#[cfg(target_arch = "x86_64")]
pub mod x86 {
    use super::{Lanes, Table, combine_with};
    use std::arch::x86_64::*;

    #[inline(always)]
    fn once(table: &[u8; 16]) -> __m128i {
        // SAFETY: any 16 bytes are a vector.
        unsafe { std::mem::transmute(*table) }
    }

    #[inline(always)]
    unsafe fn twice(table: &[u8; 16]) -> __m256i {
        // SAFETY: the caller has AVX2.
        unsafe { _mm256_broadcastsi128_si256(once(table)) }
    }

    vector! { with_ssse3, "ssse3", __m128i, _mm_set1_epi8, _mm_and_si128, _mm_xor_si128, _mm_shuffle_epi8,
    _mm_srli_epi64::<4>, once }
    vector! { with_avx2, "avx2", __m256i, _mm256_set1_epi8, _mm256_and_si256, _mm256_xor_si256, _mm256_shuffle_epi8,
    _mm256_srli_epi64::<4>, twice }
}

#[cfg(target_arch = "aarch64")]
pub mod arm {
    use super::{Lanes, Table, combine_with};
    use std::arch::aarch64::*;

    #[inline(always)]
    fn once(table: &[u8; 16]) -> uint8x16_t {
        // SAFETY: any 16 bytes are a vector.
        unsafe { std::mem::transmute(*table) }
    }

    vector! { with_neon, "neon", uint8x16_t, vdupq_n_u8, vandq_u8, veorq_u8, vqtbl1q_u8, vshrq_n_u8::<4>, once }
}
