//! A network that delays messages, reorders them, and loses links.
//!
//! As with QUIC, a message that is lost is sent again until its connection ends, so it arrives late rather
//! than never, and at most once. But a caller that gives up, or loses the connection, does not know whether
//! its request has arrived. If it repeats the call, the other side may serve it twice, in any order.

mod addresses;
mod script;

pub use addresses::Addresses;
pub use script::{Fault, Script};

use crate::power::Power;
use crate::seeded_rng::SeededRng;
use async_trait::async_trait;
use hfcache_base::limits::{CALL_TIMEOUT, SUSPECT_AFTER};
use hfcache_base::placement::mix;
use hfcache_base::seam::{Answer, Call, Health, Net, Service, ServiceId};
use hfcache_base::{Epoch, Error, Kind, Member, NodeId, Result};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// How many messages of a thousand are lost and sent again.
const LOST_PER_MILLE: u64 = 3;
/// How many calls of a thousand lose their connection.
const BROKEN_PER_MILLE: u64 = 5;
/// How long a program may need to handle everything that has arrived while it was frozen, in milliseconds.
const BACKLOG: u64 = 3_000;

/// A node's program, as others reach it.
struct Host {
    power: Power,
    services: HashMap<ServiceId, Arc<dyn Service>>,
}

/// All links between nodes.
pub struct Wires {
    pub script: Script,
    pub addresses: Addresses,
    /// `None` if nothing goes wrong by chance.
    rng: Option<SeededRng>,
    start: Instant,
    hosts: Mutex<BTreeMap<NodeId, Host>>,
    /// Directed links that lose everything, and since when.
    cut: Mutex<BTreeMap<(NodeId, NodeId), Instant>>,
    healed: watch::Sender<()>,
    /// A message takes up to this many milliseconds.
    slowness: AtomicU64,
    /// No message is lost by chance.
    is_steady: AtomicBool,
    /// Depends on every message so far, to tell whether two simulations took the same course.
    trace: AtomicU64,
    messages: AtomicU64,
    /// What each node has sent in its own calls, and got in reply.
    bytes: Mutex<HashMap<NodeId, usize>>,
}

impl Wires {
    pub fn new(seed: u64) -> Arc<Self> {
        Self::with(Some(SeededRng::new(seed, "network")))
    }

    /// A network for tests of single crates: messages arrive at once, unless the test prevents it.
    pub fn reliable() -> Arc<Self> {
        Self::with(None)
    }

    fn with(rng: Option<SeededRng>) -> Arc<Self> {
        Arc::new(Self {
            script: Script::default(),
            addresses: Addresses::default(),
            rng,
            start: Instant::now(),
            hosts: Mutex::default(),
            cut: Mutex::default(),
            healed: watch::channel(()).0,
            slowness: AtomicU64::new(3),
            is_steady: AtomicBool::new(false),
            trace: AtomicU64::new(0),
            messages: AtomicU64::new(0),
            bytes: Mutex::default(),
        })
    }

    /// Connects the next run of a node.
    pub fn plug(self: &Arc<Self>, me: NodeId, power: Power) -> Arc<SimNet> {
        self.hosts.lock().insert(me, Host { power: power.clone(), services: HashMap::new() });
        Arc::new(SimNet { me, power, wires: self.clone() })
    }

    /// Refuses all calls to this node from now on.
    pub fn unplug(&self, node: NodeId) {
        self.hosts.lock().remove(&node);
    }

    /// Lets a test make calls in the name of a node.
    pub fn tap(self: &Arc<Self>, me: NodeId) -> Arc<SimNet> {
        Arc::new(SimNet { me, power: Power::default(), wires: self.clone() })
    }

    /// Cuts all links between a node and these others.
    pub fn isolate(&self, node: NodeId, others: impl IntoIterator<Item = NodeId>) {
        for other in others.into_iter().filter(|other| *other != node) {
            self.cut(node, other);
            self.cut(other, node);
        }
    }

    /// Cuts a link in one direction.
    pub fn cut(&self, from: NodeId, to: NodeId) {
        self.cut.lock().entry((from, to)).or_insert_with(Instant::now);
    }

    pub fn heal(&self) {
        self.cut.lock().clear();
        self.healed.send_replace(());
    }

    pub fn stop_losing_messages(&self) {
        self.is_steady.store(true, Ordering::Relaxed);
    }

    pub fn set_slowness(&self, millis: u64) {
        self.slowness.store(millis, Ordering::Relaxed);
    }

    pub fn trace(&self) -> u64 {
        self.trace.load(Ordering::Relaxed)
    }

    pub fn messages(&self) -> u64 {
        self.messages.load(Ordering::Relaxed)
    }

    pub fn bytes_of(&self, node: NodeId) -> usize {
        self.bytes.lock().get(&node).copied().unwrap_or_default()
    }

    fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.cut.lock().contains_key(&(from, to))
    }

    /// Takes as long as a message from one node to another.
    async fn travel(&self, from: NodeId, to: NodeId) {
        self.messages.fetch_add(1, Ordering::Relaxed);
        loop {
            if let Some(rng) = &self.rng {
                let mut delay = rng.millis(0..1 + self.slowness.load(Ordering::Relaxed));
                if rng.happens(LOST_PER_MILLE) && !self.is_steady.load(Ordering::Relaxed) {
                    delay += rng.millis(20..300);
                }
                tokio::time::sleep(delay).await;
            }
            if !self.is_cut(from, to) {
                break;
            }
            let mut healed = self.healed.subscribe();
            while self.is_cut(from, to) {
                let _never_closed = healed.changed().await;
            }
        }
        let seen = self.start.elapsed().as_nanos() as u64 ^ from.0 << 56 ^ to.0 << 48;
        self.trace.store(mix(self.trace.load(Ordering::Relaxed) ^ seen), Ordering::Relaxed);
    }

    /// The program on a node, if it is running.
    fn power(&self, at: NodeId) -> Option<Power> {
        self.hosts.lock().get(&at).map(|host| host.power.clone()).filter(Power::is_on)
    }

    /// Waits until a program handles what has just arrived. After it was frozen, that happens in any order.
    async fn noticed(&self, by: &Power) {
        if let Some(rng) = self.rng.as_ref().filter(|_| by.frozen_since().is_some()) {
            by.needed().await;
            tokio::time::sleep(rng.millis(0..BACKLOG)).await;
        }
    }

    /// Delivers a request and serves it.
    async fn serve(&self, (from, to): (NodeId, NodeId), call: Call) -> Result<Answer> {
        if from != to {
            self.travel(from, to).await;
        }
        if self.addresses.is_outdated(from, to) {
            return std::future::pending().await;
        }
        let refused = || Error::new(Kind::Unavailable, "connection refused");
        match (self.script.fault(from), self.script.fault(to)) {
            (Some(Fault::Dead), _) | (_, Some(Fault::Dead)) => return Err(refused()),
            (_, Some(Fault::Mute)) => std::future::pending().await,
            (Some(Fault::Distant(delay)), _) | (_, Some(Fault::Slow(delay))) => {
                tokio::time::sleep(delay).await
            }
            _ => {}
        }
        let power = self.power(to).ok_or_else(refused)?;
        self.noticed(&power).await;
        let service = self.hosts.lock().get(&to).and_then(|host| host.services.get(&call.service).cloned());
        let answer = service.ok_or_else(refused)?.serve(from, call.head, call.body.concat().into()).await;
        power.needed().await;
        if let Some(Fault::Distant(delay)) = self.script.fault(from) {
            tokio::time::sleep(delay).await;
        }
        let mut answer = answer?;
        if self.script.fault(to) == Some(Fault::Flip) && !answer.body.is_empty() {
            let mut body = answer.body.to_vec();
            body[answer.body.len() / 2] ^= 4;
            answer.body = body.into();
        }
        Ok(answer)
    }
}

/// The network of one run of a node.
pub struct SimNet {
    me: NodeId,
    power: Power,
    wires: Arc<Wires>,
}

/// A call on its way, or being served. If its caller gives up, the other side hears of it a little later.
struct Serving {
    task: AbortHandle,
    wires: Arc<Wires>,
    link: (NodeId, NodeId),
}

impl Drop for Serving {
    fn drop(&mut self) {
        if self.task.is_finished() {
            return;
        }
        let task = self.task.clone();
        let wires = self.wires.clone();
        let (from, to) = self.link;
        tokio::spawn(async move {
            // Without a connection, it is noticed after a while.
            let _lost = tokio::time::timeout(CALL_TIMEOUT, wires.travel(from, to)).await;
            if let Some(power) = wires.power(to) {
                wires.noticed(&power).await;
            }
            task.abort();
        });
    }
}

impl SimNet {
    async fn exchange(&self, to: NodeId, call: Call) -> Result<Answer> {
        let wires = self.wires.clone();
        let link = (self.me, to);
        let held = wires.script.depart(link, &call);
        let is_held = held.is_some();
        let served = tokio::spawn(async move {
            if let Some(mut released) = held {
                let _never_closed = released.changed().await;
            }
            wires.serve(link, call).await
        });
        let serving =
            (!is_held).then(|| Serving { task: served.abort_handle(), wires: self.wires.clone(), link });
        let answered = async {
            let answer = served.await;
            if to != self.me {
                self.wires.travel(to, self.me).await;
            }
            answer.map_err(|e| Error::new(Kind::Internal, "a service failed").with_source(e))?
        };
        let answer = if to != self.me
            && let Some(rng) = &self.wires.rng
            && rng.happens(BROKEN_PER_MILLE)
        {
            let timeout = rng.millis(0..2 * self.wires.slowness.load(Ordering::Relaxed));
            let lost = |_| Error::new(Kind::Unavailable, "connection lost");
            tokio::time::timeout(timeout, answered).await.map_err(lost)?
        } else {
            answered.await
        };
        drop(serving);
        // Only kind and message are sent over the network.
        answer.map_err(|e| Error::new(e.kind(), e.to_string()))
    }
}

#[async_trait]
impl Net for SimNet {
    fn me(&self) -> NodeId {
        self.me
    }

    async fn call(&self, to: NodeId, call: Call, deadline: Duration) -> Result<Answer> {
        self.power.needed().await;
        let sent = call.head.len() + call.body_len();
        let answer = tokio::time::timeout(deadline, self.exchange(to, call)).await;
        let got = answer.iter().flatten().map(|answer| answer.head.len() + answer.body.len()).sum::<usize>();
        *self.wires.bytes.lock().entry(self.me).or_default() += sent + got;
        self.power.needed().await;
        answer.map_err(|_| Error::from(Kind::TimedOut))?
    }

    fn serve(&self, service: ServiceId, by: Arc<dyn Service>) {
        if let Some(host) = self.wires.hosts.lock().get_mut(&self.me).filter(|_| self.power.is_on()) {
            host.services.insert(service, by);
        }
    }

    fn health(&self, node: NodeId) -> Health {
        match self.silence(node) {
            Some(silence) if silence > SUSPECT_AFTER => Health::Suspect,
            _ => Health::Up,
        }
    }

    fn silence(&self, node: NodeId) -> Option<Duration> {
        // A dead program is noticed at once, because its machine refuses connections.
        let Some(power) = self.wires.power(node) else { return Some(SUSPECT_AFTER * 2) };
        if self.wires.addresses.is_outdated(self.me, node) {
            return Some(SUSPECT_AFTER * 2);
        }
        let cut = self.wires.cut.lock();
        let links = [(self.me, node), (node, self.me)];
        let since = links
            .iter()
            .filter_map(|link| cut.get(link).copied())
            .chain(power.frozen_since())
            .chain(self.wires.script.silent_since(node))
            .min();
        Some(since.map_or(Duration::ZERO, |since| since.elapsed()))
    }

    fn set_members(&self, _: Epoch, members: Vec<Member>) {
        self.wires.addresses.record(self.me, &members);
    }
}
