//! How another process uses a running node.

pub mod admin;
pub mod endpoint;
pub mod user_dirs;
