//! The container of the [keeper](hfcache_node::mount::keeper). A mount is lost if its node and its keeper end
//! together, so in a rollout they take turns. The old keeper is stopped as soon as the probe of the new one
//! passes.

use super::local::LocalNode;
use super::{probe, stopped};
use anyhow::{Context, Result};
use hfcache_fuse::kernel::{mount_point, mountinfo};
use hfcache_node::data::DataDir;
use hfcache_node::mount::keeper::keep;
use std::fs::{File, TryLockError};
use std::path::Path;
use std::pin::pin;
use std::time::Duration;
use tokio::time::sleep;

const INTERVAL: Duration = Duration::from_millis(300);
/// How long a node may take to send the mount after it has connected.
const PASSED_WITHIN: Duration = Duration::from_secs(2);

/// The right to replace the node or the keeper of a mount; `None` while another pod has it.
pub(super) fn try_lock_handover(point: &Path) -> Result<Option<File>> {
    let path = point.with_added_extension("handover");
    let file = File::create(&path).with_context(|| format!("open {}", path.display()))?;
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => Ok(None),
        locked => Ok(locked.map(|()| Some(file))?),
    }
}

pub async fn run(data: DataDir, point: &Path, timeout: Duration) -> Result<()> {
    let node = LocalNode::beside(data);
    let mut stopped = pin!(stopped()?);
    let mut handover = tokio::select! {
        handover = wait_for_turn(&node, point) => handover?,
        () = &mut stopped => return Ok(()),
    };
    probe::report(None);
    let unlock = || {
        let handover = handover.take();
        tokio::spawn(async move {
            sleep(PASSED_WITHIN).await;
            drop(handover);
        });
    };
    keep(&node.data, point, timeout, unlock, stopped).await
}

/// Waits until this pod may hand over, and returns the lock. `None` if there is no mount to lose.
async fn wait_for_turn(node: &LocalNode, point: &Path) -> Result<Option<File>> {
    while mountinfo::top(point)?.is_some_and(|mount| mount.kind == mount_point::TYPE) {
        // Without a majority, the node's pod is not ready, and Kubernetes replaces it without asking.
        if node.is_serving().await
            && node.has_majority().await.unwrap_or(false)
            && let Some(handover) = try_lock_handover(point)?
        {
            return Ok(Some(handover));
        }
        probe::report(Some("waiting until the node of this machine runs and has a majority"));
        sleep(INTERVAL).await;
    }
    Ok(None)
}
