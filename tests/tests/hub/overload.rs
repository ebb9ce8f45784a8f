//! Whatever clients of the Hub endpoint and the upstream Hub do, the node keeps its session and its mount
//! works. Work for a client ends when the client is gone.

use hfcache_tests::hf::Hub;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, Lab, Node, eventually, http, mounts, sys, wait, within};
use serde_json::Value;
use std::fs;
use std::io::Read;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const CLIENTS: usize = 100;
/// More than a node has connections for shards to another one.
const FILES: usize = 12;
/// Nothing of this size arrives during a test while the upstream Hub is slow.
const SIZE: u64 = 1 << 20;
const SLOW: &str = "/_pace?bytes=2000";

fn content(file: usize) -> Pattern {
    Pattern::new(file as u64, SIZE)
}

fn path(file: usize) -> String {
    format!("/acme/model/resolve/main/{file}.bin")
}

/// A client that has sent its request. It leaves when it is dropped.
fn client(address: SocketAddr, path: &str) -> TcpStream {
    http::send(address, "localhost", "GET", path, "", &[])
}

fn status(client: &mut TcpStream) -> String {
    let mut line = [0; 12];
    client.read_exact(&mut line).expect("the endpoint responds");
    String::from_utf8_lossy(&line[9..]).into_owned()
}

/// Clock ticks for which the threads of the endpoint have run.
fn endpoint_time(node: &Node) -> u64 {
    let threads = fs::read_dir(format!("/proc/{}/task", node.pid().expect("it runs"))).expect("list threads");
    let time = |thread: fs::DirEntry| {
        let stat = fs::read_to_string(thread.path().join("stat")).ok()?;
        let fields: Vec<&str> = stat.split_once("(endpoint) ")?.1.split(' ').collect();
        Some(fields[11].parse::<u64>().ok()? + fields[12].parse::<u64>().ok()?)
    };
    threads.flatten().filter_map(time).sum()
}

/// The first node is the gateway and has all shards, so the second one needs it for everything.
struct World {
    cluster: Cluster,
    sessions: Vec<Value>,
    written: AtomicU64,
}

impl World {
    fn sessions(cluster: &Cluster) -> Vec<Value> {
        wait::until("each node tells its session", || {
            let status = cluster.status(0);
            let nodes = status["nodes"].as_array().expect("a list of nodes");
            let sessions = Vec::from_iter(nodes.iter().map(|node| node["facts"]["session"].clone()));
            if sessions.iter().any(Value::is_null) { Err(status.to_string()) } else { Ok(sessions) }
        })
    }

    /// Half of them on each node, all with the head of their response.
    fn clients(&self) -> Vec<TcpStream> {
        let ask = |n: usize| client(self.cluster.node(n % 2).hub(), &path(n / 2 % FILES));
        let mut clients = Vec::from_iter((0..CLIENTS).map(ask));
        clients.iter_mut().for_each(|client| assert_eq!(status(client), "200"));
        clients
    }

    /// Each node reads what the other one has written.
    fn mounts_work(&self) {
        for (writer, reader) in [(0, 1), (1, 0), (0, 1)] {
            let number = self.written.fetch_add(1, Ordering::Relaxed);
            let [to, from] = [writer, reader].map(|node| self.cluster.path(node, &format!("file{number}")));
            within(wait::HANGS_AFTER, "use the mounts", move || {
                let content = Pattern::new(100 + number, 2 << 20);
                content.write(&to).expect("write");
                content.check(&from).expect("read");
            });
        }
        assert_eq!(Self::sessions(&self.cluster), self.sessions);
    }

    fn becomes_idle(&self) {
        wait::until("the nodes are idle", || {
            let endpoints = || [0, 1].map(|node| endpoint_time(self.cluster.node(node)));
            let before = endpoints();
            let used = self.cluster.cpu_during(Duration::from_secs(1));
            let is_idle = before == endpoints() && used.iter().all(|ms| *ms < 150.0);
            is_idle.then_some(()).ok_or(format!("they use {used:?} ms per second"))
        });
    }
}

#[test]
fn a_hundred_clients_of_a_bad_upstream_do_no_harm() {
    let lab = Arc::new(Lab::new("overload"));
    let repos = lab.dir("repos");
    (0..=FILES).for_each(|file| Hub::put(&repos, "acme/model", &[(&format!("{file}.bin"), content(file))]));
    let hub = Hub::start(&repos);
    let mut cluster = Cluster::empty(&lab, "", None);
    cluster.add_node(&["--upstream", &hub.endpoint()]);
    cluster.add_node(&["--no-storage"]);
    let ask = |cluster: &Cluster, node: usize, path: &str| {
        http::ask(cluster.node(node).hub(), "GET", path, "", b"")
    };
    for node in 0..2 {
        eventually("a gateway is found", || ask(&cluster, node, "/api/models/acme/model").status == 200);
    }
    let world = World { sessions: World::sessions(&cluster), cluster, written: AtomicU64::new(0) };

    // It stalls, also for repositories that nobody knows yet.
    hub.get("/_stall?on=1");
    let clients = world.clients();
    let unknown = |n: usize| client(world.cluster.node(n % 2).hub(), &format!("/api/models/acme/unknown{n}"));
    let others = Vec::from_iter((0..10).map(unknown));
    eventually("all downloads wait", || hub.count("STALLED") >= FILES as u64);
    world.mounts_work();
    drop((clients, others));
    eventually("the gateway gives up", || hub.count("STALLED") == 0);
    world.becomes_idle();
    assert_eq!(hub.count("STALLED"), 0);

    // It is slow.
    hub.get(SLOW);
    hub.get("/_stall?on=0");
    let mut clients = world.clients();
    clients.iter_mut().for_each(|client| client.read_exact(&mut [0; 2_000]).expect("bytes arrive"));
    world.mounts_work();
    drop(clients);
    eventually("the downloads end", || {
        let before = hub.counts();
        wait::let_pass(Duration::from_secs(1));
        hub.counts() == before
    });
    world.becomes_idle();
    // The next client continues one of them.
    hub.get("/_pace?bytes=0");
    assert!(ask(&world.cluster, 1, &path(0)).body == content(0).bytes());

    // It disappears.
    hub.get(SLOW);
    let clients = world.clients();
    drop(hub);
    world.mounts_work();
    drop(clients);
    let refused = || status(&mut client(world.cluster.node(1).hub(), &path(FILES))) == "503";
    eventually("what is missing is refused", refused);
    world.becomes_idle();
    assert!(ask(&world.cluster, 0, &path(0)).body == content(0).bytes());
    assert_eq!(World::sessions(&world.cluster), world.sessions);
    assert!((0..2).all(|node| endpoint_time(world.cluster.node(node)) > 0), "it has threads of its own");
}

#[test]
fn clients_cannot_take_all_file_descriptors() {
    const LIMIT: usize = 256;
    let lab = Arc::new(Lab::new("descriptors"));
    let node = Cluster::empty(&lab, "", None).new_node(None);
    node.init(&[]);
    let mut run = node.program(Path::new("prlimit"));
    run.arg(format!("--nofile={LIMIT}")).arg(node.command(&[]).get_program());
    run.args(["node", "run", "--data", &node.data_arg()]).stdin(Stdio::null());
    let mut daemon =
        run.stderr(fs::File::create(node.log()).expect("create the log")).spawn().expect("start");
    eventually("the node is up", || mounts::is_fuse(&node.mount()) && TcpStream::connect(node.hub()).is_ok());

    let mut clients = Vec::from_iter((0..LIMIT).map(|_| client(node.hub(), "/api/models")));
    assert_eq!(status(&mut clients[0]), "200");
    for number in 0..20 {
        let content = Pattern::new(number, SIZE);
        let file = node.path(&format!("file{number}"));
        content.write(&file).and_then(|_| content.check(&file)).expect("use the mount");
    }
    // Each gets its turn when those before have left.
    clients.into_iter().skip(1).for_each(|mut client| assert_eq!(status(&mut client), "200"));
    sys::kill(daemon.id(), libc::SIGTERM).expect("stop the node");
    assert!(daemon.wait().expect("wait for the node").success());
}
