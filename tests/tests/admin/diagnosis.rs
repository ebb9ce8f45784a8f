//! `hfcache why` and `hfcache fsck` name the reason when files are slow, locked or lost.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, eventually, require};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::Path;

const BLOB: &str = "hub/models--org--name/blobs/weights";
const LINK: &str = "hub/models--org--name/snapshots/main/model";

/// The exit status and the report of a command.
fn ask(cluster: &Cluster, node: usize, args: &[&str]) -> (Option<i32>, Value) {
    let (code, out, err) = cluster.node(node).tell(&[args, &["--json"]].concat());
    (code, serde_json::from_str(&out).unwrap_or_else(|_| panic!("{args:?}: {err}")))
}

fn why(cluster: &Cluster, node: usize) -> (Option<i32>, Value) {
    let path = cluster.path(node, LINK);
    ask(cluster, node, &["why", path.to_str().expect("a UTF-8 path")])
}

fn delete_files(dir: &Path) {
    for entry in fs::read_dir(dir).expect("list shards") {
        let path = entry.expect("list shards").path();
        if path.is_dir() { delete_files(&path) } else { fs::remove_file(path).expect("delete a shard") }
    }
}

#[test]
fn the_reason_is_named() {
    require!(Root);
    let mut cluster = Cluster::start("diagnosis", 3);
    cluster.node(0).json(&["trash", "retention", "1h"]);
    let repo = cluster.path(0, "hub/models--org--name");
    fs::create_dir_all(repo.join("blobs")).expect("mkdir");
    fs::create_dir_all(repo.join("snapshots/main")).expect("mkdir");
    symlink("../../blobs/weights", cluster.path(0, LINK)).expect("symlink");
    Pattern::new(1, 6 << 20).write(&cluster.path(0, BLOB)).expect("write");
    cluster.wait_healthy();

    let (code, report) = why(&cluster, 0);
    assert_eq!((code, &report["state"], &report["files"]), (Some(0), &json!("fine"), &json!(1)), "{report}");
    assert_eq!(report["path"], cluster.path(0, BLOB).to_str().expect("a UTF-8 path"));
    let nodes = report["nodes"].as_array().expect("a list");
    assert!(
        nodes.len() == 3 && nodes.iter().all(|node| node["shards"] == 1 && node["missing"] == 0),
        "{report}"
    );
    let (code, found) = ask(&cluster, 1, &["fsck"]);
    assert_eq!(
        (code, &found["files"], &found["incomplete_chunks"]),
        (Some(0), &json!([]), &json!(0)),
        "{found}"
    );

    // A repository and a snapshot have the local copies of their files, and only these files count.
    fs::create_dir(repo.join("refs"))
        .and_then(|()| fs::write(repo.join("refs/main"), "main"))
        .expect("write");
    fs::read(cluster.path(1, BLOB)).expect("read");
    for (node, dir) in [(0, ""), (1, "snapshots/main")] {
        let dir = cluster.path(node, "hub/models--org--name").join(dir);
        let report = || ask(&cluster, node, &["why", dir.to_str().expect("a UTF-8 path")]).1;
        eventually("why sees the copy", || report()["nodes"][1]["hot_bytes"] == 6 << 20);
        assert_eq!(report()["files"], 1);
    }

    // Locked by this process, on the second node.
    let open = File::open(cluster.path(1, BLOB)).expect("open");
    open.lock().expect("lock");
    let (_, report) = why(&cluster, 0);
    assert_eq!((&report["state"], &report["locks"][0]["node"]), (&json!("locked"), &json!(2)), "{report}");
    let programs = report["nodes"][1]["programs"].as_array().expect("a list");
    assert!(programs.iter().any(|program| program["pid"] == std::process::id()), "{report}");
    drop(open);

    cluster.node_mut(2).stop();
    eventually("the missing node is named", || why(&cluster, 0).1["state"] == "slow");
    let (_, text, _) = cluster.node(0).tell(&["why", cluster.path(0, "hub").to_str().expect("a UTF-8 path")]);
    assert!(text.contains("cannot be reached") && text.contains("(unreachable)"), "{text}");
    let (code, found) = ask(&cluster, 0, &["fsck"]);
    assert_eq!(
        (code, &found["unheard"], &found["incomplete_chunks"]),
        (Some(0), &json!([3]), &json!(1)),
        "{found}"
    );

    cluster.node_mut(0).kill();
    eventually("the missing majority is named", || {
        let (code, report) = why(&cluster, 1);
        code == Some(1) && report["why"].as_str().expect("text").contains("majority")
    });

    cluster.stop_all();
    for node in [0, 2] {
        delete_files(&cluster.node(node).data().join("shards"));
    }
    (0..3).for_each(|node| cluster.node_mut(node).spawn());
    (0..3).for_each(|node| cluster.node_mut(node).wait_up());
    eventually("the loss is noticed", || why(&cluster, 1).1["state"] == "unavailable");
    let (code, report) = why(&cluster, 1);
    assert!(
        code == Some(1) && report["why"].as_str().expect("text").starts_with("Data is lost: 1 of 1"),
        "{report}"
    );
    eventually("status does not promise to rebuild it", || {
        let problems = cluster.status(1)["problems"].to_string();
        problems.contains("2 missing shards cannot be rebuilt") && !problems.contains("rebuilding")
    });
    let (code, found) = ask(&cluster, 1, &["fsck"]);
    let path = cluster.path(1, BLOB);
    let path = path.to_str().expect("a UTF-8 path");
    assert_eq!(
        (code, &found["files"][0]["path"], &found["files"][0]["repo"]),
        (Some(1), &json!(path), &json!("org/name"))
    );
    let (code, text, _) = cluster.node(1).tell(&["fsck", "--quiet"]);
    assert_eq!((code, text.trim_end()), (Some(1), path));

    fs::remove_file(cluster.path(1, BLOB)).expect("remove");
    let (code, _, err) = cluster.node(1).tell(&["why", path]);
    assert!(code == Some(1) && err.contains("hfcache trash restore"), "{err}");
}
