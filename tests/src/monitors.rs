//! Real programs that look at a cluster.

pub mod browser;
pub mod prometheus;
