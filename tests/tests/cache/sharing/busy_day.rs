//! A cache that is always full, with faults, and no job notices. The workload and its checks are in
//! `tests/hf/busy_day`.

use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::{Cluster, Lab, binary, conformance, measure, require, sys};
use serde_json::json;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

const DISK: u64 = 512 << 20;
/// For the start, and for jobs that are late.
const EXTRA_SECONDS: u64 = 840;

/// What sets the size of the cache.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Limit {
    Quota,
    Disks,
}

/// Where the models come from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Hub,
    Tree,
}

/// Three storage nodes, of which the first is the gateway if there is one, and two light members.
fn start_cluster(lab: &Arc<Lab>, upstream: Option<&str>, limit: Limit) -> Cluster {
    let mut cluster = Cluster::empty(lab, "", None);
    let gateway = upstream.map_or_else(Vec::new, |url| vec!["--upstream", url]);
    for index in 0..3 {
        let data = (limit == Limit::Disks).then(|| {
            let disk = lab.dir(&format!("disk{index}"));
            sys::mount_tmpfs(&disk, DISK).expect("mount a small disk");
            disk.join("data")
        });
        let options: &[&str] = if index == 0 { &gateway } else { &[] };
        cluster.add_node_at(data, options);
    }
    for _ in 0..2 {
        cluster.add_node(&["--light"]);
    }
    cluster.wait_healthy();
    cluster
}

/// Runs the workload, and does what it asks for. Each request is a line, and so is its confirmation.
fn serve(cluster: &mut Cluster, mut workload: Command) {
    let mut child =
        workload.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("start the workload");
    let mut confirmations = child.stdin.take().expect("a pipe");
    for line in BufReader::new(child.stdout.take().expect("a pipe")).lines() {
        let line = line.expect("read a request");
        let index = |text: &str| text.parse::<usize>().expect("the index of a node");
        match Vec::from_iter(line.split('\t')).as_slice() {
            ["freeze", node] => cluster.node(index(node)).pause(),
            ["thaw", node] => cluster.node(index(node)).resume(),
            ["restart", node] => {
                let node = cluster.node_mut(index(node));
                node.make_way();
                node.start();
            }
            ["record", what, value, unit] => {
                measure::record(cluster.lab().name(), what, value.parse().expect("a number"), unit);
            }
            _ => panic!("unknown request: {line}"),
        }
        writeln!(confirmations).expect("confirm a request");
    }
    assert!(child.wait().expect("wait for the workload").success(), "the workload has failed; see above");
}

fn run(name: &str, seconds: u64, limit: Limit, source: Source, seed: u64) {
    require!(Root);
    println!("  {name}: seed {seed}");
    let python = Pins::Hub2.program("python");
    let lab = Arc::new(Lab::with_timeout(name, Duration::from_secs(seconds + EXTRA_SECONDS)));
    let dir = lab.dir("day");
    let script = |name: &str| {
        let mut command = hf::plain_script(name);
        command.arg(&dir);
        command
    };
    let planned = script("busy_day/plan.py").arg(seed.to_string()).arg(seconds.to_string()).output();
    hf::successful_output(&planned.expect("plan the day"));
    let hub = Hub::start(&dir.join("repos"));
    let mut cluster = start_cluster(&lab, (source == Source::Hub).then_some(&hub.endpoint()), limit);
    let nodes = (0..cluster.len()).map(|index| cluster.node(index));
    let nodes = Vec::from_iter(
        nodes.map(|node| json!({"mount": node.mount(), "data": node.data(), "log": node.log()})),
    );
    let site = json!({
        "hfcache": binary::hfcache(),
        "python": python,
        "upstream": hub.endpoint(),
        "nodes": nodes,
        "has_small_disks": limit == Limit::Disks,
        "is_in_place": source == Source::Tree,
    });
    let mut workload = script("busy_day/run.py");
    workload.arg(site.to_string());
    serve(&mut cluster, workload);
}

#[test]
fn a_busy_minute() {
    run("busy-minute", 60, Limit::Quota, Source::Hub, 1);
}

#[test]
#[ignore = "release cluster: takes 15 minutes"]
fn a_busy_day_within_a_quota() {
    run("busy-day", 900, Limit::Quota, Source::Hub, conformance::seed());
}

#[test]
#[ignore = "release cluster: takes 15 minutes"]
fn a_busy_day_on_full_disks() {
    run("busy-disks", 900, Limit::Disks, Source::Hub, conformance::seed());
}

#[test]
#[ignore = "daily cluster: takes as long as the busy minute"]
fn a_busy_minute_on_a_tree_in_place() {
    run("busy-minute-tree", 60, Limit::Quota, Source::Tree, 1);
}

#[test]
#[ignore = "release cluster: takes 15 minutes"]
fn a_busy_day_on_a_tree_in_place() {
    run("busy-tree", 900, Limit::Quota, Source::Tree, conformance::seed());
}
