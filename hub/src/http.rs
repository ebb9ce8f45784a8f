//! Requests, responses and errors, whatever they are about.

pub(crate) mod audit;
pub(crate) mod body;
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
pub(crate) mod response;
pub(crate) mod route;
pub(crate) mod signed_url;
