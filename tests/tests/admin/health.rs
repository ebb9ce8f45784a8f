//! `status`, `fsck` and `why` tell the truth, and the same one: when a disk dies, a node is replaced, or
//! writes fail.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, Lab, eventually, require, sys, wait};
use serde_json::Value;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

const MIB: u64 = 1 << 20;

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

fn run(program: &str, args: &[&str]) -> Result<(), String> {
    let output = Command::new(program).args(args).output().map_err(|e| format!("{program}: {e}"))?;
    if output.status.success() { Ok(()) } else { Err(format!("{program}: {output:?}")) }
}

/// The sizes of the shard files on a disk.
fn shards(disk: &Path) -> Vec<u64> {
    let dirs = fs::read_dir(disk.join("shards")).expect("list shards").flatten();
    let files = dirs.flat_map(|dir| fs::read_dir(dir.path()).expect("list shards").flatten());
    files.filter_map(|file| Some(file.metadata().ok()?.len())).collect()
}

fn write(cluster: &Cluster, count: u64, len: u64) -> Vec<(String, Pattern)> {
    let files = (0..count).map(|n| (format!("f{len}-{n}"), Pattern::new(n + 1, len)));
    let files: Vec<_> = files.collect();
    for (name, pattern) in &files {
        pattern.write(&cluster.path(0, name)).expect("write");
    }
    files
}

/// Waits until `status` names a problem, and returns all that it says.
fn problem(cluster: &Cluster, node: usize, what: &str) -> Value {
    wait::until(&format!("status says: {what}"), || {
        let status = cluster.status(node);
        let is_named = status["healthy"] == false && status["problems"].to_string().contains(what);
        if is_named { Ok(status) } else { Err(status["problems"].to_string()) }
    })
}

/// Waits until all three commands say that redundancy is full, or all say that it is not. Returns the report
/// of `fsck`.
fn all_agree(cluster: &Cluster, is_full: bool) -> Value {
    let node = cluster.node(0);
    let mount = node.mount();
    wait::until("status, fsck and why agree", || {
        let status = cluster.status(0);
        let fsck = node.json(&["fsck"]);
        let reason = node.json(&["why", text(&mount)]);
        let redundancy = &status["redundancy"];
        let agree = redundancy["full"] == is_full
            && (fsck["incomplete_chunks"] == 0) == is_full
            && reason["incomplete_chunks"] == fsck["incomplete_chunks"];
        if agree { Ok(fsck) } else { Err(format!("{redundancy}\n{fsck}\n{reason}")) }
    })
}

fn metric(cluster: &Cluster, node: usize, name: &str) -> f64 {
    let (_, all, _) = cluster.node(node).tell(&["status", "--metrics"]);
    let value = all.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    value.unwrap_or_else(|| panic!("no {name} in:\n{all}"))
}

/// A cache that takes no new data can still be read, so Slurm must not drain the machines.
fn jobs_may_start(cluster: &Cluster) {
    for node in 0..cluster.len() {
        eventually("the health check passes", || cluster.node(node).tell(&["status", "--nhc"]).0 == Some(0));
    }
}

#[test]
fn a_disk_that_dies_is_noticed_and_rebuilt_while_nobody_uses_it() {
    require!(Root);
    let mut cluster = Cluster::start("dying-disk", 2);
    let [one, two] = ["disk1", "disk2"].map(|name| cluster.lab().dir(name));
    for disk in [&one, &two] {
        sys::mount_ext4(disk, 1_024 * MIB).expect("mount a disk");
    }
    cluster.add_node(&["--disk", text(&one), "--disk", text(&two)]);
    cluster.wait_healthy();
    let files = write(&cluster, 20, MIB + 9);
    cluster.wait_healthy();
    assert!(!shards(&one).is_empty() && !shards(&two).is_empty());

    sys::shut_down(&one).expect("shut down a file system");
    problem(&cluster, 0, &format!("cannot use {}", one.display()));
    eventually("its shards are rebuilt", || shards(&two).len() == files.len());
    all_agree(&cluster, true);

    // Without a disk, there is no place to rebuild them.
    sys::shut_down(&two).expect("shut down a file system");
    problem(&cluster, 0, "has no usable disk");
    assert_eq!(all_agree(&cluster, false)["incomplete_chunks"], files.len());
    assert_eq!(cluster.status(0)["redundancy"]["missing_shards"], files.len());

    for disk in [&two, &one] {
        // A probe may just have a file open.
        wait::until("the disk is unmounted", || run("umount", &[text(disk)]));
        // The same image would give the dead file system again, if a namespace of another test still has it.
        let copy = disk.with_extension("copy");
        run("cp", &[text(&disk.with_extension("ext4")), text(&copy)]).expect("copy the image");
        run("mount", &["-o", "loop", text(&copy), text(disk)]).expect("mount it again");
    }
    cluster.wait_healthy();
    assert_eq!(shards(&one).len() + shards(&two).len(), files.len());
    cluster.node_mut(0).kill();
    for (name, pattern) in &files {
        pattern.check(&cluster.path(1, name)).expect("read with the shards of the third node");
    }
}

#[test]
fn a_replaced_node_leaves_no_surplus() {
    let mut cluster = Cluster::start("replaced", 3);
    let large = write(&cluster, 6, 2 * MIB);
    let small = write(&cluster, 6, 200_000);
    let stored = |cluster: &Cluster| {
        let all: Vec<u64> = (0..3).flat_map(|node| shards(cluster.node(node).data())).collect();
        (all.len(), all.iter().sum::<u64>())
    };
    all_agree(&cluster, true);
    let before = stored(&cluster);
    assert!(before.1 < 6 * (3 * MIB + 450_000), "{before:?}");

    cluster.node_mut(2).lose();
    all_agree(&cluster, false);
    let token = cluster.node(0).token(&[]);
    // Under another name, the old member stays until the chunks have got the parity for four nodes.
    assert!(cluster.node(2).join(&token, &["--name", "new"]).status.success());
    cluster.node_mut(2).start();
    eventually("parity is added", || cluster.status(0)["redundancy"]["below_parity"] == 0);
    wait::until("the old member is removed", || {
        let (code, _, err) = cluster.node(0).tell(&["node", "remove", "n3", "--yes"]);
        if code == Some(0) { Ok(()) } else { Err(err) }
    });
    cluster.wait_healthy();
    assert_eq!(stored(&cluster), before);
    all_agree(&cluster, true);
    cluster.node_mut(0).kill();
    for (name, pattern) in large.iter().chain(&small) {
        pattern.check(&cluster.path(1, name)).expect("read without the first node");
    }
}

#[test]
fn status_says_that_writes_fail_on_full_disks() {
    require!(Root);
    const FAIL: &str = r#"hfcache_writes_fail{reason="space"}"#;
    let lab = Arc::new(Lab::new("writes-fail"));
    let mut cluster = Cluster::empty(&lab, "", None);
    let disks: Vec<PathBuf> = (0..3).map(|n| lab.dir(&format!("disk{n}"))).collect();
    for disk in &disks {
        sys::mount_tmpfs(disk, 512 * MIB).expect("mount a small disk");
        cluster.add_node_at(Some(disk.join("data")), &[]);
    }
    cluster.wait_healthy();
    assert_eq!(metric(&cluster, 0, FAIL), 0.0);
    // Writers leave 128 MiB free.
    let fill = |node: usize, left: u64| {
        let len = sys::space(&disks[node]).expect("statfs").available - left;
        let file = File::create(disks[node].join("others")).expect("create a file");
        sys::fallocate(&file, 0, 0, len as i64).expect("fill a disk");
    };
    let says = |node, what: &str| {
        // A busy node may answer with what it has measured before.
        let status = problem(&cluster, node, what);
        let problems = status["problems"].to_string();
        assert!(status["writes_fail"] == true && problems.contains("hfcache evict"), "{problems}");
        problems
    };
    let free = |node: usize| fs::remove_file(disks[node].join("others")).expect("delete");

    fill(1, 50 * MIB);
    fill(2, 50 * MIB);
    let written = Pattern::new(1, 8 * MIB).write(&cluster.path(0, "new"));
    fs::remove_file(cluster.path(0, "new")).expect("delete");
    assert_eq!(written.expect_err("it does not fit").kind(), ErrorKind::StorageFull);
    let problems = says(0, "writes fail: the disks are too full");
    assert!(!problems.contains("other nodes"), "{problems}");
    eventually("a node with space knows it, too", || metric(&cluster, 0, FAIL) == 1.0);
    jobs_may_start(&cluster);
    free(1);
    free(2);
    cluster.wait_healthy();

    // Last, because the file that does not fit gives its space back, at a time that is not known.
    fill(1, 168 * MIB);
    // A file with a name may still fit: its writer saves what it has and begins a new staging file, and the
    // shards may go to the other nodes.
    let mut unlinked = File::create_new(cluster.path(1, "new")).expect("create");
    fs::remove_file(cluster.path(1, "new")).expect("delete");
    let part = Pattern::new(1, MIB).bytes();
    let written = (0..160).try_for_each(|_| unlinked.write_all(&part));
    drop(unlinked);
    assert_eq!(written.expect_err("it does not fit").kind(), ErrorKind::StorageFull);
    says(0, "writes fail on ");
    assert_eq!(metric(&cluster, 1, FAIL), 1.0);
    free(1);
    cluster.wait_healthy();
    Pattern::new(2, 8 * MIB).write(&cluster.path(1, "later")).expect("write");
    eventually("the metric is back", || metric(&cluster, 0, FAIL) == 0.0);
}

#[test]
fn only_a_quota_on_the_cache_is_a_problem_of_the_cluster() {
    require!(Root);
    const FAIL: &str = r#"hfcache_writes_fail{reason="quota"}"#;
    let cluster = Cluster::start("cache-quota", 1);
    let node = cluster.node(0);
    let own = cluster.path(0, "hub/models--a--b");
    let hub = cluster.path(0, "hub");
    Pattern::new(1, 2 * MIB).write(&hub.join("old")).expect("write");
    fs::create_dir(&own).expect("create a directory");
    node.json(&["quota", "set", text(&own), "--bytes", "0"]);
    node.json(&["quota", "set", "--uid", "4001", "--bytes", "0"]);
    node.json(&["quota", "set", text(&hub), "--bytes", "4MiB"]);
    cluster.wait_healthy();

    for dir in [&hub, &cluster.node(0).mount()] {
        // The cache has a few files of its own.
        let used = node.json(&["du", text(dir)])[0]["bytes"].to_string();
        node.json(&["quota", "set", text(dir), "--bytes", &used]);
        let refused = Pattern::new(1, MIB).write(&hub.join("new")).expect_err("the quota is used up");
        assert_eq!(refused.kind(), ErrorKind::QuotaExceeded);
        fs::remove_file(hub.join("new")).expect("delete");
        let status = problem(&cluster, 0, &format!("writes fail: the quota of {} is used up", dir.display()));
        assert!(status["writes_fail"] == true && status["problems"].to_string().contains("hfcache evict"));
        assert_eq!(
            (metric(&cluster, 0, FAIL), metric(&cluster, 0, "hfcache_cache_quota_used_ratio")),
            (1.0, 1.0)
        );
        jobs_may_start(&cluster);
        node.json(&["quota", "clear", text(dir)]);
        cluster.wait_healthy();
    }
    assert_eq!(metric(&cluster, 0, FAIL), 0.0);
    assert_eq!(metric(&cluster, 0, r#"hfcache_used_up_quotas{kind="user"}"#), 1.0);
    assert_eq!(metric(&cluster, 0, r#"hfcache_used_up_quotas{kind="directory"}"#), 1.0);
}
