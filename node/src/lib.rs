//! The hfcache program: wires the other crates together, runs a node, and provides the command line.
//!
//! ```text
//! cli.rs       all commands
//! commands/    one module per command: what users type and read, and what the node does when it is asked
//! admin/       the Unix socket between commands and the running node
//! run/         `hfcache node run`: starts and stops the parts of a node in order
//! running/     the running node, as seen by the requests of commands and of other nodes
//! mount/       the mount of a node: its directory, the paths in it, and who unmounts when the node is killed
//! hub.rs       the Hub endpoint: its configuration and start
//! overview.rs  health, traffic and what is stored, for `hfcache top` and the web page
//! web/         the web page, and metrics for Prometheus
//! backups.rs   backups of the metadata on this node
//! data.rs      the data directory: its layout, configuration, permissions and disks
//! ```
//!
//! `run` uses `commands`, which use `running`; nothing uses them in the other direction.

mod accounts;
mod address;
mod admin;
mod backups;
pub mod cli;
mod commands;
mod data;
mod eviction;
#[doc(hidden)]
pub mod fuzz;
mod hub;
mod log;
mod metrics;
mod mount;
mod overview;
mod process;
mod run;
mod running;
mod socket;
mod terminal;
mod typed;
mod units;
mod web;
mod world;
