//! Light members: what users and administrators see of them. With `HFCACHE_LIGHT`, other tests run on them,
//! too.

use hfcache_tests::hf::{self, Client, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::two::{names, read, write};
use hfcache_tests::{Checks, Cluster, Lab, Node, require, wait};
use serde_json::{Value, json};
use std::fs::{self, File, TryLockError};
use std::sync::Arc;
use std::time::Duration;

const NAMES: [&str; 2] = ["gpu1", "gpu2"];
const MODEL: [(&str, Pattern); 3] = [
    ("config.json", Pattern::new(1, 70)),
    ("tokenizer.json", Pattern::new(2, 300_000)),
    ("model.safetensors", Pattern::new(3, 3 << 20)),
];

#[track_caller]
pub fn counts(cluster: &Cluster, running: u64, off: u64) {
    wait::until(&format!("{running} light members run and {off} are off"), || {
        let status = cluster.status(0);
        let is_so = status["light_members"] == json!({ "running": running, "off": off });
        (is_so && status["healthy"] == true).then_some(()).ok_or_else(|| status.to_string())
    });
}

fn home_of(cluster: &Cluster, member: usize) -> usize {
    let home = cluster.status(member)["light"]["home"].clone();
    (0..3).find(|replica| cluster.status(*replica)["node"] == home).expect("the home is a replica")
}

pub fn epoch(cluster: &Cluster) -> u64 {
    cluster.status(0)["epoch"].as_u64().expect("an epoch")
}

/// The leader changes the map when it notices that a new node runs, a moment after that has mounted.
fn settled_epoch(cluster: &Cluster) -> u64 {
    wait::until("the map has settled", || {
        let before = epoch(cluster);
        wait::let_pass(Duration::from_secs(2));
        cluster.settle();
        (epoch(cluster) == before).then_some(before).ok_or_else(|| "it changes".into())
    })
}

#[test]
fn light_members_share_files_and_outlive_their_home() {
    let mut cluster = Cluster::empty(&Arc::new(Lab::new("light")), "", None);
    cluster.grow_to(3);
    let [a, b] = NAMES.map(|name| cluster.add_node(&["--light", "--name", name]));
    let mut checks = Checks::default();
    checks.run("they have no replica", || {
        counts(&cluster, 2, 0);
        assert_eq!(cluster.status(a)["nodes"].as_array().map(Vec::len), Some(3));
        assert!(!cluster.node(a).data().join("raft").exists());
        assert!(cluster.node(a).tell(&["status"]).1.contains("2 members running, 0 off; this is one"));
        assert_eq!(cluster.node(a).tell(&["status", "--nhc"]).0, Some(0));
        assert_eq!(cluster.node(0).metric("hfcache_running_light_members"), 2.0);
    });
    checks.run("what one has closed, all others read at once", || {
        fs::create_dir(cluster.path(a, "dir")).expect("mkdir");
        for (round, (from, to)) in [(a, b), (b, 0), (0, a), (b, a)].into_iter().cycle().take(8).enumerate() {
            let name = format!("dir/{round}");
            let pattern = Pattern::new(round as u64, 50 << (round * 3 / 2 + 1));
            assert!(!cluster.path(to, &name).exists());
            for name in [name.as_str(), "dir/again"] {
                write(&cluster.path(from, name), &pattern.bytes());
                pattern.check(&cluster.path(to, name)).expect("read");
            }
            assert_eq!(names(&cluster.path(to, "dir")).len(), round + 2);
        }
    });
    checks.run("commands", || {
        let node = cluster.node(a);
        let dir = cluster.path(a, "dir");
        let dir = dir.to_str().expect("a UTF-8 path");
        for args in [&["why", dir][..], &["top", "--once"], &["trash", "ls"], &["quota", "ls"], &["doctor"]] {
            let (code, out, err) = node.tell(args);
            assert!(code == Some(0) || args == ["doctor"] && err.is_empty(), "{args:?}: {out}{err}");
        }
        let (code, _, err) = node.tell(&["token", "create"]);
        assert!(code == Some(1) && err.contains("Run the command on"), "{err}");
    });
    checks.run("a frozen one does not stop the others, and reads nothing old", || {
        read(&cluster.path(b, "dir/again"));
        cluster.node(b).pause();
        write(&cluster.path(a, "dir/again"), b"while frozen");
        cluster.node(b).resume();
        assert_eq!(read(&cluster.path(b, "dir/again")), b"while frozen");
    });
    let home = home_of(&cluster, a);
    let [held, wanted] = [a, b].map(|node| File::open(cluster.path(node, "dir/again")).expect("open"));
    held.lock().expect("lock");
    cluster.node_mut(home).kill();
    checks.run("locks and open files outlive the home", || {
        write(&cluster.path(a, "dir/without home"), b"new");
        assert_eq!(read(&cluster.path(b, "dir/without home")), b"new");
        fs::remove_file(cluster.path(b, "dir/again")).expect("remove");
        assert!(matches!(wanted.try_lock(), Err(TryLockError::WouldBlock)));
        assert_eq!(std::io::read_to_string(&held).expect("read"), "while frozen");
        held.unlock().expect("unlock");
        wanted.lock().expect("lock");
    });
    checks.finish();
}

#[test]
fn light_members_come_and_go_without_an_administrator() {
    let mut cluster = Cluster::empty(&Arc::new(Lab::new("light-boot")), "", None);
    cluster.grow_to(1);
    write(&cluster.path(0, "file"), b"data");
    let token = cluster.node(0).token(&["--uses", "100"]);
    let before = settled_epoch(&cluster);
    let [diskless, other] = NAMES.map(|name| cluster.add_node_with(&token, &["--light", "--name", name]));

    cluster.node_mut(other).stop();
    cluster.node_mut(diskless).lose();
    counts(&cluster, 0, 2);
    assert!(cluster.node(diskless).join(&token, &["--light", "--name", NAMES[0]]).status.success());
    cluster.node_mut(diskless).start();
    assert_eq!(read(&cluster.path(diskless, "file")), b"data");
    counts(&cluster, 1, 1);
    assert_eq!(epoch(&cluster), before, "the map has changed");

    let (code, _, err) = cluster.node(0).tell(&["node", "remove", NAMES[0], "--yes"]);
    assert_eq!(code, Some(1), "a running member was removed: {err}");
    cluster.node(0).json(&["node", "remove", NAMES[1], "--yes"]);
    counts(&cluster, 1, 0);
    cluster.node_mut(other).spawn();
    assert!(!cluster.node_mut(other).wait_end().success());
    assert!(cluster.node(other).log_text().contains("removed"));

    cluster.node(diskless).json(&["node", "leave"]);
    assert!(cluster.node_mut(diskless).wait_end().success());
    counts(&cluster, 0, 0);
}

#[test]
fn a_node_that_only_mounts_becomes_a_light_member() {
    let mut cluster = Cluster::empty(&Arc::new(Lab::new("light-convert")), "", None);
    cluster.grow_to(1);
    let node = cluster.add_node(&["--no-storage"]);
    cluster.wait_healthy();
    write(&cluster.path(node, "file"), b"data");
    let (code, _, err) = cluster.node(0).tell(&["config", "set", "light=true"]);
    assert!(code == Some(1) && err.contains("light"), "a storage node was converted: {err}");

    cluster.node(node).json(&["config", "set", "light=true"]);
    cluster.node_mut(node).stop();
    cluster.node_mut(node).start();
    assert_eq!(read(&cluster.path(node, "file")), b"data");
    assert!(!cluster.node(node).data().join("raft").exists());
    cluster.wait_healthy();
    counts(&cluster, 1, 0);
    let (code, _, err) = cluster.node(node).tell(&["config", "set", "light=false"]);
    assert!(code == Some(1) && err.contains("stays one"), "{err}");
}

#[test]
fn jobs_load_models_on_light_members() {
    load_models(1);
}

#[test]
#[ignore = "daily cluster: waits until a member has noticed an outage"]
fn jobs_load_models_on_light_members_without_a_majority() {
    load_models(3);
}

/// With three replicas, two of them fail in the end.
fn load_models(replicas: usize) {
    require!(Root);
    let repos = tempfile::tempdir().expect("create a directory");
    let published = repos.path().join("repos");
    Hub::put(&published, "acme/model", &MODEL);
    let hub = Hub::start(&published);
    let mut cluster = Cluster::empty(&Arc::new(Lab::new("light-jobs")), "", None);
    cluster.add_node(&["--upstream", &hub.endpoint()]);
    cluster.grow_to(replicas);
    let [a, b] = NAMES.map(|name| cluster.add_node(&["--light", "--name", name]));
    let home = cluster.lab().dir("home");
    let load = |node: &Node| {
        hf::check_snapshot(&hf::json(hf::job(node, &home, Pins::Hub2, "fetch.py", &["acme/model"])), &MODEL);
    };
    let mut checks = Checks::default();

    checks.run("through the gateway", || load(cluster.node(a)));
    checks.run("through the endpoint", || {
        let endpoint = format!("http://{}", cluster.node(a).hub());
        let client = Client::at(Pins::Hub2, &endpoint, &home.join("own"), &home.join("h"));
        hf::check_snapshot(&client.fetch(&["acme/model"]), &MODEL);
    });
    checks.run("warm", || {
        let warmed = cluster.node(0).json(&["warm", "acme/model", "--nodes", NAMES[1]]);
        assert_eq!(warmed[0]["error"], Value::Null);
        assert!(cluster.node(b).metric("hfcache_hot_bytes") >= MODEL[2].1.len as f64);
    });
    checks.run("top sums them up", || {
        // Without `settle`, to see that the worker `tell-home` runs by itself.
        wait::until("the homes know the copies", || {
            let top = cluster.node(0).json(&["top"]);
            let has_copies = top["places"][0]["hot_nodes"].as_u64().is_some_and(|nodes| nodes >= 2);
            has_copies.then_some(()).ok_or_else(|| top.to_string())
        });
    });
    if replicas == 3 {
        [0, 1].into_iter().for_each(|voter| cluster.node_mut(voter).kill());
        checks.run("without a majority", || load(cluster.node(b)));
    }
    checks.finish();
}
