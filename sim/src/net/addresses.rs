//! Which nodes have moved, and who knows where they are. A call to an old address gets no reply.

use hfcache_base::{Member, NodeId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;

#[derive(Default)]
pub struct Addresses(Mutex<Known>);

#[derive(Default)]
struct Known {
    moved: BTreeMap<NodeId, SocketAddr>,
    /// Where the first node of each pair looks for the second.
    recorded: BTreeMap<(NodeId, NodeId), SocketAddr>,
    has_peers: bool,
}

impl Addresses {
    pub fn move_to(&self, node: NodeId, addr: SocketAddr) {
        self.0.lock().moved.insert(node, addr);
    }

    /// Stands for the setting `peers` on all nodes, with which they find each other anywhere.
    pub fn set_peers(&self, has_peers: bool) {
        self.0.lock().has_peers = has_peers;
    }

    pub(super) fn record(&self, by: NodeId, members: &[Member]) {
        self.0.lock().recorded.extend(members.iter().map(|member| ((by, member.id), member.addr)));
    }

    pub(super) fn is_outdated(&self, from: NodeId, to: NodeId) -> bool {
        let known = self.0.lock();
        let Some(addr) = known.moved.get(&to) else { return false };
        from != to && !known.has_peers && known.recorded.get(&(from, to)) != Some(addr)
    }
}
