//! A light member has a fault of its own. It must say so, and must not harm anybody else.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, Lab, Node, eventually, require, sys, wait};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

const MODEL: Pattern = Pattern::new(1, 5 << 20);

/// Waits until a command prints this, other than in a check that has passed.
#[track_caller]
fn prints(node: &Node, command: &str, text: &str) {
    wait::until(&format!("{command} says {text:?}"), || {
        let (_, out, err) = node.tell(&[command]);
        let is_said = out.lines().any(|line| !line.starts_with("ok") && line.contains(text));
        if is_said { Ok(()) } else { Err(out + &err) }
    });
}

/// Waits until `status` and `doctor` both contain this.
#[track_caller]
fn says(node: &Node, text: &str) {
    prints(node, "status", text);
    prints(node, "doctor", text);
}

fn takes_jobs(node: &Node) -> bool {
    node.tell(&["status", "--nhc"]).0 == Some(0)
}

fn run(program: &str, option: &str, path: &Path) {
    assert!(Command::new(program).arg(option).arg(path).status().expect("run a tool").success(), "{program}");
}

/// A disk that takes no writes until this is dropped.
struct Frozen<'a>(&'a Path);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        run("fsfreeze", "-u", self.0);
    }
}

#[test]
fn a_member_with_wrong_routes_says_so_and_confirms_nothing_without_parity() {
    require!(Namespaces);
    let mut cluster = Cluster::start_in_namespaces("wrong-routes", 3);
    let light = cluster.add_node(&["--light"]);
    let misroute = |to: usize, is_wrong| {
        cluster.network().misroute(cluster.node(light).addr().ip(), cluster.node(to).addr().ip(), is_wrong);
    };
    let member = cluster.node(light);
    misroute(2, true);
    says(member, &format!("({}) is unreachable", cluster.node(2).addr()));
    eventually("one node can be spared", || takes_jobs(member));
    misroute(1, true);
    eventually("jobs are kept away", || member.tell(&["status", "--nhc"]).1.contains("cannot reach"));
    assert_eq!(cluster.status(light)["healthy"], false);
    eventually("the replicas are healthy", || cluster.status(0)["healthy"] == true);

    // Not in a thread: each program that the test starts would close the file, and wait until it is saved.
    let source = member.data().with_file_name("checkpoint");
    MODEL.write(&source).expect("write");
    let files = [format!("if={}", source.display()), format!("of={}", member.path("checkpoint").display())];
    let mut writer = Command::new("dd").args(files).args(["bs=1M", "conv=fsync"]).spawn().expect("run dd");
    std::thread::sleep(Duration::from_secs(4)); // tidy-allow: shows that the write does not end
    assert_eq!(writer.try_wait().expect("look at dd"), None, "the write was confirmed by one node");
    misroute(1, false);
    assert!(writer.wait().expect("wait for dd").success(), "two nodes are enough");
    cluster.node_mut(0).kill();
    MODEL.check(&cluster.path(2, "checkpoint")).expect("it survives the loss of a node");
}

#[test]
fn the_disk_for_copies_only_helps_and_a_dead_data_disk_keeps_jobs_away() {
    require!(Root);
    let lab = Arc::new(Lab::new("member-disks"));
    let mut cluster = Cluster::empty(&lab, "", None);
    cluster.grow_to(1);
    let [system, nvme] = ["system", "nvme"].map(|name| lab.dir(name));
    for disk in [&system, &nvme] {
        sys::mount_ext4(disk, 1 << 30).expect("mount a disk");
    }
    let light = cluster.add_node_at(Some(system.join("data")), &["--light"]);
    let scratch = nvme.join("hf");
    fs::create_dir(&scratch).expect("create a directory");
    cluster.node(light).set(&format!("copies.dirs=[{scratch:?}]"));
    cluster.configure(light, &[]);
    for name in ["a", "b", "c", "d", "e"] {
        MODEL.write(&cluster.path(0, name)).expect("write");
    }
    let read = |cluster: &Cluster, name| {
        let path = cluster.path(light, name);
        wait::within(wait::HANGS_AFTER, "a read", move || MODEL.check(&path)).expect("read");
    };
    let copies = |cluster: &Cluster| cluster.node(light).metric("hfcache_hot_bytes") as u64 / MODEL.len;
    read(&cluster, "a");
    eventually("it has a copy", || copies(&cluster) == 1);

    run("fsfreeze", "-f", &nvme);
    let frozen = Frozen(&nvme);
    ["b", "c", "a"].into_iter().for_each(|name| read(&cluster, name));
    says(cluster.node(light), "does not respond");
    assert!(takes_jobs(cluster.node(light)));
    drop(frozen);
    eventually("the old copy has stayed, and the others follow", || copies(&cluster) == 3);

    // As an epilog does.
    fs::remove_dir_all(&scratch).expect("wipe the disk");
    read(&cluster, "d");
    eventually("the directory is back", || {
        let notes = cluster.status(light)["notes"].to_string();
        assert!(!notes.contains("no disk is mounted"), "{notes}");
        scratch.exists() && !notes.contains("no local copies")
    });
    read(&cluster, "e");
    eventually("it keeps copies again", || copies(&cluster) > 0);

    cluster.node_mut(light).stop();
    sys::umount_lazy(&nvme).expect("unmount the disk");
    cluster.node_mut(light).start();
    read(&cluster, "a");
    says(cluster.node(light), "no disk is mounted at");
    assert_eq!(fs::read_dir(&nvme).expect("list").count(), 0, "it has written below the mount point");

    sys::shut_down(&system).expect("let the disk fail");
    prints(cluster.node(light), "status", "the disk of its data directory does not work");
    assert!(cluster.node(light).tell(&["doctor"]).1.contains("FAIL  data"));
    assert!(!takes_jobs(cluster.node(light)));
    assert_eq!(cluster.status(light)["healthy"], false);
}

#[test]
fn a_copy_of_a_member_is_refused_and_the_member_is_listed() {
    let mut cluster = Cluster::start("cloned-member", 1);
    let light = cluster.add_node(&["--light", "--name", "gpu1"]);
    let listed = |cluster: &Cluster| cluster.node(0).json(&["node", "ls"])[1].clone();
    // Without `settle`, to show that the worker `tell-home` runs by itself.
    eventually("it has reported", || listed(&cluster)["version"].is_string());
    cluster.node_mut(light).stop();
    eventually("it is off", || listed(&cluster)["running"] == false);
    let member = listed(&cluster);
    assert!(
        member["name"] == "gpu1" && member["light"] == true && member["last_contact"].is_string(),
        "{member}"
    );

    let mut clone = cluster.new_node(None);
    let copied = Command::new("cp").arg("-a").arg(cluster.node(light).data()).arg(clone.data()).status();
    assert!(copied.expect("run cp").success());
    let config = clone.data().join("hfcache.toml");
    let text = fs::read_to_string(&config).expect("read the configuration");
    let [old, new] = [cluster.node(light), &clone]
        .map(|node| [node.mount().display().to_string(), node.addr().ip().to_string()]);
    fs::write(&config, text.replace(&old[0], &new[0]).replace(&old[1], &new[1]))
        .expect("adapt the configuration");
    cluster.node_mut(light).start();
    let session = cluster.status(light)["mount"]["session"].clone();

    clone.spawn();
    assert_eq!(clone.wait_end().code(), Some(1));
    assert!(clone.log_text().contains(&format!("on another machine, at {}", cluster.node(light).addr())));
    assert!(cluster.node(0).log_text().contains(&format!("refused={}", clone.addr())));
    MODEL.write(&cluster.path(light, "file")).expect("the first machine goes on");
    assert_eq!(cluster.status(light)["mount"]["session"], session);
}

#[test]
#[cfg(target_arch = "x86_64")]
fn a_member_with_a_wrong_clock_says_so_and_goes_by_the_cluster_time() {
    require!(Root);
    let mut cluster = Cluster::start("member-clock", 1);
    let light = cluster.add_node(&["--light"]);
    cluster.node(light).shift_clock(3 * 86_400);
    prints(cluster.node(light), "status", "its clock is");
    prints(cluster.node(light), "doctor", "FAIL  clock");
    MODEL.write(&cluster.path(light, "file")).expect("write");
    let modified = fs::metadata(cluster.path(0, "file")).and_then(|file| file.modified()).expect("a time");
    assert!(modified < std::time::SystemTime::now() + Duration::from_secs(60));
}
