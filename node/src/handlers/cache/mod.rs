//! Requests about the Hugging Face cache.

pub mod changes;
pub mod convert;
pub mod copies;
pub mod managed;
pub mod pods;
pub mod stored;
pub mod warm;
