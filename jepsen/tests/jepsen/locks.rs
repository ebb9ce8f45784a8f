//! Locks are exclusive across three nodes, and each holder sees what the last one saved, while nodes are
//! killed, frozen and disconnected.

use hfcache_jepsen::counter::{self, Line};
use hfcache_jepsen::nemesis;
use hfcache_jepsen::random;
use hfcache_tests::SeededRng;
use hfcache_tests::measure;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64};

const NODES: usize = 3;
const KEEPER: &str = env!("CARGO_BIN_EXE_hfcache-jepsen-keeper");
const CLIENTS_PER_NODE: usize = 3;
/// With fewer increments, a run proves nothing. A killed holder blocks the others for 10 s.
const OPERATIONS_MIN: usize = 50;
const DIR: &str = "HFCACHE_COUNTER_DIR";
const SEEDS: &str = "HFCACHE_COUNTER_SEEDS";

/// Not a test: the other test starts this in a separate process. Runs clients until stdin is closed.
#[test]
fn clients_for_the_other_test() {
    let Some(dir) = std::env::var_os(DIR) else { return };
    let seeds = std::env::var(SEEDS).expect("seeds for the clients");
    let seeds: Vec<u64> = seeds.split(' ').map(|seed| seed.parse().expect("a seed")).collect();
    counter::clients(Path::new(&dir), &seeds);
}

fn start_clients(dir: &Path, random: &SeededRng) -> Child {
    let seeds: Vec<String> = (0..CLIENTS_PER_NODE).map(|_| random.below(1 << 30).to_string()).collect();
    Command::new(std::env::current_exe().expect("find the test binary"))
        .args(["--exact", "locks::clients_for_the_other_test", "--nocapture"])
        .env(DIR, dir)
        .env(SEEDS, seeds.join(" "))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("start clients")
}

#[test]
fn a_counter_under_a_lock_counts_under_faults() {
    let random = random::from_environment();
    let mut cluster = nemesis::cluster("jepsen-locks", NODES);
    let nodes = cluster.len();
    let restarts: Vec<AtomicU64> = (0..nodes).map(|_| AtomicU64::new(0)).collect();
    std::fs::create_dir(cluster.path(0, "counter")).expect("create the counter's directory");
    let dirs: Vec<PathBuf> = (0..nodes).map(|n| cluster.path(n, "counter")).collect();
    counter::make(&dirs[0]).expect("create the counter");
    let mut clients: Vec<Child> = dirs.iter().map(|dir| start_clients(dir, &random)).collect();
    let mut done = Vec::new();
    let mut unknown = 0;
    let listeners: Vec<_> = clients
        .iter_mut()
        .map(|child| {
            let output = BufReader::new(child.stdout.take().expect("piped"));
            std::thread::spawn(move || output.lines().map_while(Result::ok).collect::<Vec<String>>())
        })
        .collect();
    let stop = AtomicBool::new(false);
    let struck = nemesis::with_faults(&mut cluster, KEEPER, &restarts, &random, &stop, Vec::new());
    for child in &mut clients {
        drop(child.stdin.take());
        assert!(child.wait().expect("wait for clients").success(), "clients failed");
    }
    for listener in listeners {
        // The output also contains lines from the test runner.
        for line in listener.join().expect("read the clients' output").iter().filter_map(|l| l.parse().ok()) {
            match line {
                Line::Counted(increment) => done.push(increment),
                Line::Unknown => unknown += 1,
            }
        }
    }
    cluster.wait_healthy();
    let last = counter::value(&dirs[0]).expect("read the counter");
    for dir in &dirs {
        assert_eq!(counter::value(dir).expect("read the counter"), last, "{}", dir.display());
    }
    println!("  {} increments, {unknown} unknown, final value {last}; {struck:?}", done.len());
    measure::record("jepsen", "increments under a lock", done.len() as f64, "");
    if let Some(reason) = counter::evaluate(&done, unknown, last) {
        panic!("{reason}");
    }
    assert!(done.len() >= OPERATIONS_MIN, "too few increments: {}", done.len());
}
