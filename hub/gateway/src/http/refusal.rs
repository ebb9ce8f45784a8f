//! Makes a refusal reach the person behind a client. Pure.

use super::error::{ApiError, GATED, NO_REPO};
use crate::http::client::HubClient;
use hfcache_base::meta::Timestamp;
use hyper::Method;
use hyper::http::request::Parts;
use std::time::Duration;

/// A loader sends several requests within this time.
const QUIET_TIME: Duration = Duration::from_secs(10);

/// Names whom to ask, unless a message does so already.
pub fn add_contact(message: &mut String, contact: &str) {
    if !message.contains(contact) {
        *message += &format!(" (contact: {contact})");
    }
}

/// The topic of the warning about a refusal. A process prints each topic once, but a notebook lives long, and its
/// user tries again.
pub fn topic(message: &str, now: Timestamp) -> String {
    format!(
        "refused-{}-{}",
        &blake3::hash(message.as_bytes()).to_hex()[..8],
        now.0 / QUIET_TIME.as_nanos() as i64
    )
}

/// Lets Python clients take the refusal of a request that only reads for what it is.
pub fn set_code(error: &mut ApiError, head: &Parts) {
    // `huggingface_hub` blames the internet connection if a question about a file or repository fails, unless the
    // repository is missing or gated. Only for a gated one, its users pass on the message.
    let is_question = head.method == Method::HEAD || head.uri.path().starts_with("/api/");
    if is_question && HubClient::of(head).python.is_some() {
        error.code = error.code.filter(|code| *code == NO_REPO).or(Some(GATED));
    }
}
