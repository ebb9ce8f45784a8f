//! A whole cluster in one thread. The machines are simulated, the programs on them are real: consensus,
//! locks, chunk store and files. The same seed always takes the same course, so a violation that was found
//! once can be looked at again.
//!
//! ```text
//! run      one simulation: work, faults, recovery, checks
//! clients  programs that use the files of the cluster
//! trees    programs that work in delegated directories
//! growth   disks that fill up, slow links, and nodes that join and leave
//! faults   what goes wrong while they work
//! accidents  accidents in a healthy cluster
//! world    machines, and the real parts that run on them
//! net  disk  clock  power  kernel            the simulated machines
//! ```
//!
//! [`mini`] is a smaller cluster, for the tests of single crates. [`broadcast`] is a much larger one that
//! only loads a model. [`crowd`] measures what many light members cost, and [`link`] what one reader has in
//! flight.

pub mod accidents;
pub mod broadcast;
pub mod clients;
pub mod clock;
pub mod crowd;
pub mod disk;
pub mod faults;
pub mod growth;
pub mod kernel;
pub mod link;
pub mod mini;
pub mod net;
pub mod power;
pub mod run;
pub mod trees;
pub mod world;

pub use disk::SimDisk;
pub use hfcache_base::seeded_rng;
