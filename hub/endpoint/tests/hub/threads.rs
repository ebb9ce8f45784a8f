//! The endpoint on its own threads, above an in-memory cluster: what it does there cannot hold up the node.

use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::access::User;
use hfcache_base::meta::{Lock, LockKind};
use hfcache_base::seam::{Answer, Service};
use hfcache_base::{NodeId, Result};
use hfcache_cache::{ClusterCache, EndpointThreads};
use hfcache_endpoint::{Hub, HubOptions};
use hfcache_sim::mini::{FastClock, Node, ROOT, World, noise};
use http_body_util::{BodyExt, Full};
use hyper::{Request, StatusCode};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Only tells a hang from a busy machine.
const TIMEOUT: Duration = Duration::from_secs(300);

async fn until(what: &str, condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, wait).await.expect(what);
}

/// A service that never yields, until the test is over.
#[derive(Default)]
struct Spinner {
    spinning: AtomicUsize,
    is_over: AtomicBool,
}

#[async_trait]
impl Service for Spinner {
    async fn serve(&self, _: NodeId, _: Bytes, _: Bytes) -> Result<Answer> {
        self.spinning.fetch_add(1, SeqCst);
        while !self.is_over.load(SeqCst) {
            std::thread::yield_now();
        }
        Ok(Answer::default())
    }
}

fn request(method: &str, path: &str, body: &'static str) -> Request<Full<Bytes>> {
    Request::builder().method(method).uri(path).body(Full::from(body)).expect("a request")
}

async fn endpoint() -> (World, Node, Arc<Hub>) {
    let world = World::empty();
    let node = world.node();
    node.mkdir(ROOT, "hub").await.expect("create the cache");
    let hub =
        Hub::new(&ClusterCache::new(&node.files, ROOT), HubOptions::new(Arc::new(FastClock::default())));
    (world, node, hub)
}

/// The node has a single thread here, so it would notice any task that spins on it.
#[tokio::test]
async fn tasks_that_spin_for_ever_leave_the_node_alone() {
    let (_world, node, hub) = endpoint().await;
    let threads = EndpointThreads::start().expect("start the threads");
    let dir = node.lookup(ROOT, "hub").await.expect("find the cache").attr.ino;

    // The endpoint is in the middle of its first change, which makes the directory for locks.
    node.meta.commit_takes_ms.store(1_000, SeqCst);
    let commits = node.meta.commits.load(SeqCst);
    let create = request("POST", "/api/repos/create", r#"{"name":"tiny","organization":"acme"}"#);
    threads.handle().spawn(async move { hub.answer(Some(&User::SUPERUSER), create).await });
    until("the change begins", || node.meta.commits.load(SeqCst) > commits).await;
    node.meta.commit_takes_ms.store(0, SeqCst);

    let spinner = Arc::<Spinner>::default();
    let workers = threads.handle().metrics().num_workers();
    let service = threads.service(spinner.clone());
    let call = || {
        let service = Arc::clone(&service);
        async move { service.serve(NodeId(1), Bytes::new(), Bytes::new()).await }
    };
    for busy in 1..=workers {
        tokio::spawn(call());
        until("a thread spins", || spinner.spinning.load(SeqCst) == busy).await;
    }

    let work = async {
        assert!(timeout(Duration::from_millis(50), call()).await.is_err(), "callers can give up");
        while node.lookup(dir, ".locks").await.is_err() {
            sleep(Duration::from_millis(5)).await;
        }
        let file = node.put(dir, "file", &noise(1, 3 << 20)).await;
        let lock = Lock { kind: LockKind::Flock, owner: 1, exclusive: true, start: 0, end: u64::MAX, pid: 1 };
        node.files.locks().lock(file, None, lock, true).await.expect("lock a file");
    };
    timeout(TIMEOUT, work).await.expect("the node finishes the change, and goes on");
    // It can stop, too.
    drop(threads);
    assert_eq!(spinner.spinning.load(SeqCst), workers);
    spinner.is_over.store(true, SeqCst);
}

#[tokio::test]
async fn clients_leave_cells_for_the_mount_and_their_files_are_closed() {
    const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";
    const CLIENTS: usize = 100;
    let (world, node, hub) = endpoint().await;
    let writer = world.node();
    let mut dir = node.lookup(ROOT, "hub").await.expect("find").attr.ino;
    let mut files = Vec::new();
    for name in ["models--acme--tiny", "snapshots", COMMIT] {
        dir = writer.mkdir(dir, name).await.expect("make a directory");
    }
    for number in 0..=CLIENTS {
        files.push(writer.put(dir, &number.to_string(), &noise(1, 300_000)).await);
    }
    let read = |number: usize| {
        let hub = Arc::clone(&hub);
        async move {
            let response =
                hub.answer(None, request("GET", &format!("/acme/tiny/resolve/{COMMIT}/{number}"), "")).await;
            assert_eq!(response.status(), StatusCode::OK);
            response.into_body().collect().await.expect("read").to_bytes().len()
        }
    };
    read(0).await;

    // The holders do not answer these.
    node.chunks.get_delay_ms.store(10_000_000, SeqCst);
    let gets = node.chunks.gets.load(SeqCst);
    let mut clients = JoinSet::new();
    for number in 1..CLIENTS {
        clients.spawn(read(number));
    }
    until("the reads begin", || node.chunks.gets.load(SeqCst) > gets).await;
    sleep(Duration::from_millis(100)).await;
    let waiting = node.chunks.gets.load(SeqCst) - gets;
    assert!(waiting <= 8, "{waiting} of the node's 64 cells are taken");
    assert_eq!(timeout(TIMEOUT, read(0)).await, Ok(300_000), "what is on this node is still served");

    drop(clients);
    until("the others are closed", || {
        files.iter().filter(|ino| node.files.in_use(**ino).0 > 0).count() <= waiting
    })
    .await;
    assert_eq!(node.chunks.gets.load(SeqCst) - gets, waiting, "nothing is fetched for who has left");
}
