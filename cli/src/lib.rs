//! The command line of hfcache. The node that `hfcache node run` starts is in the crate `hfcache-node`.
//!
//! ```text
//! commands/   what users type and read; nothing else imports it
//! kubernetes/ what runs in the pods of the Helm chart
//! client/     what commands and pods ask of a running node
//! parse       points in time and small text files, as people type or save them
//! ```

mod client;
mod commands;
#[doc(hidden)]
pub mod fuzz;
mod kubernetes;
mod parse;

pub use commands::Cli;
