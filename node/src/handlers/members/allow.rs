//! Changes what a node may do.

use crate::handlers::prelude::*;
use crate::running::member_names::find;
use hfcache_base::meta::Op;
use hfcache_base::{Allowed, ClusterMap, Node, NodeId, Rights};

#[derive(Serialize, Deserialize)]
pub struct Allow {
    pub node: String,
    pub rights: Rights,
    pub dry_run: bool,
}

#[derive(Serialize, Deserialize)]
pub struct AllowedNode {
    pub node: NodeId,
    pub name: String,
    pub allowed: Allowed,
    pub users: Option<String>,
    changed: bool,
}

impl AdminRequest for Allow {
    const OP: &str = "allow";
    type Reply = AllowedNode;

    async fn handle(self, this: &Arc<RunningNode>, _: &Progress) -> Result<AllowedNode> {
        let Self { node, rights, dry_run } = self;
        this.meta.read_point(QUORUM_TIMEOUT).await.map_err(|e| e.context("change what a node may do"))?;
        let map = this.map_with_light_members(false).await?;
        let node = find(&map, &node)?;
        if let Some(reason) = objection(&map, node, &rights) {
            return Err(Error::new(Kind::Invalid, reason));
        }
        let changed = !dry_run && map.rights_of(node.id) != rights;
        if changed {
            this.meta.commit(Op::SetRights { node: node.id, rights }).await?;
            tracing::info!(node = %node.id, name = node.name, %rights, "changed what a node may do");
        }
        let users = rights.users.map(|users| users.to_string());
        Ok(AllowedNode { node: node.id, name: node.name.clone(), allowed: rights.allowed, users, changed })
    }
}

/// Why a node cannot get these rights.
fn objection(map: &ClusterMap, node: &Node, rights: &Rights) -> Option<String> {
    let name = &node.name;
    if node.id.is_light() && rights.allowed > Allowed::Mount {
        return Some(format!("{name} is a light member, which may only mount or read"));
    }
    if rights.allowed == Allowed::All {
        return (!map.trusts(node.id)).then(|| {
            format!(
                "{name} cannot get this right back: remove it (`hfcache node leave` there) and let it join again with a \
                 new token"
            )
        });
    }
    if node.storage && rights.allowed < Allowed::Store {
        return Some(format!(
            "{name} stores data. Run `hfcache node leave` there, and let it join again with a token from `hfcache token \
             create --allow {}`",
            rights.allowed
        ));
    }
    map.is_last_trusted(node.id).then(|| format!("{name} is the only node that may do everything"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::NodeState;

    #[test]
    fn what_cannot_be_changed_is_explained() {
        let mut map = ClusterMap::default();
        for (id, storage) in [(1, true), (2, true), (3, false)] {
            let node = Node {
                id: NodeId(id),
                key: [id as u8; 32],
                name: format!("node{id}"),
                addr: "10.0.0.1:7946".parse().unwrap(),
                domain: String::new(),
                storage,
                capacity: 0,
                state: NodeState::Active,
            };
            map.nodes.insert(node.id, node);
        }
        let ask = |map: &ClusterMap, node: u64, allowed| {
            let rights = Rights { allowed, users: None };
            objection(map, &map.nodes[&NodeId(node)], &rights).unwrap_or_default()
        };
        assert_eq!(ask(&map, 1, Allowed::Store), "");
        assert!(ask(&map, 1, Allowed::Mount).contains("token create --allow mount"));
        assert_eq!(ask(&map, 3, Allowed::Read), "");
        let store = Rights { allowed: Allowed::Store, users: None };
        map.rights.extend([(NodeId(2), store), (NodeId(3), store)]);
        assert!(ask(&map, 1, Allowed::Store).contains("only node that may do everything"));
        assert!(ask(&map, 2, Allowed::All).contains("cannot get this right back"));
        assert_eq!(ask(&map, 1, Allowed::All), "");
    }
}
