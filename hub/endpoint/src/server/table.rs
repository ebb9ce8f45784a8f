//! Shares the connections of a socket between clients. Every connection is accepted at once, because only
//! then is its client known. Those beyond a client's share wait here, where they hold up nobody else.

use hfcache_cache::budget::ClientId;
use hfcache_cache::threads::within_descriptors;
use parking_lot::Mutex;
use rustix::net::{SendFlags, send};
use std::collections::{BTreeMap, HashMap};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Most connections of one client that are served. It also leaves a quarter of all to the others.
const CLIENT_MAX: usize = 1_024;
const WAITING_MAX: usize = 4_096;
/// A served connection needs two, for itself and a file. So the sockets together use about half of all.
const DESCRIPTORS_PER_CONNECTION: u64 = 16;
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// How long idle connections get to close, before a busy one has to make room.
const PREEMPT_AFTER: Duration = Duration::from_millis(250);
/// How long, and how often, new connections may be left in the kernel's queue.
const BURST: Duration = Duration::from_secs(5);
const BURST_INTERVAL: Duration = Duration::from_secs(60);
const BURST_POLL: Duration = Duration::from_millis(1);
const TOO_MANY_REQUESTS: &[u8] = b"HTTP/1.1 429 Too Many Requests\r\nretry-after: 5\r\nconnection: close\r\n\
    x-error-message: you have too many connections to this node; close some\r\ncontent-length: 0\r\n\r\n";

pub struct ConnectionTable {
    state: Arc<Mutex<State>>,
    last_burst: Option<Instant>,
}

struct State {
    served_max: usize,
    waiting_max: usize,
    next_id: u64,
    clients: HashMap<ClientId, Share>,
}

/// The connections of a client, oldest first. Each is told when it is served, and ends when it is removed.
#[derive(Default)]
struct Share {
    served: BTreeMap<u64, watch::Sender<bool>>,
    waiting: BTreeMap<u64, watch::Sender<bool>>,
    is_crowded: watch::Sender<bool>,
}

/// The entry of a connection, until this is dropped.
pub struct ConnectionSlot {
    state: Arc<Mutex<State>>,
    client: ClientId,
    id: u64,
    is_served: watch::Receiver<bool>,
    is_crowded: watch::Receiver<bool>,
}

impl ConnectionTable {
    /// Serves fewer than `max` connections if the process may open few files.
    pub fn new(max: usize) -> Self {
        let state = State {
            served_max: within_descriptors(max, DESCRIPTORS_PER_CONNECTION),
            waiting_max: within_descriptors(WAITING_MAX, DESCRIPTORS_PER_CONNECTION),
            next_id: 0,
            clients: HashMap::new(),
        };
        Self { state: Arc::new(Mutex::new(state)), last_burst: None }
    }

    /// Waits for room for a connection. Call this before accepting one. A process with few descriptors has no
    /// room for the burst of a starting job, so it leaves that in the kernel's queue for a moment.
    pub async fn ready(&mut self) {
        while self.state.lock().is_full() {
            self.last_burst.take_if(|began| began.elapsed() > BURST_INTERVAL);
            let began = *self.last_burst.get_or_insert_with(Instant::now);
            if self.state.lock().waiting_max >= CLIENT_MAX || began.elapsed() > BURST {
                // Lets refused connections close.
                return tokio::task::yield_now().await;
            }
            sleep(BURST_POLL).await;
        }
    }

    pub fn add(&self, client: ClientId) -> ConnectionSlot {
        let mut state = self.state.lock();
        state.next_id += 1;
        let id = state.next_id;
        let (serve, is_served) = watch::channel(false);
        let share = state.clients.entry(client).or_default();
        share.waiting.insert(id, serve);
        let is_crowded = share.is_crowded.subscribe();
        state.balance();
        ConnectionSlot { state: Arc::clone(&self.state), client, id, is_served, is_crowded }
    }
}

impl State {
    fn waiting(&self) -> usize {
        self.clients.values().map(|share| share.waiting.len()).sum()
    }

    fn is_full(&self) -> bool {
        self.waiting() >= self.waiting_max
    }

    /// Serves the clients with the fewest connections first, and refuses those with the most.
    fn balance(&mut self) {
        let client_max = CLIENT_MAX.min(self.served_max - self.served_max / 4);
        let mut served: usize = self.clients.values().map(|share| share.served.len()).sum();
        while served < self.served_max {
            let waiting = self.clients.values_mut().filter(|share| !share.waiting.is_empty());
            let next = waiting.min_by_key(|share| (share.served.len(), share.waiting.keys().next().copied()));
            let Some(share) = next.filter(|share| share.served.len() < client_max) else { break };
            let Some((id, serve)) = share.waiting.pop_first() else { break };
            serve.send_replace(true);
            share.served.insert(id, serve);
            served += 1;
        }
        if self.waiting() > self.waiting_max
            && let Some(share) = self.clients.values_mut().max_by_key(|share| share.waiting.len())
        {
            share.waiting.pop_last();
        }
        self.clients.retain(|_, share| !share.served.is_empty() || !share.waiting.is_empty());
        for share in self.clients.values() {
            let has_many = share.served.len() * self.clients.len() >= served;
            let is_crowded = !share.waiting.is_empty() || (served == self.served_max && has_many);
            share.is_crowded.send_if_modified(|was| std::mem::replace(was, is_crowded) != is_crowded);
        }
    }

    /// Closes the newest connection of the client with the most, if that has over twice as many as this one.
    fn preempt_for(&mut self, client: ClientId, id: u64) {
        let Some(own) = self.clients.get(&client).filter(|own| own.waiting.contains_key(&id)) else { return };
        let threshold = 2 * own.served.len() + 1;
        let largest = self.clients.values_mut().max_by_key(|share| share.served.len());
        if let Some(share) = largest.filter(|share| share.served.len() > threshold) {
            share.served.pop_last();
            self.balance();
        }
    }
}

impl ConnectionSlot {
    /// Waits for the turn of this connection. Returns `false` if it is refused.
    pub async fn admitted(&mut self) -> bool {
        let began = Instant::now();
        while began.elapsed() < WAIT_TIMEOUT {
            let pause = PREEMPT_AFTER.max(began.elapsed() / 8);
            if let Ok(served) = timeout(pause, self.is_served.wait_for(|is_served| *is_served)).await {
                return served.is_ok();
            }
            self.state.lock().preempt_for(self.client, self.id);
        }
        false
    }

    /// Tells an unencrypted client why it was not admitted.
    pub fn refuse(self, socket: impl AsFd) {
        let _gone = send(socket, TOO_MANY_REQUESTS, SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
    }

    /// Serves the connection, unless it has to make room for another client.
    pub async fn serve(&self, work: impl Future<Output = ()>) {
        let mut entry = self.is_served.clone();
        tokio::select! {
            () = work => {}
            _removed = entry.wait_for(|_| false) => {
                tracing::debug!(client = ?self.client, "closed a connection to make room for another client");
            }
        }
    }

    /// Returns when this connection should close instead of being idle.
    pub(crate) async fn crowded(&self) {
        let _removed = self.is_crowded.clone().wait_for(|is_crowded| *is_crowded).await.is_err();
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        if let Some(share) = state.clients.get_mut(&self.client) {
            share.served.remove(&self.id);
            share.waiting.remove(&self.id);
        }
        state.balance();
    }
}
