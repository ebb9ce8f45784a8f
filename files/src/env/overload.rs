//! A read fails if the cluster is dead, but not if it is only slow.

use super::Env;
use std::time::Duration;

/// No read waits longer than this, whatever the reason.
pub(crate) const OVERLOAD_MAX: Duration = Duration::from_secs(600);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long after the end of an overload a cluster may still seem to be slow.
const NOTICED_WITHIN: Duration = Duration::from_secs(5);

impl Env {
    /// Returns when the cluster has not seemed `is_slow` for `limit`.
    pub(crate) async fn timeout_unless(&self, limit: Duration, is_slow: impl Fn() -> bool) {
        let mut now = self.clock.now();
        let latest = now.after(OVERLOAD_MAX);
        let mut end = now.after(limit);
        while now < end {
            self.clock.sleep(CHECK_INTERVAL.min(end.since(now))).await;
            now = self.clock.now();
            if is_slow() {
                end = now.after(limit.saturating_sub(NOTICED_WITHIN)).max(end).min(latest);
            }
        }
    }

    /// Whether holders are slow, or this is a light member whose replies come too late for a lease.
    pub(super) fn is_cluster_slow(&self) -> bool {
        let status = self.meta.status();
        // A busy replica may get its own leases too late. A session is still only renewed by a majority.
        let has_majority = status.replica_has_quorum || status.is_light() && status.session.is_some();
        self.chunks.is_overloaded() || has_majority && self.meta.read_local().is_none()
    }
}
