//! Several nodes in one process, on the disks, clocks and network of the simulator. Links can be cut and
//! nodes killed. Tests run on a paused clock, so a busy machine ends no lease.

#![expect(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

use hfcache_base::meta::{NewNode, Op, Reply, Timestamp};
use hfcache_base::seam::{Disk, Meta, MetaView};
use hfcache_base::{HandoverLog, InodeId, NodeId, Result, wire};
use hfcache_raft::consensus::{Consensus, LogRetention, OpenOptions};
use hfcache_sim::SimDisk;
use hfcache_sim::clock::SimClock;
use hfcache_sim::net::Wires;
use hfcache_sim::power::Power;
use hfcache_sim::seeded_rng::SeededRng;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Where each node has its files.
pub const DIR: &str = "/raft";
/// The cluster version of a program that is newer than the previous release, also while this one is not.
pub const NEXT_VERSION: u8 = wire::PREVIOUS + 1;

pub struct Cluster {
    pub disks: BTreeMap<u64, SimDisk>,
    pub wires: Arc<Wires>,
    pub clock: Arc<SimClock>,
    rng: Arc<SeededRng>,
    pub nodes: BTreeMap<NodeId, Arc<Consensus>>,
    pub log_keep: LogRetention,
    pub down_out: Duration,
    /// The newest cluster version that nodes opened from now on support.
    pub version: u8,
    /// Whether they hold the cluster version.
    pub holds_version: bool,
    /// New processes continue the session of the last one.
    pub continues: bool,
}

pub fn add_node(n: u64) -> Op {
    Op::AddNode {
        name: format!("node{n}"),
        addr: ([127, 0, 0, 1], 7000 + n as u16).into(),
        domain: format!("rack{n}"),
        storage: true,
        key: [n as u8; 32],
        token: (n > 1).then(|| hfcache_base::meta::TokenUse { id: "t".into(), secret_hash: [9; 32] }),
    }
}

pub fn create(name: &str) -> Op {
    Op::Create {
        parent: InodeId::ROOT,
        name: name.as_bytes().to_vec(),
        node: NewNode::File,
        mode: 0o644,
        umask: 0,
        uid: 0,
        gid: 0,
        exclusive: true,
    }
}

impl Cluster {
    pub fn new() -> Self {
        Self {
            disks: BTreeMap::new(),
            wires: Wires::reliable(),
            clock: SimClock::exact(),
            rng: Arc::new(SeededRng::new(1, "nodes")),
            nodes: BTreeMap::new(),
            log_keep: LogRetention::default(),
            down_out: hfcache_base::limits::DOWN_OUT,
            version: wire::VERSION,
            holds_version: false,
            continues: false,
        }
    }

    pub fn disk(&mut self, n: u64) -> Arc<dyn Disk> {
        Arc::new(self.disks.entry(n).or_default().clone())
    }

    /// Releases the files of a killed node, like the end of its process.
    pub fn restart_disk(&mut self, n: u64) {
        let disk = self.disks[&n].restarted(Power::default(), None);
        self.disks.insert(n, disk);
    }

    /// The content of one of a node's files.
    pub fn read(&mut self, n: u64, name: &str) -> Vec<u8> {
        let file = self.disk(n).open(&Path::new(DIR).join(name), false).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        bytes
    }

    /// Replaces one of a node's files.
    pub fn write(&mut self, n: u64, name: &str, bytes: &[u8]) {
        let disk = self.disk(n);
        disk.create_dir(Path::new(DIR)).unwrap();
        disk.open(&Path::new(DIR).join(name), true).unwrap().write_at(bytes, 0).unwrap();
    }

    pub async fn open(&mut self, n: u64) -> Arc<Consensus> {
        self.open_with(n, self.clock.clone()).await
    }

    pub async fn open_with(&mut self, n: u64, clock: Arc<SimClock>) -> Arc<Consensus> {
        self.try_open(n, clock).await.unwrap()
    }

    pub async fn try_open(&mut self, n: u64, clock: Arc<SimClock>) -> Result<Arc<Consensus>> {
        let me = NodeId(n);
        let net = self.wires.plug(me, Power::default());
        let mut options =
            OpenOptions::new(Path::new(DIR).into(), me, self.disk(n), net, clock, self.rng.clone());
        options.log_keep = self.log_keep;
        options.down_out = Some(self.down_out);
        options.version = self.version;
        let holds = self.holds_version;
        options.holds_version = Arc::new(move || holds);
        if self.continues {
            let disk = self.disk(n);
            disk.create_dir(Path::new(DIR))?;
            options.handover = HandoverLog::of_last_process(&disk, &Path::new(DIR).join("notes"))?;
        }
        let node = Consensus::open(options).await?;
        self.nodes.insert(me, node.clone());
        Ok(node)
    }

    /// Founds a cluster of this size, each node with a session, and waits until all expected voters vote.
    pub async fn founded(nodes: u64) -> Self {
        let mut cluster = Self::new();
        cluster.found(nodes).await;
        cluster
    }

    pub async fn found(&mut self, nodes: u64) {
        let first = self.open(1).await;
        first.initialize(add_node(1)).await.unwrap();
        first.member.open_session().await.unwrap();
        let token = hfcache_base::meta::Token {
            id: "t".into(),
            secret_hash: [9; 32],
            expires: Timestamp(i64::MAX),
            uses: u32::MAX,
            revoked: false,
        };
        first.commit(Op::CreateToken(token)).await.unwrap();
        for n in 2..=nodes {
            self.join(n).await;
        }
        let voters = match nodes {
            0..=2 => 1,
            3 | 4 => 3,
            _ => 5,
        };
        let settled = || first.status().voters.len() == voters && !first.status().changing_voters;
        self.wait("voters", settled).await;
    }

    pub async fn join(&mut self, n: u64) -> Arc<Consensus> {
        let any = self.nodes.values().next().unwrap().clone();
        match any.commit_for_cluster(add_node(n)).await.unwrap() {
            Reply::Node(node) => assert_eq!(node.id, NodeId(n)),
            other => panic!("{other:?}"),
        }
        let node = self.open(n).await;
        node.member.open_session().await.unwrap();
        node
    }

    /// Stops a node without notifying anyone.
    pub async fn kill(&mut self, node: NodeId) {
        self.wires.unplug(node);
        let consensus = self.nodes.remove(&node).unwrap();
        consensus.stop().await;
        self.restart_disk(node.0);
    }

    pub async fn kill_all(&mut self) {
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.kill(id).await;
        }
    }

    pub fn node(&self, n: u64) -> &Arc<Consensus> {
        &self.nodes[&NodeId(n)]
    }

    pub fn leader(&self) -> Option<NodeId> {
        let leaders: BTreeSet<_> = self.nodes.values().map(|n| n.status().leader).collect();
        match leaders.len() {
            1 => leaders.into_iter().next().flatten().filter(|l| self.nodes.contains_key(l)),
            _ => None,
        }
    }

    pub async fn wait(&self, what: &str, done: impl Fn() -> bool) {
        let start = Instant::now();
        while !done() {
            assert!(start.elapsed() < Duration::from_secs(600), "timed out waiting for {what}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub async fn wait_leased(&self) {
        self.wait("leases", || self.nodes.values().all(|n| n.status().leased)).await;
    }
}

/// Looks up a name in the root like the mount does: waits for a read point if the node has no lease, and
/// until the result is settled.
pub async fn lookup(node: &Consensus, name: &str) -> Result<InodeId> {
    let read = |view: &dyn MetaView| view.lookup(InodeId::ROOT, name.as_bytes()).map(|a| a.ino);
    let node: &dyn Meta = node;
    match node.read_now(|view, _| read(view)) {
        Some(found) => found,
        None => node.read(Duration::from_secs(10), read).await,
    }
}
