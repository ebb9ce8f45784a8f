//! Hundreds of light members on this machine, which they need for themselves.

use crate::light::{counts, epoch};
use hfcache_tests::conformance::setting;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::two::{read, write};
use hfcache_tests::{Cluster, Lab, Node, eventually, measure};
use std::fs::{self, File};
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::{Duration, Instant};

/// Milliseconds for a change that concerns no light member.
fn median_write(node: &Node, name: &str) -> f64 {
    let path = node.path(name);
    write(&path, b"");
    let mut times = Vec::from_iter((0..1_000).map(|round| {
        let began = Instant::now();
        write(&path, round.to_string().as_bytes());
        File::open(&path).and_then(|file| file.sync_all()).expect("fsync");
        began.elapsed() // tidy-allow: a measurement
    }));
    times.sort_unstable();
    times[times.len() / 2].as_secs_f64() * 1e3
}

const ROUNDS: u64 = 3;
const MODEL: [(&str, Pattern); 3] = [
    ("config.json", Pattern::new(1, 70)),
    ("tokenizer.json", Pattern::new(2, 300_000)),
    ("model.safetensors", Pattern::new(3, 20 << 20)),
];

/// `HFCACHE_LIGHT_MEMBERS` changes their number.
#[test]
#[ignore = "release cluster: starts 200 light members"]
fn many_light_members_read_a_model_and_then_cost_little() {
    let members = setting("HFCACHE_LIGHT_MEMBERS", 200) as usize;
    let lab = Lab::with_timeout("light-many", Duration::from_secs(1_800));
    let mut cluster = Cluster::empty(&Arc::new(lab), "", None);
    cluster.grow_to(3);
    let record = |what, value, unit| measure::record("light", what, value, unit);
    for dir in ["models", "models/one", "output"] {
        fs::create_dir(cluster.path(0, dir)).expect("mkdir");
    }
    // Another one for each round, so that no member has a copy.
    let models = Vec::from_iter((0..ROUNDS).map(|round| {
        MODEL.map(|(name, file)| (format!("models/one/{round}-{name}"), Pattern::new(round, file.len)))
    }));
    for (name, pattern) in models.iter().flatten() {
        pattern.write(&cluster.path(0, name)).expect("write");
    }
    let alone = median_write(cluster.node(0), "output/alone");
    let before = epoch(&cluster);

    let token = cluster.node(0).token(&["--uses", &members.to_string()]);
    let all = Vec::from_iter((0..members).map(|_| cluster.add_node_with(&token, &["--light"])));
    for files in &models {
        let start = Barrier::new(members);
        let began = Instant::now();
        thread::scope(|scope| {
            for node in all.iter().map(|member| cluster.node(*member)) {
                scope.spawn(|| {
                    start.wait();
                    files.iter().for_each(|(name, file)| _ = file.check(&node.path(name)).expect("read"))
                });
            }
        });
        record("all read the model", began.elapsed().as_secs_f64(), "s"); // tidy-allow: a measurement
    }
    for blame in ["hfcache_bulk_blocked_total", "hfcache_bulk_stalled_total"] {
        let count: f64 = all.iter().map(|node| cluster.node(*node).metric(blame)).sum();
        assert!(count == 0.0, "the network is blamed for the load: {blame} is {count}");
    }
    let passed_on: f64 =
        all.iter().map(|node| cluster.node(*node).metric("hfcache_passed_on_bytes_total")).sum();
    assert!(passed_on > 0.0, "no member got anything from another one");
    record("passed on", 100.0 * passed_on / (members as f64 * (ROUNDS * MODEL[2].1.len) as f64), "%");
    counts(&cluster, members as u64, 0);
    assert_eq!(epoch(&cluster), before);

    thread::sleep(Duration::from_secs(30)); // tidy-allow: lets the members become idle before a measurement
    let mean = |values: &[f64]| values.iter().sum::<f64>() / values.len() as f64;
    let used = cluster.cpu_during(Duration::from_secs(60));
    record("CPU of an idle replica", mean(&used[..3]), "ms/s");
    record("CPU of an idle member", mean(&used[3..]), "ms/s");
    for field in ["VmRSS:", "RssAnon:"] {
        let of = |member: &usize| {
            let status = cluster.node(*member).proc("status");
            let kib = status.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next());
            kib.and_then(|kib| kib.parse::<f64>().ok()).expect("a size") / 1024.0
        };
        record(field.trim_end_matches(':'), mean(&Vec::from_iter(all.iter().map(of))), "MiB");
    }
    record("write without members", alone, "ms");
    record("write with members", median_write(cluster.node(0), "output/crowded"), "ms");

    // Each has cached this directory.
    write(&cluster.path(0, "models/one/new"), b"new");
    all.iter().for_each(|member| assert_eq!(read(&cluster.path(*member, "models/one/new")), b"new"));
    eventually("the cluster is healthy", || cluster.status(0)["healthy"] == true);
}
