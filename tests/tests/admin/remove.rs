//! Nodes that die along with their disks are removed and replaced, which restores redundancy.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, day, eventually, wait};
use std::io::Read;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

/// One file for each way of storing data: inline, copied, erasure-coded.
fn files(seed: u64) -> Vec<(String, Pattern)> {
    let sizes = [700, 90_000, 3_000_000, 17 << 20];
    (seed..).zip(sizes).map(|(seed, len)| (format!("f{seed}"), Pattern::new(seed, len))).collect()
}

fn check(cluster: &Cluster, node: usize, files: &[(String, Pattern)]) {
    for (name, pattern) in files {
        pattern.check(&cluster.path(node, name)).unwrap_or_else(|error| panic!("read {name}: {error}"));
    }
}

fn write(cluster: &Cluster, node: usize, files: &[(String, Pattern)]) {
    for (name, pattern) in files {
        pattern.write(&cluster.path(node, name)).unwrap_or_else(|error| panic!("write {name}: {error}"));
    }
}

/// Kills a node, deletes its data, and lets the machine join as a new member. With its old name, it would
/// replace the old member by itself.
fn replace(cluster: &mut Cluster, index: usize, by: usize) {
    cluster.node_mut(index).lose();
    let token = cluster.node(by).token(&[]);
    let joined = cluster.node(index).join(&token, &["--name", "new"]);
    assert!(joined.status.success(), "join again: {}", String::from_utf8_lossy(&joined.stderr));
    cluster.node_mut(index).start();
}

/// Removes a member as soon as the cluster agrees that it is gone.
fn remove(cluster: &Cluster, on: usize, member: &str) -> String {
    wait::until(&format!("{member} is removed"), || {
        match cluster.node(on).tell(&["node", "remove", member, "--yes"]) {
            (Some(0), out, _) => Ok(out),
            (_, _, err) => Err(err),
        }
    })
}

/// Two data shards and one for parity need three nodes. With two, one would hold two of them.
#[test]
fn two_nodes_that_are_left_of_three_store_everything_twice() {
    let mut cluster = Cluster::start("shrink", 3);
    let all = files(1);
    write(&cluster, 2, &all);
    let (name, pattern) = all.last().expect("a large file");
    let mut open = fs::File::open(cluster.path(0, name)).expect("open a file");
    cluster.node_mut(2).lose();
    remove(&cluster, 0, "n3");
    cluster.forget(2);
    cluster.wait_healthy();
    let redundancy = &cluster.status(0)["redundancy"];
    assert_eq!((&redundancy["fragile"], &redundancy["older_scheme"]), (&0.into(), &0.into()), "{redundancy}");
    let mut bytes = Vec::new();
    open.read_to_end(&mut bytes).expect("read the file that was open all the time");
    assert!(bytes == pattern.bytes(), "wrong bytes");
    for node in [0, 1] {
        cluster.make_cold(node);
        check(&cluster, node, &all);
    }
}

#[test]
fn a_dead_node_is_replaced_and_removed() {
    let mut cluster = Cluster::start("remove", 3);
    let first = files(1);
    write(&cluster, 0, &first);

    // Nodes that respond can't be removed, and names must match.
    for (who, reason) in [("n3", "hfcache node leave"), ("n1", "hfcache node leave"), ("n7", "has no node")] {
        let (code, _, err) = cluster.node(0).tell(&["node", "remove", who, "--yes"]);
        assert!(code == Some(1) && err.contains(reason), "{who}: {code:?} {err}");
    }

    // Replace the first node: the cluster's log begins with maps that contain only this one.
    replace(&mut cluster, 0, 1);
    let status = cluster.status(2);
    assert_eq!((&status["healthy"], status["nodes"].as_array().map(Vec::len)), (&false.into(), Some(4)));
    assert!(status["problems"].to_string().contains("hfcache node remove n1"), "{status}");
    let plan = wait::until("the cluster agrees that n1 is gone", || {
        match cluster.node(1).tell(&["node", "remove", "n1", "--dry-run", "--json"]) {
            (Some(0), out, _) => Ok(serde_json::from_str::<serde_json::Value>(&out).expect("JSON")),
            (_, _, err) => Err(err),
        }
    });
    assert_eq!((&plan["losses"]["lost_files"], &plan["removed"]), (&0.into(), &false.into()), "{plan}");
    assert!(plan["losses"]["chunks"].as_u64() >= Some(4), "{plan}");
    let (code, _, err) = cluster.node(1).tell(&["node", "remove", "n1"]);
    assert!(code == Some(1) && err.contains("--yes"), "not confirmed: {code:?} {err}");
    let output = remove(&cluster, 1, "n1");
    assert!(output.contains("No file would be lost"), "{output}");
    cluster.wait_healthy();

    // Redundancy is restored: any node may fail, old or new.
    for (gone, seed) in [(1, 10), (0, 20)] {
        cluster.node_mut(gone).kill();
        let reader = (gone + 1) % 3;
        let writer = (gone + 2) % 3;
        check(&cluster, reader, &first);
        let more = files(seed);
        write(&cluster, writer, &more);
        check(&cluster, reader, &more);
        cluster.node_mut(gone).start();
        cluster.wait_healthy();
    }
    day::in_cluster(&mut cluster, 0);
}

/// Runs `hfcache node leave` on a node and kills the node as soon as the cluster knows that it is leaving.
fn die_while_leaving(cluster: &mut Cluster, index: usize) {
    let data = cluster.node(index).data_arg();
    let mut leave = cluster.node(index).command(&["node", "leave", "--force", "--data", &data]);
    let mut leave = leave.stderr(Stdio::null()).stdout(Stdio::null()).spawn().expect("start a command");
    eventually("the cluster knows that the node is leaving", || {
        cluster.node(index).log_text().contains("announced that this node is leaving")
    });
    cluster.node_mut(index).kill();
    leave.wait().expect("wait for a command");
}

#[test]
fn a_node_may_stay_after_all_or_leave_while_another_is_down() {
    let mut cluster = Cluster::start("stay", 4);
    let first = files(1);
    write(&cluster, 0, &first);
    cluster.wait_healthy();

    // The command and the process are gone, but the node still moves its data away.
    die_while_leaving(&mut cluster, 3);
    cluster.node_mut(3).start();
    let status = cluster.status(0);
    assert_eq!(status["nodes"][3]["state"], "drained", "{status}");
    let told = [&status["problems"], &status["notes"]].map(ToString::to_string).concat();
    assert!(told.contains("hfcache node undrain"), "{told}");
    let (code, _, err) = cluster.node(3).tell(&["node", "leave", "--cancel"]);
    assert_eq!(code, Some(0), "{err}");
    cluster.wait_healthy();
    let (code, _, err) = cluster.node(3).tell(&["node", "leave", "--cancel"]);
    assert!(code == Some(1) && err.contains("not leaving"), "{code:?} {err}");

    // Another node is gone for good, and this one can leave anyway.
    cluster.node_mut(2).kill();
    let (code, output, err) = cluster.node(3).tell(&["node", "leave", "--force"]);
    assert!(code == Some(0) && output.contains("unreachable: n3"), "{code:?} {output} {err}");
    cluster.forget(3);
    check(&cluster, 0, &first);
    remove(&cluster, 0, "n3");
    cluster.node_mut(2).lose();
    cluster.forget(2);
    // Two nodes hold chunks that were written for four, and encode them again.
    cluster.wait_healthy();
    cluster.add_node(&[]);
    cluster.wait_healthy();
    cluster.node_mut(0).kill();
    check(&cluster, 1, &first);
}

/// A typical application: writes files of all sizes and reads earlier ones again. Panics at the first error.
/// Returns the number of files.
fn work(dir: &Path, stop: &AtomicBool) -> usize {
    let mut written: Vec<(String, Pattern)> = Vec::new();
    for seed in (1_000u64..).step_by(10) {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        for (name, pattern) in files(seed) {
            pattern.write(&dir.join(&name)).unwrap_or_else(|error| panic!("write {name}: {error}"));
            written.push((name, pattern));
        }
        let (name, pattern) = &written[seed as usize * 7 % written.len()];
        pattern.check(&dir.join(name)).unwrap_or_else(|error| panic!("read {name}: {error}"));
        thread::sleep(Duration::from_millis(500)); // tidy-allow: limits how much is written
    }
    for (name, pattern) in &written {
        pattern.check(&dir.join(name)).unwrap_or_else(|error| panic!("read {name} at the end: {error}"));
    }
    written.len()
}

#[test]
#[ignore = "daily cluster: takes some minutes"]
fn all_storage_nodes_are_replaced_under_load() {
    let mut cluster = Cluster::start("replace", 3);
    let client = cluster.add_node(&["--no-storage"]);
    cluster.wait_healthy();
    let dir = cluster.path(client, "work");
    fs::create_dir(&dir).expect("create a directory");
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let application = scope.spawn(|| work(&dir, &stop));
        for index in 0..3 {
            replace(&mut cluster, index, client);
            remove(&cluster, client, &format!("n{}", index + 1));
            cluster.wait_healthy();
            // Redundancy is restored: any node may fail.
            for gone in 0..3 {
                cluster.node_mut(gone).kill();
                thread::sleep(Duration::from_secs(5)); // tidy-allow: how long the fault lasts
                cluster.node_mut(gone).start();
                cluster.wait_healthy();
            }
            assert!(!application.is_finished(), "the application failed");
        }
        stop.store(true, Ordering::Relaxed);
        let files = application.join().expect("the application had no errors");
        println!("  {files} files, no errors");
    });
}
