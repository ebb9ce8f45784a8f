//! What tests, fuzzers and the simulator share.

#[doc(hidden)]
pub mod fuzz;
pub mod golden;
pub mod planted;
pub mod seeded_rng;

/// An access control list of (tag, permissions, id) in the kernel's format. It need not be valid.
pub fn raw_acl(entries: &[(u16, u16, u32)]) -> Vec<u8> {
    let mut out = 2u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        out.extend_from_slice(&tag.to_le_bytes());
        out.extend_from_slice(&permissions.to_le_bytes());
        out.extend_from_slice(&id.to_le_bytes());
    }
    out
}
