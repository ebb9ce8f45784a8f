//! For the crate `hfcache-fuzz` only: gives made-up input to what this crate reads from its users and from
//! Kubernetes.

pub use crate::kubernetes::csi::fuzz::volume;
use crate::parse;
use hfcache_base::meta::Timestamp;
use jiff::tz::TimeZone;

/// A point in time, as people type it.
pub fn time(text: &str) {
    let _ = parse::parse_in_zone(text, Timestamp(1_800_000_000_000_000_000), TimeZone::UTC);
}
