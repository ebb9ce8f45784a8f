//! Requests about limits and sharing.

pub mod limits;
pub mod quota;
pub mod rate;
pub mod share;
