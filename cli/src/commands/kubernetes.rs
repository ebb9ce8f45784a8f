//! `hfcache kubernetes`: the containers of the Helm chart.

use super::prelude::*;
use crate::kubernetes::{agent, claims, in_container, keeper, probe, sentinel, until_stopped};
use hfcache_node::data::DataDir;
use hfcache_node::log::LogOptions;
use hfcache_node::units::parse_span;
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub enum KubernetesCommand {
    /// Create or join the cluster, and keep the node running
    Node(agent::Agent),
    /// Keep the mount while the node is restarted
    Keeper(KeeperCommand),
    /// Be ready only while the cluster can spare a storage machine
    Sentinel {
        /// Data directory of the node
        #[arg(long, value_name = "DIR")]
        data: PathBuf,
        #[command(flatten)]
        log: LogOptions,
    },
    /// Give the claims of the StorageClass their volumes
    Claims {
        /// YAML file that says which namespaces may use what
        #[arg(long, value_name = "FILE")]
        rules: PathBuf,
        #[command(flatten)]
        log: LogOptions,
    },
    /// Fail with the reason if this container is waiting
    Probe,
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
            Self::Keeper(KeeperCommand { data, mount, patience, log }) => {
                in_container(&log, keeper::run(DataDir::new(data), &mount, patience))
            }
            Self::Sentinel { data, log } => {
                in_container(&log, until_stopped(sentinel::run(DataDir::new(data))))
            }
            Self::Claims { rules, log } => in_container(&log, until_stopped(claims::run(&rules))),
            Self::Probe => probe::check().map(|()| 0),
        }
    }
}
