//! A cluster of real nodes.

use crate::lab::Lab;
use crate::netns::Network;
use crate::node::{self, Node};
use crate::wait;
use serde_json::Value;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// All nodes use this port, on different addresses.
pub(crate) const PORT: u16 = 7_946;

/// The index of the first replica that serves a cluster of light members.
pub const BEHIND: usize = 1_000;

/// Whether `HFCACHE_LIGHT` is set, which makes tests use light members.
pub fn is_light_run() -> bool {
    std::env::var_os("HFCACHE_LIGHT").is_some()
}

static ADDRESSES: AtomicU32 = AtomicU32::new(0);

/// A loopback address that nobody else uses. All of 127/8 is this machine, so ports never clash, not even
/// with other test processes. Ephemeral ports are no problem, because they are bound on other addresses.
pub fn fresh_loopback() -> IpAddr {
    let n = ADDRESSES.fetch_add(1, Ordering::Relaxed);
    let pid = std::process::id();
    let low = u8::try_from(n % 250 + 1).expect("at most 250");
    let high = u8::try_from(n / 250 % 16).expect("at most 15");
    IpAddr::V4(Ipv4Addr::new(127, (pid >> 4 & 0xfe) as u8 | 1, ((pid & 0x1f) << 3) as u8 | (high & 7), low))
}

/// Dropping it cleans up everything. If the test failed, it first prints the ends of the nodes' logs.
#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<Node>,
    /// Unless empty, these store the data, and the other nodes are light members.
    behind: Vec<Node>,
    network: Option<Network>,
    prefix: String,
    panics_are_errors: bool,
    /// For new nodes, see [`Node::install`].
    older: Option<PathBuf>,
    // Last, because dropping it removes the directory.
    lab: Arc<Lab>,
}

impl Cluster {
    /// Starts `size` nodes on loopback in a new lab and waits until they are healthy.
    pub fn start(name: &str, size: usize) -> Self {
        Self::start_in(&Arc::new(Lab::new(name)), "", size)
    }

    /// Like [`Cluster::start`], but in an existing lab. Node names start with `prefix`.
    pub fn start_in(lab: &Arc<Lab>, prefix: &str, size: usize) -> Self {
        let mut cluster = Self::empty(lab, prefix, None);
        if is_light_run() {
            cluster.start_behind(3);
        }
        cluster.grow_to(size);
        cluster
    }

    /// Starts replicas that do not count as nodes, and have indices from [`BEHIND`] on. From now on, new
    /// nodes are light members.
    pub fn start_behind(&mut self, replicas: usize) {
        self.grow_to(replicas);
        self.behind = std::mem::take(&mut self.nodes);
    }

    /// Like [`Cluster::start`]. The first node is a gateway to this Hub.
    pub fn start_with_gateway(name: &str, size: usize, upstream: &str) -> Self {
        Self::start_with(name, size, &["--upstream", upstream])
    }

    /// Like [`Cluster::start`], with these options of `node init`.
    pub fn start_with(name: &str, size: usize, options: &[&str]) -> Self {
        let mut cluster = Self::empty(&Arc::new(Lab::new(name)), "", None);
        cluster.add_node(options);
        if is_light_run() {
            cluster.start_behind(3);
        }
        cluster.grow_to(size);
        cluster
    }

    /// Like [`Cluster::start`], with an older program if there is one.
    pub fn start_older(name: &str, size: usize, older: Option<PathBuf>) -> Self {
        let mut cluster = Self::empty(&Arc::new(Lab::new(name)), "", None);
        cluster.older = older;
        cluster.grow_to(size);
        cluster
    }

    /// Starts `size` nodes, each in its own network namespace, and waits until they are healthy. Needs
    /// [`crate::Need::Namespaces`].
    pub fn start_in_namespaces(name: &str, size: usize) -> Self {
        let lab = Arc::new(Lab::new(name));
        let mut cluster = Self::empty(&lab, "", Some(Network::new("c")));
        if is_light_run() {
            cluster.start_behind(3);
        }
        cluster.grow_to(size);
        cluster
    }

    pub fn empty(lab: &Arc<Lab>, prefix: &str, network: Option<Network>) -> Self {
        Self {
            nodes: Vec::new(),
            behind: Vec::new(),
            network,
            prefix: prefix.to_owned(),
            panics_are_errors: true,
            older: None,
            lab: lab.clone(),
        }
    }

    /// Chooses the program of the nodes that are added from now on; `None` is the one under test.
    pub fn add_with(&mut self, older: Option<PathBuf>) {
        self.older = older;
    }

    /// Adds nodes until there are `size`, and waits until all are healthy.
    pub fn grow_to(&mut self, size: usize) {
        while self.nodes.len() < size {
            self.add_node(&[]);
        }
        self.wait_healthy();
    }

    /// A node with its own address that is not in the cluster yet.
    pub fn new_node(&mut self, data: Option<PathBuf>) -> Node {
        let name = format!("{}n{}", self.prefix, self.all().count() + 1);
        let mut node = self.new_named_node(&name, data);
        node.install(self.older.clone());
        node
    }

    /// Like [`Cluster::new_node`], always with the program under test.
    pub fn new_named_node(&mut self, name: &str, data: Option<PathBuf>) -> Node {
        let (ip, namespace) = match &mut self.network {
            Some(network) => {
                let ip = network.add();
                (ip, Some(network.namespace(network.len() - 1)))
            }
            None => (fresh_loopback(), None),
        };
        Node::new(&self.lab, name, SocketAddr::new(ip, PORT), namespace, data)
    }

    /// Creates, joins and starts another node. Returns its index.
    pub fn add_node(&mut self, extra: &[&str]) -> usize {
        self.add_node_at(None, extra)
    }

    /// Like [`Cluster::add_node`], with a given data directory.
    pub fn add_node_at(&mut self, data: Option<PathBuf>, extra: &[&str]) -> usize {
        let mut node = self.new_node(data);
        if self.all().next().is_some() {
            let token = self.any_up().token(&[]);
            return self.admit(node, &token, extra);
        }
        node.init(extra);
        node.start();
        self.nodes.push(node);
        0
    }

    /// Adds the stopped node whose data directory was copied to the place of the next one. It keeps its address,
    /// so the cluster must be in network namespaces, as the original was.
    pub fn adopt_node(&mut self) {
        let node = self.new_node(None);
        node.edit_config(&[("point", &format!("{:?}", node.mount()))]);
        self.nodes.push(node);
    }

    /// Like [`Cluster::add_node`], with a given join token.
    pub fn add_node_with(&mut self, token: &str, extra: &[&str]) -> usize {
        let node = self.new_node(None);
        self.admit(node, token, extra)
    }

    fn admit(&mut self, mut node: Node, token: &str, extra: &[&str]) -> usize {
        let light = (!self.behind.is_empty() && !extra.contains(&"--no-storage")).then_some("--light");
        let joined = node.join(token, &[extra, light.as_slice()].concat());
        assert!(joined.status.success(), "join {}: {}", node.name(), String::from_utf8_lossy(&joined.stderr));
        node.start();
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Removes a node that has left the cluster from this list. It must be the last one, so that indices stay
    /// valid.
    pub fn forget(&mut self, node: usize) -> Node {
        assert_eq!(node + 1, self.nodes.len(), "only the last node can be forgotten");
        self.nodes.pop().expect("there is one")
    }

    fn any_up(&self) -> &Node {
        self.all().find(|n| n.pid().is_some() && !n.is_light()).expect("a node is running")
    }

    fn all(&self) -> impl Iterator<Item = &Node> {
        self.behind.iter().chain(&self.nodes)
    }

    pub fn lab(&self) -> &Arc<Lab> {
        &self.lab
    }

    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    pub fn node(&self, index: usize) -> &Node {
        index.checked_sub(BEHIND).map_or_else(|| &self.nodes[index], |index| &self.behind[index])
    }

    /// Changes existing settings of a node, as `(KEY, VALUE)` in TOML, and restarts it.
    pub fn configure(&mut self, node: usize, settings: &[(&str, &str)]) {
        self.node(node).edit_config(settings);
        let node = self.node_mut(node);
        node.stop();
        node.start();
    }

    pub fn node_mut(&mut self, index: usize) -> &mut Node {
        match index.checked_sub(BEHIND) {
            Some(index) => &mut self.behind[index],
            None => &mut self.nodes[index],
        }
    }

    /// A path in a node's mount.
    pub fn path(&self, node: usize, relative: &str) -> PathBuf {
        self.node(node).path(relative)
    }

    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("this cluster is not in network namespaces")
    }

    /// Disconnects a node. The cluster must be in network namespaces.
    pub fn cut(&self, node: usize) {
        self.network().cut(self.node(node).addr().ip());
    }

    /// Reconnects a node.
    pub fn heal(&self, node: usize) {
        self.network().heal(self.node(node).addr().ip());
    }

    /// CPU time that each node uses during `time`, in milliseconds per second.
    pub fn cpu_during(&self, time: Duration) -> Vec<f64> {
        let used = || self.nodes.iter().map(Node::cpu_seconds);
        let before = used().collect::<Vec<_>>();
        let start = Instant::now();
        std::thread::sleep(time);
        let seconds = start.elapsed().as_secs_f64();
        used().zip(before).map(|(after, before)| (after - before) * 1e3 / seconds).collect()
    }

    /// The output of `status --json` on a node.
    pub fn status(&self, node: usize) -> Value {
        self.node(node).status().unwrap_or_else(|| panic!("no status from {}", self.node(node).name())).0
    }

    /// The leader according to the first running node that knows one; `None` if that leader is not running.
    pub fn try_leader(&self) -> Option<usize> {
        let seen = self.all().filter(|n| n.pid().is_some()).find_map(|n| {
            let (status, _) = n.status()?;
            status["leader"]["addr"].as_str()?.parse::<SocketAddr>().ok()
        })?;
        let is_leader = |n: &Node| n.addr() == seen && n.pid().is_some();
        self.nodes
            .iter()
            .position(is_leader)
            .or_else(|| Some(BEHIND + self.behind.iter().position(is_leader)?))
    }

    /// Waits for a leader and returns its index.
    pub fn leader(&self) -> usize {
        wait::until("a leader is known", || self.try_leader().ok_or_else(|| "no node knows one".into()))
    }

    /// Waits until every running node reports that all members are up and redundancy is full.
    pub fn wait_healthy(&self) {
        let members = self.all().filter(|n| !n.is_light()).count();
        for node in self.all().filter(|n| n.pid().is_some()) {
            wait::until(&format!("{} sees a healthy cluster of {members}", node.name()), || {
                let (status, code) = node.status().ok_or("no status")?;
                let seen = status["nodes"].as_array().map_or(0, Vec::len);
                let is_ready = !node.is_light() || status["mount"]["ready"] == true;
                if code == 0 && status["healthy"] == true && seen == members && is_ready {
                    Ok(())
                } else {
                    Err(format!("exit status {code}: {status}"))
                }
            });
        }
    }

    /// Returns when all running nodes have finished their background work. They need a majority for that.
    pub fn settle(&self) {
        let running = || self.all().filter(|node| node.pid().is_some() && !node.has_older_program());
        wait::settle(|| {
            running().map(|node| node.call_ok(&["node", "settle", "--data", &node.data_arg()])).collect()
        });
    }

    /// Waits until a running node reports that the cluster is degraded, with exit status 1.
    pub fn wait_degraded(&self, node: usize) {
        let node = &self.nodes[node];
        wait::until(&format!("{} sees a degraded cluster", node.name()), || {
            let (status, code) = node.status().ok_or("no status")?;
            let degraded = code == 1 && status["healthy"] == false;
            if degraded { Ok(()) } else { Err(format!("exit status {code}: {status}")) }
        });
    }

    /// Sends SIGKILL to all nodes at once.
    pub fn kill_all(&mut self) {
        for node in self.nodes.iter().filter(|n| n.pid().is_some()) {
            node.kill_at_once();
        }
        for node in &mut self.nodes {
            node.kill();
        }
    }

    /// Starts all stopped nodes at once and waits until the cluster is healthy.
    pub fn start_all(&mut self) {
        for node in self.nodes.iter_mut().filter(|n| n.pid().is_none()) {
            node.spawn();
        }
        for node in &mut self.nodes {
            node.wait_up();
        }
        self.wait_healthy();
    }

    /// Restarts each node that has an older program with the one under test, one after the other.
    pub fn finish_upgrade(&mut self) {
        for node in self.nodes.iter_mut().filter(|node| node.has_older_program()) {
            node.switch_to(None);
        }
        self.wait_healthy();
        // As in the manual, the upgrade ends when the cluster version has risen.
        for node in self.all().filter(|node| node.pid().is_some()) {
            wait::until(&format!("{} has the new cluster version", node.name()), || {
                let (status, _) = node.status().ok_or("no status")?;
                let has_risen = status["cluster_version"] == hfcache_base::wire::VERSION;
                if has_risen { Ok(()) } else { Err(status.to_string()) }
            });
        }
    }

    /// Restarts a node without its local copies, so that it has to fetch what it reads next.
    pub fn make_cold(&mut self, node: usize) {
        self.nodes[node].stop();
        std::fs::remove_dir_all(self.nodes[node].data().join("hot")).expect("delete the hot copies");
        self.nodes[node].start();
    }

    /// Stops all nodes at once with SIGTERM. Each must exit cleanly.
    pub fn stop_all(&mut self) {
        for node in self.nodes.iter().filter(|n| n.pid().is_some()) {
            node.ask_to_stop();
        }
        for node in self.nodes.iter_mut().filter(|n| n.pid().is_some()) {
            let status = node.wait_end();
            assert!(status.success(), "{} exited with {status}\n{}", node.name(), node::tail(&node.log()));
        }
    }

    /// By default, a panic of any node fails the test when the cluster is dropped. This turns that off.
    pub fn expect_panics(&mut self) {
        self.panics_are_errors = false;
    }

    fn panicked(&self) -> Option<String> {
        self.all().find_map(|n| {
            let text = n.log_text();
            let at = text.find("panicked at")?;
            let end = text[at..].char_indices().nth(600).map_or(text.len(), |(i, _)| at + i);
            Some(format!("{} panicked: {}", n.name(), &text[at..end]))
        })
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let panicked = self.panicked();
        if thread::panicking() || panicked.is_some() {
            node::print_logs(self.lab.name(), self.lab.root());
        }
        self.nodes.append(&mut self.behind);
        for node in self.nodes.iter().filter(|n| n.pid().is_some()) {
            let _ = crate::sys::kill(node.pid().unwrap_or(0), libc::SIGKILL);
        }
        // Only its own: there may be another cluster in the same lab.
        let points: Vec<PathBuf> = self.nodes.iter().map(Node::mount).collect();
        self.nodes.clear();
        for point in points {
            crate::mounts::detach_below(&point);
        }
        if let Some(reason) = panicked.filter(|_| self.panics_are_errors && !thread::panicking()) {
            panic!("{reason}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_addresses_differ_and_are_loopback() {
        let mut seen: Vec<IpAddr> = (0..500).map(|_| fresh_loopback()).collect();
        assert!(seen.iter().all(IpAddr::is_loopback));
        seen.sort();
        seen.dedup();
        assert_eq!(seen.len(), 500);
    }
}
