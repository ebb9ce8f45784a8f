//! The guard of the mount is upgraded with its node, and neither ends by SIGHUP.

use hfcache_tests::{Agent, Cluster, binary, eventually, sys};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

/// Runs `older` at first, and then the program under test.
fn upgrade(cluster: &mut Cluster, older: PathBuf) {
    let node = cluster.node_mut(0);
    node.stop();
    node.install(Some(older));
    node.start();
    fs::write(node.path("file"), "kept").expect("write");
    let mut job = Agent::start(env!("CARGO_BIN_EXE_hfcache-test-agent"));
    job.ok(&format!("open f {} w", node.path("file").display()));
    let old = node.guard();

    node.switch_to(None);
    let program = |guard: u32| fs::read_link(format!("/proc/{guard}/exe")).ok();
    eventually("the old guard has ended", || program(old).is_none());
    let new = node.guard();
    assert_eq!(program(new), binary::hfcache().canonicalize().ok());

    let ready = node.log_text().matches("ready").count();
    [new, node.pid().expect("it runs")]
        .into_iter()
        .for_each(|pid| sys::kill(pid, libc::SIGHUP).expect("signal"));
    job.ok("write f 0 K");
    job.ok("sync f");
    assert_eq!(node.log_text().matches("ready").count(), ready);

    node.kill();
    node.start();
    assert_eq!((job.ask("read f 0 4").as_str(), node.guard()), ("bytes Kept", new));
}

#[test]
fn an_upgrade_replaces_the_guard_and_a_hangup_ends_nothing() {
    let mut cluster = Cluster::start("guard", 1);
    let copy = cluster.lab().dir("bin").join("hfcache");
    // Not in this process, whose children would inherit the open file and keep it from being run.
    assert!(Command::new("cp").args([binary::hfcache(), &copy]).status().expect("run cp").success());
    upgrade(&mut cluster, copy);
}

#[test]
#[ignore = "daily upgrades: needs the released program"]
fn the_guard_of_the_previous_release_is_replaced() {
    let Some(previous) = binary::previous() else { return };
    upgrade(&mut Cluster::start_older("old-guard", 1, Some(previous.clone())), previous);
}
