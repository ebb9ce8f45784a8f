//! The hfcache program: wires the other crates together, runs a node, and provides the command line.
//!
//! ```text
//! cli/        what users type and read; nothing else imports it
//! kubernetes/ what runs in the pods of the Helm chart
//! client/     the clients of the admin socket and of the Hub endpoint
//! setup/      creates a cluster, or joins one
//! admin/      the Unix socket between commands and the running node
//! handlers/   what the node does for each request on that socket
//! health/     the status of the cluster and its problems
//! workers/    what the node does in the background
//! daemon/     starts and stops the parts of a node in order; the web page
//! running/    the running node, as all of the above see it
//! mount/      the mount of a node: its directory, the paths in it, and who keeps it when the node is killed
//! intercept/  the certificate, hosts file and trust store with which a node answers for huggingface.co
//! data/       the data directory: its layout, configuration, permissions and disks
//! ```

mod accounts;
mod address;
mod admin;
mod backups;
mod chart;
pub mod cli;
mod client;
mod daemon;
mod data;
mod describe;
#[doc(hidden)]
pub mod fuzz;
mod handlers;
mod health;
mod hub;
mod intercept;
mod kubernetes;
mod log;
mod metrics;
mod mount;
mod parse;
mod process;
mod running;
mod setup;
mod socket;
mod startup;
mod system;
mod units;
pub mod version;
mod workers;
