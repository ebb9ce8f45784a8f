//! Requests about the Hugging Face cache.

pub mod backup;
pub mod changes;
pub mod convert;
pub mod copies;
pub mod downloads;
pub mod managed;
pub mod mirror;
pub mod on_repo;
pub mod pods;
pub mod prune;
pub mod questions;
pub mod removal;
pub mod settings;
pub mod space;
pub mod space_host;
pub mod stored;
pub mod usage;
pub mod wanted;
pub mod warm;
pub mod withdraw;
