//! The [`Net`] implementation: starts and stops everything, and routes calls.

use crate::bounds::{BUFFERS_POLL_INTERVAL, BUFFERS_SHRINK_INTERVAL};
use crate::bulk::{self, BytesReceived};
use crate::directory::Directory;
use crate::generation::{Generation, NewerMember};
use crate::gossip::{Gossip, gossip_addr};
use crate::identity::Identity;
use crate::join::JoinHandler;
use crate::peer::Dialer;
use crate::peers::Peers;
use crate::quic::server::Server;
use crate::quic::{bind_failed, bind_udp, code, endpoint};
use crate::services::Services;
use crate::tls;
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use hfcache_base::limits::{CALL_BODY_MAX, CALL_HEAD_MAX};
use hfcache_base::seam::{Answer, Call, Health, MtuFault, Net, Service, ServiceId};
use hfcache_base::{Epoch, Error, Kind, Member, NodeId, Result};
use metrics::{counter, histogram};
use parking_lot::Mutex;
use quinn::Endpoint;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tracing::{info, instrument};

/// How many ports to try if the system may choose.
const FREE_PORT_TRIES: usize = 32;

#[derive(Clone, Debug)]
pub struct NetConfig {
    /// QUIC uses this UDP port, the bulk transport the same TCP port, and gossip the next UDP port. With port
    /// 0, free ones are chosen.
    pub listen: SocketAddr,
    /// The address for other nodes, if `listen` is an unspecific one such as 0.0.0.0.
    pub advertise: Option<SocketAddr>,
    /// The number of this run. Must increase with each start, see [`crate::identity::next_run`].
    pub run: u64,
    /// Enables the bulk transport. Only disabled in tests and if a firewall blocks its port.
    pub bulk: bool,
}

/// Dropping it stops everything immediately; [`Network::shutdown`] notifies the peers first.
pub struct Network {
    listen: SocketAddr,
    endpoint: Endpoint,
    peers: Arc<Peers>,
    services: Arc<Services>,
    server: Arc<Server>,
    /// `None` on a light member.
    gossip: Option<Arc<Gossip>>,
    /// `None` without a bulk transport.
    received: Option<Arc<BytesReceived>>,
    tasks: Mutex<JoinSet<()>>,
}

impl Drop for Network {
    fn drop(&mut self) {
        self.stop();
        self.gossip.iter().for_each(|gossip| gossip.abort());
    }
}

impl Network {
    /// Binds all ports and starts. [`Kind::Busy`] with the address if a port is in use.
    pub fn start(identity: Identity, config: NetConfig) -> BoxFuture<'static, Result<Arc<Self>>> {
        // Boxed, so that its tasks are compiled and optimised in this crate.
        Box::pin(Self::start_parts(identity, config))
    }

    async fn start_parts(identity: Identity, config: NetConfig) -> Result<Arc<Self>> {
        let mut tries = 0;
        loop {
            let started = Self::start_once(identity.clone(), &config).await;
            match started {
                // The system chose a port for which TCP or the next port is taken.
                Err(e) if config.listen.port() == 0 && e.kind() == Kind::Busy && tries < FREE_PORT_TRIES => {
                    tries += 1
                }
                started => return started,
            }
        }
    }

    async fn start_once(identity: Identity, config: &NetConfig) -> Result<Arc<Self>> {
        let quic = bind_udp("QUIC/UDP", config.listen)?;
        let listen = quic.local_addr().map_err(|e| bind_failed("QUIC/UDP", config.listen, e))?;
        gossip_addr(listen)?;
        let bulk = if config.bulk {
            Some(TcpListener::bind(listen).await.map_err(|e| bind_failed("bulk/TCP", listen, e))?)
        } else {
            None
        };
        let advertise = config.advertise.unwrap_or(listen);
        if advertise.ip().is_unspecified() {
            let message = format!("other nodes cannot connect to {listen}; set a specific address");
            return Err(Error::new(Kind::Invalid, message).context("start network"));
        }
        let key = identity.key().clone();
        let accepting = crate::quic::server(tls::server_config(&key)?, identity.node());
        let endpoint = endpoint(quic, Some(accepting), key.pkcs8())?;
        let generation = Arc::new(Generation::new(identity.generation()));
        let received = bulk.is_some().then(Arc::<BytesReceived>::default);
        let dialer = Dialer {
            endpoint: endpoint.clone(),
            key,
            generation: generation.clone(),
            is_light: identity.node().is_light(),
            received: received.clone(),
        };
        let peers = Arc::new(Peers::new(identity.node(), dialer));
        let gossip = if identity.node().is_light() {
            None
        } else {
            Some(Arc::new(Gossip::start(&identity, peers.clone(), listen, advertise, config.run).await?))
        };
        let services = Arc::new(Services::default());
        let server = Arc::new(Server::new(identity, generation, peers.clone(), services.clone()));
        let mut tasks = JoinSet::new();
        tasks.spawn(server.clone().accept(endpoint.clone()));
        if let (Some(listener), Some(received)) = (bulk, received.clone()) {
            tasks.spawn(bulk::accept(services.clone(), received, listener));
        }
        tasks.spawn(free_unused_buffers());
        if let Some(gossip) = gossip.clone() {
            tasks.spawn(async move { gossip.follow().await });
        }
        info!(op = "listen", addr = %listen, node = %server.identity.node(), "network started");
        let tasks = Mutex::new(tasks);
        Ok(Arc::new(Self { listen, endpoint, peers, services, server, gossip, received, tasks }))
    }

    /// The bound address.
    pub fn listen(&self) -> SocketAddr {
        self.listen
    }

    pub fn identity(&self) -> &Identity {
        &self.server.identity
    }

    /// Sets the handler of join requests. Until then nobody can join through this node.
    pub fn serve_joins(&self, by: Arc<dyn JoinHandler>) {
        *self.server.joins.handler.write() = Some(by);
    }

    /// Sets the directory of light members. Until then, they can neither call this node nor be called.
    pub fn set_directory(&self, directory: Arc<dyn Directory>) {
        self.peers.set_directory(directory);
    }

    /// The addresses of all live nodes according to gossip.
    pub fn gossip(&self) -> BTreeMap<NodeId, SocketAddr> {
        self.gossip.as_ref().map(|gossip| gossip.addresses()).unwrap_or_default()
    }

    /// The nodes that this one is connected to, because it has called them lately.
    pub fn connected(&self) -> Vec<NodeId> {
        self.peers.all().iter().filter(|peer| peer.is_connected()).map(|peer| peer.id()).collect()
    }

    /// Looks for a member that does not answer at another address.
    pub async fn look_for(&self, node: NodeId, addr: SocketAddr) {
        if let Some(peer) = self.peers.get(node) {
            peer.look_at(addr).await;
        }
    }

    /// Members that may not lead the cluster. This node does not believe them who else is a member, or that
    /// the cluster was recovered.
    pub fn set_limited(&self, nodes: BTreeSet<NodeId>) {
        self.server.generation.set_limited(nodes.clone());
        self.peers.set_limited(nodes);
    }

    /// Becomes `Some` when this node meets a member with a newer cluster generation: it must stop then.
    pub fn newer(&self) -> watch::Receiver<Option<NewerMember>> {
        self.server.generation.newer()
    }

    fn stop(&self) {
        self.peers.close();
        self.endpoint.close(code::BYE, b"the node stops");
        self.tasks.lock().abort_all();
    }

    /// Notifies all peers and releases all ports.
    pub async fn shutdown(&self) {
        self.stop();
        if let Some(gossip) = &self.gossip {
            gossip.shutdown().await;
        }
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        while tasks.join_next().await.is_some() {}
        // Do not wait for peers that no longer respond.
        let _ = timeout(Duration::from_millis(500), self.endpoint.wait_idle()).await;
        info!(op = "stop", node = %self.me(), "network stopped");
    }

    #[instrument(name = "call", level = "debug", skip_all, fields(node = %to, service = call.service.name()))]
    async fn call_member(&self, to: NodeId, call: Call, deadline: Duration) -> Result<Answer> {
        if call.head.len() > CALL_HEAD_MAX || call.body_len() > CALL_BODY_MAX {
            return Err(Error::new(Kind::TooLarge, "call exceeds the size limits"));
        }
        if to == self.me() {
            let body = match <[Bytes; 1]>::try_from(call.body) {
                Ok([body]) => body,
                Err(pieces) => pieces.concat().into(),
            };
            return self.services.dispatch(to, call.service, deadline, call.head, body).await;
        }
        let unknown = || Error::new(Kind::Unavailable, format!("unknown node {to}"));
        let call = async { self.peers.find(to).await.ok_or_else(unknown)?.call(call, deadline).await };
        match timeout(deadline, call).await {
            Ok(answer) => answer,
            Err(_) => Err(Error::new(Kind::TimedOut, format!("no reply from {to} within {deadline:?}"))),
        }
    }
}

#[async_trait]
impl Net for Network {
    fn me(&self) -> NodeId {
        self.server.identity.node()
    }

    fn received(&self) -> u64 {
        self.received.as_ref().map_or(0, |received| received.total())
    }

    async fn call(&self, to: NodeId, call: Call, deadline: Duration) -> Result<Answer> {
        let service = call.service;
        let began = Instant::now();
        let answer = self.call_member(to, call, deadline).await;
        histogram!("hfcache_call_seconds", "service" => service.name()).record(began.elapsed());
        answer.map_err(|e| {
            counter!("hfcache_call_errors_total", "service" => service.name()).increment(1);
            e.context(format!("call {service:?} of {to}"))
        })
    }

    fn serve(&self, service: ServiceId, by: Arc<dyn Service>) {
        self.services.register(service, by);
    }

    fn health(&self, node: NodeId) -> Health {
        if node == self.me() {
            return Health::Up;
        }
        self.peers.get(node).map_or(Health::Unknown, |peer| peer.health())
    }

    fn silence(&self, node: NodeId) -> Option<Duration> {
        self.peers.get(node).map(|peer| peer.silent_for())
    }

    fn is_crowded(&self, node: NodeId) -> bool {
        self.peers.get(node).is_some_and(|peer| peer.is_crowded())
    }

    async fn check_mtu(&self, node: NodeId) -> Option<MtuFault> {
        self.peers.get(node)?.check_mtu().await
    }

    fn set_members(&self, epoch: Epoch, members: Vec<Member>) {
        let left = self.peers.set_members(epoch, members);
        self.services.exclude(&left);
    }
}

async fn free_unused_buffers() {
    loop {
        let has_more = hfcache_base::buffer::shrink();
        tokio::time::sleep(if has_more { BUFFERS_SHRINK_INTERVAL } else { BUFFERS_POLL_INTERVAL }).await;
    }
}
