//! Decides what a node serves without a majority, and for how long.

use crate::migrate;
use crate::mount::paths::look_up;
use crate::running::RunningNode;
use crate::units::later;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::MetaView;
use hfcache_base::{HandoverLog, InodeId};
use hfcache_cache::is_in_managed_cache;
use hfcache_files::{IsManaged, only_read_by_last_process};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// How long a starting node waits for a majority before it mounts without one.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a starting node waits for a majority if programs use its mount. Their session lasts ten seconds.
const TIMEOUT_WITH_MOUNT: Duration = Duration::from_secs(12);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub fn is_managed(node: &RunningNode, root: InodeId) -> IsManaged {
    let clock = node.clock.clone();
    let last = node.last_majority.clone();
    let most = node.config.outage().ok().flatten();
    Box::new(move |view, ino, name| {
        most.is_some_and(|most| clock.wall() < later(Timestamp(last.load(Relaxed)), most))
            && is_in_managed_cache(view, root, ino, name)
    })
}

/// Returns the directory to mount when it is time to do so without a majority, and there is something to
/// serve.
pub async fn is_time_to_mount(node: &RunningNode, handover: &HandoverLog, has_mount: bool) -> InodeId {
    node.clock.sleep(if has_mount { TIMEOUT_WITH_MOUNT } else { TIMEOUT }).await;
    let root_to_serve = |view: &dyn MetaView| {
        let root = look_up(view, &node.paths.subdir)?.ino;
        // Other open files would be lost, while they may survive the wait.
        let is_managed = is_managed(node, root);
        let open = only_read_by_last_process(handover)?;
        let is_served = open.iter().chain([&root]).all(|ino| is_managed(view, *ino, None));
        Ok((is_served && migrate::may_mount(view, root)?).then_some(root))
    };
    // A light member needs a replica for this, which may boot later.
    loop {
        match node.meta.read_known(&root_to_serve).await {
            Ok(Some(root)) if node.metadata.old_copy().is_none() => return root,
            _ => node.clock.sleep(RETRY_INTERVAL).await,
        }
    }
}
