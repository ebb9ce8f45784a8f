//! Many nodes read the same large file at once, over links that are slower than the nodes.
//!
//! `HFCACHE_BROADCAST_NODES`, `HFCACHE_BROADCAST_MIB` and `HFCACHE_BROADCAST_MBIT` change their number, its
//! size and the speed of the links.

use hfcache_tests::conformance::setting;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, require};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Instant;

#[test]
#[ignore = "daily cluster: measures for a minute"]
fn nodes_that_load_the_same_model_help_each_other() {
    require!(Namespaces);
    let nodes = setting("HFCACHE_BROADCAST_NODES", 8) as usize;
    let size = setting("HFCACHE_BROADCAST_MIB", 256) << 20;
    let mbit = setting("HFCACHE_BROADCAST_MBIT", 100) as u32;
    let mut cluster = Cluster::start_in_namespaces("broadcast", nodes);
    let pattern = Pattern::new(1, size);
    pattern.write(&cluster.path(nodes - 1, "model")).expect("write");
    cluster.make_cold(nodes - 1);
    cluster.wait_healthy();
    cluster.network().limit(mbit);
    let traffic = |node| cluster.network().traffic(cluster.node(node).addr().ip());
    let before: Vec<_> = (0..nodes).map(traffic).collect();
    let start = Instant::now();
    thread::scope(|scope| {
        for node in 0..nodes {
            let path = cluster.path(node, "model");
            scope.spawn(move || {
                let read = Command::new("cat").arg(&path).stdout(Stdio::null()).status();
                assert!(read.expect("run cat").success(), "node {node}");
                println!("  node {node} after {:?}", start.elapsed()); // tidy-allow: a measurement
            });
        }
    });
    let took = start.elapsed().as_secs_f64(); // tidy-allow: a measurement
    pattern.check(&cluster.path(nodes - 1, "model")).expect("read again");
    let ideal = size as f64 * 8.0 / 1e6 / f64::from(mbit);
    println!("  {took:.1} s; size ÷ link speed is {ideal:.1} s: {:.2} times", took / ideal);
    for (node, before) in before.into_iter().enumerate() {
        let [sent, received] = [0, 1].map(|way| (traffic(node)[way] - before[way]) as f64 / size as f64);
        println!("  node {node} sent {sent:.2} and received {received:.2} times the file");
        assert!(sent < 1.6 && received < 1.6, "the links carried the same bytes several times");
    }
}
