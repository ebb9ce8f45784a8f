//! The mount: it serves the kernel's requests from the files of the cluster.
//!
//! ```text
//! kernel     the FUSE protocol: bytes to requests, replies to bytes; mounting; notifications
//!   │  request    what the kernel can ask, as values
//!   ▼
//! repeats    tries reads again that have failed because of a pause of this node
//!   ▼
//! twins      a second inode for files whose first one cannot use the local copy
//!   ▼
//! views      a view of the cache for each user, in which clients may write
//!   ▼
//! export     how this mount shows the tree: a part of it, mapped ids, fewer permissions (optional)
//!   ▼
//! server     turns each request into a call of `hfcache_files`
//! ```
//!
//! Until a node can serve files, `stand_in` takes the place of all layers below `kernel`.

pub mod export;
pub mod kernel;
mod repeats;
pub mod request;
mod server;
mod stand_in;
mod twins;
pub mod views;

pub use repeats::Repeats;
pub use server::Server;
pub use stand_in::StandIn;
pub use twins::Twins;
