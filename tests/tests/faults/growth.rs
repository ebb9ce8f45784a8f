//! Many files, members that are off, and nodes that start from an old copy of their disk.

use hfcache_tests::wait::{let_pass, until};
use hfcache_tests::{Cluster, Node, binary, day, eventually, xattr};
use std::fs::{self, File};
use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const FILE: usize = 4_000;

/// A counter of the daemon's input and output.
fn bytes(node: &Node, counter: &str) -> u64 {
    let io = node.proc("io");
    let value = io.lines().find_map(|line| line.strip_prefix(counter)?.strip_prefix(": ")?.parse().ok());
    value.unwrap_or_else(|| panic!("no {counter} in {io}"))
}

/// Small files, which are stored in the metadata.
fn create(cluster: &Cluster, numbers: Range<usize>) {
    let dir = cluster.path(0, &format!("from-{}", numbers.start));
    fs::create_dir(&dir).expect("create a directory");
    for n in numbers {
        fs::write(dir.join(n.to_string()), format!("file {n:010};").repeat(FILE / 16)).expect("write");
    }
    File::open(&dir).and_then(|dir| dir.sync_all()).expect("sync");
}

fn wait_until_quiet(node: &Node) {
    let written =
        || fs::metadata(node.data().join("raft/log.redb")).and_then(|log| log.modified()).expect("stat");
    eventually("the log is quiet", || {
        let before = written();
        let_pass(Duration::from_secs(4));
        written() == before
    });
}

/// The bytes that a node reads until it has mounted, after a clean stop and after SIGKILL.
fn read_by_restarts(node: &mut Node) -> [u64; 2] {
    node.stop();
    node.start();
    let clean = bytes(node, "rchar");
    wait_until_quiet(node);
    node.kill();
    node.start();
    [clean, bytes(node, "rchar")]
}

/// Runs a node that must fail, and returns what it said.
fn failure(node: &mut Node) -> String {
    let before = node.log_text().len();
    node.spawn();
    eventually("the node ends", || node.proc("status").contains("State:\tZ"));
    assert!(!node.wait_end().success());
    node.log_text().split_off(before)
}

#[test]
fn a_restart_reads_no_more_with_more_files_and_still_notices_damage() {
    let mut cluster = Cluster::start("restart-reads", 1);
    cluster.node(0).call_ok(&["config", "set", "backup=off", "--data", &cluster.node(0).data_arg()]);
    create(&cluster, 0..100);
    let few = read_by_restarts(cluster.node_mut(0));
    create(&cluster, 100..8_000);
    let many = read_by_restarts(cluster.node_mut(0));
    println!("  bytes read after a stop and after SIGKILL: {few:?} with 100 files, {many:?} with 8,000");
    // State and log each have all of these bytes. Some entries of the log are read, and each may have a MiB.
    let added = (7_900 * FILE) as u64;
    for (few, many) in few.into_iter().zip(many) {
        assert!(many < few + added / 2, "{many} bytes instead of {few}");
    }

    let node = cluster.node_mut(0);
    node.stop();
    let path = node.data().join("raft/state.redb");
    let mut state = fs::read(&path).expect("read the state");
    let text = b"file 0000004321;";
    let places: Vec<usize> =
        (0..state.len()).filter(|at| state[*at] == b'f' && state[*at..].starts_with(text)).collect();
    places.into_iter().for_each(|at| state[at] = b'F');
    fs::write(&path, state).expect("damage the state");
    let first = failure(node);
    let second = failure(node);
    for output in [&first, &second] {
        assert!(
            output.contains("state.redb is damaged") && output.contains("hfcache node rejoin"),
            "{output}"
        );
    }
    assert!(!second.contains("ready"), "it has mounted again: {second}");
}

#[test]
#[ignore = "daily upgrades: writes 300 MB of log entries"]
fn a_member_that_is_off_gets_no_snapshot_until_it_returns() {
    let mut cluster = Cluster::start_older("member-off", 2, binary::previous());
    cluster.stop_all();
    cluster.node_mut(0).install(None);
    cluster.node_mut(0).start();
    let file = cluster.path(0, "file");
    fs::write(&file, "written meanwhile").expect("write");
    // More than the log keeps.
    std::thread::scope(|scope| {
        for writer in 0..16 {
            let file = cluster.path(0, &writer.to_string());
            scope.spawn(move || {
                fs::write(&file, "").expect("create");
                (0..300)
                    .for_each(|n| xattr::set(&file, "user.large", &vec![n as u8; 64 << 10]).expect("set"));
            });
        }
    });
    // The leader would have tried to send one by then.
    let_pass(Duration::from_secs(3));
    assert!(!cluster.node(0).log_text().contains("snapshot"), "{}", cluster.node(0).log_text());

    cluster.node_mut(1).start();
    assert_eq!(fs::read(cluster.path(1, "file")).expect("read"), b"written meanwhile");
    assert!(cluster.node(1).log_text().contains("installed snapshot"));
    cluster.finish_upgrade();
    day::in_cluster(&mut cluster, 1);
}

fn copy(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).expect("remove a directory");
    }
    assert!(Command::new("cp").arg("-a").args([from, to]).status().expect("run cp").success());
}

#[test]
fn a_voter_with_an_old_data_directory_is_not_counted_until_it_has_caught_up() {
    let mut cluster = Cluster::start("old-disk", 3);
    cluster.wait_healthy();
    let data = cluster.node(1).data().to_owned();
    let old = cluster.lab().root().join("old");
    cluster.node_mut(1).stop();
    copy(&data, &old);
    cluster.node_mut(1).start();
    cluster.wait_healthy();
    // Voters tell each other every second how far they are.
    let_pass(Duration::from_secs(5));
    cluster.node_mut(2).stop();
    fs::write(cluster.path(0, "file"), "acknowledged").expect("write");
    File::open(cluster.path(0, "")).and_then(|dir| dir.sync_all()).expect("sync");
    cluster.node_mut(1).kill();
    cluster.node_mut(0).kill();
    copy(&old, &data);

    for node in [1, 2] {
        cluster.node_mut(node).spawn();
    }
    eventually("it says what it waits for", || {
        cluster.node(1).log_text().contains("waiting for the cluster: this node runs from an old copy")
    });
    let status = until("a status", || cluster.node(2).status().ok_or("none".into())).0;
    let nodes = status["nodes"].as_array().expect("a list");
    let listed =
        nodes.iter().find(|node| node["addr"] == cluster.node(1).addr().to_string()).expect("a member");
    assert!(listed["state"] != "up" && status["healthy"] == false, "{status}");

    cluster.node_mut(0).start();
    for node in [1, 2] {
        cluster.node_mut(node).wait_up();
        assert_eq!(fs::read(cluster.path(node, "file")).expect("read"), b"acknowledged");
    }
    cluster.wait_healthy();
    day::in_cluster(&mut cluster, 1);
}

#[test]
fn a_single_node_with_an_old_raft_directory_stops_until_it_is_recovered() {
    let mut cluster = Cluster::start("old-raft", 1);
    let raft = cluster.node(0).data().join("raft");
    let old = cluster.lab().root().join("old");
    let node = cluster.node_mut(0);
    fs::write(node.path("before"), "kept").expect("write");
    node.stop();
    copy(&raft, &old);
    node.start();
    fs::write(node.path("after"), "lost").expect("write");
    node.stop();
    copy(&old, &raft);
    let output = failure(node);
    assert!(output.contains("old copy") && output.contains("hfcache recover"), "{output}");
    node.call_ok(&["recover", "--yes", "--data", &node.data_arg()]);
    node.start();
    assert_eq!(fs::read(node.path("before")).expect("read"), b"kept");
    day::in_cluster(&mut cluster, 0);
}
