//! The cluster version: the newest formats and operations that all members can read, see
//! [`ClusterMap::version`].
//!
//! Each node tells the leader what its program supports, until the cluster map says the same
//! (`Follower::run_supports`). The leader records it (`LeaderTasks::update_versions`). Then newer operations can be
//! proposed, and newer layouts are written.
//!
//! A cluster below [`wire::PREVIOUS`] cannot wait for these reports, because this program relies on all that has
//! come up to that version. So the leader appends nothing else until it has raised the version of all members, also
//! of those that are down or hold it. This is safe because the network lets no older program take part in such a
//! cluster, neither before nor after.

use super::Leader;
use hfcache_base::meta::Op;
use hfcache_base::{ClusterMap, Error, Kind, Result, wire};

/// Fails with [`Kind::Version`] if a member could not read this operation, and would have to stop. Each operation
/// that is newer than [`wire::PREVIOUS`] needs an arm with [`ClusterMap::require`].
pub(crate) fn check(map: &ClusterMap, op: &Op) -> Result<()> {
    match op {
        // When this is applied, all members support what it needs.
        Op::UpdateVersions(supported) => Ok(ClusterMap::clone(map).update_versions(supported)?),
        _ => Ok(()),
    }
}

impl Leader {
    fn has_to_raise(&self) -> bool {
        self.store.map().version() < wire::PREVIOUS.min(self.version)
    }

    /// Fails while the cluster version has to be raised first. The proposer tries again.
    pub(super) fn require_raised(&self, op: &Op) -> Result<()> {
        let comes_first = matches!(op, Op::UpdateVersions(_) | Op::AddNode { token: None, .. });
        if !comes_first && self.has_to_raise() {
            return Err(Error::new(Kind::Unavailable, "the cluster version is about to rise"));
        }
        Ok(())
    }

    /// Gives all members of an outdated cluster the version of this program.
    pub(super) async fn raise_outdated(&self) -> Result<()> {
        if !self.has_to_raise() {
            return Ok(());
        }
        // The state of a new leader may be behind its log.
        self.store.wait_applied(self.read_index().await?).await;
        let map = self.store.map();
        if self.has_to_raise() && !map.nodes.is_empty() {
            self.decide(Op::UpdateVersions(map.nodes.keys().map(|id| (*id, self.version)).collect())).await?;
            tracing::info!(
                from = map.version(),
                cluster_version = self.version,
                "raised the cluster version"
            );
        }
        Ok(())
    }
}
