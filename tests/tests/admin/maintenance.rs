//! Nodes that are away as planned, nodes without data that stay members, and nodes that may fail together.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::wait::let_pass;
use hfcache_tests::{Cluster, eventually};
use serde_json::{Value, json};
use std::time::Duration;

/// When the data of a silent node is rebuilt.
const DOWN_OUT: Duration = Duration::from_secs(3);

/// Small enough for one copy on each of two nodes.
fn write_and_check(cluster: &Cluster, files: u64, node: usize) {
    for seed in 0..files {
        let path = |node| cluster.path(node, &format!("f{seed}"));
        let pattern = Pattern::new(seed, 90_000);
        if !path(0).exists() {
            pattern.write(&path(0)).expect("write");
        }
        pattern.check(&path(node)).expect("read");
    }
}

fn held(cluster: &Cluster) -> Value {
    cluster.status(0)["nodes"][2]["facts"]["shards"]["held"].clone()
}

#[test]
fn a_planned_absence_is_no_problem() {
    let mut cluster = Cluster::start("maintenance", 3);
    (0..3).for_each(|node| cluster.configure(node, &[("down_out", "\"3s\"")]));
    write_and_check(&cluster, 9, 1);
    Pattern::new(99, 6 << 20).write(&cluster.path(0, "on-all-nodes")).expect("write");
    cluster.wait_healthy();

    let away = ["node", "maintenance", "n3", "--for", "1h"];
    let plan = cluster.node(0).json(&[&away[..], &["--dry-run"]].concat());
    assert_eq!((&plan["unavailable_files"], &plan["voters_left"]), (&json!(0), &json!(2)), "{plan}");
    assert!(cluster.status(0)["nodes"][2]["maintenance_until"].is_null(), "a dry run changes nothing");
    let end = ["node", "maintenance", "n3", "--end"];
    eventually("all nodes are known to support this", || cluster.node(0).tell(&end).0 == Some(0));
    let margins =
        |status: Value| ["may_be_off", "may_be_lost"].map(|figure| status["redundancy"][figure].clone());
    assert_eq!(margins(cluster.status(0)), [1, 1]);
    cluster.node(0).json(&away);
    assert_eq!(margins(cluster.status(0)), [0, 1]);
    let (_, text, _) = cluster.node(0).tell(&["status"]);
    assert!(text.contains("jobs can stop if one more node is off; 1 more node may be lost"), "{text}");
    let second = cluster.node(0).json(&["node", "maintenance", "n2", "--for", "1h", "--dry-run"]);
    assert!(second["voters_left"] == 1 && second["unavailable_files"].as_u64() > Some(0), "{second}");
    cluster.node_mut(2).stop();
    eventually("the absence is noticed", || cluster.status(0)["nodes"][2]["facts"].is_null());
    let_pass(DOWN_OUT * 2);
    let status = cluster.status(0);
    assert_eq!((&status["healthy"], &status["problems"]), (&json!(true), &json!([])), "{status}");
    assert_eq!(status["redundancy"]["down_nodes"], 1, "its data was rebuilt");
    assert!(status["notes"].to_string().contains("in maintenance until"), "{status}");
    write_and_check(&cluster, 12, 1);

    cluster.node(1).json(&end);
    eventually("its data is rebuilt", || cluster.status(0)["redundancy"]["down_nodes"] == 0);
    assert_eq!(cluster.status(0)["healthy"], false);
    cluster.node_mut(2).start();
    cluster.wait_healthy();
    write_and_check(&cluster, 12, 2);
}

#[test]
fn each_file_is_in_both_racks() {
    let mut cluster = Cluster::start("racks", 3);
    write_and_check(&cluster, 12, 1);
    cluster.wait_healthy();
    for (node, rack) in ["\"a\"", "\"a\"", "\"b\""].into_iter().enumerate() {
        cluster.configure(node, &[("domain", rack)]);
    }
    // Without `settle`, to show that the worker `announce-domain` runs by itself.
    eventually("the only node in one rack has a copy of each file", || held(&cluster) == 12);
    cluster.wait_healthy();
    write_and_check(&cluster, 24, 2);
    assert_eq!(held(&cluster), 24);
    let status = cluster.status(0);
    assert!(status["notes"].to_string().contains("if all of a fails"), "{status}");
}

#[test]
fn a_drained_node_has_no_data_and_keeps_its_mount() {
    let cluster = Cluster::start("drain", 3);
    write_and_check(&cluster, 9, 1);
    cluster.wait_healthy();
    assert_ne!(held(&cluster), 0);

    let (code, text, err) = cluster.node(0).tell(&["node", "drain", "n3", "--dry-run"]);
    assert!(code == Some(0) && text.contains("Draining would move"), "{text}{err}");
    cluster.node(0).json(&["node", "drain", "n3"]);
    eventually("the node is empty", || held(&cluster) == 0);
    cluster.wait_healthy();
    assert_eq!(cluster.status(1)["nodes"][2]["state"], "drained");
    write_and_check(&cluster, 12, 2);
    assert_eq!(held(&cluster), 0, "it gets no new data");

    assert_eq!(cluster.node(1).json(&["node", "undrain", "n3"])["changed"], true);
    eventually("it has data again", || held(&cluster) != 0);
    cluster.wait_healthy();
    assert_eq!(cluster.node(1).json(&["node", "undrain", "n3"])["changed"], false);

    // This file needs three nodes.
    Pattern::new(99, 6 << 20).write(&cluster.path(0, "large")).expect("write");
    let (code, _, err) = cluster.node(0).tell(&["node", "drain", "n3"]);
    assert!(code == Some(1) && err.contains("Add a node first"), "{err}");
}
