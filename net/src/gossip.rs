//! Gossip: where other nodes are, if they have moved since the last cluster map. Never used to authorize
//! anything; only public keys are.
//!
//! chitchat does the gossiping. This module encrypts its messages with the cluster's gossip key.

mod datagram;
pub(crate) mod keys;
mod transport;

pub(crate) use transport::read_message;

use crate::bounds::{GOSSIP_CONTACT_INTERVAL, GOSSIP_INTERVAL};
use crate::identity::Identity;
use crate::peers::Peers;
use crate::quic::{bind_failed, bind_udp};
use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState, spawn_chitchat,
};
use datagram::DatagramCipher;
use hfcache_base::{Error, Kind, NodeId, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use transport::EncryptedTransport;

/// The key under which nodes publish their address.
const ADDR: &str = "addr";
/// How often to look for new members while all others gossip.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct Gossip {
    handle: Mutex<Option<ChitchatHandle>>,
    live: watch::Receiver<BTreeMap<ChitchatId, NodeState>>,
    peers: Arc<Peers>,
}

/// Gossip uses the port after the QUIC port.
pub(crate) fn gossip_addr(addr: SocketAddr) -> Result<SocketAddr> {
    let port = addr.port().checked_add(1);
    let port =
        port.ok_or_else(|| Error::new(Kind::Invalid, format!("{addr}: gossip needs the next port too")))?;
    Ok(SocketAddr::new(addr.ip(), port))
}

impl Gossip {
    /// `advertise` is the QUIC address under which others reach this node. `run` must increase with each
    /// start.
    pub(crate) async fn start(
        identity: &Identity,
        peers: Arc<Peers>,
        listen: SocketAddr,
        advertise: SocketAddr,
        run: u64,
    ) -> Result<Self> {
        let cluster = identity.cluster();
        let me = identity.node();
        let listen = gossip_addr(listen)?;
        let socket = bind_udp("gossip/UDP", listen)?;
        let socket = UdpSocket::from_std(socket).map_err(|e| bind_failed("gossip/UDP", listen, e))?;
        let cipher = DatagramCipher::new(identity.gossip_keys.clone(), cluster, me, run)?;
        let transport = EncryptedTransport::new(socket, cipher, peers.clone());
        let settings = ChitchatConfig {
            chitchat_id: ChitchatId::new(format!("n{}", me.0), run, gossip_addr(advertise)?),
            cluster_id: cluster.to_string(),
            gossip_interval: GOSSIP_INTERVAL,
            listen_addr: listen,
            // Members of the cluster map are contacted by [`Gossip::follow`].
            seed_nodes: Vec::new(),
            failure_detector_config: FailureDetectorConfig {
                initial_interval: GOSSIP_INTERVAL,
                max_interval: GOSSIP_INTERVAL * 8,
                // Dead generations take space in datagrams.
                dead_node_grace_period: Duration::from_secs(600),
                ..FailureDetectorConfig::default()
            },
            marked_for_deletion_grace_period: Duration::from_secs(600),
            catchup_callback: None,
            extra_liveness_predicate: None,
        };
        let facts = vec![(ADDR.to_owned(), advertise.to_string())];
        let handle = spawn_chitchat(settings, facts, &transport)
            .await
            .map_err(|e| Error::new(Kind::Io, format!("{e:#}")).context("start gossip"))?;
        let live = handle.chitchat().lock().await.live_nodes_watcher();
        Ok(Self { handle: Mutex::new(Some(handle)), live, peers })
    }

    /// The addresses of all live nodes, including this one.
    pub(crate) fn addresses(&self) -> BTreeMap<NodeId, SocketAddr> {
        let read = |(id, state): (&ChitchatId, &NodeState)| {
            let node = NodeId(id.node_id.strip_prefix('n')?.parse().ok()?);
            Some((node, state.get(ADDR)?.parse().ok()?))
        };
        self.live.borrow().iter().filter_map(read).collect()
    }

    /// Tells peers whether they are alive and where, and contacts members that do not gossip yet. Runs
    /// forever.
    pub(crate) async fn follow(&self) {
        let mut turn = 0usize;
        let mut live = self.live.clone();
        loop {
            live.mark_unchanged();
            let known = self.addresses();
            let mut silent = Vec::new();
            for peer in self.peers.all() {
                match known.get(&peer.id()) {
                    Some(addr) => peer.gossips_at(*addr),
                    None => {
                        peer.is_quiet();
                        silent.extend(gossip_addr(peer.newest_addr()));
                    }
                }
            }
            if let (Some(handle), false) = (&*self.handle.lock(), silent.is_empty()) {
                turn += 1;
                // Only fails if gossip has stopped.
                let _ = handle.gossip(silent[turn % silent.len()]);
            }
            let pause = if silent.is_empty() { POLL_INTERVAL } else { GOSSIP_CONTACT_INTERVAL };
            tokio::select! {
                Ok(()) = live.changed() => {}
                () = sleep(pause) => {}
            }
        }
    }

    pub(crate) async fn shutdown(&self) {
        let handle = self.handle.lock().take();
        if let Some(handle) = handle {
            // It may have stopped already; the port is free either way.
            let _ = timeout(Duration::from_secs(1), handle.shutdown()).await;
        }
    }

    pub(crate) fn abort(&self) {
        if let Some(handle) = self.handle.lock().take() {
            handle.abort();
        }
    }
}
