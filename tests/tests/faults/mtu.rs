//! A switch with a smaller MTU than the hosts drops their large packets without a word.

use hfcache_tests::netns::Network;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, Lab, eventually, require};
use serde_json::Value;
use std::sync::Arc;

struct World {
    cluster: Cluster,
    files: u64,
}

impl World {
    /// Two nodes with an MTU of 9000, and a bridge with `mtu`. `None` if that is
    /// impossible here.
    fn new(name: &str, mtu: u32) -> Option<Self> {
        require!(Namespaces);
        let lab = Arc::new(Lab::new(&format!("mtu-{name}")));
        let mut cluster = Cluster::empty(&lab, "", Some(Network::new(name)));
        for _ in 0..2 {
            cluster.add_node(&[]);
        }
        cluster.stop_all();
        for node in 0..2 {
            let address = cluster.node(node).addr().ip();
            cluster.network().send_single_packets(address);
            cluster.network().set_mtu(address, mtu);
        }
        cluster.start_all();
        Some(Self { cluster, files: 0 })
    }

    fn set_mtu(&self, mtu: u32) {
        self.cluster.network().set_mtu(self.cluster.node(0).addr().ip(), mtu);
        self.cluster.network().set_mtu(self.cluster.node(1).addr().ip(), mtu);
    }

    /// Writes a large file on one node and reads it on the other.
    fn transfer(&mut self, from: usize, to: usize) {
        self.files += 1;
        let name = format!("file{}", self.files);
        let content = Pattern::new(self.files, 3 << 20);
        content.write(&self.cluster.path(from, &name)).expect("write a large file");
        content.check(&self.cluster.path(to, &name)).expect("read it on another node");
    }

    /// Adds a node without storage, which has to fetch all that it reads.
    fn add_reader(&mut self) -> usize {
        let reader = self.cluster.add_node(&["--no-storage"]);
        self.cluster.network().send_single_packets(self.cluster.node(reader).addr().ip());
        reader
    }

    /// What `doctor` warns of about the MTU.
    fn warnings(&self, node: usize) -> Vec<String> {
        let (_, out, err) = self.cluster.node(node).tell(&["doctor", "--json"]);
        let output: Value = serde_json::from_str(&out).unwrap_or_else(|_| panic!("{err}"));
        let checks = output["checks"].as_array().expect("a list").iter();
        let found = checks.filter(|check| check["check"] == "mtu" && check["level"] == "warn");
        found.map(|check| check["found"].as_str().expect("text").to_owned()).collect()
    }

    #[track_caller]
    fn doctor_names(&self, node: usize, other: usize) {
        let other = self.cluster.node(other).addr().to_string();
        let names = |text: &String| text.contains(&other) && text.contains("the MTU of this machine is 9000");
        eventually("doctor names the MTU", || self.warnings(node).iter().any(names));
    }

    /// Bytes that a node has sent over TCP.
    fn sent_over_tcp(&self, node: usize) -> u64 {
        let metrics = self.cluster.node(node).tell(&["status", "--metrics"]).1;
        let sent =
            metrics.lines().find_map(|line| line.strip_prefix("hfcache_sent_bytes_total{lane=\"bulk\"} "));
        sent.map_or(0, |bytes| bytes.parse().expect("a number"))
    }
}

#[test]
fn a_path_that_is_wrong_from_the_start_carries_files_until_it_is_mended() {
    let Some(mut w) = World::new("start", 1_500) else { return };
    w.transfer(0, 1);
    w.transfer(1, 0);
    w.doctor_names(0, 1);
    w.doctor_names(1, 0);
    w.set_mtu(9_000);
    let before = w.sent_over_tcp(0);
    eventually("TCP is used again", || {
        w.transfer(0, 1);
        w.sent_over_tcp(0) > before
    });
    eventually("doctor is content", || w.warnings(0).is_empty());
}

#[test]
fn a_path_that_becomes_wrong_carries_files() {
    let Some(mut w) = World::new("later", 9_000) else { return };
    let reader = w.add_reader();
    w.transfer(0, reader);
    w.transfer(1, 0);
    // Only replies to the reader are lost.
    w.cluster.network().set_mtu_towards(w.cluster.node(reader).addr().ip(), 1_500);
    w.transfer(0, reader);
    w.doctor_names(reader, 0);
    // Only what is sent to the second node is lost. QUIC does not notice, because its packets are smaller.
    w.cluster.network().set_mtu_towards(w.cluster.node(1).addr().ip(), 8_000);
    w.transfer(0, 1);
    w.doctor_names(0, 1);
    w.set_mtu(1_500);
    w.transfer(1, reader);
    w.transfer(reader, 0);
}
