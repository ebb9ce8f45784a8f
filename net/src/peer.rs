//! One other member. A single task maintains a connection to it and pings it, as long as there are calls.
//!
//! ```text
//! Connecting --ok--> Up --silent for SUSPECT_AFTER--> Suspect --replies--> Up
//!     |  ^            | |                                |
//!   fails '---------- | connection lost <----------------'
//!     |  '-- a call --Resting <--no calls for UNUSED
//!     v
//!   Down: keeps trying --ok--> Up
//! ```
//!
//! Calls only wait while connecting, for at most one attempt. To a dead peer they fail immediately. A suspect
//! one may only be busy, so it gets its calls, which fail if the connection is lost.
//!
//! In a large cluster, most nodes have nothing to say to each other. Pings between all of them would keep
//! every machine busy, so gossip tells whether a resting peer is alive, and a dead one is only tried again
//! from time to time.

use crate::bounds::{self, UNUSED};
use crate::bulk::{BulkPool, BytesReceived};
use crate::crypto::random;
use crate::frame::Type;
use crate::generation::Generation;
use crate::identity::NodeKey;
use crate::members::{Introduction, WhoReply};
use crate::old_programs;
use crate::quic::{LightEnds, code, rpc};
use crate::tls::{self, Purpose};
use bytes::Bytes;
use hfcache_base::limits::{BULK_FROM, CALLS_PER_PEER_MAX, CONNECT_TIMEOUT, PING_INTERVAL, SUSPECT_AFTER};
use hfcache_base::seam::{Answer, Call, Health, MtuFault, ServiceId};
use hfcache_base::{Error, Kind, Member, NodeId, Result, wire};
use metrics::counter;
use parking_lot::Mutex;
use quinn::{Connection, ConnectionError, Endpoint, TransportErrorCode};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, info};

/// What this node needs to connect to others.
pub(crate) struct Dialer {
    pub(crate) endpoint: Endpoint,
    pub(crate) key: NodeKey,
    pub(crate) generation: Arc<Generation>,
    pub(crate) is_light: bool,
    /// Counts the bodies received on the bulk transport; `None` if that is disabled.
    pub(crate) received: Option<Arc<BytesReceived>>,
}

struct Link {
    connection: Connection,
    /// `None` if the bulk transport is disabled.
    bulk: Option<BulkPool>,
}

enum State {
    Connecting,
    Up(Arc<Link>),
    Suspect(Arc<Link>),
    Down,
    /// Not connected, because nobody needs it.
    Resting,
}

impl State {
    fn link(&self) -> Option<&Arc<Link>> {
        match self {
            Self::Up(link) | Self::Suspect(link) => Some(link),
            Self::Connecting | Self::Down | Self::Resting => None,
        }
    }
}

/// What gossip says about a peer.
#[derive(Clone, Copy)]
struct Hint {
    /// An address that may be newer than the one in the cluster map.
    addr: SocketAddr,
    is_live: bool,
}

pub(crate) struct Peer {
    id: NodeId,
    /// The keys that the peer may use. Usually there is one.
    keys: Mutex<Vec<[u8; 32]>>,
    dialer: Arc<Dialer>,
    /// The address in the cluster map.
    addr: Mutex<SocketAddr>,
    /// Where it has answered since, if that is elsewhere.
    found: Mutex<Option<SocketAddr>>,
    light: LightEnds,
    /// `None` if gossip has never heard of it.
    gossip: Mutex<Option<Hint>>,
    state: watch::Sender<State>,
    added: Instant,
    /// When it last replied.
    heard: Mutex<Option<Instant>>,
    /// Whether the peer refused this node as a member at the last attempt to connect.
    refuses: AtomicBool,
    /// When it last had no time for a handshake.
    turned_away: Mutex<Option<Instant>>,
    /// When it was last needed.
    used: Mutex<Instant>,
    /// When somebody last began to wait for a prompt reply.
    awaited: Mutex<Instant>,
    /// Somebody needs it.
    wanted: Notify,
    reconnect: Notify,
    calls: Semaphore,
    looking: Semaphore,
    task: Mutex<Option<AbortHandle>>,
}

impl Peer {
    /// Starts a task that maintains the connection until [`Peer::close`]. If one of the two nodes is a light
    /// member, there is no gossip between them, and no connection before the first call.
    pub(crate) fn start(member: Member, dialer: Arc<Dialer>, me: NodeId) -> Arc<Self> {
        let light = LightEnds::of(me, member.id);
        let is_light = light != LightEnds::Neither;
        let peer = Arc::new(Self {
            id: member.id,
            keys: Mutex::new(vec![member.key]),
            dialer,
            addr: Mutex::new(member.addr),
            found: Mutex::default(),
            light,
            gossip: Mutex::default(),
            state: watch::Sender::new(if is_light { State::Resting } else { State::Connecting }),
            added: Instant::now(),
            heard: Mutex::new(is_light.then(Instant::now)),
            refuses: AtomicBool::new(false),
            turned_away: Mutex::default(),
            used: Mutex::new(Instant::now()),
            awaited: Mutex::new(Instant::now()),
            wanted: Notify::new(),
            reconnect: Notify::new(),
            calls: Semaphore::new(CALLS_PER_PEER_MAX),
            looking: Semaphore::new(1),
            task: Mutex::default(),
        });
        let task = peer.clone();
        *peer.task.lock() = Some(tokio::spawn(async move { task.keep().await }).abort_handle());
        peer
    }

    /// Closes the connection and stops the task.
    pub(crate) fn close(&self, reason: &[u8]) {
        if let Some(task) = self.task.lock().take() {
            task.abort();
        }
        if let State::Up(link) | State::Suspect(link) = self.state.send_replace(State::Down) {
            link.connection.close(code::BYE, reason);
        }
    }

    pub(crate) fn id(&self) -> NodeId {
        self.id
    }

    /// The address in the cluster map.
    pub(crate) fn addr(&self) -> SocketAddr {
        *self.addr.lock()
    }

    pub(crate) fn set_addr(&self, addr: SocketAddr) {
        let old = std::mem::replace(&mut *self.addr.lock(), addr);
        if old != addr {
            *self.found.lock() = None;
            self.reconnect();
        }
    }

    /// Where it most likely is.
    pub(crate) fn newest_addr(&self) -> SocketAddr {
        self.found.lock().unwrap_or_else(|| self.addr())
    }

    /// Looks for it at another address, if it does not answer at its own. Its key proves who answers there.
    pub(crate) async fn look_at(&self, addr: SocketAddr) {
        let is_missing = matches!(*self.state.borrow(), State::Connecting | State::Down);
        if !is_missing || addr == self.addr() || addr == self.newest_addr() {
            return;
        }
        // It takes the call for a reason to look for this node, which must not call back again.
        let Ok(_one) = self.looking.try_acquire() else { return };
        if let Ok(Ok(connection)) = timeout(CONNECT_TIMEOUT, self.greet(addr)).await {
            info!(op = "connect", node = %self.id, %addr, "found the node at a new address");
            *self.found.lock() = Some(addr);
            connection.close(code::BYE, b"found");
            self.reconnect();
        }
    }

    pub(crate) fn set_keys(&self, keys: Vec<[u8; 32]>) {
        *self.keys.lock() = keys;
    }

    /// Gossip reports that it is alive, at this address.
    pub(crate) fn gossips_at(&self, addr: SocketAddr) {
        let old = self.gossip.lock().replace(Hint { addr, is_live: true });
        let has_moved = old.is_none_or(|old| old.addr != addr) && addr != self.addr();
        if has_moved || old.is_some_and(|old| !old.is_live) {
            self.reconnect();
        }
    }

    /// Gossip does not hear from it any more, or not yet.
    pub(crate) fn is_quiet(&self) {
        if let Some(hint) = self.gossip.lock().as_mut() {
            hint.is_live = false;
        }
    }

    /// What gossip thinks; `None` if it has never heard of it.
    fn is_live(&self) -> Option<bool> {
        self.gossip.lock().map(|hint| hint.is_live)
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.state.borrow().link().is_some()
    }

    /// See [`hfcache_base::seam::Net::is_crowded`].
    pub(crate) fn is_crowded(&self) -> bool {
        self.turned_away.lock().is_some_and(|at| at.elapsed() < bounds::LIGHT_REDIAL_MAX)
    }

    fn has_light_end(&self) -> bool {
        self.light != LightEnds::Neither
    }

    fn is_resting(&self) -> bool {
        matches!(&*self.state.borrow(), State::Resting)
    }

    fn is_unused(&self) -> bool {
        self.used.lock().elapsed() >= UNUSED
    }

    pub(crate) fn is_dispensable(&self) -> bool {
        self.is_unused() && !self.is_connected()
    }

    /// Whether somebody waits for it, or did a moment ago.
    fn is_busy(&self) -> bool {
        self.calls.available_permits() < CALLS_PER_PEER_MAX || self.awaited.lock().elapsed() < PING_INTERVAL
    }

    /// Triggers an attempt to connect.
    pub(crate) fn reconnect(&self) {
        self.reconnect.notify_one();
    }

    /// The peer replied.
    fn heard(&self) {
        *self.heard.lock() = Some(Instant::now());
    }

    /// Time since its last reply, or since this node knows it.
    fn since_last_reply(&self) -> Duration {
        self.heard.lock().unwrap_or(self.added).elapsed()
    }

    /// How long the peer has failed to reply.
    pub(crate) fn silent_for(&self) -> Duration {
        let is_fine = match &*self.state.borrow() {
            State::Resting => self.has_light_end() || self.is_live() == Some(true),
            // QUIC would have noticed.
            State::Up(_) => !self.is_busy(),
            State::Connecting | State::Suspect(_) | State::Down => false,
        };
        if is_fine { Duration::ZERO } else { self.since_last_reply() }
    }

    pub(crate) fn health(&self) -> Health {
        match &*self.state.borrow() {
            State::Up(_) => Health::Up,
            _ if self.refuses.load(Ordering::Relaxed) => Health::Refuses,
            _ if self.heard.lock().is_none() => Health::Unknown,
            State::Resting if self.is_live() != Some(false) => Health::Up,
            // Not `silent_for`: borrowing the state twice is a deadlock if somebody changes it in between.
            State::Connecting if self.since_last_reply() < SUSPECT_AFTER => Health::Up,
            State::Connecting | State::Suspect(_) | State::Down | State::Resting => Health::Suspect,
        }
    }

    /// Makes the task connect, if it is not trying already.
    fn need(&self, is_awaited: bool) {
        *self.used.lock() = Instant::now();
        let gets_busy = is_awaited
            && std::mem::replace(&mut *self.awaited.lock(), Instant::now()).elapsed() >= PING_INTERVAL;
        let was_resting = self.state.send_if_modified(|state| {
            let rests = matches!(state, State::Resting);
            if rests {
                // Most likely it is dead, so nobody should wait for it.
                *state = if self.is_live() == Some(false) { State::Down } else { State::Connecting };
            }
            rests
        });
        if gets_busy || was_resting {
            self.wanted.notify_one();
        }
    }

    /// The connection. Waits only while connecting.
    async fn link(&self, is_awaited: bool) -> Result<Arc<Link>> {
        self.need(is_awaited);
        let mut state = self.state.subscribe();
        let connecting = state.wait_for(|state| !matches!(state, State::Connecting));
        let reason = match timeout(CONNECT_TIMEOUT, connecting).await {
            Ok(Ok(state)) => match &*state {
                State::Up(link) | State::Suspect(link) => return Ok(link.clone()),
                State::Connecting | State::Down | State::Resting => "is unreachable",
            },
            _ => "did not connect in time",
        };
        Err(Error::new(Kind::Unavailable, format!("{} {reason}", self.id)))
    }

    /// Whether it is connected, or may be soon.
    pub(crate) fn may_answer(&self) -> bool {
        matches!(&*self.state.borrow(), State::Up(_) | State::Connecting | State::Resting)
    }

    /// Asks which node has this key.
    pub(crate) async fn introduction(&self, key: [u8; 32]) -> Result<Option<Introduction>> {
        let link = self.link(true).await?;
        let head = Bytes::copy_from_slice(&key);
        let answer = rpc::exchange(&link.connection, Type::Who, CONNECT_TIMEOUT, head, Vec::new()).await?;
        Ok(wire::decode::<WhoReply>(&answer.head)?.0)
    }

    pub(crate) async fn check_mtu(&self) -> Option<MtuFault> {
        self.link(true).await.ok()?.bulk.as_ref()?.check_mtu().await
    }

    pub(crate) async fn call(&self, call: Call, deadline: Duration) -> Result<Answer> {
        let permit = self.calls.acquire().await.map_err(|_| Error::from(Kind::Unavailable))?;
        // A light member always waits for news from its serving replica, and notices by itself if none come.
        // That is no reason to ping it.
        let is_awaited = call.service != ServiceId::Home || !matches!(*self.state.borrow(), State::Up(_));
        let _permit = is_awaited.then_some(permit);
        let mut link = self.link(is_awaited).await?;
        if link.connection.close_reason().is_some() {
            // The connection just broke and its task has not noticed yet. Nothing was sent, so wait for the
            // next one.
            let mut state = self.state.subscribe();
            let other = |s: &State| s.link().is_none_or(|l| !Arc::ptr_eq(l, &link));
            let _ = timeout(CONNECT_TIMEOUT, state.wait_for(other)).await;
            link = self.link(is_awaited).await?;
        }
        let answer = self.call_over(&link, call, deadline).await;
        if answer.is_ok() {
            self.heard();
        }
        answer
    }

    async fn call_over(&self, link: &Link, mut call: Call, deadline: Duration) -> Result<Answer> {
        let large = call.bulk_answer || call.body_len() >= BULK_FROM;
        // Log entries are cheaper there, too, but must not wait behind shards.
        let long_head = call.head.len() >= BULK_FROM;
        if let Some(bulk) = link.bulk.as_ref().filter(|bulk| large || long_head && bulk.has_capacity()) {
            match bulk.call(call, deadline).await {
                Ok(answer) => return answer,
                // The bulk transport is unavailable and nothing was sent, so use QUIC.
                Err(unsent) => call = unsent,
            }
            counter!("hfcache_bulk_fallbacks_total").increment(1);
        }
        rpc::exchange(&link.connection, Type::Call(call.service), deadline, call.head, call.body).await
    }

    /// Connects and verifies the connection with a ping: a client only learns from the first reply whether
    /// the server accepts it as a member.
    async fn greet(&self, addr: SocketAddr) -> Result<Connection> {
        let Dialer { endpoint, key, generation, is_light, .. } = &*self.dialer;
        let keys = self.keys.lock().clone();
        let connecting = tls::connect(endpoint, key, addr, keys, Purpose::Member, self.light)?;
        let connected = connecting.await;
        if let Err(ConnectionError::ConnectionClosed(close)) = &connected
            && close.error_code == TransportErrorCode::CONNECTION_REFUSED
        {
            *self.turned_away.lock() = Some(Instant::now());
        }
        let connection = connected.map_err(rpc::lost)?;
        // A light member would try again for ever. It ends once an old replica has shown it the cluster version.
        if !is_light {
            old_programs::check(&connection)?;
        }
        generation.greet(self.id, &connection).await?;
        Ok(connection)
    }

    async fn dial(&self, addr: SocketAddr) -> Result<Connection> {
        let time_limit = async {
            sleep(CONNECT_TIMEOUT).await;
            self.state.send_replace(State::Down);
            sleep(bounds::HANDSHAKE_TIMEOUT.saturating_sub(CONNECT_TIMEOUT)).await;
        };
        tokio::select! {
            biased;
            dialed = self.greet(addr) => dialed,
            () = time_limit => Err(Error::new(Kind::TimedOut, "no reply")),
        }
    }

    /// Waits for a nudge after the current attempt has already taken longer than it should on a healthy
    /// network.
    async fn reconnect_requested(&self) {
        sleep(PING_INTERVAL / 3).await;
        self.reconnect.notified().await;
    }

    async fn keep(&self) {
        let mut turn = 0usize;
        let mut reported = false;
        let mut backoff = Duration::ZERO;
        let mut restarted = false;
        loop {
            while self.is_resting() {
                self.wanted.notified().await;
            }
            let mut addrs = vec![self.newest_addr()];
            let hint = self.gossip.lock().map(|hint| hint.addr);
            for other in hint.into_iter().chain([self.addr()]) {
                if !addrs.contains(&other) {
                    addrs.push(other);
                }
            }
            let addr = addrs[turn % addrs.len()];
            let began = Instant::now();
            let dialed = tokio::select! {
                biased;
                dialed = self.dial(addr) => dialed,
                // The peer is dialing us, so it is reachable: start over instead of waiting for a lost packet
                // to be resent. Only once, or two nodes that dial each other might never finish.
                () = self.reconnect_requested(), if !restarted && !self.has_light_end() => {
                    restarted = true;
                    continue;
                }
            };
            restarted = false;
            let refused = dialed.as_ref().is_err_and(|e| e.kind() == Kind::Unauthorized);
            self.refuses.store(refused, Ordering::Relaxed);
            match dialed {
                Ok(connection) => {
                    debug!(op = "connect", node = %self.id, %addr, "connected");
                    reported = false;
                    backoff = Duration::ZERO;
                    self.heard();
                    let received = self.dialer.received.clone();
                    let bulk = received.map(|received| {
                        BulkPool::new(self.id, connection.clone(), received, self.has_light_end())
                    });
                    self.observe(Arc::new(Link { connection, bulk })).await;
                    self.state.send_if_modified(|state| {
                        let is_lost = state.link().is_some();
                        if is_lost {
                            *state = State::Connecting;
                        }
                        is_lost
                    });
                }
                Err(e) => {
                    turn += 1;
                    if turn >= addrs.len() {
                        if !std::mem::replace(&mut reported, true) {
                            info!(op = "connect", node = %self.id, %addr, error = %e, "cannot reach node; retrying");
                        }
                        self.state.send_replace(State::Down);
                    }
                    if self.has_light_end() && !refused {
                        // Thousands may have failed at the same moment.
                        backoff = (backoff + PING_INTERVAL).min(bounds::LIGHT_REDIAL_MAX);
                        let [share] = random().unwrap_or([u8::MAX]);
                        sleep(backoff * u32::from(share) / u32::from(u8::MAX)).await;
                    }
                    // An attempt that timed out has waited long enough.
                    let has_tried_all = turn.is_multiple_of(addrs.len());
                    let is_needed =
                        if self.id.is_light() { *self.used.lock() > began } else { !self.is_unused() };
                    let pause = if has_tried_all && !is_needed { UNUSED } else { PING_INTERVAL };
                    tokio::select! {
                        () = sleep_until(began + pause) => {}
                        () = self.reconnect.notified() => {}
                        () = self.wanted.notified() => {}
                    }
                    if self.id.is_light() && self.is_unused() {
                        // It is probably switched off.
                        self.state.send_replace(State::Resting);
                    }
                }
            }
        }
    }

    /// Closes the connection if nobody has used it for a while. The next call opens another one.
    fn rest(&self, link: &Link) -> bool {
        if !self.is_unused() {
            return false;
        }
        // While it has all permits, no call is in flight, and none can start.
        let Ok(_all) = self.calls.try_acquire_many(CALLS_PER_PEER_MAX as u32) else { return false };
        self.state.send_replace(State::Resting);
        link.connection.close(code::BYE, b"not needed");
        true
    }

    /// Pings a connected peer while there are calls, until the connection is lost or not needed any more.
    async fn observe(&self, link: Arc<Link>) {
        let connection = &link.connection;
        self.state.send_replace(State::Up(link.clone()));
        let lifeline = async {
            match &link.bulk {
                Some(bulk) => bulk.lifeline().await,
                None => std::future::pending().await,
            }
        };
        let mut lifeline = std::pin::pin!(lifeline);
        let mut held = true;
        loop {
            let is_busy = self.is_busy();
            // The kernel closes TCP connections of a killed process immediately, long before QUIC notices.
            let urgent = tokio::select! {
                _ = connection.closed() => return,
                () = sleep(if is_busy { PING_INTERVAL } else { UNUSED }) => false,
                () = self.wanted.notified(), if !is_busy => continue,
                () = &mut lifeline, if held => true,
            };
            held &= !urgent;
            if self.rest(&link) {
                return;
            }
            if let Some(bulk) = &link.bulk {
                bulk.sweep();
            }
            let silent = self.since_last_reply();
            if !urgent && (!is_busy || silent < PING_INTERVAL) {
                continue;
            }
            let time_limit = if urgent {
                bounds::LIFELINE_TIMEOUT
            } else {
                // Before the first call after a pause, its silence meant nothing.
                SUSPECT_AFTER.saturating_sub(silent.min(PING_INTERVAL * 2))
            };
            let mut ping = std::pin::pin!(rpc::ping(connection));
            let answer = match timeout(time_limit, &mut ping).await {
                Ok(answer) => answer,
                Err(_) if urgent => Err(Error::from(Kind::TimedOut)),
                Err(_) => {
                    debug!(op = "ping", node = %self.id, "no reply; peer is suspect");
                    self.state.send_replace(State::Suspect(link.clone()));
                    // QUIC resends the ping, or closes the connection after its idle timeout.
                    ping.await
                }
            };
            if let Err(e) = answer {
                debug!(op = "ping", node = %self.id, error = %e, "connection lost");
                connection.close(code::REPLACED, b"no answer");
                return;
            }
            self.heard();
            if matches!(&*self.state.borrow(), State::Suspect(_)) {
                self.state.send_replace(State::Up(link.clone()));
            }
        }
    }
}

const _: () = assert!(bounds::CONNECTION_IDLE.as_millis() > PING_INTERVAL.as_millis() * 3);
