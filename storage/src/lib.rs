//! Stores data on disks: erasure coding, shard files, hot copies, reads, repair and garbage collection.
//!
//! From top to bottom, where each module only uses those below it:
//!
//! - [`store`] is the chunk store of one node, as used by the mount.
//! - [`upkeep`] checks and cleans up this node's shards, [`scrub`] finds damage, and [`repair`] corrects both; [`free_space`] knows how much the
//!   cluster can still store; [`losses`] determines what would be lost with a node, and [`fsck`] what is lost now. Both
//!   use [`locate`], which finds shards on all nodes.
//! - `probe` finds disks that have failed, and `room` those that are full.
//! - [`put`] and [`fetch`] send the shards of a chunk to their holders and back.
//! - [`holders`] are the nodes that hold shards; [`service`] is the protocol between them. With [`pass_on`], nodes that read the same
//!   file help them.
//! - [`local`] has the shards of this node: [`index`] says which, [`shard_files`] reads and writes them.
//! - [`hot`] manages local files for cached and staged data.
//! - `arrivals` tells slow nodes from a busy network. [`disk`] is the real disk, [`pool`] has threads for blocking calls.
//! - [`codec`] (erasure coding), [`shard`] (the file format), [`condition`] (the redundancy of a chunk) and [`compare`] (what
//!   should be here) are pure.

mod arrivals;
pub mod codec;
pub mod compare;
pub mod condition;
mod direct_io;
pub mod disk;
pub mod fetch;
pub mod free_space;
pub mod fsck;
pub mod holders;
pub mod hot;
pub mod index;
pub mod local;
pub mod locate;
pub mod losses;
pub mod namespace;
pub mod pace;
pub mod pass_on;
pub mod pool;
mod probe;
pub mod put;
pub mod recode;
pub mod repair;
mod room;
pub mod scrub;
pub mod service;
pub mod shard;
pub mod shard_files;
pub mod status;
pub mod store;
pub mod upkeep;

pub use disk::RealDisk;
pub use pace::Pace;
pub use room::Room;
pub use scrub::{ScrubOrder, ScrubProgress};
pub use status::{DiskStatus, DiskUse, Redundancy, RepairWork};
pub use store::{Store, StoreOptions};
