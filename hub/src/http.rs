//! Connections, requests and responses, whatever they are about.

pub(crate) mod admission;
pub(crate) mod audit;
pub(crate) mod body;
pub(crate) mod connection;
pub(crate) mod describe;
pub(crate) mod hub_names;
pub(crate) mod intercept;
pub(crate) mod interim;
pub(crate) mod json;
pub(crate) mod mounted;
pub(crate) mod pages;
pub(crate) mod peer;
pub(crate) mod refusal;
pub(crate) mod response;
pub(crate) mod route;
pub(crate) mod server;
pub(crate) mod signed_url;
pub(crate) mod table;
pub(crate) mod tls;
