//! Stores data on disks: erasure coding, shard files, local copies, reads, repair and garbage collection.
//!
//! From top to bottom:
//!
//! ```text
//! store     the chunk store of one node, as used by the mount
//! upkeep    keeps every shard where it should be: compares, repairs, scrubs and encodes again
//! survey    counts chunks, and asks all nodes where shards are and how much space they have
//! transfer  sends shards to their holders and back, and passes cells on between readers
//! copies    local files with data that was read or is being written
//! local     the shards on the disks of this node
//! format    compression, erasure coding, the shard file, and the redundancy of a chunk (pure)
//! namespace access to the metadata, which is only available while the node runs
//! status    orders to the store, and what it reports
//! ```

mod copies;
mod format;
mod local;
mod namespace;
mod status;
mod store;
mod survey;
mod transfer;
mod upkeep;

pub use copies::{CheckMount, CopyDir, CopyStore, CopyStoreOptions, EvictionInfo, EvictionPriority};
pub use format::codec::encode;
pub use format::condition::{Condition, RedundancyCheck, wanted};
pub use format::shard::{HEADER_LARGE, HEADER_SMALL, Header, ShardKey};
pub use format::{codec, compressed};
pub use hfcache_galois::Instructions;
pub use local::LocalShards;
pub use local::disk::RealDisk;
pub use local::files::ShardFiles;
pub use local::pool::IoPool;
pub use local::space_monitor::SpaceStatus;
pub use status::{
    CompressOrder, CompressProgress, DiskStatus, DiskUse, Redundancy, RepairWork, ScanCounts, ScrubOrder,
};
pub use store::{PriorityOf, Store, StoreOptions};
pub use survey::chunk_counts::SchemeCounts;
pub use survey::fsck::{Findings, Held, Located, fsck, locate};
pub use survey::losses::{Losses, losses, serve_stopped};
pub use transfer::pass_on::{ARRIVAL_TIMEOUT, CellId, CellReaders, CellWindow, NodeInDomain, SHARING};
pub use transfer::put::scheme_for;
pub use transfer::service::{Reply, Request, ShardService};
pub use upkeep::scrub::ScrubProgress;
pub use upkeep::throttle::UpkeepThrottle;
