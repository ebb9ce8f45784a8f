//! Requests, responses and errors, whatever they are about.

pub(crate) mod audit;
pub(crate) mod body;
pub(crate) mod cause;
pub(crate) mod client;
pub(crate) mod connection;
pub(crate) mod content;
pub(crate) mod credentials;
pub(crate) mod describe;
pub(crate) mod error;
pub(crate) mod hub_names;
pub(crate) mod json;
pub(crate) mod limits;
pub(crate) mod mounted;
pub(crate) mod pages;
pub(crate) mod refusal;
pub(crate) mod response;
pub(crate) mod route;
pub(crate) mod signed_url;

/// What TLS uses, in both directions.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but is far quicker to build")]
pub(crate) fn cryptography() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}
