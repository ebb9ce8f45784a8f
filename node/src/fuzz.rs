//! For the crate `hfcache-fuzz` only: gives made-up text to what this crate reads from its files, its users
//! and the kernel.

use crate::admin::server;
use crate::data::config::Config;
use crate::data::members::FirstMembers;
use crate::data::registry::RegisteredNode;
use crate::{address, metrics, units};

/// `hfcache.toml`.
pub fn config(text: &str) {
    if let Ok(config) = Config::parse(text) {
        let written = config.new_text().map(|text| Config::parse(&text));
        assert!(matches!(&written, Ok(Ok(again)) if *again == config), "{written:?} instead of {config:?}");
    }
}

/// A request to the running node, and JSON files.
pub fn json(bytes: &[u8]) {
    if let Ok((_, op, request)) = server::parse(bytes) {
        assert_eq!(request["op"], op);
    }
    let _ = serde_json::from_slice::<FirstMembers>(bytes);
    let _ = serde_json::from_slice::<RegisteredNode>(bytes);
}

/// Sizes, durations and times, and lists from the kernel.
pub fn text(text: &str) {
    let _ = units::parse_size(text);
    if let Ok(span) = units::parse_span(text) {
        assert_eq!(units::parse_span(&units::span(span.as_secs())), Ok(span));
    }
    if let Some(time) = units::parse_utc(text) {
        let again = units::parse_utc(&units::utc(time));
        assert!(again.is_some_and(|again| (0..1_000_000_000).contains(&(time.0 - again.0))), "{text}");
    }
    let _ = address::connected(text);
    let _ = address::global(text);
    let _ = metrics::parse_counters(text);
}
