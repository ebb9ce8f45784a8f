//! The endpoint on an in-memory cluster, and caches in ordinary directories.

mod bundle;
mod directory;
mod endpoint;
mod limits;
mod space;
mod threads;
mod uploads;
