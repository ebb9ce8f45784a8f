//! A cluster that is older than the previous release stops all its nodes for an upgrade. Its programs and this one
//! refuse each other, and say what to do.

use hfcache_base::wire;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, Node, binary, day, eventually};
use std::fs;
use std::path::PathBuf;

const ADVICE: &str = "stop all nodes, and then start them with the new program";
const MODEL: Pattern = Pattern::new(1, 5 << 20);

/// Three storage nodes and a light member of the old release, with a file.
fn old_cluster(name: &str) -> Option<(Cluster, PathBuf)> {
    let old = binary::older("HFCACHE_OUTDATED")?;
    let mut cluster = Cluster::start_older(name, 3, Some(old.clone()));
    cluster.add_node(&["--light"]);
    MODEL.write(&cluster.path(0, "model")).expect("write");
    Some((cluster, old))
}

#[track_caller]
fn assert_refused(node: &Node, command: &[&str]) {
    let (status, _, output) = node.tell(command);
    assert!(status != Some(0) && output.contains(ADVICE), "{command:?}: {output}");
}

/// Starts a node, and waits until it has logged the advice.
fn start_in_vain(node: &mut Node) {
    let told = node.log_text().matches(ADVICE).count();
    node.spawn();
    eventually("the node is told what to do", || node.log_text().matches(ADVICE).count() > told);
}

fn assert_cannot_join(cluster: &mut Cluster, token: &str, program: Option<PathBuf>) {
    for (name, options) in [("late", &[][..]), ("late-light", &["--light"][..])] {
        let mut node = cluster.new_named_node(name, None);
        node.install(program.clone());
        let joined = node.join(token, options);
        let output = String::from_utf8_lossy(&joined.stderr);
        assert!(!joined.status.success() && output.contains(ADVICE), "{output}");
    }
    let status = cluster.status(0);
    assert_eq!(status["nodes"].as_array().expect("a list").len(), 3);
    let light = ["running", "off"].map(|state| status["light_members"][state].as_u64().expect("a number"));
    assert_eq!(light[0] + light[1], 1);
}

#[test]
#[ignore = "daily upgrades: needs a program from before the release"]
fn after_a_full_stop_the_cluster_works_and_refuses_the_old_program() {
    let Some((mut cluster, old)) = old_cluster("full-stop") else { return };
    cluster.stop_all();
    // The other two are forgotten.
    for node in 0..2 {
        cluster.node_mut(node).install(None);
        cluster.node_mut(node).spawn();
    }
    for node in 0..2 {
        cluster.node_mut(node).wait_up();
        assert_eq!(cluster.status(node)["cluster_version"], wire::VERSION);
        MODEL.check(&cluster.path(node, "model")).expect("read");
    }
    fs::write(cluster.path(1, "new"), "written").expect("write");

    start_in_vain(cluster.node_mut(2));
    assert!(!cluster.node(2).is_ready());
    // The old program ends by itself only if it remembers a leader.
    cluster.node_mut(2).kill();
    start_in_vain(cluster.node_mut(3));
    assert!(!cluster.node_mut(3).wait_end().success());

    let token = cluster.node(0).token(&["--uses", "5"]);
    assert_cannot_join(&mut cluster, &token, Some(old.clone()));
    let tokens = cluster.node(0).json(&["token", "list"]);
    cluster.node_mut(0).install(Some(old));
    assert_refused(cluster.node(0), &["status"]);
    assert_refused(cluster.node(0), &["token", "create"]);
    cluster.node_mut(0).install(None);
    assert_eq!(cluster.node(0).json(&["token", "list"]), tokens);

    (2..4).for_each(|node| cluster.node_mut(node).install(None));
    cluster.start_all();
    for node in 2..4 {
        MODEL.check(&cluster.path(node, "model")).expect("read");
        assert_eq!(fs::read(cluster.path(node, "new")).expect("read"), b"written");
    }
    day::in_cluster(&mut cluster, 0);
}

#[test]
#[ignore = "daily upgrades: needs a program from before the release"]
fn an_old_cluster_refuses_the_new_program_and_goes_on() {
    let Some((mut cluster, old)) = old_cluster("no-full-stop") else { return };
    let version = cluster.status(0)["cluster_version"].clone();
    let token = cluster.node(0).token(&["--uses", "5"]);
    assert_cannot_join(&mut cluster, &token, None);

    let tokens = cluster.node(2).json(&["token", "list"]);
    cluster.node_mut(2).install(None);
    assert_refused(cluster.node(2), &["status"]);
    assert_refused(cluster.node(2), &["token", "create"]);
    assert_refused(cluster.node(2), &["config", "set", "backup=off"]);

    cluster.node_mut(2).stop();
    start_in_vain(cluster.node_mut(2));
    eventually("the status of the waiting node says what to do", || {
        let (code, shown, _) = cluster.node(2).tell(&["status"]);
        code == Some(1) && shown.contains(ADVICE)
    });
    eventually("an old node is told, too", || {
        (0..2).any(|node| cluster.node(node).log_text().contains(ADVICE))
    });
    fs::write(cluster.path(0, "new"), "written").expect("write");
    assert!(!cluster.node(2).is_ready());
    cluster.node_mut(2).stop();

    cluster.node_mut(3).stop();
    cluster.node_mut(3).install(None);
    start_in_vain(cluster.node_mut(3));
    assert!(!cluster.node_mut(3).wait_end().success());

    (2..4).for_each(|node| cluster.node_mut(node).install(Some(old.clone())));
    cluster.start_all();
    assert_eq!(cluster.status(2)["cluster_version"], version);
    assert_eq!(cluster.node(2).json(&["token", "list"]), tokens);
    for node in 2..4 {
        MODEL.check(&cluster.path(node, "model")).expect("read");
        assert_eq!(fs::read(cluster.path(node, "new")).expect("read"), b"written");
    }
}
