//! A node: wires the other crates together and runs them. The crate `hfcache` puts the command line on top.
//!
//! ```text
//! setup/      creates a cluster, or joins one
//! admin/      the Unix socket between commands and the running node
//! handlers/   what the node does for each request on that socket
//! health/     the status of the cluster and its problems
//! workers/    what the node does in the background
//! daemon/     starts and stops the parts of a node in order; the web page
//! running/    the running node, as all of the above see it
//! migrate/    converts what earlier releases have stored
//! mount/      the mount of a node: its directory, the paths in it, and who keeps it when the node is killed
//! intercept/  the certificate, hosts file and trust store with which a node answers for huggingface.co
//! data/       the data directory: its layout, configuration, permissions and disks
//! ```

pub mod accounts;
pub mod address;
pub mod admin;
pub mod backups;
pub mod chart;
pub mod daemon;
pub mod data;
pub mod describe;
#[doc(hidden)]
pub mod fuzz;
pub mod handlers;
pub mod health;
pub mod hub;
pub mod intercept;
pub mod log;
pub mod metrics;
mod migrate;
pub mod mount;
pub mod process;
mod process_ids;
pub mod running;
pub mod setup;
pub mod socket;
pub mod startup;
pub mod system;
pub mod table;
pub mod units;
pub mod version;
mod workers;
