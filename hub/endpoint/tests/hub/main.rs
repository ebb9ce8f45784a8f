//! The endpoint on an in-memory cluster, and caches in ordinary directories.

mod bundle;
mod cost;
mod directory;
mod endpoint;
#[path = "../../../../sim/src/entropy.rs"]
mod entropy;
mod large_files;
mod limits;
mod space;
mod threads;
mod uploads;
