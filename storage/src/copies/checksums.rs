//! Stored checksums depend on the content that the bytes belong to, so that those of another copy never pass.

use hfcache_base::crc;
use hfcache_base::placement::mix;
use hfcache_base::seam::LocalKey;
use std::ops::Range;

fn seed(key: LocalKey, offset: u64) -> u32 {
    mix(key.fingerprint ^ mix(key.ino.0 ^ mix(offset))) as u32
}

pub(super) fn checksum(key: LocalKey, offset: u64, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(seed(key, offset), bytes)
}

/// XOR with this turns the plain CRC of a block into its [`checksum`] and back, because CRCs are linear.
pub(super) fn mask(key: LocalKey, block: &Range<u64>) -> u32 {
    crc::combine(seed(key, block.start), 0, block.end - block.start)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::limits::MIB;

    #[test]
    fn the_mask_gives_the_stored_checksum() {
        let key = LocalKey { ino: hfcache_base::InodeId(7), version: 1, fingerprint: 99 };
        for block in [0..MIB, MIB..2 * MIB, MIB..MIB + 7] {
            let bytes = vec![3; (block.end - block.start) as usize];
            assert_eq!(crc32c::crc32c(&bytes) ^ mask(key, &block), checksum(key, block.start, &bytes));
        }
    }
}
