//! Commands that show how the cluster is, and why.

pub mod doctor;
pub mod fsck;
pub mod nhc;
pub mod scrub;
pub mod status;
pub mod top;
pub mod why;
