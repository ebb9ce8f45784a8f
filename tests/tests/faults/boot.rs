//! A machine boots without its cluster, or before its disk is there.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::wait::HANGS_AFTER;
use hfcache_tests::{Cluster, Node, eventually, mounts, require, sys};
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Stdio;

#[track_caller]
fn only_gives_errors(node: &Node) {
    assert!(mounts::is_fuse(&node.mount()) && node.mount().is_dir() && sys::space(&node.mount()).is_ok());
    let calls = [
        fs::read_dir(node.mount()).map(drop),
        fs::metadata(node.path("hub")).map(drop),
        fs::write(node.path("new"), "x"),
    ];
    assert_eq!(calls.map(|call| call.map_err(|error| error.raw_os_error())), [Err(Some(libc::EIO)); 3]);
    assert_eq!(node.tell(&["status", "--nhc"]).0, Some(1));
    let (status, _, said) = node.tell(&["env"]);
    assert!(status != Some(0) && said.contains("hfcache status"), "{said}");
}

#[test]
fn a_boot_ends_without_the_cluster_and_the_mount_works_once_it_answers() {
    let mut cluster = Cluster::start("boot", 1);
    let [watched, old, crashing, stopping] = [(); 4].map(|()| cluster.add_node(&["--light"]));
    cluster.node_mut(old).run_as_on_linux_5_10();
    fs::write(cluster.path(0, "file"), "there").expect("write");
    [watched, old, crashing, stopping, 0].into_iter().for_each(|node| cluster.node_mut(node).stop());

    let path = cluster.lab().root().join("notify");
    let systemd = UnixDatagram::bind(&path).expect("listen as systemd");
    systemd.set_read_timeout(Some(HANGS_AFTER)).expect("set a timeout");
    let mut run =
        cluster.node(watched).command(&["node", "run", "--data", &cluster.node(watched).data_arg()]);
    let mut process = run.env("NOTIFY_SOCKET", &path).stderr(Stdio::null()).spawn().expect("start a node");
    [old, crashing, stopping].into_iter().for_each(|node| cluster.node_mut(node).spawn());
    eventually("systemd may go on", || {
        let mut said = [0; 1_024];
        let len = systemd.recv(&mut said).expect("a message from the node");
        said[..len].starts_with(b"READY=1")
    });
    only_gives_errors(cluster.node(watched));
    drop(systemd);
    for node in [old, crashing, stopping] {
        eventually("it has mounted", || cluster.node(node).log_text().contains("not ready yet"));
        only_gives_errors(cluster.node(node));
    }
    cluster.node_mut(stopping).stop();
    let devices = |cluster: &Cluster| {
        [watched, old, crashing].map(|node| mounts::at(&cluster.node(node).mount()).expect("a mount").device)
    };
    let before = devices(&cluster);
    for (node, end) in [(old, Node::make_way as fn(&mut Node)), (crashing, Node::kill)] {
        end(cluster.node_mut(node));
        cluster.node_mut(node).spawn();
        only_gives_errors(cluster.node(node));
    }

    cluster.node_mut(0).start();
    for node in [watched, old, crashing] {
        assert_eq!(cluster.node(node).tell(&["status", "--nhc", "--wait", "4m"]).0, Some(0));
        assert_eq!(fs::read(cluster.path(node, "file")).expect("read"), b"there");
        fs::write(cluster.path(node, &format!("from-{node}")), "x").expect("write");
    }
    // From now on, it is a mount like any other.
    cluster.node_mut(old).prepare_starts(1);
    let open = fs::File::open(cluster.path(old, "from-1")).expect("open");
    cluster.node_mut(old).kill();
    cluster.node_mut(old).start();
    assert_eq!(std::io::read_to_string(open).expect("read the open file"), "x");
    assert_eq!(devices(&cluster), before, "containers keep the mount that they have bound");
    sys::kill(process.id(), libc::SIGTERM).expect("stop the node");
    assert!(process.wait().expect("wait for the node").success());
}

fn bind(from: &Path, at: &Path) {
    let bound = std::process::Command::new("mount").arg("--bind").args([from, at]).status();
    assert!(bound.expect("run mount").success());
}

#[test]
fn a_disk_that_comes_late_is_taken() {
    require!(Root);
    let mut cluster = Cluster::start("late-disk", 1);
    let [point, own, foreign] = ["point", "own", "foreign"].map(|name| cluster.lab().dir(name));
    fs::write(foreign.join("hfcache-disk.json"), r#"{"cluster":"other","node":"n9"}"#).expect("write");
    let node = cluster.node_mut(0);
    node.stop();
    bind(&own, &point);
    node.set(&format!("disks=[{point:?}]"));
    node.start();
    let content = Pattern::new(1, 2 << 20);
    content.write(&node.path("file")).expect("write");
    node.stop();
    fs::remove_dir_all(node.data().join("hot")).expect("delete the local copies");
    sys::umount_lazy(&point).expect("unmount the disk");

    node.start();
    let says = |words: &str| eventually(words, || node.tell(&["status"]).1.contains(words));
    says("no disk is mounted");
    bind(&foreign, &point);
    says("it has the data of another node");
    sys::umount_lazy(&point).expect("unmount the disk");
    says("no disk is mounted");
    assert_eq!([&point, &foreign].map(|dir| dir.read_dir().expect("list").count()), [0, 1]);
    bind(&own, &point);
    says("HEALTHY");
    content.check(&node.path("file")).expect("read");
}
