//! Requests that examine the cluster.

pub mod fsck;
pub mod mtu;
pub mod private;
pub mod scrub;
pub mod settle;
pub mod status;
pub mod upstream;
pub mod why;
