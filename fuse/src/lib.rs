//! The mount: it serves the kernel's requests from the files of the cluster.
//!
//! ```text
//! kernel     the FUSE protocol: bytes to requests, replies to bytes; mounting; notifications
//!   │  request    what the kernel can ask, as values
//!   ▼
//! twins      a second inode for files whose first one cannot use the local copy
//!   ▼
//! views      a view of the cache for each user, in which clients may write
//!   ▼
//! export     how this mount shows the tree: a part of it, mapped ids, fewer permissions (optional)
//!   ▼
//! server     turns each request into a call of `hfcache_files`
//! ```

pub mod export;
pub mod kernel;
pub mod request;
mod server;
mod twins;
pub mod views;

pub use server::Server;
pub use twins::Twins;
