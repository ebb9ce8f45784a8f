//! Accepts QUIC connections and handles their requests: members can make calls, others can only ask to join.

use super::code;
use super::limiter::Limiter;
use super::rpc::Stream;
use crate::budget::{Account, in_time};
use crate::frame::{Frame, Type};
use crate::generation::Generation;
use crate::identity::Identity;
use crate::join::Joins;
use crate::members::WhoReply;
use crate::old_programs::OldPrograms;
use crate::peers::Peers;
use crate::services::Services;
use crate::tls::{self, Purpose};
use crate::{bounds, bulk};
use bytes::Bytes;
use hfcache_base::seam::Answer;
use hfcache_base::{Error, Kind, NodeId, Result, wire};
use metrics::counter;
use quinn::{Connection, Endpoint, Incoming};
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

/// Sent to nodes that are not members.
const NO_MEMBER: &str = "not a member of this cluster";

pub(crate) struct Server {
    pub(crate) identity: Identity,
    pub(crate) generation: Arc<Generation>,
    old_programs: OldPrograms,
    pub(crate) peers: Arc<Peers>,
    pub(crate) services: Arc<Services>,
    pub(crate) joins: Joins,
    joining: Semaphore,
    /// Limits concurrent look-ups of unknown keys.
    unknown: Semaphore,
    lookups: Limiter,
}

impl Server {
    pub(crate) fn new(
        identity: Identity,
        generation: Arc<Generation>,
        peers: Arc<Peers>,
        services: Arc<Services>,
    ) -> Self {
        Self {
            identity,
            generation,
            old_programs: OldPrograms::default(),
            peers,
            services,
            joins: Joins::default(),
            joining: Semaphore::new(bounds::JOINING_MAX),
            unknown: Semaphore::new(bounds::INTRODUCTIONS_MAX),
            lookups: Limiter::default(),
        }
    }

    /// Runs until the endpoint is closed.
    pub(crate) async fn accept(self: Arc<Self>, endpoint: Endpoint) {
        // Replicas have to find each other again, however many light members try to connect.
        let [of_replicas, of_others] = [(); 2].map(|()| Arc::new(Semaphore::new(bounds::HANDSHAKES_MAX)));
        let turns = Arc::new(Semaphore::new(1));
        let mut connections = JoinSet::new();
        loop {
            let incoming = tokio::select! {
                incoming = endpoint.accept() => incoming,
                Some(_) = connections.join_next() => continue,
            };
            let Some(incoming) = incoming else { break };
            let is_replica = self.peers.all().iter().any(|peer| peer.addr() == incoming.remote_address());
            let handshakes = if is_replica { &of_replicas } else { &of_others };
            let in_progress = bounds::HANDSHAKES_MAX - handshakes.available_permits();
            let turns = (!is_replica && in_progress >= bounds::HANDSHAKES_UNPACED).then(|| turns.clone());
            let Ok(permit) = handshakes.clone().try_acquire_owned() else {
                counter!("hfcache_rejected_connections_total").increment(1);
                incoming.refuse();
                continue;
            };
            let server = self.clone();
            connections.spawn(async move {
                let connection = handshake(incoming, turns.as_deref()).await;
                drop(permit);
                if let Some(connection) = connection {
                    server.serve(connection).await;
                }
            });
        }
    }

    async fn serve(self: &Arc<Self>, connection: Connection) {
        let from = connection.remote_address();
        let Some(key) = tls::peer_key(&connection) else { return self.refuse(&connection, "no key") };
        if tls::purpose(&connection) == Purpose::Join {
            return match self.joining.try_acquire() {
                Ok(_permit) => self.serve_joining(connection, key).await,
                Err(_) => self.refuse(&connection, "too many nodes are joining"),
            };
        }
        let node = match self.peers.node_of(&key) {
            Some(node) => Some(node),
            None => match self.unknown.try_acquire() {
                Ok(_permit) if self.lookups.admit(from.ip(), Instant::now()) => {
                    self.peers.introduced(key).await.inspect(|_| self.lookups.refund(from.ip()))
                }
                _ => None,
            },
        };
        match node.filter(|node| *node != self.identity.node()) {
            Some(node) if tls::is_old(&connection) => {
                self.old_programs.turn_away(node, &connection, &self.generation).await;
            }
            Some(node) => self.serve_member(node, key, connection).await,
            None => {
                debug!(op = "refuse_node", %from, "unknown key");
                self.refuse(&connection, NO_MEMBER);
            }
        }
    }

    fn refuse(&self, connection: &Connection, reason: &str) {
        counter!("hfcache_rejected_connections_total").increment(1);
        connection.close(code::REFUSED, self.generation.refusal(reason).as_bytes());
    }

    async fn serve_member(self: &Arc<Self>, node: NodeId, key: [u8; 32], connection: Connection) {
        let mut changed = self.peers.changes();
        let Ok(session) = bulk::session_key(&connection) else { return self.refuse(&connection, "no keys") };
        let account = self.services.connected(node, session, &connection);
        // It may have been removed after the look-up, before that change could see this connection.
        if self.peers.node_of(&key) != Some(node) {
            self.services.disconnected(node, session);
            return self.refuse(&connection, NO_MEMBER);
        }
        // It just started, or is reachable again: connect to it now instead of waiting for the next attempt.
        if let Some(peer) = self.peers.get(node) {
            peer.reconnect();
            // It cannot announce a new address while there is no majority. A light member is never needed for one.
            let from = connection.remote_address();
            if !node.is_light() && from != peer.addr() {
                tokio::spawn(async move { peer.look_at(from).await });
            }
        }
        // The tasks of its calls end with the connection, because each waits for its stream to be stopped.
        loop {
            let stream = tokio::select! {
                stream = connection.accept_bi() => stream,
                Ok(()) = changed.changed() => {
                    if self.peers.node_of(&key) == Some(node) {
                        continue;
                    }
                    // It was removed, or has another key now: this one may be in the wrong hands.
                    self.refuse(&connection, NO_MEMBER);
                    break;
                }
            };
            let Ok(stream) = stream else { break };
            if stream.0.id().index() == u64::from(bounds::STREAMS_AT_FIRST / 2) {
                connection.set_max_concurrent_bi_streams(bounds::STREAMS_PER_PEER_MAX.into());
            }
            let server = self.clone();
            let account = account.clone();
            tokio::spawn(async move { server.serve_request(node, &account, Stream::new(stream)).await });
        }
        self.services.disconnected(node, session);
    }

    /// Handles one stream of a member.
    async fn serve_request(&self, from: NodeId, account: &Account, mut stream: Stream) {
        let stopped = stream.send.stopped();
        let answer = tokio::select! {
            biased;
            answer = self.answer(from, account, &mut stream) => answer,
            // The caller gave up.
            _ = stopped => return,
        };
        let Some(answer) = answer.transpose() else {
            counter!("hfcache_deferred_calls_total").increment(1);
            return stream.defer();
        };
        let (answer, _unsent) = account.reply(answer);
        stream.respond(answer).await;
    }

    /// Reads a call and answers it; `None` if there is no memory for it.
    async fn answer(&self, from: NodeId, account: &Account, stream: &mut Stream) -> Result<Option<Answer>> {
        let frame = stream.read_frame().await?;
        let Frame { kind, deadline, head, body } = frame;
        let answer = match kind {
            Type::Call(service) => {
                let Some(_permit) = account.reserve_for_stream(&frame).await? else { return Ok(None) };
                let arrival = async { Ok((stream.read_head(head).await?, stream.read_last(body).await?)) };
                let (head, body) = in_time(&frame, arrival).await?;
                counter!("hfcache_received_bytes_total", "lane" => "quic").increment(body.len() as u64);
                let _turn = account.turn().await?;
                self.services.dispatch(from, service, deadline, head, body).await
            }
            Type::Ping => self.generation.reply(from, &stream.read_last(head).await?),
            Type::Who => {
                let key = stream.read_last(head).await?;
                let key = <[u8; 32]>::try_from(&key[..]);
                let key = key.map_err(|_| Error::new(Kind::Protocol, "malformed key"))?;
                let introduction = self.peers.introduce(&key);
                Ok(Answer { head: wire::encode(&WhoReply(introduction)).into(), body: Bytes::new() })
            }
            _ => Err(Error::new(Kind::Protocol, "unexpected frame type")),
        };
        answer.map(Some)
    }

    async fn serve_joining(&self, connection: Connection, key: [u8; 32]) {
        let at = connection.remote_address().ip();
        let work = async {
            // One at a time: non-members get no concurrency.
            while let Ok(stream) = connection.accept_bi().await {
                let mut stream = Stream::new(stream);
                let answer = self.answer_joining(&mut stream, at, key).await;
                stream.respond(answer).await;
            }
        };
        if timeout(bounds::JOINING_LIFETIME, work).await.is_err() {
            connection.close(code::REFUSED, b"took too long");
        }
    }

    /// Handles the only request that non-members may send.
    async fn answer_joining(&self, stream: &mut Stream, at: IpAddr, key: [u8; 32]) -> Result<Answer> {
        let frame = stream.read_frame().await?;
        if frame.kind != Type::Join || frame.head > bounds::JOIN_REQUEST_MAX {
            let message = "only members may do this; other nodes may only join";
            return Err(Error::new(Kind::Unauthorized, message));
        }
        let head = stream.read_last(frame.head).await?;
        let grant = self.joins.serve(&self.identity, &head, at, key).await?;
        Ok(Answer { head: grant.into(), body: Bytes::new() })
    }
}

/// Handshakes that take `turns` leave most of the time to the calls of those that are connected.
async fn handshake(incoming: Incoming, turns: Option<&Semaphore>) -> Option<Connection> {
    let from = incoming.remote_address();
    let accepted = if let Some(turns) = turns {
        let Ok(_turn) = timeout(bounds::HANDSHAKE_TIMEOUT / 2, turns.acquire()).await else {
            counter!("hfcache_rejected_connections_total").increment(1);
            incoming.refuse();
            return None;
        };
        let began = Instant::now();
        let accepted = incoming.accept();
        // This takes the longer, the busier the node is.
        tokio::task::yield_now().await;
        sleep((began.elapsed() * 3).min(bounds::INITIAL_RTT)).await;
        accepted
    } else {
        incoming.accept()
    };
    let done = match accepted {
        Ok(connecting) => timeout(bounds::HANDSHAKE_TIMEOUT, connecting).await,
        Err(e) => Ok(Err(e)),
    };
    let reason = match done {
        Ok(Ok(connection)) => return Some(connection),
        Ok(Err(e)) => e.to_string(),
        Err(_) => "timed out".to_owned(),
    };
    counter!("hfcache_rejected_connections_total").increment(1);
    debug!(%from, error = reason, "handshake failed");
    None
}
