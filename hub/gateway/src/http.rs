//! Requests, responses and errors, whatever they are about.

pub mod address;
pub mod audit;
pub mod body;
pub(crate) mod cause;
pub mod client;
pub mod connection;
pub mod content;
pub mod credentials;
pub mod describe;
pub mod error;
pub mod hub_names;
pub mod json;
pub mod limits;
pub mod mounted;
pub mod pages;
pub mod refusal;
pub mod response;
pub mod route;
pub mod signed_url;

/// What TLS uses, in both directions.
pub fn cryptography() -> rustls::crypto::CryptoProvider {
    rustls::crypto::aws_lc_rs::default_provider()
}
