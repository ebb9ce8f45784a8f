//! All other members: who they are, and a connection to each.

use crate::bounds::{INTRODUCERS_MAX, INTRODUCTION_TIMEOUT, LIGHT_INTRODUCTION_TIMEOUT};
use crate::directory::{Directory, MemberKey};
use crate::members::{Introduction, Members};
use crate::peer::{Dialer, Peer};
use futures::StreamExt;
use futures::future::OptionFuture;
use futures::stream::FuturesUnordered;
use hfcache_base::{Epoch, Member, NodeId};
use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;
use tokio::time::timeout;

pub(crate) struct Peers {
    me: NodeId,
    dialer: Arc<Dialer>,
    peers: RwLock<BTreeMap<NodeId, Arc<Peer>>>,
    members: RwLock<Members>,
    directory: OnceLock<Arc<dyn Directory>>,
    members_changed: watch::Sender<()>,
    /// Which member to ask first about an unknown key.
    turn: AtomicUsize,
}

impl Peers {
    pub(crate) fn new(me: NodeId, dialer: Dialer) -> Self {
        Self {
            me,
            dialer: Arc::new(dialer),
            peers: RwLock::default(),
            members: RwLock::default(),
            directory: OnceLock::new(),
            members_changed: watch::Sender::new(()),
            turn: AtomicUsize::new(0),
        }
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<Arc<Peer>> {
        self.peers.read().get(&node).cloned()
    }

    /// Like [`Peers::get`], but also finds light members.
    pub(crate) async fn find(&self, node: NodeId) -> Option<Arc<Peer>> {
        let peer = self.get(node);
        if !node.is_light() || peer.as_ref().is_some_and(|peer| peer.is_connected()) {
            return peer;
        }
        let directory = self.directory.get()?;
        if directory.known(MemberKey::Id(node)).is_none() {
            directory.ask(MemberKey::Id(node)).await;
        }
        let member = directory.known(MemberKey::Id(node))?;
        let mut peers = self.peers.write();
        for (_, unused) in peers.extract_if(NodeId::FIRST_LIGHT.., |_, peer| peer.is_dispensable()) {
            unused.close(b"not needed");
        }
        let peer = peers.entry(node).or_insert_with(|| Peer::start(member, self.dialer.clone(), self.me));
        peer.set_addr(member.addr);
        Some(peer.clone())
    }

    /// All peers except light members.
    pub(crate) fn all(&self) -> Vec<Arc<Peer>> {
        self.peers.read().range(..NodeId::FIRST_LIGHT).map(|(_, peer)| peer.clone()).collect()
    }

    pub(crate) fn set_directory(&self, directory: Arc<dyn Directory>) {
        self.directory.get_or_init(|| directory);
    }

    /// Closes all connections.
    pub(crate) fn close(&self) {
        for peer in std::mem::take(&mut *self.peers.write()).into_values() {
            peer.close(b"the node stops");
        }
    }

    /// Updates the members. One with two keys is listed twice. Returns the nodes that may no longer connect.
    pub(crate) fn set_members(&self, epoch: Epoch, members: Vec<Member>) -> BTreeSet<NodeId> {
        let left = self.members.write().replace(epoch, &members);
        self.members_changed.send_replace(());
        // While a key is replaced, a member has two.
        let mut keys = BTreeMap::<NodeId, Vec<_>>::new();
        members.iter().for_each(|member| keys.entry(member.id).or_default().push(member.key));
        let mut peers = self.peers.write();
        peers.retain(|node, peer| {
            let stays = node.is_light() || keys.contains_key(node);
            if !stays {
                peer.close(b"not a member any more");
            }
            stays
        });
        for member in members.iter().filter(|member| member.id != self.me) {
            let start = || Peer::start(*member, self.dialer.clone(), self.me);
            let peer = peers.entry(member.id).or_insert_with(start);
            peer.set_keys(keys.get(&member.id).cloned().unwrap_or_default());
            peer.set_addr(member.addr);
        }
        left
    }

    /// Sets the members that may not introduce others.
    pub(crate) fn set_limited(&self, nodes: BTreeSet<NodeId>) {
        self.members.write().set_limited(nodes);
    }

    /// Signals when the members change.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.members_changed.subscribe()
    }

    /// Whether a node may talk to this one.
    pub(crate) fn admits(&self, node: NodeId) -> bool {
        node != self.me && self.members.read().contains(node)
    }

    /// The node with this key, if it may connect.
    pub(crate) fn node_of(&self, key: &[u8; 32]) -> Option<NodeId> {
        let in_map = self.members.read().node_of(key);
        in_map.or_else(|| Some(self.directory.get()?.known(MemberKey::Key(*key))?.id))
    }

    /// The reply to other nodes that ask about a key.
    pub(crate) fn introduce(&self, key: &[u8; 32]) -> Option<Introduction> {
        self.members.read().introduce(key)
    }

    /// Looks up an unknown key: asks some members, and waits for a new map at the same time.
    pub(crate) async fn introduced(&self, key: [u8; 32]) -> Option<NodeId> {
        let mut changed = self.members_changed.subscribe();
        let able = |peer: &Arc<Peer>| peer.may_answer() && self.members.read().introduces(peer.id());
        let able: Vec<_> = self.all().into_iter().filter(able).collect();
        // A light member is only called by replicas that are in its map, and by other light members.
        let able = if self.me.is_light() { Vec::new() } else { able };
        // Start with a different member each time, because some may have an old map too.
        let first = self.turn.fetch_add(1, Ordering::Relaxed) % able.len().max(1);
        let asked = able.iter().cycle().skip(first).take(able.len().min(INTRODUCERS_MAX));
        let mut answers: FuturesUnordered<_> =
            asked.map(|peer| async { (peer.id(), peer.introduction(key).await) }).collect();
        let mut light = self.directory.get().map(|directory| directory.ask(MemberKey::Key(key)));
        let learn = async {
            loop {
                if let Some(node) = self.node_of(&key) {
                    return node;
                }
                tokio::select! {
                    Some((by, answer)) = answers.next() => {
                        if let Ok(Some(introduction)) = answer {
                            self.members.write().add_introduced(key, introduction, by);
                        }
                    }
                    Some(()) = OptionFuture::from(light.as_mut()) => light = None,
                    _ = changed.changed() => {}
                }
            }
        };
        let deadline = if self.me.is_light() { LIGHT_INTRODUCTION_TIMEOUT } else { INTRODUCTION_TIMEOUT };
        timeout(deadline, learn).await.ok()
    }
}
