//! Sends shards to their holders and fetches them.

pub(crate) mod arrivals;
pub(crate) mod fetch;
pub(crate) mod free_table;
pub(crate) mod holders;
pub(crate) mod pass_on;
pub(crate) mod put;
pub(crate) mod service;
pub(crate) mod speeds;
