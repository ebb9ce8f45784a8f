//! The checksum in the manifest of a backup. Without it, one flipped bit could open a private repository. Pure.

use aws_lc_rs::digest::{SHA256, digest};
use hfcache_layout::etag::hex;
use serde::de::IgnoredAny;

/// One fault cannot destroy both this and [`END`], so a sealed manifest never passes for one without a checksum.
const BEGIN: &[u8] = br#"{"sealed":true,"#;
const END: &[u8] = b"\"}\n";

fn trailer(body: &[u8]) -> Vec<u8> {
    [br#","sha256":""#.as_slice(), hex(digest(&SHA256, body)).as_bytes(), END].concat()
}

/// `object` is JSON without white space around it.
pub(crate) fn seal(object: &[u8]) -> Vec<u8> {
    let mut sealed = [BEGIN, &object[1..object.len() - 1]].concat();
    sealed.extend(trailer(&sealed));
    sealed
}

/// Whether it has a checksum that does not match.
pub(crate) fn is_broken(json: &[u8]) -> bool {
    let (body, found) = json.split_at(json.len().saturating_sub(trailer(b"").len()));
    let has_trailer = found.starts_with(br#","sha256":""#) && found.ends_with(END);
    (json.starts_with(BEGIN) || has_trailer) && found != trailer(body)
}

/// Whether it is sealed and sound, or JSON without a checksum.
pub(crate) fn is_sound(json: &[u8]) -> bool {
    !is_broken(json) && (json.starts_with(BEGIN) || serde_json::from_slice::<IgnoredAny>(json).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_and_every_cut_is_noticed() {
        let plain = br#"{"records":[{"readers":{"group":7}}]}"#;
        let sealed = seal(plain);
        assert!(
            is_sound(plain) && is_sound(&sealed) && serde_json::from_slice::<IgnoredAny>(&sealed).is_ok()
        );
        for at in 0..sealed.len() {
            assert!(!is_sound(&sealed[..at]), "cut at {at}");
            for bit in 0..8 {
                let mut flipped = sealed.clone();
                flipped[at] ^= 1 << bit;
                assert!(!is_sound(&flipped), "bit {bit} of byte {at}");
            }
        }
    }
}
