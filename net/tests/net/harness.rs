//! Nodes of one cluster on loopback, for tests.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::seam::{Answer, Call, Health, Net, Service, ServiceId};
use hfcache_base::{Epoch, Error, Kind, Member, NodeId, Result};
use hfcache_net::{
    Identity, JoinAdmit, JoinAsk, JoinHandler, JoinRequest, JoinToken, NetConfig, Network, NodeKey, Seed,
    request_join,
};
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// Only tells a hang from a busy machine.
pub const LONG: Duration = Duration::from_secs(300);

pub fn config() -> NetConfig {
    NetConfig { listen: "127.0.0.1:0".parse().unwrap(), advertise: None, run: 1, bulk: true }
}

/// The counters of all nodes of a test. Only those of this thread are counted, so the test must run on a
/// single one.
#[derive(Default)]
pub struct Counts(Mutex<BTreeMap<String, Arc<AtomicU64>>>);

impl Counts {
    /// `name` includes the labels: `name{label}`.
    pub fn get(&self, name: &str) -> u64 {
        self.0.lock().get(name).map_or(0, |count| count.load(Ordering::SeqCst))
    }
}

impl Recorder for Counts {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let labels: Vec<&str> = key.labels().map(|label| label.value()).collect();
        let name = if labels.is_empty() {
            key.name().to_owned()
        } else {
            format!("{}{{{}}}", key.name(), labels.join(","))
        };
        Counter::from_arc(self.0.lock().entry(name).or_default().clone())
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

pub async fn until<F: Future<Output = bool>>(what: &str, mut holds: impl FnMut() -> F) {
    let wait = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(LONG, wait).await.unwrap_or_else(|_| panic!("timed out waiting until {what}"));
}

pub fn identities(n: u64) -> Vec<Identity> {
    let first = Identity::new_cluster().unwrap();
    let others = Vec::from_iter((2..=n).map(|id| identity_in(&first, NodeId(id))));
    std::iter::once(first).chain(others).collect()
}

/// Another member of the cluster of `first`.
pub fn identity_in(first: &Identity, node: NodeId) -> Identity {
    let grant = hfcache_net::JoinGrant {
        cluster: first.cluster(),
        generation: 1,
        node,
        gossip_key: first.gossip_secret(),
        epoch: Epoch::default(),
        members: Vec::new(),
    };
    Identity::from_grant(&grant, NodeKey::generate().unwrap())
}

/// Starts `n` nodes that know each other.
pub async fn cluster(n: u64, bulk: bool) -> Vec<Arc<Network>> {
    let mut nodes = Vec::new();
    for identity in identities(n) {
        nodes.push(Network::start(identity, NetConfig { bulk, ..config() }).await.unwrap());
    }
    introduce(&nodes);
    nodes
}

/// A member as in the cluster map, at this address.
pub fn member_at(identity: &Identity, addr: SocketAddr) -> Member {
    Member { id: identity.node(), addr, key: identity.key().hash() }
}

pub fn member(node: &Network) -> Member {
    member_at(node.identity(), node.listen())
}

pub fn members(nodes: &[Arc<Network>]) -> Vec<Member> {
    nodes.iter().map(|n| member(n)).collect()
}

/// Makes `other` a member for `node`, but with an address where it cannot be reached.
pub fn admit(node: &Network, other: &Network) {
    let nowhere = SocketAddr::from(([127, 0, 0, 1], 9));
    node.set_members(Epoch(1), vec![member(node), member_at(other.identity(), nowhere)]);
}

pub fn introduce(nodes: &[Arc<Network>]) {
    for node in nodes {
        node.set_members(Epoch(1), members(nodes));
    }
}

pub async fn all_up(nodes: &[Arc<Network>]) {
    for a in nodes {
        for b in nodes {
            until("all nodes are up", || async { a.health(b.me()) == Health::Up }).await;
        }
    }
}

/// Calls until it succeeds.
pub async fn call_again(from: &Network, to: NodeId, call: &Call) -> Answer {
    loop {
        match from.call(to, call.clone(), LONG).await {
            Ok(answer) => return answer,
            Err(e) => assert!(e.kind().is_transient(), "{e}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Replies according to the first byte of the head.
#[derive(Default)]
pub struct Echo {
    pub running: AtomicUsize,
    pub dropped: AtomicUsize,
    pub last_from: Mutex<Option<NodeId>>,
}

struct Running<'a>(&'a Echo, bool);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::SeqCst);
        if !self.1 {
            self.0.dropped.fetch_add(1, Ordering::SeqCst);
        }
    }
}

#[async_trait]
impl Service for Echo {
    async fn serve(&self, from: NodeId, head: Bytes, body: Bytes) -> Result<Answer> {
        self.running.fetch_add(1, Ordering::SeqCst);
        let mut running = Running(self, false);
        *self.last_from.lock() = Some(from);
        let answer = match head.first() {
            Some(b'h') => std::future::pending().await,
            Some(b'f') => Err(Error::new(Kind::NoSpace, "disk of the service").context("put shard")),
            Some(b'g') => {
                let len = u32::from_le_bytes(head[1..5].try_into().unwrap()) as usize;
                Ok(Answer { head, body: pattern(len) })
            }
            Some(b'p') => panic!("the service panics, as it was told to"),
            _ => Ok(Answer { head, body }),
        };
        running.1 = true;
        answer
    }
}

/// Bytes that differ by position.
pub fn pattern(len: usize) -> Bytes {
    (0..len).map(|i| (i ^ (i >> 8) ^ (i >> 16)) as u8).collect::<Vec<u8>>().into()
}

pub fn echo(node: &Network) -> Arc<Echo> {
    let echo = Arc::new(Echo::default());
    node.serve(ServiceId::Shards, echo.clone());
    echo
}

pub fn shards(head: &[u8]) -> Call {
    Call::new(ServiceId::Shards, head.to_vec())
}

/// Handles joins like a cluster, but without Raft.
pub struct Register {
    pub token: JoinToken,
    pub next: AtomicUsize,
    pub known: Mutex<BTreeMap<[u8; 32], NodeId>>,
    pub revoked: Mutex<bool>,
    pub expired: Mutex<bool>,
    pub members: Vec<Member>,
}

#[async_trait]
impl JoinHandler for Register {
    async fn join(&self, ask: JoinAsk) -> Result<JoinAdmit> {
        let refuse = |reason: &'static str| Err(Error::new(Kind::Unauthorized, reason));
        if ask.token != self.token.proof() {
            return refuse("unknown token");
        }
        if *self.revoked.lock() {
            return refuse("the token is revoked");
        }
        if *self.expired.lock() {
            return refuse("the token has expired");
        }
        let mut known = self.known.lock();
        let node =
            *known.entry(ask.key).or_insert_with(|| NodeId(self.next.fetch_add(1, Ordering::SeqCst) as u64));
        Ok(JoinAdmit { node, epoch: Epoch(1), members: self.members.clone() })
    }
}

pub fn seed(node: &Network) -> Seed {
    Seed { addr: node.listen(), key: node.identity().key().hash() }
}

pub fn register(node: &Network) -> Arc<Register> {
    let far = hfcache_base::meta::Timestamp(i64::MAX);
    let token = JoinToken::new(node.identity().cluster(), vec![seed(node)], far).unwrap();
    let register = Arc::new(Register {
        token,
        next: AtomicUsize::new(2),
        known: Mutex::default(),
        revoked: Mutex::new(false),
        expired: Mutex::new(false),
        members: vec![member(node)],
    });
    node.serve_joins(register.clone());
    register
}

pub fn request() -> JoinRequest {
    JoinRequest {
        name: "newcomer".into(),
        listen: "127.0.0.1:7000".parse().unwrap(),
        domain: "rack-1".into(),
        storage: true,
    }
}

pub async fn join(token: &JoinToken, key: &NodeKey) -> Result<Identity> {
    let grant = request_join(token, &request(), key).await?;
    Ok(Identity::from_grant(&grant, key.clone()))
}
