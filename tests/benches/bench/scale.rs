//! Measures whether a storage node restarts as fast and is as cheap when idle, and a light member starts as
//! fast, with many files as with few.
//!
//! One node gets files of 100 to 8,192 random bytes in directories of 1,000, first few and then more.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, Lab, wait};
use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

const PER_DIRECTORY: u64 = 1_000;
/// It is too large for its inode, so reading it needs a shard.
const SAMPLE: u64 = 1;
/// By then, a node has begun all that it does once after a start.
const STARTED: Duration = Duration::from_secs(20);
/// A node with less CPU time than this, in milliseconds per second, has finished that.
const QUIET: f64 = 100.0;
const IDLE: Duration = Duration::from_secs(60);
const VERY_LONG: Duration = Duration::from_secs(7_200);

/// What was measured, and its value.
type Figures = Vec<(&'static str, f64)>;

fn name(file: u64) -> String {
    format!("data/{}/{file}", file / PER_DIRECTORY)
}

fn content(file: u64) -> Vec<u8> {
    Pattern::new(file, 100 + file * 7_919 % 8_093).bytes()
}

fn read_sample(cluster: &Cluster, node: usize) {
    assert!(fs::read(cluster.path(node, &name(SAMPLE))).expect("read a file") == content(SAMPLE));
}

fn seconds(work: impl FnOnce()) -> f64 {
    let began = Instant::now();
    work();
    began.elapsed().as_secs_f64()
}

fn restart(cluster: &mut Cluster) -> Figures {
    let stop = seconds(|| cluster.node_mut(0).stop());
    fs::remove_dir_all(cluster.node(0).data().join("hot")).expect("remove the local copies");
    let start = seconds(|| {
        cluster.node_mut(0).start();
        read_sample(cluster, 0);
    });
    sleep(STARTED);
    wait::poll("the node is quiet", VERY_LONG, || {
        let busy = cluster.cpu_during(Duration::from_secs(3))[0];
        if busy < QUIET { Ok(()) } else { Err(format!("it uses {busy} ms of each second")) }
    });
    vec![
        ("stop, s", stop),
        ("start until a file is read, s", start),
        ("CPU from the start until it is idle, s", cluster.node(0).cpu_seconds()),
    ]
}

fn idle(cluster: &mut Cluster) -> Figures {
    let cpu = cluster.cpu_during(IDLE)[0];
    let node = cluster.node(0);
    let status = node.proc("status");
    let kib =
        status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next()?.parse().ok());
    vec![
        ("idle CPU, ms/s", cpu),
        ("idle memory, MiB", kib.map_or(f64::NAN, |kib: f64| kib / 1_024.0)),
        ("most memory since the start, MiB", node.peak_rss() as f64 / f64::from(1 << 20)),
        ("`status`, s", seconds(|| drop(cluster.status(0)))),
    ]
}

fn light_member(cluster: &mut Cluster) -> Figures {
    let first_byte = seconds(|| {
        let member = cluster.add_node(&["--light"]);
        read_sample(cluster, member);
    });
    let du = Command::new("du").arg("-sk").arg(cluster.node(1).data()).output().expect("run du").stdout;
    let kib = String::from_utf8_lossy(&du).split_whitespace().next().and_then(|kib| kib.parse::<f64>().ok());
    let mut member = cluster.forget(1);
    member.stop();
    fs::remove_dir_all(member.data()).expect("make room for the next member");
    vec![
        ("a light member joins and reads a file, s", first_byte),
        ("it stores, MiB", kib.expect("a size") / 1_024.0),
    ]
}

/// They run in this order for each number of files, and leave the cluster with one running node.
const STEPS: &[fn(&mut Cluster) -> Figures] = &[restart, idle, light_member];

pub fn run(counts: [u64; 2]) {
    assert!(SAMPLE < counts[0] && counts[0] <= counts[1], "the smaller number of files comes first");
    let lab = Arc::new(Lab::with_timeout("scale", VERY_LONG));
    let mut cluster = Cluster::start_in(&lab, "", 1);
    let mut written = 0;
    // The first one could be due while the node should be idle.
    cluster.configure(0, &[("backup", "\"off\"")]);
    let [few, many] = counts.map(|count| {
        let took = seconds(|| {
            for file in written..count {
                let path = cluster.path(0, &name(file));
                if file % PER_DIRECTORY == 0 {
                    fs::create_dir_all(path.parent().expect("a directory")).expect("create a directory");
                }
                fs::write(path, content(file)).expect("write a file");
            }
        });
        println!("wrote {} files in {took:.0} s", count - written);
        written = count;
        let figures = STEPS.iter().map(|step| step(&mut cluster));
        Vec::from_iter(figures.inspect(|figures| println!("{figures:.2?}")).flatten())
    });
    println!("| files | {} | {} | ratio |\n|---|---|---|---|", counts[0], counts[1]);
    for ((what, few), (_, many)) in few.into_iter().zip(many) {
        println!("| {what} | {few:.2} | {many:.2} | {:.2} |", many / few);
    }
}
