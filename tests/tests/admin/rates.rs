//! Rate limits of users and groups. Only minimum times are checked, because a busy machine may always be
//! slower.

use hfcache_tests::node::run;
use hfcache_tests::two::write;
use hfcache_tests::wait::HANGS_AFTER;
use hfcache_tests::{Checks, Cluster, eventually, require};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const USER: u32 = 4_711;
const OTHER: u32 = 4_712;
const GROUP: u32 = 5_000;
const MIB: usize = 1 << 20;
/// What can be used at once, as time at the full rate; see `hfcache rate set --help`.
const BURST: Duration = Duration::from_millis(250);

struct World {
    cluster: Cluster,
}

impl World {
    /// A new directory on both nodes, open to all users.
    fn dir(&self, name: &str) -> (PathBuf, PathBuf) {
        let a = self.cluster.path(0, name);
        let b = self.cluster.path(1, name);
        fs::create_dir(&a).expect("mkdir");
        fs::set_permissions(&a, fs::Permissions::from_mode(0o777)).expect("chmod");
        (a, b)
    }
}

fn shell(uid: u32, gid: u32, dir: &Path, script: &str) -> Command {
    let mut command = Command::new("setpriv");
    command.arg(format!("--reuid={uid}")).arg(format!("--regid={gid}")).arg("--clear-groups");
    command.args(["sh", "-euc", script]).current_dir(dir);
    command
}

type Check = hfcache_tests::Check<World>;

/// Runs a script as a user and returns how long it took.
#[track_caller]
fn takes(uid: u32, gid: u32, dir: &Path, script: &str) -> Duration {
    let start = Instant::now();
    let output = run(shell(uid, gid, dir, script), HANGS_AFTER).expect("the script finishes");
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    start.elapsed() // tidy-allow: only lower bounds are asserted
}

fn spawn(uid: u32, gid: u32, dir: &Path, script: &str) -> Child {
    shell(uid, gid, dir, script).stderr(Stdio::null()).spawn().expect("start a script")
}

fn said_and_listed(world: &World) {
    assert_eq!(world.cluster.node(0).json(&["rate", "ls"]), serde_json::json!([]));
    let set =
        world.cluster.node(0).json(&["rate", "set", "--uid", "4711", "--read", "10MiB/s", "--ops", "500"]);
    let want = serde_json::json!({"uid": 4711, "gid": null, "read": 10 * MIB, "write": null, "ops": 500});
    assert_eq!(set, want);
    assert_eq!(world.cluster.node(1).json(&["rate", "get", "--uid", "4711"]), want, "on the other node");
    let kept = world.cluster.node(1).json(&["rate", "set", "--uid", "4711", "--ops", "none"]);
    assert_eq!((&kept["read"], &kept["ops"]), (&serde_json::json!(10 * MIB), &Value::Null));
    let (code, out, _) = world.cluster.node(0).tell(&["rate", "ls"]);
    assert!(code == Some(0) && out.contains("10.0 MiB/s") && out.contains("no limit"), "{out}");
    assert_eq!(world.cluster.node(1).json(&["rate", "clear", "--uid", "4711"])["read"], Value::Null);
    assert_eq!(world.cluster.node(0).json(&["rate", "ls"]), serde_json::json!([]));
    let (code, _, err) = world.cluster.node(0).tell(&["rate", "set", "--uid", "0", "--ops", "5"]);
    assert!(code == Some(1) && err.contains("root"), "{err}");
    for wrong in [
        &["rate", "set", "--uid", "4711"][..],
        &["rate", "set", "--ops", "5"],
        &["rate", "set", "--uid", "4711", "--ops", "0"],
        &["rate", "set", "--uid", "4711", "--read", "fast"],
    ] {
        assert_eq!(world.cluster.node(0).tell(wrong).0, Some(2), "{wrong:?}");
    }
}

fn reads_and_writes_wait(world: &World) {
    let (a, b) = world.dir("bytes");
    write(&a.join("f"), &vec![7; 24 * MIB]);
    world.cluster.node(0).json(&["rate", "set", "--uid", "4711", "--read", "8MiB", "--write", "8MiB"]);
    // Read each byte only once, because reads from the page cache are not limited.
    let least = Duration::from_secs(3) - BURST - Duration::from_millis(500);
    assert!(takes(USER, USER, &b, "cat f >/dev/null") >= least);
    assert!(takes(USER, USER, &a, "dd if=/dev/zero of=mine bs=256k count=96 status=none") >= least);
    assert_eq!(fs::read(b.join("mine")).expect("read").len(), 24 * MIB, "slow, but complete");
    // Other users are not affected while this one has to wait for more than an hour.
    let mut slow = spawn(USER, USER, &a, "dd if=/dev/zero of=slow bs=1M count=40000 status=none");
    eventually("the slow writer has started", || a.join("slow").exists());
    for i in 0..5 {
        takes(OTHER, OTHER, &a, &format!("echo {i} >other; cat other >/dev/null"));
    }
    assert_eq!(slow.try_wait().expect("check the writer"), None, "the others have not waited for it");
    slow.kill().expect("kill");
    slow.wait().expect("wait for the writer");
    world.cluster.node(0).json(&["rate", "clear", "--uid", "4711"]);
}

fn groups_share_one_limit(world: &World) {
    let (a, _) = world.dir("group");
    chown(&a, None, Some(GROUP)).expect("chgrp");
    world.cluster.node(1).json(&["rate", "set", "--gid", "5000", "--ops", "50"]);
    // Each iteration creates a name, which takes at least two requests.
    let script = "for i in $(seq 40); do : >$0.$i; done";
    let start = Instant::now();
    let mut all: Vec<Child> =
        (0..2).map(|n| spawn(USER + n, GROUP, &a, &script.replace("$0", &n.to_string()))).collect();
    for child in &mut all {
        assert!(child.wait().expect("wait").success());
    }
    let took = start.elapsed(); // tidy-allow: a lower bound
    assert!(took >= Duration::from_millis(2 * 2 * 40 * 1000 / 50 - 1_500), "{took:?}");
    world.cluster.node(0).json(&["rate", "clear", "--gid", "5000"]);
}

/// Starts a program that reads one block of a file, and returns when it waits for that.
fn waiting_reader(dir: &Path, name: &str) -> Child {
    let reader = spawn(USER, USER, dir, &format!("exec dd if={name} of=/dev/null bs=128k count=1"));
    let process = PathBuf::from(format!("/proc/{}", reader.id()));
    eventually("the reader waits", || {
        let is_open = fs::read_link(process.join("fd/0")).is_ok_and(|file| file.ends_with(name));
        is_open && !fs::read_to_string(process.join("stat")).expect("read its state").contains(") R ")
    });
    reader
}

fn who_waits_can_be_killed(world: &World) {
    let (a, b) = world.dir("kill");
    for name in ["free", "first", "second"] {
        write(&a.join(name), &vec![1; MIB]);
    }
    world.cluster.node(0).json(&["rate", "set", "--uid", "4711", "--read", "1000"]);
    takes(USER, USER, &b, "dd if=free of=/dev/null bs=128k count=1");
    // Each further request waits for a minute. If a kill had to wait for it, the first reader would end first.
    let [mut first, mut second] = ["first", "second"].map(|name| waiting_reader(&b, name));
    second.kill().expect("kill");
    second.wait().expect("wait for the reader");
    assert_eq!(first.try_wait().expect("check the reader"), None, "the kill has waited for the request");
    first.kill().expect("kill");
    first.wait().expect("wait for the reader");
    world.cluster.node(0).json(&["rate", "clear", "--uid", "4711"]);
}

#[test]
fn rates_hold_on_every_node() {
    require!(Root);
    let world = World { cluster: Cluster::start("rates", 2) };
    let mut checks = Checks::default();
    let all: [Check; 4] = [
        ("said_and_listed", said_and_listed),
        ("reads_and_writes_wait", reads_and_writes_wait),
        ("groups_share_one_limit", groups_share_one_limit),
        ("who_waits_can_be_killed", who_waits_can_be_killed),
    ];
    checks.run_each(&world, &all);
    checks.finish();
}
