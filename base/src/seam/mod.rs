//! The traits that connect the crates with each other and with the outside world. Each has one real
//! implementation; the simulator replaces clock, network, disk and randomness.

pub mod chunks;
pub mod clock;
pub mod disk;
pub mod index;
pub mod lists;
pub mod meta;
pub mod net;
pub mod rng;
pub mod roll_call;
pub mod site_files;
mod trash;
pub mod views;

pub use chunks::{Chunks, Fetched, LocalFile, LocalKey};
pub use clock::{Clock, MonotonicTime};
pub use disk::{Disk, DiskFile, Space};
pub use meta::{ChangeSink, Fetch, FileLocks, Meta, MetaView, Unlocked, Wait};
pub use net::{Answer, Call, Health, MtuFault, Net, Service, ServiceId};
pub use rng::Rng;
