//! What runs in the pods of the Helm chart. All of it is a client of the node, like a command.
//!
//! ```text
//! csi/     the plugin that gives pods their volumes and their Hub endpoint
//! agent/   creates or joins the cluster, and keeps the node running
//! keeper   holds the mount meanwhile
//! sentinel holds drains back
//! claims   makes volumes for the StorageClass
//! probe    tells the kubelet what a container waits for
//! api      the client of Kubernetes
//! rules    which namespaces may use what
//! source   what a volume shows
//! fetch    downloads and warms that in the background
//! local    the node on this machine
//! ```

pub mod agent;
mod api;
pub mod claims;
pub mod csi;
mod fetch;
pub mod keeper;
mod local;
pub mod probe;
mod rules;
pub mod sentinel;
mod source;

use anyhow::Result;
use hfcache_node::data::config::LogConfig;
use hfcache_node::log::LogOptions;
use tokio::signal::unix::{SignalKind, signal};

/// The adjustment that the kubelet gives to the processes of critical pods.
const CRITICAL_OOM_SCORE: &str = "-997";

/// Runs the main task of a container.
pub fn in_container(log: &LogOptions, task: impl Future<Output = Result<()>>) -> Result<u8> {
    log.start(&LogConfig::default())?;
    // The kubelet only protects critical pods. A container without privileges has no mount to lose.
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", CRITICAL_OOM_SCORE) {
        tracing::debug!(%error, "ask to be killed last when memory runs out");
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let result = runtime.block_on(task);
    // Threads may be waiting for the mount.
    runtime.shutdown_background();
    result.map(|()| 0)
}

/// Runs a task until it ends or the process is told to stop. The task must leave nothing behind.
pub async fn until_stopped(task: impl Future<Output = Result<()>>) -> Result<()> {
    let stopped = stopped()?;
    tokio::select! {
        ended = task => ended,
        () = stopped => Ok(()),
    }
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
