//! Faults of the network that a test causes on purpose, and counters to check what was sent.

use hfcache_base::NodeId;
use hfcache_base::seam::{Call, ServiceId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// What happens to calls to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The node's connections are refused, in both directions.
    Dead,
    /// The node never replies.
    Mute,
    /// The node becomes mute after this many more calls with a body.
    MuteAfter(u64),
    Slow(Duration),
    /// The node's own calls, and again their replies, are delayed by this.
    Distant(Duration),
    /// A bit flips in the body of each reply.
    Flip,
}

#[derive(Default)]
pub struct Script {
    /// The faults, with the time when each began.
    faults: Mutex<BTreeMap<NodeId, (Fault, Instant)>>,
    held: Mutex<Vec<(ServiceId, NodeId)>>,
    released: watch::Sender<()>,
    calls: Mutex<HashMap<(ServiceId, NodeId), u64>>,
    calls_by: Mutex<HashMap<(ServiceId, NodeId), u64>>,
    /// Bytes in the bodies of all calls.
    pub bodies: AtomicU64,
}

impl Script {
    pub fn inject(&self, node: u64, fault: Fault) {
        self.faults.lock().insert(NodeId(node), (fault, Instant::now()));
    }

    pub fn repair(&self, node: u64) {
        self.faults.lock().remove(&NodeId(node));
    }

    /// Delays calls of a service to a node until [`Script::let_go`]. They arrive even if their callers give
    /// up.
    pub fn hold(&self, service: ServiceId, to: NodeId) {
        self.held.lock().push((service, to));
    }

    /// Lets new calls overtake those that are held.
    pub fn overtake(&self) {
        self.held.lock().clear();
    }

    pub fn let_go(&self) {
        self.overtake();
        self.released.send_replace(());
    }

    pub fn calls(&self, service: ServiceId, to: NodeId) -> u64 {
        self.calls.lock().get(&(service, to)).copied().unwrap_or_default()
    }

    pub fn calls_by(&self, service: ServiceId, from: NodeId) -> u64 {
        self.calls_by.lock().get(&(service, from)).copied().unwrap_or_default()
    }

    /// The number of calls of a service to all nodes since this was last asked.
    pub fn take_calls(&self, service: ServiceId) -> u64 {
        self.calls.lock().extract_if(|(of, _), _| *of == service).map(|(_, calls)| calls).sum()
    }

    pub(super) fn fault(&self, node: NodeId) -> Option<Fault> {
        self.faults.lock().get(&node).map(|(fault, _)| *fault)
    }

    pub(super) fn silent_since(&self, node: NodeId) -> Option<Instant> {
        let (fault, since) = *self.faults.lock().get(&node)?;
        matches!(fault, Fault::Dead | Fault::Mute).then_some(since)
    }

    /// Counts a call. If it is held, returns what releases it.
    pub(super) fn depart(&self, (from, to): (NodeId, NodeId), call: &Call) -> Option<watch::Receiver<()>> {
        *self.calls_by.lock().entry((call.service, from)).or_default() += 1;
        *self.calls.lock().entry((call.service, to)).or_default() += 1;
        self.bodies.fetch_add(call.body_len() as u64, Ordering::Relaxed);
        if let Some(Fault::MuteAfter(left)) = self.fault(to).filter(|_| call.body_len() > 0) {
            self.inject(to.0, left.checked_sub(1).map_or(Fault::Mute, Fault::MuteAfter));
        }
        let held = self.held.lock();
        held.contains(&(call.service, to)).then(|| self.released.subscribe())
    }
}
