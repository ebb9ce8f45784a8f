//! Requests about the Hugging Face cache.

pub mod changes;
pub mod convert;
pub mod copies;
pub mod managed;
pub mod stored;
pub mod warm;
