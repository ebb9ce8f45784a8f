//! How another process uses a running node.

pub mod endpoint;
pub mod folder;
pub mod patterns;
pub mod user_dirs;
