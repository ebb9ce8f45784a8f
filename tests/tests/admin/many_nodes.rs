//! A cluster with more nodes than the other tests have: most of them only mount, as in a compute cluster.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, wait};
use std::time::Duration;
use std::{fs, thread};

const STORAGE: usize = 5;
const NODES: usize = 24;
/// Connections that nobody needs are closed after 10 seconds.
const QUIET: Duration = Duration::from_secs(20);
const MEASURED: Duration = Duration::from_secs(20);

/// Every node reads this file.
fn all_see(cluster: &Cluster, name: &str, pattern: Pattern) {
    thread::scope(|scope| {
        for node in 0..NODES {
            scope.spawn(move || {
                let path = cluster.path(node, name);
                wait::eventually(&format!("node {node} to see {name}"), || path.exists());
                pattern.check(&path).unwrap_or_else(|error| panic!("node {node} reads {name}: {error}"));
            });
        }
    });
}

#[test]
#[ignore = "daily cluster: starts 24 nodes"]
fn many_nodes_work_together_after_a_quiet_time_and_without_their_leader() {
    let mut cluster = Cluster::start("many-nodes", STORAGE);
    while cluster.len() < NODES {
        cluster.add_node(&["--no-storage"]);
    }
    cluster.wait_healthy();
    let pattern = Pattern::new(1, 3_000_000);
    pattern.write(&cluster.path(NODES - 1, "first")).expect("write");
    all_see(&cluster, "first", pattern);

    wait::let_pass(QUIET);
    let used = cluster.cpu_during(MEASURED);
    let mean = |nodes: &[f64]| nodes.iter().sum::<f64>() / nodes.len() as f64;
    let (storage, others) = used.split_at(STORAGE);
    println!(
        "  CPU of an idle node: {:.1} ms/s; of one that only mounts: {:.1} ms/s",
        mean(storage),
        mean(others)
    );

    // What was closed by one node is there for all others at once, however long they were idle.
    let pattern = Pattern::new(2, 3_000_000);
    pattern.write(&cluster.path(NODES - 1, "second")).expect("write");
    for node in 0..NODES {
        assert_eq!(
            fs::metadata(cluster.path(node, "second")).expect("stat").len(),
            pattern.len,
            "node {node}"
        );
    }
    all_see(&cluster, "second", pattern);

    let leader = cluster.leader();
    cluster.node_mut(leader).kill();
    let pattern = Pattern::new(3, 3_000_000);
    pattern.write(&cluster.path(NODES - 1, "third")).expect("write without the old leader");
    cluster.node_mut(leader).start();
    all_see(&cluster, "third", pattern);
    cluster.wait_healthy();
}
