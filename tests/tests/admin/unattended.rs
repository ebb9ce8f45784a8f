//! A cluster that nobody watches says what it lacks, and keeps its audit log.

use hfcache_tests::hf::Hub;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, Node, eventually, http, require};
use std::fs;
use tempfile::TempDir;

/// Its first node is the gateway, and has downloaded `acme/one` and `acme/two`.
fn start(name: &str, size: usize) -> (TempDir, Hub, Cluster) {
    let dir = tempfile::tempdir().expect("create a directory");
    let repos = dir.path().join("repos");
    for (seed, repo) in [(1, "acme/one"), (2, "acme/two")] {
        Hub::put(&repos, repo, &[("model.bin", Pattern::new(seed, 9_000))]);
    }
    let hub = Hub::start(&repos);
    let cluster = Cluster::start_with_gateway(name, size, &hub.endpoint());
    cluster.node(0).call_ok(&[
        "pull",
        "acme/one",
        "acme/two",
        "--mount",
        &cluster.node(0).mount().to_string_lossy(),
    ]);
    (dir, hub, cluster)
}

fn in_cache(node: &Node, args: &[&str]) {
    node.call_ok(&[args, &["--cache", &node.path("hub").to_string_lossy()]].concat());
}

#[test]
fn status_says_that_no_gateway_answers_also_in_maintenance() {
    require!(Root);
    let (_dir, _hub, mut cluster) = start("no-gateway", 3);
    let light = cluster.add_node(&["--light"]);
    let forecast = |node: &str| cluster.node(1).tell(&["node", "maintenance", node, "--for", "1h"]).1;
    assert!(forecast("n1").contains("NOTHING can be downloaded") && !forecast("n3").contains("download"));
    cluster.node(1).json(&["node", "maintenance", "n3", "--end"]);
    assert_eq!(cluster.node(1).metric("hfcache_downloads_fail"), 0.0);

    cluster.node_mut(0).stop();
    // This one has not heard from the gateway since its start.
    cluster.node_mut(2).switch_to(None);
    for node in [1, 2, light].map(|node| cluster.node(node)) {
        eventually("status names the gateway", || {
            let (code, text, _) = node.tell(&["status"]);
            code == Some(1) && text.contains("! no gateway answers") && text.contains(" (n1), or set")
        });
    }
    assert_eq!(cluster.status(1)["downloads_fail"], true);
    assert_eq!(cluster.node(1).metric("hfcache_downloads_fail"), 1.0);

    cluster.node_mut(0).start();
    cluster.wait_healthy();
    assert_eq!(cluster.status(1)["downloads_fail"], false);
    cluster.node(1).json(&["node", "maintenance", "n3", "--for", "1h"]);
    cluster.node_mut(2).stop();
    assert_eq!(cluster.node(1).tell(&["status", "--wait", "4m"]).0, Some(0), "another node may be away");
}

#[test]
fn status_asks_for_a_backup_once_something_cannot_be_downloaded_again() {
    require!(Root);
    let (dir, _hub, cluster) = start("no-backup", 1);
    let node = cluster.node(0);
    let becomes = |is_overdue: bool| {
        eventually("status has noticed", || cluster.status(0)["backup_overdue"] == is_overdue);
        let (code, text, _) = node.tell(&["status", "--wait", "4m"]);
        assert_eq!((code, text.contains("the cache has no backup")), (Some(0), is_overdue), "{text}");
        assert_eq!(node.metric("hfcache_cache_backup_overdue"), f64::from(u8::from(is_overdue)));
    };
    assert_eq!(cluster.status(0)["backup_overdue"], false, "downloads need no backup");
    let own = dir.path().join("own");
    fs::create_dir(&own).expect("create a directory");
    fs::write(own.join("config.json"), "{}").expect("write");
    in_cache(node, &["import", &own.to_string_lossy(), "--as", "lab/own"]);
    becomes(true);
    in_cache(node, &["rm", "lab/own", "--yes"]);
    let _absent = fs::remove_dir_all(node.path("imported"));
    becomes(false);
    fs::create_dir_all(node.path("imported/project/run")).expect("create a directory");
    fs::write(node.path("imported/project/run/notes"), "mine").expect("write");
    becomes(true);
    in_cache(node, &["bundle", "create", "--backup", "-o", &dir.path().join("backup").to_string_lossy()]);
    becomes(false);
}

#[test]
fn repeated_refusals_are_logged_once_with_a_count() {
    require!(Root);
    let (_dir, _hub, mut cluster) = start("refusals", 1);
    let node = cluster.node_mut(0);
    let commit = fs::read_to_string(node.path("hub/models--acme--one/refs/main")).expect("read the branch");
    let file = node.path("hub/models--acme--one/snapshots").join(commit).join("model.bin");
    node.call_ok(&["withdraw", "acme/one", "--reason", "test", "--data", &node.data_arg()]);
    let before = node.log_text().len();
    for n in 0..300 {
        fs::File::open(&file).expect_err("it is withdrawn");
        let status = http::ask(node.hub(), "GET", &format!("/acme/one/resolve/main/{n}"), "", b"").status;
        assert!([403, 451].contains(&status), "{status}");
    }
    in_cache(node, &["rm", "acme/two", "--yes"]);
    node.stop();

    let log = node.log_text().split_off(before);
    let refusals: Vec<&str> = log.lines().filter(|line| line.contains("hfcache_audit: refused")).collect();
    let count =
        |line: &&str| line.rsplit_once("repeats=").map_or(1, |(_, count)| count.parse().expect("a count"));
    assert_eq!(refusals.iter().map(count).sum::<u64>(), 600, "{log}");
    assert!(log.lines().count() < 150 && log.contains("removed uid=0 repo=acme/two"), "{log}");
}
