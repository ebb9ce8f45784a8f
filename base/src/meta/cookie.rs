//! The order of the names in a directory.

use crate::placement::mix;

/// The position of a name in its directory, also its cookie: 63 bits, because the kernel's offsets are
/// signed; never 0, 1 or 2 (start, `.` and `..`), and never the maximum, which some programs take for the
/// end. FNV-1a, then the chunk mixer. Must never change.
pub fn name_cookie(name: &[u8]) -> u64 {
    let fnv = name
        .iter()
        .fold(0xcbf2_9ce4_8422_2325u64, |h, b| (h ^ u64::from(*b)).wrapping_mul(0x0000_0100_0000_01b3));
    (mix(fnv) >> 1).clamp(3, i64::MAX as u64 - 1)
}
