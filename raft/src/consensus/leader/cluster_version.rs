//! The cluster version: the newest formats and operations that all members can read, see
//! [`ClusterMap::version`].
//!
//! Each node tells the leader what its program supports, until the cluster map says the same
//! (`Follower::run_supports`). The leader records it as soon as all members can read that record
//! (`LeaderTasks::update_versions`). Then newer operations can be proposed, and newer layouts are written.

use hfcache_base::meta::{Op, Piece};
use hfcache_base::{ClusterMap, Feature, Result};

/// Fails with [`hfcache_base::Kind::Version`] if a member could not read this operation, and would have to
/// stop.
pub(crate) fn check(map: &ClusterMap, op: &Op) -> Result<()> {
    match op {
        // When this is applied, all members support what it needs.
        Op::UpdateVersions(supported) => Ok(ClusterMap::clone(map).update_versions(supported)?),
        _ if has_compressed_chunk(op) => map.require(Feature::Compression),
        _ => map.require(op.describe().feature),
    }
}

fn has_compressed_chunk(op: &Op) -> bool {
    match op {
        Op::Commit { pieces, .. } | Op::CommitWithAttr { pieces, .. } | Op::Append { pieces, .. } => pieces
            .iter()
            .any(|piece| matches!(piece, Piece::Chunk(extent) if extent.chunk.compressed.is_some())),
        Op::Recode { to, .. } => to.compressed.is_some(),
        _ => false,
    }
}
