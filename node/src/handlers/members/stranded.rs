//! Warns about the tokens and light members that may not reach the cluster any more once a node is gone.

use crate::handlers::prelude::*;
use crate::health::stranded::{LASTING, is_valid_at, off_and_older, some_names};
use crate::units::{later, list};
use hfcache_base::NodeId;

/// Warnings, each with what to do.
pub async fn stranded_without(this: &RunningNode, node: NodeId) -> Result<Vec<String>> {
    if node.is_light() {
        return Ok(Vec::new());
    }
    let mut warnings = Vec::new();
    let soon = later(this.clock.wall(), LASTING);
    let tokens = this.meta.read(QUORUM_TIMEOUT, |view| view.tokens()).await?;
    let lasting = tokens.iter().filter(|token| is_valid_at(token, soon));
    let ids: Vec<_> = lasting.map(|token| &token.id).collect();
    if !ids.is_empty() {
        warnings.push(format!(
            "These tokens only work while one of the three nodes that they name is left: {}. If one is in a boot \
             image, replace it: hfcache token create",
            list(ids)
        ));
    }
    let all = this.map_with_light_members(false).await?;
    let off = off_and_older(&all, Some(node));
    if !off.is_empty() {
        warnings.push(format!(
            "These light members are off, and may know none of the other nodes: {}. Start them while this node \
             is a member. Otherwise, they have to join again",
            some_names(&off)
        ));
    }
    Ok(warnings)
}
