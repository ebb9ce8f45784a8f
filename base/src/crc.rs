//! Computes the CRC-32C of joined byte strings from those of the parts, without the bytes. The function of
//! the crate `crc32c` for this takes as long as the CRC of a whole MiB.

/// CRCs are polynomials with x^0 in the highest bit.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// What a CRC is multiplied by when 2^n bytes follow.
static POWERS: [u32; 64] = {
    let mut powers = [1 << (31 - 8); 64];
    let mut n = 1;
    while n < powers.len() {
        powers[n] = multiply(powers[n - 1], powers[n - 1]);
        n += 1;
    }
    powers
};

const fn multiply(mut a: u32, mut b: u32) -> u32 {
    let mut product = 0;
    while a != 0 {
        product ^= b * (a >> 31);
        a <<= 1;
        b = (b >> 1) ^ (POLYNOMIAL * (b & 1));
    }
    product
}

/// The CRC of two byte strings, one after the other. `len` is the length of the second.
pub fn combine(mut first: u32, second: u32, mut len: u64) -> u32 {
    while len != 0 {
        first = multiply(first, POWERS[len.trailing_zeros() as usize]);
        len &= len - 1;
    }
    first ^ second
}

/// The CRC of a byte string that is followed by `len` zeros.
pub fn append_zeros(crc: u32, len: u64) -> u32 {
    !combine(!crc, 0, len)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crc32c::{crc32c, crc32c_append};

    #[test]
    fn the_results_are_those_of_the_joined_bytes() {
        let first = crc32c(b"first");
        for len in [0, 1, 7, 4_096, 99_999, 1 << 20] {
            let second = vec![3; len];
            assert_eq!(combine(first, crc32c(&second), len as u64), crc32c_append(first, &second));
            assert_eq!(append_zeros(first, len as u64), crc32c_append(first, &vec![0; len]));
        }
    }
}
