//! Commands for what is stored: limits, sharing, the trash and backups.

pub mod compress;
pub mod limits;
pub mod meta;
pub mod quota;
pub mod rate;
pub mod report;
pub mod share;
pub mod trash;
