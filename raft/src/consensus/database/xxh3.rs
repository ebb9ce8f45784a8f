//! XXH3 with 128 bits and no seed: the checksum of redb's pages. redb does not export it.

const P32: [u64; 3] = [0x9e37_79b1, 0x85eb_ca77, 0xc2b2_ae3d];
const P64: [u64; 5] = [
    0x9e37_79b1_85eb_ca87,
    0xc2b2_ae3d_27d4_eb4f,
    0x1656_67b1_9e37_79f9,
    0x85eb_ca77_c2b2_ae63,
    0x27d4_eb2f_1656_67c5,
];
/// The default secret of the algorithm.
const SECRET: &[u8; 192] = b"\
    \xb8\xfe\x6c\x39\x23\xa4\x4b\xbe\x7c\x01\x81\x2c\xf7\x21\xad\x1c\xde\xd4\x6d\xe9\x83\x90\x97\xdb\
    \x72\x40\xa4\xa4\xb7\xb3\x67\x1f\xcb\x79\xe6\x4e\xcc\xc0\xe5\x78\x82\x5a\xd0\x7d\xcc\xff\x72\x21\
    \xb8\x08\x46\x74\xf7\x43\x24\x8e\xe0\x35\x90\xe6\x81\x3a\x26\x4c\x3c\x28\x52\xbb\x91\xc3\x00\xcb\
    \x88\xd0\x65\x8b\x1b\x53\x2e\xa3\x71\x64\x48\x97\xa2\x0d\xf9\x4e\x38\x19\xef\x46\xa9\xde\xac\xd8\
    \xa8\xfa\x76\x3f\xe3\x9c\x34\x3f\xf9\xdc\xbb\xc7\xc7\x0b\x4f\x1d\x8a\x51\xe0\x4b\xcd\xb4\x59\x31\
    \xc8\x9f\x7e\xc9\xd9\x78\x73\x64\xea\xc5\xac\x83\x34\xd3\xeb\xc3\xc5\x81\xa0\xff\xfa\x13\x63\xeb\
    \x17\x0d\xdd\x51\xb7\xf0\xda\x49\xd3\x16\x55\x26\x29\xd4\x68\x9e\x2b\x16\xbe\x58\x7d\x47\xa1\xfc\
    \x8f\xf8\xb8\xd1\x7a\xd0\x31\xce\x45\xcb\x3a\x8f\x95\x16\x04\x28\xaf\xd7\xfb\xca\xbb\x4b\x40\x7e";
const STRIPE: usize = 64;
const BLOCK: usize = 16 * STRIPE;

/// `None` for 16 bytes or less. They need other formulas, and no page is that short.
pub fn hash(data: &[u8]) -> Option<u128> {
    let (low, high) = match data.len() {
        0..=16 => return None,
        17..=240 => short(data),
        _ => long(data),
    };
    Some(u128::from(high) << 64 | u128::from(low))
}

#[inline(always)]
fn word(bytes: &[u8], at: usize) -> u64 {
    bytes[at..].first_chunk().map_or(0, |word| u64::from_le_bytes(*word))
}

/// Multiplies two words, each mixed with a word of the secret, and folds the product.
fn fold(a: u64, b: u64, secret: usize) -> u64 {
    let product = u128::from(a ^ word(SECRET, secret)) * u128::from(b ^ word(SECRET, secret + 8));
    product as u64 ^ (product >> 64) as u64
}

fn avalanche(sum: u64) -> u64 {
    let sum = (sum ^ sum >> 37).wrapping_mul(0x1656_6791_9e37_79f9);
    sum ^ sum >> 32
}

fn short(data: &[u8]) -> (u64, u64) {
    let len = data.len();
    let mix = |(low, high): (u64, u64), a: usize, b: usize, secret: usize| {
        let [a0, a1, b0, b1] = [a, a + 8, b, b + 8].map(|at| word(data, at));
        (
            low.wrapping_add(fold(a0, a1, secret)) ^ b0.wrapping_add(b1),
            high.wrapping_add(fold(b0, b1, secret + 16)) ^ a0.wrapping_add(a1),
        )
    };
    let start = ((len as u64).wrapping_mul(P64[0]), 0);
    let (low, high) = if len <= 128 {
        (0..len.div_ceil(32)).rev().fold(start, |sums, n| mix(sums, 16 * n, len - 16 * (n + 1), 32 * n))
    } else {
        let (low, high) = (0..4).fold(start, |sums, n| mix(sums, 32 * n, 32 * n + 16, 32 * n));
        let sums = (avalanche(low), avalanche(high));
        let sums = (4..len / 32).fold(sums, |sums, n| mix(sums, 32 * n, 32 * n + 16, 32 * (n - 4) + 3));
        mix(sums, len - 16, len - 32, 103)
    };
    let parts = [(low, P64[0]), (high, P64[3]), (len as u64, P64[1])];
    let mixed = parts.iter().fold(0u64, |sum, (part, prime)| sum.wrapping_add(part.wrapping_mul(*prime)));
    (avalanche(low.wrapping_add(high)), avalanche(mixed).wrapping_neg())
}

fn long(data: &[u8]) -> (u64, u64) {
    let mut sums = [P32[2], P64[0], P64[1], P64[2], P64[3], P32[1], P64[4], P32[0]];
    // The last stripe ends with the data, so it may overlap the one before.
    for block in data[..data.len() - 1].chunks(BLOCK) {
        for (n, stripe) in block.chunks_exact(STRIPE).enumerate() {
            add(&mut sums, stripe, 8 * n);
        }
        if block.len() == BLOCK {
            for (lane, sum) in sums.iter_mut().enumerate() {
                *sum = (*sum ^ *sum >> 47 ^ word(SECRET, 128 + 8 * lane)).wrapping_mul(P32[0]);
            }
        }
    }
    add(&mut sums, &data[data.len() - STRIPE..], 121);
    let merge = |start: u64, secret: usize| {
        let pairs = (0..4).map(|n| fold(sums[2 * n], sums[2 * n + 1], secret + 16 * n));
        avalanche(pairs.fold(start, u64::wrapping_add))
    };
    let len = data.len() as u64;
    (merge(len.wrapping_mul(P64[0]), 11), merge(!len.wrapping_mul(P64[1]), 117))
}

#[inline(always)]
fn add(sums: &mut [u64; 8], stripe: &[u8], secret: usize) {
    let (stripe, secret) = (&stripe[..STRIPE], &SECRET[secret..secret + STRIPE]);
    for lane in 0..8 {
        let value = word(stripe, 8 * lane);
        let keyed = value ^ word(secret, 8 * lane);
        sums[lane ^ 1] = sums[lane ^ 1].wrapping_add(value);
        sums[lane] = sums[lane].wrapping_add((keyed & 0xffff_ffff).wrapping_mul(keyed >> 32));
    }
}
