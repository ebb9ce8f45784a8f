//! Requests that change who is a member, and what they may do.

mod admit;
pub mod allow;
pub mod drain;
pub mod leave;
pub mod list;
pub mod maintenance;
pub mod remove;
pub mod rotate_key;
mod stranded;
pub mod token;
