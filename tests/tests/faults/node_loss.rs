//! The scenario of `hfcache demo`, and what it promises: three nodes share a cache, one dies, work continues.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::wait::HANGS_AFTER;
use hfcache_tests::{Cluster, Lab, eventually, measure, require};
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use std::{fs, thread};

/// The files of a model.
struct Repo {
    files: BTreeMap<String, Pattern>,
}

impl Repo {
    fn new(seed: u64) -> Self {
        let sizes = [
            ("config.json", 650),
            ("tokenizer.json", 2_200_000),
            // More than one chunk.
            ("model.safetensors", 18 << 20),
            ("README.md", 5_000),
        ];
        Self {
            files: sizes
                .iter()
                .zip(seed..)
                .map(|((n, len), s)| ((*n).to_owned(), Pattern::new(s, *len)))
                .collect(),
        }
    }

    fn import(&self, cluster: &Cluster, node: usize, name: &str) {
        let folder = cluster.lab().dir(&name.replace('/', "-"));
        for (file, content) in &self.files {
            content.write(&folder.join(file)).expect("write a file of the model");
        }
        cluster.node(node).json(&["import", folder.to_str().expect("a UTF-8 path"), "--as", name]);
    }

    fn check(&self, hub: &Path, name: &str) {
        let repo = hub.join(name);
        let commit = fs::read_to_string(repo.join("refs/main")).expect("read a ref");
        for (file, content) in &self.files {
            content
                .check(&repo.join("snapshots").join(&commit).join(file))
                .expect("read a file of the snapshot");
        }
        let listed = fs::read_dir(repo.join("blobs")).expect("list blobs").count();
        assert_eq!(listed, self.files.len());
    }
}

#[test]
fn three_nodes_share_a_cache_and_one_may_die() {
    let mut cluster = Cluster::start("node-loss", 3);
    let hub = |cluster: &Cluster, node: usize| cluster.path(node, "hub");
    let first = Repo::new(10);
    first.import(&cluster, 0, "acme/first");
    first.check(&hub(&cluster, 1), "models--acme--first");
    first.check(&hub(&cluster, 2), "models--acme--first");

    cluster.node_mut(1).kill();
    first.check(&hub(&cluster, 2), "models--acme--first");
    let second = Repo::new(20);
    second.import(&cluster, 2, "acme/second");
    second.check(&hub(&cluster, 0), "models--acme--second");
    cluster.wait_degraded(0);

    let start = Instant::now();
    cluster.node_mut(1).start();
    cluster.wait_healthy();
    measure::record_time("node-loss", "a killed node was back and healthy after", start);
    for (repo, name) in [(&first, "models--acme--first"), (&second, "models--acme--second")] {
        repo.check(&hub(&cluster, 1), name);
    }

    // Data written while it was away survives the loss of any other node.
    for gone in [0, 2] {
        cluster.make_cold(1);
        cluster.wait_healthy();
        cluster.node_mut(gone).kill();
        second.check(&hub(&cluster, 1), "models--acme--second");
        cluster.node_mut(gone).start();
        cluster.wait_healthy();
    }
    cluster.stop_all();
}

#[test]
fn nodes_join_while_files_are_written() {
    let mut cluster = Cluster::start("join", 3);
    let stop = AtomicBool::new(false);
    let dirs = [cluster.path(0, "w0"), cluster.path(2, "w1")];
    let written: Vec<(usize, u64, Pattern)> = thread::scope(|scope| {
        let writers: Vec<_> = dirs
            .iter()
            .enumerate()
            .map(|(w, dir)| {
                let stop = &stop;
                scope.spawn(move || {
                    fs::create_dir(dir).expect("create a writer's directory");
                    let mut written = Vec::new();
                    for i in 0u64.. {
                        if stop.load(Ordering::Relaxed) {
                            break;
                        }
                        let len = [300, 9_000, 700_000, 5 << 20][(i % 4) as usize];
                        let pattern = Pattern::new(w as u64 * 1_000_000 + i, len);
                        pattern.write(&dir.join(format!("f{i}"))).expect("write while a node joins");
                        written.push((w, i, pattern));
                    }
                    written
                })
            })
            .collect();
        for _ in 0..2 {
            cluster.add_node(&[]);
        }
        stop.store(true, Ordering::Relaxed);
        writers.into_iter().flat_map(|w| w.join().expect("a writer")).collect()
    });
    assert!(!written.is_empty());
    // Files written while there were fewer nodes get the redundancy of five, too.
    cluster.wait_healthy();
    let redundancy = &cluster.status(0)["redundancy"];
    assert_eq!((&redundancy["below_parity"], &redundancy["older_scheme"]), (&0.into(), &0.into()));
    for node in [3, 4] {
        for (w, i, pattern) in &written {
            pattern.check(&cluster.path(node, &format!("w{w}/f{i}"))).expect("read on a new node");
        }
        Pattern::new(7, 3 << 20)
            .write(&cluster.path(node, &format!("from{node}")))
            .expect("write on a new node");
        Pattern::new(7, 3 << 20)
            .check(&cluster.path(0, &format!("from{node}")))
            .expect("read that on an old node");
    }
    eventually("all five vote", || {
        let status = cluster.status(0);
        let nodes = status["nodes"].as_array().expect("nodes");
        nodes.iter().filter(|n| matches!(n["role"].as_str(), Some("voter" | "leader"))).count() == 5
    });
    cluster.wait_healthy();
    // Five voters tolerate two failures.
    cluster.node_mut(0).kill();
    cluster.node_mut(1).kill();
    fs::write(cluster.path(4, "after"), b"two are gone").expect("write with three of five");
    assert_eq!(fs::read(cluster.path(3, "after")).expect("read with three of five"), b"two are gone");
}

/// A node without storage sees everything and stores nothing.
#[test]
fn a_node_without_storage_mounts_only() {
    let mut cluster = Cluster::start("mount-only", 2);
    let client = cluster.add_node(&["--no-storage"]);
    let pattern = Pattern::new(3, 30 << 20);
    pattern.write(&cluster.path(client, "written-by-client")).expect("write");
    pattern.check(&cluster.path(0, "written-by-client")).expect("read on a storage node");
    pattern.write(&cluster.path(0, "written-by-storage")).expect("write");
    pattern.check(&cluster.path(client, "written-by-storage")).expect("read on the client");
    cluster.node_mut(client).kill();
    pattern.check(&cluster.path(1, "written-by-client")).expect("other nodes have the data");
    // Restarted without local copies, it has no data, but can read everything.
    fs::remove_dir_all(cluster.node(client).data().join("hot")).expect("delete the hot copies");
    cluster.node_mut(client).start();
    pattern.check(&cluster.path(client, "written-by-client")).expect("read with no hot copy");
}

/// A node leaves cleanly: its data is moved to the others first.
#[test]
fn a_node_leaves_and_takes_nothing_with_it() {
    let mut cluster = Cluster::start("leave", 4);
    let files: Vec<Pattern> = (0..12).map(|i| Pattern::new(i, (i + 1) * 1_300_000)).collect();
    for (i, pattern) in files.iter().enumerate() {
        pattern.write(&cluster.path(i % 4, &format!("f{i}"))).expect("write");
    }
    cluster.wait_healthy();
    let plan = cluster.node(3).call_ok(&[
        "node",
        "leave",
        "--data",
        &cluster.node(3).data_arg(),
        "--dry-run",
        "--json",
    ]);
    assert!(plan.contains("scheme_after"), "{plan}");
    // Four nodes tolerate two failures, three only one. Leaving lowers redundancy, so it must be confirmed.
    let output = cluster.node(3).call(&["node", "leave", "--data", &cluster.node(3).data_arg()]);
    assert!(!output.status.success(), "lower redundancy must be confirmed");
    cluster.node(3).call_ok(&["node", "leave", "--data", &cluster.node(3).data_arg(), "--force"]);
    cluster.forget(3);
    cluster.wait_healthy();
    for (i, pattern) in files.iter().enumerate() {
        pattern.check(&cluster.path(i % 3, &format!("f{i}"))).expect("read after a node has left");
    }
    cluster.node_mut(0).kill();
    for (i, pattern) in files.iter().enumerate() {
        pattern.check(&cluster.path(1 + i % 2, &format!("f{i}"))).expect("read after another node has died");
    }
}

/// Opens /dev/fuse to all users until dropped, like udev. On a machine without udev, only root may open it.
struct OpenDevice(fs::Permissions);

impl OpenDevice {
    const PATH: &str = "/dev/fuse";

    fn new() -> Self {
        let before = fs::metadata(Self::PATH).expect("stat /dev/fuse").permissions();
        fs::set_permissions(Self::PATH, fs::Permissions::from_mode(0o666)).expect("open /dev/fuse to all");
        Self(before)
    }
}

impl Drop for OpenDevice {
    fn drop(&mut self) {
        let _ = fs::set_permissions(Self::PATH, self.0.clone());
    }
}

/// Users other than root mount through fusermount3.
#[test]
fn a_node_runs_as_an_ordinary_user() {
    require!(Root);
    // fusermount3 needs a user with a name, and "nobody" exists on every system.
    const USER: u32 = 65_534;
    let _open = OpenDevice::new();
    let lab = Arc::new(Lab::new("user"));
    let mut cluster = Cluster::empty(&lab, "", None);
    let mut node = cluster.new_node(None);
    node.run_as(USER);
    node.init(&[]);
    node.start();
    let mount = node.mount();
    let mut script = node.program(Path::new("sh"));
    let body = "set -e; cd \"$0\"; mkdir d; echo hello >d/f; ln -s f d/l; cat d/l; mv d/f d/g; stat -c %u:%s d/g; rm -r d; ls";
    script.args(["-c", body]).arg(&mount);
    let output = hfcache_tests::node::run(script, HANGS_AFTER).expect("the script finishes");
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(
        printed,
        format!("hello\n{USER}:6\nassets\ndatasets\nhub\njit\n"),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    node.stop();
    node.start();
    // A killed node leaves its mount behind. The next start must be able to remove it as that user.
    node.kill();
    node.start();
    node.stop();
}
