//! The majority is lost for good: one survivor continues, and nodes that come back do no harm.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, day};
use serde_json::Value;
use std::fs;

fn files(sizes: &[u64]) -> Vec<(String, Pattern)> {
    (1..).zip(sizes).map(|(seed, len)| (format!("f{seed}"), Pattern::new(seed, *len))).collect()
}

fn write(cluster: &Cluster, node: usize, files: &[(String, Pattern)]) {
    for (name, pattern) in files {
        pattern.write(&cluster.path(node, name)).unwrap_or_else(|error| panic!("write {name}: {error}"));
    }
}

fn check(cluster: &Cluster, node: usize, files: &[(String, Pattern)]) {
    for (name, pattern) in files {
        pattern.check(&cluster.path(node, name)).unwrap_or_else(|error| panic!("read {name}: {error}"));
    }
}

#[test]
fn the_second_of_two_nodes_goes_on_without_the_first() {
    let mut cluster = Cluster::start("recover-two", 2);
    let all = files(&[700, 90_000, 3_000_000, 17 << 20]);
    write(&cluster, 0, &all);
    let (_, output, _) = cluster.node(0).tell(&["status", "--wait", "5m"]);
    assert!(
        output.starts_with("HEALTHY") && output.contains("`hfcache recover` on another node"),
        "{output}"
    );

    // Refused while this node is running, and while the other one is healthy.
    let (code, _, err) = cluster.node(1).tell(&["recover", "--yes"]);
    assert!(code == Some(1) && err.contains("in use by process"), "{code:?} {err}");
    cluster.node_mut(1).stop();
    let (code, _, err) = cluster.node(1).tell(&["recover", "--yes"]);
    assert!(code == Some(1) && err.contains("the majority is not lost"), "{code:?} {err}");
    cluster.node_mut(1).start();
    cluster.wait_healthy();

    cluster.node_mut(0).lose();
    cluster.node_mut(1).kill();
    let plan = cluster.node(1).json(&["recover", "--dry-run"]);
    assert_eq!((&plan["losses"]["lost_files"], &plan["recovered"]), (&0.into(), &false.into()), "{plan}");
    let (code, output, err) = cluster.node(1).tell(&["recover", "--yes"]);
    assert!(code == Some(0) && output.contains("All files can still be read"), "{code:?} {output} {err}");
    cluster.node_mut(1).start();
    check(&cluster, 1, &all);
    fs::write(cluster.path(1, "after"), "the loss").expect("write");

    // The first machine comes back empty, as a new node that replaces the old one.
    let joined = cluster.node(0).join(&cluster.node(1).token(&[]), &[]);
    assert!(joined.status.success(), "join again: {}", String::from_utf8_lossy(&joined.stderr));
    cluster.node_mut(0).start();
    cluster.wait_healthy();
    check(&cluster, 0, &all);
    assert_eq!(fs::read_to_string(cluster.path(0, "after")).expect("read"), "the loss");

    // The survivor is the only voter, and can still leave cleanly.
    let (code, _, err) = cluster.node(1).tell(&["node", "leave", "--force"]);
    assert_eq!(code, Some(0), "{err}");
    cluster.forget(1);
    cluster.make_cold(0);
    check(&cluster, 0, &all);
    fs::write(cluster.path(0, "alone"), "it votes").expect("write");
    day::in_cluster(&mut cluster, 0);
}

#[test]
fn an_old_member_is_refused_and_rejoins_with_its_data() {
    let mut cluster = Cluster::start("recover-three", 3);
    let small = files(&[700, 4_000]);
    let large = files(&[0, 0, 3_000_000, 9 << 20]).split_off(2);
    write(&cluster, 0, &small);
    write(&cluster, 1, &large);
    cluster.wait_healthy();
    cluster.stop_all();
    fs::remove_dir_all(cluster.node(2).data()).expect("delete the data");

    // One node of three has only one of three shards of each chunk.
    let plan = cluster.node(0).json(&["recover", "--yes"]);
    let lost = |plan: &Value| plan["losses"]["lost_files"].as_u64();
    assert_eq!((lost(&plan), &plan["recovered"]), (Some(large.len() as u64), &true.into()), "{plan}");
    cluster.node_mut(0).start();
    check(&cluster, 0, &small);
    fs::write(cluster.path(0, "after"), "the loss").expect("write");

    // The second node was not lost after all. It exits with an explanation each time it is started.
    for _ in 0..2 {
        cluster.node_mut(1).spawn();
        let status = cluster.node_mut(1).wait_end();
        let log = cluster.node(1).log_text();
        assert!(!status.success() && log.contains("hfcache node rejoin --data"), "{status} {log}");
    }
    fs::write(cluster.path(0, "still"), "there").expect("the newer generation keeps working");
    let (code, output, err) = cluster.node(1).tell(&["node", "rejoin"]);
    assert!(code == Some(0) && output.contains("generation 2"), "{code:?} {output} {err}");
    cluster.node_mut(1).start();
    check(&cluster, 0, &large);
    check(&cluster, 1, &large);
    assert_eq!(fs::read_to_string(cluster.path(1, "after")).expect("read"), "the loss");
    let joined = cluster.node(2).join(&cluster.node(1).token(&[]), &[]);
    assert!(joined.status.success(), "join again: {}", String::from_utf8_lossy(&joined.stderr));
    cluster.node_mut(2).start();
    cluster.wait_healthy();
    day::in_cluster(&mut cluster, 1);
}
