//! Tells the cluster what has changed on this node since its last start.

use super::{Next, Worker};
use crate::running::RunningNode;
use hfcache_base::Result;
use hfcache_base::meta::Op;
use std::sync::Arc;
use std::time::Duration;

/// Updates this node's address and disk capacity in the cluster map. Returns `false` if the capacity is not
/// known yet.
pub async fn announce(node: &RunningNode) -> bool {
    let RunningNode { meta, net, store, config, .. } = node;
    // A disk that is missing may only be late.
    let is_measured = !config.storage || store.redundancy().passes > 0 && store.unusable_disks().is_empty();
    let capacity = match store.capacity().await {
        Ok(space) => space.total,
        Err(e) => {
            tracing::warn!(error = %e, "check disk capacity");
            return true;
        }
    };
    let light = || Some((meta.read_stale().light_member(net.me()).ok()??.member.addr, capacity));
    let known = meta.map().nodes.get(&net.me()).map(|node| (node.addr, node.capacity)).or_else(light);
    let Some((known_addr, known_capacity)) = known else { return true };
    let addr = (known_addr != config.listen).then_some(config.listen);
    let verdict = evaluate(known_capacity, capacity, is_measured);
    let capacity = (verdict == Capacity::Changed).then_some(capacity);
    if (addr.is_some() || capacity.is_some())
        && let Err(e) = meta.commit(Op::UpdateNode { id: net.me(), addr, capacity, state: None }).await
    {
        tracing::warn!(error = %e, "update the address and disk capacity of this node");
    }
    verdict != Capacity::Unknown
}

#[derive(Debug, PartialEq, Eq)]
enum Capacity {
    Same,
    Changed,
    Unknown,
}

fn evaluate(announced: u64, now: u64, is_measured: bool) -> Capacity {
    // Ignore small changes, which come from other programs on the same disks.
    if announced.abs_diff(now) <= announced / 50 {
        return Capacity::Same;
    }
    // Until its shards are measured, a node seems smaller than it is. That would move data away. A new one
    // has none.
    if is_measured || announced == 0 { Capacity::Changed } else { Capacity::Unknown }
}

/// Announces the capacity once the shards are measured, and all disks are there or were removed.
pub struct AnnounceCapacity(pub Arc<RunningNode>);

impl Worker for AnnounceCapacity {
    const NAME: &str = "announce-capacity";

    async fn step(&mut self) -> Result<Next> {
        Ok(if announce(&self.0).await { Next::Done } else { Next::After(Duration::from_millis(200)) })
    }
}

/// The node uses its new key by now, so the old one need not be accepted any more.
pub struct RetireKey(pub Arc<RunningNode>);

impl Worker for RetireKey {
    const NAME: &str = "retire-key";

    async fn step(&mut self) -> Result<Next> {
        let RunningNode { meta, net, identity, .. } = self.0.as_ref();
        if meta.map().next_keys.contains_key(&net.me()) {
            meta.commit(Op::SetKey { node: net.me(), key: identity.key().hash(), only: true }).await?;
            tracing::info!("the old key of this node is not accepted any more");
        }
        Ok(Next::Done)
    }
}

pub struct AnnounceDomain(pub Arc<RunningNode>);

impl Worker for AnnounceDomain {
    const NAME: &str = "announce-domain";

    async fn step(&mut self) -> Result<Next> {
        let RunningNode { meta, net, config, .. } = self.0.as_ref();
        let light = || Some(meta.read_stale().light_member(net.me()).ok()??.domain);
        let known = meta.map().nodes.get(&net.me()).map(|node| node.domain.clone()).or_else(light);
        if known.is_some_and(|domain| domain != config.domain) {
            meta.commit(Op::SetDomain { node: net.me(), domain: config.domain.clone() }).await?;
            tracing::info!(domain = config.domain, "changed the failure domain of this node");
        }
        Ok(Next::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_only_shrinks_once_its_shards_are_measured() {
        assert_eq!(
            [evaluate(1_000, 400, false), evaluate(1_000, 400, true)],
            [Capacity::Unknown, Capacity::Changed]
        );
        assert_eq!(
            [evaluate(1_000, 990, false), evaluate(0, 400, false)],
            [Capacity::Same, Capacity::Changed]
        );
    }
}
