//! What all requests of one client may use together: memory, and the threads of the endpoint. A task knows
//! for whom it works, so that queues at any depth can let users take turns.

pub mod slots;

use crate::budget::slots::Uid;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// Memory for what a client sends, and for what that becomes.
const REQUESTS_MAX: usize = 192 << 20;
/// Memory for the large requests of all clients. Small ones never wait for another client.
const LARGE_REQUESTS_MAX: usize = 1 << 30;
const LARGE_REQUEST: usize = 48 << 20;
const MEMORY_TIMEOUT: Duration = Duration::from_secs(120);
/// Memory for large responses that a client has not read yet.
const RESPONSES_MAX: usize = 128 << 20;
const LARGE_RESPONSE: usize = 32 << 10;
/// The downloads of a client divide this among their pieces.
const PIECES_MAX: u64 = 8 << 20;
const PIECE_MIN: u64 = 32 << 10;

tokio::task_local! {
    static CURRENT: Arc<Budget>;
}

/// Who gets a share of the endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ClientId {
    User(u32),
    Machine(IpAddr),
    Unknown,
}

impl ClientId {
    pub fn new(uid: Option<u32>, address: Option<IpAddr>) -> Self {
        // Every user can choose among millions of loopback addresses.
        let machine = address.map(|ip| ip.to_canonical()).filter(|ip| !ip.is_loopback());
        uid.map(Self::User).or(machine.map(Self::Machine)).unwrap_or(Self::Unknown)
    }
}

/// The budgets of the clients that use anything.
pub struct Budgets {
    clients: Mutex<HashMap<ClientId, Weak<Budget>>>,
    large_requests: Arc<Semaphore>,
}

impl Default for Budgets {
    fn default() -> Self {
        Self { clients: Mutex::default(), large_requests: Arc::new(Semaphore::new(LARGE_REQUESTS_MAX)) }
    }
}

impl Budgets {
    pub fn of(&self, client: ClientId) -> Arc<Budget> {
        let mut clients = self.clients.lock();
        if let Some(budget) = clients.get(&client).and_then(Weak::upgrade) {
            return budget;
        }
        let workers = Handle::current().metrics().num_workers();
        let budget = Arc::new(Budget {
            client,
            threads: Semaphore::new(workers.saturating_sub(1).max(1)),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            large_requests: Arc::clone(&self.large_requests),
            responses: Arc::new(Semaphore::new(RESPONSES_MAX)),
            downloads: Arc::default(),
        });
        clients.retain(|_, budget| budget.strong_count() > 0);
        clients.insert(client, Arc::downgrade(&budget));
        budget
    }
}

pub struct Budget {
    client: ClientId,
    threads: Semaphore,
    requests: Arc<Semaphore>,
    large_requests: Arc<Semaphore>,
    responses: Arc<Semaphore>,
    /// Each download holds a reference.
    downloads: Arc<()>,
}

/// A client has used up its memory for now. The text tells it what to do.
#[derive(Debug)]
pub struct OverBudget(pub &'static str);

/// Memory for a request, until this is dropped.
pub struct Reservation {
    _own: OwnedSemaphorePermit,
    _shared: OwnedSemaphorePermit,
}

struct UnreadResponse {
    body: Bytes,
    _memory: OwnedSemaphorePermit,
    _budget: Arc<Budget>,
}

impl AsRef<[u8]> for UnreadResponse {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

/// Tells that a request can go on.
#[derive(Default)]
struct Wakeup(Notify);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

impl Budget {
    /// Runs a request. Those of one client queue up here for each step, and leave a thread to other clients.
    pub async fn run<T>(self: &Arc<Self>, request: impl Future<Output = T>) -> T {
        let mut request = pin!(CURRENT.scope(Arc::clone(self), request));
        let wakeup = Arc::<Wakeup>::default();
        let waker = Waker::from(Arc::clone(&wakeup));
        loop {
            let thread = self.threads.acquire().await;
            if let Poll::Ready(done) = request.as_mut().poll(&mut Context::from_waker(&waker)) {
                return done;
            }
            drop(thread);
            wakeup.0.notified().await;
        }
    }

    /// Waits for memory. A request reserves only once, so that no two wait for each other.
    pub async fn reserve(&self, bytes: usize) -> Result<Reservation, OverBudget> {
        let bytes = bytes.min(REQUESTS_MAX);
        let shared = if bytes > LARGE_REQUEST { bytes } else { 0 };
        let reserve = async {
            Some(Reservation {
                _own: Arc::clone(&self.requests).acquire_many_owned(bytes as u32).await.ok()?,
                _shared: Arc::clone(&self.large_requests).acquire_many_owned(shared as u32).await.ok()?,
            })
        };
        let reserved = tokio::time::timeout(MEMORY_TIMEOUT, reserve).await.ok().flatten();
        reserved.ok_or(OverBudget("too many large requests are under way; send fewer at a time"))
    }

    /// Counts the body of a response until it has been sent.
    pub fn hold(self: &Arc<Self>, body: Bytes) -> Result<Bytes, OverBudget> {
        if body.len() <= LARGE_RESPONSE {
            return Ok(body);
        }
        let memory = Arc::clone(&self.responses).try_acquire_many_owned(body.len().min(RESPONSES_MAX) as u32);
        let memory = memory.map_err(|_| {
            OverBudget(
                "your programs have not read their earlier responses yet; send fewer requests at a time",
            )
        })?;
        Ok(Bytes::from_owner(UnreadResponse { body, _memory: memory, _budget: Arc::clone(self) }))
    }
}

/// The user for whom this task works.
pub(crate) fn current_user() -> Uid {
    match CURRENT.try_with(|budget| budget.client) {
        Ok(ClientId::User(uid)) => Some(uid),
        _ => None,
    }
}

/// Makes work for another task count as a download of the current client.
pub fn as_download<T>(work: impl Future<Output = T>) -> impl Future<Output = T> {
    let counted = CURRENT.try_with(|budget| (Arc::clone(budget), Arc::clone(&budget.downloads)));
    let work = Box::pin(work);
    async move {
        match counted {
            Ok((budget, _download)) => budget.run(work).await,
            Err(_) => work.await,
        }
    }
}

/// How much a download should read at once. A few pieces stay in memory while its client does not read, so
/// many downloads get smaller ones.
pub fn piece_size(max: u64) -> u64 {
    let downloads = CURRENT.try_with(|budget| Arc::strong_count(&budget.downloads) - 1).unwrap_or(0);
    (PIECES_MAX / downloads.next_power_of_two() as u64).max(PIECE_MIN).min(max)
}
