//! Random operations on one file, compared with the expected content: `HFCACHE_FSX_OPERATIONS` in each mode,
//! starting from `HFCACHE_SEED`. The check before a release does more of them.

use hfcache_tests::conformance::exerciser::{self, Plan};
use hfcache_tests::conformance::fsx::{Fsx, Mode};
use hfcache_tests::conformance::{seed, setting};
use hfcache_tests::wait::HANGS_AFTER;
use hfcache_tests::{Cluster, Lab, measure};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Default: few enough for every change.
const OPERATIONS: u64 = 1_000;

fn operations() -> u64 {
    setting("HFCACHE_FSX_OPERATIONS", OPERATIONS)
}

/// Even a busy machine with an unoptimised binary does 20 operations per second.
fn timeout() -> Duration {
    HANGS_AFTER + Duration::from_secs(operations() / 20)
}

/// Runs `body` with a new cluster of three nodes and a seed.
fn on_cluster(name: &str, body: impl FnOnce(&Cluster, &Lab, u64) -> Result<(), String>) {
    let lab = Arc::new(Lab::with_timeout(name, timeout() + HANGS_AFTER));
    let mut cluster = Cluster::start_in(&lab, "", 3);
    let seed = seed();
    println!("  {name}: {} operations from HFCACHE_SEED={seed}", operations());
    let start = Instant::now();
    let result = body(&cluster, &lab, seed);
    measure::record_rate(name, "operations", operations(), start);
    if let Err(error) = result {
        panic!("{name}: {error}");
    }
    cluster.wait_healthy();
    cluster.stop_all();
}

fn by_fsx(name: &str, mode: Mode) {
    on_cluster(name, |cluster, lab, seed| {
        Fsx::new(&lab.dir("scratch")).run(mode, &cluster.path(0, ""), operations(), seed, timeout())
    });
}

#[test]
fn buffered() {
    by_fsx("fsx-buffered", Mode::Buffered);
}

#[test]
fn mapped() {
    by_fsx("fsx-mapped", Mode::Mapped);
}

#[test]
fn direct() {
    on_cluster("fsx-direct", |cluster, _, seed| {
        let views = vec![cluster.path(0, "")];
        exerciser::exercise(&Plan { views, direct: true, operations: operations(), seed, sabotage: None })
    });
}

#[test]
fn two_nodes_take_turns() {
    on_cluster("fsx-turns", |cluster, _, seed| {
        let views = vec![cluster.path(0, ""), cluster.path(1, "")];
        exerciser::exercise(&Plan { views, direct: false, operations: operations(), seed, sabotage: None })
    });
}
