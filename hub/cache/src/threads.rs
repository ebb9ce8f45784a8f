//! The endpoint, the gateway and the web page have threads of their own, so that no fault or load in them can
//! hold up consensus, leases or the mount.
//!
//! What they ask of the node runs on the node's threads, see [`crate::cache::cluster::node_files`] and
//! the gateway. A task here may never be polled again, so it must not own anything that the node waits
//! for: a place in the queue of a lock, a connection to another node, or a task that the node has spawned on
//! its behalf.

use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::seam::{Answer, Service};
use hfcache_base::{Error, Kind, NodeId, Result, blocking};
use rustix::process::{Resource, getrlimit};
use std::num::NonZero;
use std::sync::Arc;
use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::task::{JoinError, JoinSet};

const WORKERS_MAX: usize = 16;
/// Threads for disks, names of users and long computations, per worker.
const BLOCKING_PER_WORKER: usize = 8;
/// Most calls of nodes that wait for these threads or run on them.
const CALLS_MAX: usize = 16_384;
/// Parsing more bytes takes longer than other tasks should wait.
pub(crate) const LONG_INPUT: usize = 8 << 10;

/// All tasks end when this is dropped. It does not wait for them.
pub struct EndpointThreads {
    runtime: Option<Runtime>,
    handle: Handle,
}

impl EndpointThreads {
    /// Uses half of the processors. The threads have the usual priority, because they take short locks that
    /// the mount takes, too.
    pub fn start() -> Result<Self> {
        let workers =
            (std::thread::available_parallelism().map_or(2, NonZero::get) / 2).clamp(2, WORKERS_MAX);
        let runtime = Builder::new_multi_thread()
            .worker_threads(workers)
            .max_blocking_threads(workers * BLOCKING_PER_WORKER)
            .thread_name("endpoint")
            .enable_all()
            .build()
            .map_err(|e| Error::io(e).context("start the threads of the Hub endpoint"))?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    pub const fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Wraps a service so that it runs on these threads.
    pub fn service(&self, service: Arc<dyn Service>) -> Arc<dyn Service> {
        Arc::new(Moved { service, runtime: self.handle.clone(), calls: Arc::new(Semaphore::new(CALLS_MAX)) })
    }
}

impl Drop for EndpointThreads {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

struct Moved {
    service: Arc<dyn Service>,
    runtime: Handle,
    calls: Arc<Semaphore>,
}

#[async_trait]
impl Service for Moved {
    async fn serve(&self, from: NodeId, head: Bytes, body: Bytes) -> Result<Answer> {
        // A canceled task needs memory until a thread gets to it.
        let place = Arc::clone(&self.calls).try_acquire_owned();
        let place = place.map_err(|_| Error::new(Kind::Unavailable, "the gateway is overloaded"))?;
        let service = Arc::clone(&self.service);
        let serve = async move {
            let _place = place;
            service.serve(from, head, body).await
        };
        run_on(&self.runtime, serve).await
    }
}

/// Runs work on another runtime. It ends if the caller gives up.
pub async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let mut task = JoinSet::new();
    task.spawn_on(work, runtime);
    task.join_next().await.ok_or(Kind::Internal)?.map_err(task_failed)?
}

/// Runs work that blocks or takes long. It does not start if the caller gives up before its turn.
pub async fn compute<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    if blocking::is_single_threaded() {
        return Ok(work());
    }
    let mut task = JoinSet::new();
    task.spawn_blocking(work);
    task.join_next().await.ok_or(Kind::Internal)?.map_err(task_failed)
}

/// Parses what a client has sent, while another thread takes over the tasks of this one. Unlike with
/// [`compute`], the work cannot outlive its request, so it stays within the client's budget.
pub fn parse_in_place<I: AsRef<[u8]>, T>(input: I, parse: impl FnOnce(I) -> T) -> T {
    if input.as_ref().len() > LONG_INPUT && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
        return tokio::task::block_in_place(|| parse(input));
    }
    parse(input)
}

pub fn task_failed(error: JoinError) -> Error {
    Error::new(if error.is_panic() { Kind::Internal } else { Kind::Canceled }, "run task").with_source(error)
}

/// How many of something there may be: `most`, but only one for every `descriptors` files that the process
/// may open. The node needs the others for shards and its own connections.
pub fn within_descriptors(most: usize, descriptors: u64) -> usize {
    // A node raises its limit to this maximum.
    let limit = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    (limit / descriptors).clamp(1, most as u64) as usize
}
