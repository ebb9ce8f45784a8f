//! `hfcache kubernetes`: the containers of the Helm chart.

use super::prelude::*;
use crate::data::DataDir;
use crate::kubernetes::{agent, in_container, stopped};
use crate::log::LogOptions;
use crate::mount::keeper;
use crate::units::parse_span;
use std::time::Duration;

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
