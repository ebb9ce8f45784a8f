//! Replaces the keys of this node.

use crate::handlers::prelude::*;
use crate::units::list;
use hfcache_base::NodeId;
use hfcache_base::meta::Op;
use hfcache_net::Identity;
use std::collections::BTreeSet;

#[derive(Serialize, Deserialize)]
pub struct RotateKey {
    pub force: bool,
}

#[derive(Serialize, Deserialize)]
pub struct RotatedKey {
    pub node: NodeId,
    /// SHA-256 of the new public key.
    pub key: String,
}

impl AdminRequest for RotateKey {
    const OP: &str = "rotate-key";
    type Reply = RotatedKey;

    async fn handle(self, this: &Arc<RunningNode>, _: &Progress) -> Result<RotatedKey> {
        let node = this.net.me();
        let dir = this.data.identity();
        let running: BTreeSet<NodeId> = this.meta.read_stale().sessions()?.iter().map(|s| s.node).collect();
        let map = this.meta.map();
        let away = map.nodes.values().filter(|n| !running.contains(&n.id));
        let away: Vec<&str> = away.map(|n| n.name.as_str()).collect();
        if !self.force && !away.is_empty() {
            let message = format!(
                "{} must be running to learn about the new key. A node that is away only finds the others again if one of \
                 them has kept its key until then. If that is the case, use --force",
                list(&away)
            );
            return Err(Error::new(Kind::Busy, message));
        }
        let next = Identity::generate_next_key(&dir)?;
        this.meta.commit(Op::SetKey { node, key: next.hash(), only: false }).await?;
        let key = next.fingerprint();
        this.identity.use_next_key(&dir, next)?;
        tracing::info!(key, "this node will use another key from its next start on");
        Ok(RotatedKey { node, key })
    }
}
