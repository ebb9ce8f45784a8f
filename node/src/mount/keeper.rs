//! Starts the guards of a node from another container, so that they outlive that of the node. Each connection
//! to its socket becomes the standard input of a guard, and the keeper itself sends nothing. So it works with
//! nodes of any version.

use super::guard;
use crate::data::DataDir;
use anyhow::{Context, Result};
use hfcache_fuse::kernel::{mount_point, mountinfo};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::UnixListener;
use tracing::{info, warn};

/// How long a keeper that is stopped waits for the node to be stopped, too.
const NODE_STOP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The keeper's socket. It is beside the mount point, because the data directory may be emptied.
pub fn socket(point: &Path) -> PathBuf {
    point.with_added_extension("keeper")
}

/// Runs until `stop`. The guards keep a mount for `timeout` without a node. `on_guard` is called for each.
pub async fn keep(
    data: &DataDir,
    point: &Path,
    timeout: Duration,
    mut on_guard: impl FnMut(),
    stop: impl Future<Output = ()>,
) -> Result<()> {
    let path = socket(point);
    let _old = std::fs::remove_file(&path);
    let listener = UnixListener::bind(&path).with_context(|| format!("listen at {}", path.display()))?;
    let serve = async {
        loop {
            if let Err(e) = start_guard(&listener, data, point, timeout).await {
                warn!(error = format!("{e:#}"), "start a guard");
                tokio::time::sleep(POLL_INTERVAL).await;
            } else {
                on_guard();
            }
        }
    };
    tokio::select! {
        () = serve => {}
        () = stop => {}
    }
    // If the node goes on, it passes the mount to the next keeper. Otherwise, a dead one would remain.
    let has_stopped = async {
        while data.in_use() == Some(true) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(NODE_STOP_TIMEOUT, has_stopped).await.is_ok()
        && let Some(mount) = mountinfo::top(point)?.filter(|mount| mount.kind == mount_point::TYPE)
    {
        mount_point::end(point, &mount.device)?;
        info!("unmounted, because the node has stopped, too");
    }
    Ok(())
}

async fn start_guard(listener: &UnixListener, data: &DataDir, point: &Path, timeout: Duration) -> Result<()> {
    let node = listener.accept().await?.0.into_std()?;
    node.set_nonblocking(false)?;
    let mut command = tokio::process::Command::from(guard::command(data, point, node));
    // The runtime collects it when it ends.
    command.arg(format!("--seconds={}", timeout.as_secs())).spawn()?;
    info!("keeping the mount of a node");
    Ok(())
}
