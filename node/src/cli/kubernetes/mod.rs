//! What runs in the pods of the Helm chart. All of it is a client of the node, like the other commands.
//!
//! ```text
//! csi/     the plugin that gives pods their volumes and their Hub endpoint
//! agent/   creates or joins the cluster, and keeps the node running
//! rules    which namespaces may use what
//! source   what a volume shows
//! fetch    downloads and warms that in the background
//! local    the node on this machine
//! ```

mod agent;
pub mod csi;
mod fetch;
mod local;
mod rules;
mod source;

use super::prelude::*;
use crate::data::DataDir;
use crate::data::config::LogConfig;
use crate::log::LogOptions;
use crate::mount::keeper;
use crate::units::parse_span;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

#[derive(Debug, Subcommand)]
pub enum KubernetesCommand {
    /// Create or join the cluster, and keep the node running
    Node(agent::Agent),
    /// Keep the mount while the node is restarted
    Keeper(KeeperCommand),
}

#[derive(Debug, Args)]
pub struct KeeperCommand {
    /// Data directory of the node
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Its mount point
    #[arg(long, value_name = "DIR")]
    mount: PathBuf,
    /// How long programs wait for a node before the mount is removed
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_span)]
    patience: Duration,
    #[command(flatten)]
    log: LogOptions,
}

impl KubernetesCommand {
    pub fn run(self) -> Result<u8> {
        match self {
            Self::Node(agent) => agent.run(),
            Self::Keeper(KeeperCommand { data, mount, patience, log }) => in_container(&log, async {
                keeper::keep(&DataDir::new(data), &mount, patience, stopped()?).await
            }),
        }
    }
}

/// Runs the main task of a container.
fn in_container(log: &LogOptions, task: impl Future<Output = Result<()>>) -> Result<u8> {
    log.start(&LogConfig::default())?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let result = runtime.block_on(task);
    // Threads may be waiting for the mount.
    runtime.shutdown_background();
    result.map(|()| 0)
}

/// Ends at the first SIGTERM or SIGINT from now on.
fn stopped() -> Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}
