//! Space and eviction with small disks, compressed models, very many files, and nodes of the last release.

use hfcache_tests::hf::Hub;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, Lab, binary, day, eventually, http, measure, require, sys, wait, xattr};
use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;

/// Each model has one file of so many MiB.
fn publish(lab: &Lab, models: &[(&str, u64)]) -> PathBuf {
    let repos = lab.dir("upstream").join("repos");
    for (seed, (name, size)) in (1..).zip(models) {
        Hub::put(&repos, &format!("acme/{name}"), &[("model.bin", Pattern::new(seed, size * MIB))]);
    }
    repos
}

fn load(cluster: &Cluster, node: usize, name: &str) {
    eventually("the endpoint listens", || TcpStream::connect(cluster.node(node).hub()).is_ok());
    let path = format!("/-/mounted/acme/{name}/resolve/main/model.bin");
    assert_eq!(http::ask(cluster.node(node).hub(), "HEAD", &path, "", b"").status, 200, "{name}");
}

fn snapshot(cluster: &Cluster, node: usize, name: &str) -> Option<PathBuf> {
    let snapshots = cluster.path(node, &format!("hub/models--acme--{name}/snapshots"));
    Some(fs::read_dir(snapshots).ok()?.next()?.ok()?.path()).filter(|path| xattr::is_stored(path))
}

fn set_quota(cluster: &Cluster, bytes: u64) {
    let hub = cluster.path(0, "hub");
    cluster.node(0).json(&["quota", "set", &hub.to_string_lossy(), "--bytes", &bytes.to_string()]);
}

/// A data directory on a disk of its own.
fn small_disk(lab: &Lab, name: &str, bytes: u64) -> PathBuf {
    let disk = lab.dir(name);
    sys::mount_tmpfs(&disk, bytes).expect("mount a small disk");
    disk.join("data")
}

#[test]
fn no_command_removes_what_a_job_on_another_node_has_open() {
    require!(Root);
    let lab = Arc::new(Lab::new("remove-open"));
    let hub = Hub::start(&publish(&lab, &[("open", 2), ("mapped", 2), ("closed", 2)]));
    let mut cluster = Cluster::empty(&lab, "", None);
    cluster.add_node(&["--upstream", &hub.endpoint()]);
    cluster.add_node(&["--light"]);
    // This one cannot write to the cache, so another node has to speak for it.
    cluster.add_node(&["--light", "--read-only"]);
    let open = |node, name| {
        load(&cluster, 0, name);
        let path = snapshot(&cluster, node, name).expect("a snapshot").join("model.bin");
        // With a complete local copy, a mapping keeps no file of the mount open.
        fs::read(&path).expect("read a model");
        fs::File::open(path).expect("open a model")
    };
    let _open = open(2, "open");
    let mapped = sys::Map::new(&open(1, "mapped"), MIB as usize, sys::MapKind::Read).expect("map a model");
    drop(open(1, "closed"));
    let is_used = |name: &str| {
        let dir = cluster.path(0, &format!("hub/models--acme--{name}/.origins"));
        let origin = fs::read_dir(dir).expect("list origins").flatten().next().expect("an origin");
        let origin = origin.metadata().expect("stat an origin");
        (origin.mtime(), origin.mtime_nsec()) == (origin.ctime(), origin.ctime_nsec())
    };
    cluster.settle();
    assert!(["open", "mapped", "closed"].into_iter().all(is_used));
    let cache = cluster.path(0, "hub").display().to_string();
    let run = |args: &[&str]| cluster.node(0).call(&[args, &["--yes", "--cache", &cache]].concat());

    for name in ["acme/open", "acme/mapped"] {
        let refusal = String::from_utf8_lossy(&run(&["rm", name]).stderr).into_owned();
        assert!(refusal.contains("a program has files") && refusal.contains("--force"), "{name}: {refusal}");
    }
    wait::let_pass(Duration::from_secs(1));
    assert!(run(&["evict", "--unused-for", "1s"]).status.success());
    let is_there = |name| snapshot(&cluster, 0, name).is_some();
    assert_eq!(["open", "mapped", "closed"].map(is_there), [true, true, false]);

    drop(mapped);
    assert!(
        run(&["rm", "acme/mapped"]).status.success() && run(&["rm", "acme/open", "--force"]).status.success()
    );
    assert!(!is_there("open") && !is_there("mapped"));

    // An administrator needs the settings most when the cache is over its quota.
    set_quota(&cluster, 1);
    for scope in ["all", "downloads"] {
        assert_eq!(cluster.node(0).tell(&["managed", "set", "--evict", scope]).0, Some(0));
        assert!(
            fs::read_to_string(cluster.path(1, "hub/.managed")).expect("read the settings").contains(scope)
        );
    }
}

#[test]
fn files_can_be_larger_than_the_disk_of_their_writer() {
    require!(Root);
    let lab = Arc::new(Lab::new("small-gateway"));
    let models = [("a", 45), ("b", 45)];
    let hub = Hub::start(&publish(&lab, &models));
    let mut cluster = Cluster::empty(&lab, "", None);
    cluster.add_node(&[]);
    // Staging files leave 128 MiB free.
    cluster.add_node_at(
        Some(small_disk(&lab, "disk", 170 * MIB)),
        &["--no-storage", "--upstream", &hub.endpoint()],
    );
    cluster.wait_healthy();
    std::thread::scope(|scope| {
        for (name, _) in models {
            scope.spawn(|| load(&cluster, 1, name));
        }
    });
    for (seed, (name, size)) in (1..).zip(models) {
        assert_eq!(hub.count(&format!("BYTES acme/{name}/model.bin")), size * MIB, "{name} came only once");
        let path = snapshot(&cluster, 0, name).expect("a snapshot").join("model.bin");
        Pattern::new(seed, size * MIB).check(&path).expect("read a model");
    }
    let checkpoint = Pattern::new(9, 45 * MIB);
    checkpoint.write(&cluster.path(1, "checkpoint")).expect("write through the mount");
    for node in [0, 1] {
        checkpoint.check(&cluster.path(node, "checkpoint")).expect("read it");
    }
}

#[test]
fn nothing_is_evicted_because_a_storage_node_is_away() {
    require!(Root);
    let lab = Arc::new(Lab::new("evict-away"));
    let hub = Hub::start(&publish(&lab, &[("idle", 20)]));
    let mut cluster = Cluster::empty(&lab, "", None);
    cluster.add_node_at(Some(small_disk(&lab, "disk0", 320 * MIB)), &["--upstream", &hub.endpoint()]);
    for disk in ["disk1", "disk2"] {
        cluster.add_node_at(Some(small_disk(&lab, disk, 320 * MIB)), &[]);
    }
    cluster.wait_healthy();
    load(&cluster, 0, "idle");
    let mount = cluster.node(0).mount();
    let percent = || 100 * 20 * MIB / sys::space(&mount).expect("statfs").total;
    eventually("all disks are measured", || percent() < 7);
    cluster.node(0).json(&["managed", "set", "--unused-for", "1s", "--evict-above", "8", "--evict-to", "1"]);
    eventually("it may go", || cluster.node(0).json(&["space"])["next"][0]["repo"] == "acme/idle");

    cluster.node_mut(2).stop();
    eventually("the disks of the others are above the level", || percent() > 8);
    // Longer than any other dip of the size is tolerated.
    wait::let_pass(Duration::from_secs(40));
    assert!(snapshot(&cluster, 0, "idle").is_some());
    cluster.node(0).json(&["managed", "set", "--evict-above", "4"]);
    eventually("eviction still works", || snapshot(&cluster, 0, "idle").is_none());
}

#[test]
fn disks_count_stored_bytes_and_quotas_the_full_size() {
    require!(Root);
    let lab = Arc::new(Lab::new("evict-compressed"));
    let repos = publish(&lab, &[("a", 20), ("b", 20), ("c", 20), ("d", 20), ("noise", 34)]);
    for name in ["a", "b", "c", "d"] {
        // Half of each byte is noise.
        let path = repos.join(format!("acme/{name}/model.bin"));
        let mut content = fs::read(&path).expect("read a model");
        content.iter_mut().for_each(|byte| *byte = b'a' + *byte % 16);
        fs::write(path, content).expect("write a model");
    }
    let hub = Hub::start(&repos);
    let disk = lab.dir("disk");
    let data = lab.dir("data");
    for dir in [&disk, &data] {
        sys::mount_tmpfs(dir, 320 * MIB).expect("mount a small disk");
    }
    let mut cluster = Cluster::empty(&lab, "", None);
    let shards = disk.join("shards");
    fs::create_dir(&shards).expect("create a directory");
    let options = ["--upstream", &hub.endpoint(), "--disk", &shards.to_string_lossy()];
    cluster.add_node_at(Some(data.join("node")), &options);
    cluster.wait_healthy();
    let size = || sys::space(&cluster.node(0).mount()).expect("statfs").total;
    eventually("the disk is measured", || size() > 64 * MIB);
    fs::write(disk.join("filler"), vec![0; (size() - 64 * MIB) as usize]).expect("fill the disk");
    eventually("the disk is small", || size() < 65 * MIB);
    let node = cluster.node(0);
    node.json(&["managed", "set", "--unused-for", "1s", "--evict-above", "99"]);
    let kept = || {
        String::from_iter(
            ["a", "b", "c", "d"].into_iter().filter(|name| snapshot(&cluster, 0, name).is_some()),
        )
    };
    for name in ["a", "b", "c", "d"] {
        load(&cluster, 0, name);
        // The order of uses is only known to the second.
        wait::let_pass(Duration::from_secs(2));
    }
    assert_eq!(kept(), "abcd", "80 MiB fit into 64");
    let report = node.json(&["space"]);
    let mebibytes = |bytes: &serde_json::Value| bytes.as_u64().expect("a number") / MIB;
    assert_eq!(mebibytes(&report["logical"]), 80, "{report}");
    assert!((40..44).contains(&mebibytes(&report["stored"])), "{report}");
    assert_eq!(mebibytes(&report["repos"][0]["bytes"]), 20, "{report}");
    assert_eq!(mebibytes(&report["repos"][0]["stored"]), 10, "{report}");
    let df = sys::space(&node.mount()).expect("statfs");
    assert_eq!((df.total - df.available) / MIB, mebibytes(&report["stored"]));
    assert!(node.tell(&["status"]).1.contains("compressed to 4"));

    load(&cluster, 0, "noise");
    assert_eq!(kept(), "cd", "about 14 MiB were missing, and each model frees 10");
    set_quota(&cluster, 70 * MIB);
    // This node cannot settle, because its disk is too small for backups of the metadata.
    eventually("the quota counts 74 MiB", || kept() == "d");
}

#[test]
#[ignore = "daily cluster: stores and evicts 100,000 files"]
fn a_repository_of_many_files_makes_way() {
    require!(Root);
    let lab = Arc::new(Lab::with_timeout("evict-many", Duration::from_secs(3_600)));
    let hub = Hub::start(&publish(&lab, &[("many", 2), ("kept", 2), ("new", 8)]));
    let mut cluster = Cluster::empty(&lab, "", None);
    cluster.add_node(&["--upstream", &hub.endpoint()]);
    let node = cluster.node(0);
    load(&cluster, 0, "many");
    // Much faster than downloading them.
    let folder = snapshot(&cluster, 0, "many").expect("a snapshot");
    let blobs = node.path("hub/models--acme--many/blobs");
    let commit = folder.file_name().expect("a commit").display();
    let list = node.path(&format!("hub/models--acme--many/trees/{commit}.json"));
    let mut tree: serde_json::Value =
        serde_json::from_slice(&fs::read(&list).expect("read the list")).expect("JSON");
    for file in 0..100_000 {
        tree["files"][file.to_string()] =
            serde_json::json!({ "size": 100, "blob_id": format!("{file:040}") });
    }
    for file in 0..100_000 {
        fs::write(blobs.join(format!("{file:040}")), [7; 100]).expect("write a blob");
    }
    for file in 0..100_000 {
        let target = format!("../../blobs/{file:040}");
        std::os::unix::fs::symlink(target, folder.join(file.to_string())).expect("link a blob");
    }
    // Last, because nobody may write to a file that a list names.
    fs::remove_file(&list).expect("remove the list");
    fs::write(list, tree.to_string()).expect("write the list");
    node.json(&["managed", "set", "--unused-for", "1s", "--evict-above", "99"]);
    eventually("it may go", || node.json(&["space"])["next"][0]["repo"] == "acme/many");
    let size = node.json(&["space"])["repos"][0]["bytes"].as_u64().expect("a size");
    load(&cluster, 0, "kept");
    set_quota(&cluster, size + 9 * MIB);

    let began = Instant::now();
    let cpu = node.cpu_seconds();
    load(&cluster, 0, "new");
    let took = began.elapsed(); // tidy-allow: a measurement
    measure::record(lab.name(), "wait for room", took.as_secs_f64(), "s");
    measure::record(lab.name(), "CPU time", node.cpu_seconds() - cpu, "s");
    assert!(snapshot(&cluster, 0, "many").is_none() && snapshot(&cluster, 0, "kept").is_some());
    let names = tree.to_string().len() as u64;
    eventually("its space is free", || {
        cluster.status(0)["totals"]["bytes"].as_u64() < Some(11 * MIB + names)
    });
}

#[test]
#[ignore = "daily upgrades: needs the released program"]
fn eviction_spares_what_is_open_on_nodes_of_both_releases() {
    require!(Root);
    // The gateway is upgraded first, or last.
    for upgraded in [0, 1] {
        let lab = Arc::new(Lab::new(&format!("evict-mixed-{upgraded}")));
        let hub = Hub::start(&publish(&lab, &[("open0", 2), ("open1", 2), ("idle", 6), ("new", 6)]));
        let mut cluster = Cluster::empty(&lab, "", None);
        cluster.add_with(binary::previous());
        cluster.add_node(&["--upstream", &hub.endpoint()]);
        cluster.grow_to(3);
        cluster.node_mut(upgraded).stop();
        cluster.node_mut(upgraded).install(None);
        cluster.node_mut(upgraded).start();
        cluster.wait_healthy();
        cluster.node(0).json(&["managed", "set", "--unused-for", "10s"]);
        set_quota(&cluster, 14 * MIB);
        let open = [(0, "open0"), (1, "open1")].map(|(node, name)| {
            load(&cluster, node, name);
            let folder = snapshot(&cluster, node, name).expect("a snapshot");
            fs::File::open(folder.join("model.bin")).expect("open a model")
        });
        load(&cluster, 2, "idle");
        let next = || cluster.node(upgraded).json(&["space"])["next"][0]["repo"].clone();
        eventually("the idle model may go", || next() == "acme/idle");
        load(&cluster, 1, "new");
        for name in ["open0", "open1", "idle", "new"] {
            assert_eq!(snapshot(&cluster, 2, name).is_some(), name != "idle", "{name}");
        }
        drop(open);
        cluster.finish_upgrade();
        day::in_cluster(&mut cluster, 0);
    }
}

#[test]
#[ignore = "daily upgrades: needs the released program"]
fn what_the_release_has_evicted_or_lost_keeps_its_path() {
    require!(Root);
    let names = ["before", "old-node", "new-node", "after", "offline"];
    let lab = Arc::new(Lab::new("upgrade-evicted"));
    let hub = Hub::start(&publish(&lab, &names.map(|name| (name, 2))));
    let mut cluster = Cluster::empty(&lab, "", None);
    cluster.add_with(binary::previous());
    cluster.add_node(&["--upstream", &hub.endpoint()]);
    cluster.node(0).set("copies.size=0");
    cluster.configure(0, &[]);
    let cache = cluster.path(0, "hub").display().to_string();

    let (own, folder) = (Pattern::new(9, 3 * MIB), lab.dir("own"));
    own.write(&folder.join("model.bin")).expect("write a model");
    let import = |cluster: &Cluster| {
        cluster.node(0).call_ok(&["import", &folder.to_string_lossy(), "--as", "lab/own", "--cache", &cache]);
    };
    import(&cluster);
    cluster.node_mut(0).stop();
    let mut lose = std::process::Command::new("find");
    lose.arg(cluster.node(0).data().join("shards")).args(["-type", "f", "-size", "+1M", "-delete"]);
    assert!(lose.status().expect("run find").success());
    cluster.node_mut(0).start();
    eventually("the loss is noticed", || {
        cluster.node(0).tell(&["fsck"]);
        cluster.path(0, "hub/.lost").exists()
    });

    cluster.add_node(&["--light"]);
    cluster.add_node(&["--light"]);
    let saved = names.map(|name| {
        load(&cluster, 0, name);
        let path = snapshot(&cluster, 0, name).expect("a snapshot").join("model.bin");
        path.strip_prefix(cluster.node(0).mount()).expect("a path in the mount").display().to_string()
    });
    eventually("all downloads are evicted", || {
        cluster.node(0).call(&["evict", "--unused-for", "1s", "--yes", "--cache", &cache]);
        !cluster.node(0).call_ok(&["ls", "--quiet", "--cache", &cache]).contains("acme/")
    });
    let read = |cluster: &Cluster, node, model: usize| {
        let path = cluster.path(node, &saved[model]);
        Pattern::new(model as u64 + 1, 2 * MIB).check(&path).expect(names[model]);
    };
    read(&cluster, 1, 0);
    cluster.node_mut(0).switch_to(None);
    read(&cluster, 1, 1);
    cluster.node_mut(1).switch_to(None);
    read(&cluster, 1, 2);
    // With its lost file, the cluster does not become healthy.
    cluster.node_mut(2).switch_to(None);
    let has_risen = |node: &hfcache_tests::Node| {
        node.status().is_some_and(|(status, _)| status["cluster_version"] == hfcache_base::wire::VERSION)
    };
    eventually("the cluster version rises", || (0..3).all(|node| has_risen(cluster.node(node))));
    cluster.settle();
    (0..4).for_each(|model| read(&cluster, 2, model));
    let main = fs::read_to_string(cluster.path(2, "hub/models--acme--offline/refs/main")).expect("a branch");
    assert!(saved[4].contains(&main));
    Pattern::new(5, 2 * MIB).check(&cluster.path(2, "hub/.by-name/acme/offline/model.bin")).expect("read");
    import(&cluster);
    own.check(&cluster.path(2, "hub/.by-name/lab/own/model.bin")).expect("read what was lost");
}
