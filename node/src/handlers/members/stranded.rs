//! Finds who may not reach the cluster any more once a node is gone. Tokens and light members only trust the
//! nodes that they know.

use crate::handlers::prelude::*;
use crate::units::{later, list};
use hfcache_base::{ClusterMap, NodeId, NodeState};

/// A token that lasts longer than this may be in a boot image.
const LASTING: Duration = Duration::from_hours(24);
/// Most members that a warning names.
const NAMED_MAX: usize = 5;

/// Warnings, each with what to do.
pub async fn stranded_without(this: &RunningNode, node: NodeId) -> Result<Vec<String>> {
    if node.is_light() {
        return Ok(Vec::new());
    }
    let mut warnings = Vec::new();
    let soon = later(this.clock.wall(), LASTING);
    let tokens = this.meta.read(QUORUM_TIMEOUT, |view| view.tokens()).await?;
    let lasting = tokens.iter().filter(|token| !token.revoked && token.uses > 0 && token.expires > soon);
    let ids = Vec::from_iter(lasting.map(|token| &token.id));
    if !ids.is_empty() {
        warnings.push(format!(
            "These tokens only work while one of the three nodes that they name is left: {}. If one is in a boot \
             image, replace it: hfcache token create",
            list(ids)
        ));
    }
    let off = off_and_older(&this.map_with_light_members(false).await?, node);
    if !off.is_empty() {
        let more = off.len().checked_sub(NAMED_MAX).filter(|more| *more > 0);
        warnings.push(format!(
            "These light members are off, and may know none of the other nodes: {}{}. Start them while this node \
             is a member. Otherwise, they have to join again",
            list(off.iter().take(NAMED_MAX)),
            more.map(|more| format!(" and {more} more")).unwrap_or_default()
        ));
    }
    Ok(warnings)
}

/// The names of the light members that are off, and have joined before all replicas except this one.
fn off_and_older(map: &ClusterMap, node: NodeId) -> Vec<String> {
    let oldest = map.nodes.keys().find(|other| **other != node && !other.is_light());
    // Both kinds of members get their numbers from one counter.
    let is_older = |id: NodeId| oldest.is_none_or(|oldest| id.0 - NodeId::FIRST_LIGHT.0 < oldest.0);
    let off = map.nodes.values().filter(|member| member.id.is_light() && member.state != NodeState::Active);
    off.filter(|member| is_older(member.id)).map(|member| member.name.clone()).collect()
}
