//! Measures the CPU time per file when a gateway downloads small and large repositories, and how long `ls`
//! takes then.

use hfcache_tests::hf::{self, Hub};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, Lab};
use std::sync::Arc;
use std::time::{Duration, Instant};

pub fn run(large: u64) {
    let lab = Arc::new(Lab::with_timeout("many-files", Duration::from_secs(7_200)));
    let repos = lab.dir("upstream").join("repos");
    let sizes = [1_000, large];
    for files in sizes {
        for file in 0..files {
            let path = format!("{}/{file}.json", file / 1_000);
            Hub::put(&repos, &format!("acme/{files}"), &[(&path, Pattern::new(files + file, 500))]);
        }
    }
    let hub = Hub::start(&repos);
    hub.get("/_page?entries=10000");
    let mut cluster = Cluster::empty(&lab, "", None);
    cluster.add_node(&["--upstream", &hub.endpoint()]);
    cluster.wait_healthy();
    let node = cluster.node(0);
    let seconds = |args: &[&str]| {
        let began = Instant::now();
        hf::successful_output(
            &node.command(args).args(["--data", &node.data_arg()]).output().expect("run hfcache"),
        );
        began.elapsed().as_secs_f64()
    };
    let [few, many] = sizes.map(|files| {
        let before = node.cpu_seconds();
        let took = seconds(&["pull", &format!("acme/{files}")]);
        let cpu = (node.cpu_seconds() - before) * 1e3 / files as f64;
        println!("{files} files: {took:.1} s, {cpu:.2} ms of the node's CPU each");
        cpu
    });
    println!("ratio: {:.2}", many / few);
    println!("ls: {:.2} s; looking at every file: {:.2} s", seconds(&["ls"]), seconds(&["ls", "--json"]));
}
