//! Tells the cluster what has changed on this node since its last start. That may have to wait for an upgrade of others.

use super::{Next, Worker};
use crate::running::RunningNode;
use hfcache_base::Result;
use hfcache_base::meta::Op;
use std::sync::Arc;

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
