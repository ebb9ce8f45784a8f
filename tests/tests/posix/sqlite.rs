//! SQLite on several nodes at once. It relies on `fcntl` locks, `fsync`, and up-to-date data under a lock.

use hfcache_tests::{Checks, Cluster, eventually, hf, sys};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Transactions per process.
const EACH: u64 = 4;

/// The same directory on three nodes.
struct Three([PathBuf; 3]);

impl Three {
    fn on(&self, node: usize, name: &str, args: &[&str]) -> Command {
        let mut command = hf::plain_script("sqlite_user.py");
        command.arg(self.0[node].join(name)).args(args);
        command
    }

    fn do_on(&self, node: usize, name: &str, args: &[&str]) -> String {
        hf::successful_output(&hf::end(hf::start(self.on(node, name, args))))
    }

    fn read(&self, node: usize, name: &str) -> Value {
        serde_json::from_str(&self.do_on(node, name, &["read"])).expect("the output is JSON")
    }
}

type Check = hfcache_tests::Check<Three>;

const CHECKS: &[Check] = &[
    ("transactions_of_three_nodes_all_count", transactions_of_three_nodes_all_count),
    ("a_killed_writer_is_rolled_back_elsewhere", a_killed_writer_is_rolled_back_elsewhere),
];

fn run(three: &Three) {
    Checks::run_all(three, CHECKS);
}

#[test]
fn sqlite_works_on_several_nodes() {
    let cluster = Cluster::start("sqlite", 3);
    run(&Three([0, 1, 2].map(|n| cluster.path(n, ""))));
}

#[test]
fn the_checks_hold_on_the_local_file_system() {
    let temporary = tempfile::tempdir().expect("create a directory");
    let root = temporary.path().to_owned();
    run(&Three([root.clone(), root.clone(), root.clone()]));
}

fn journal_of(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push("-journal");
    name.into()
}

fn transactions_of_three_nodes_all_count(three: &Three) {
    let db = "counter.db";
    three.do_on(0, db, &["make"]);
    let each = EACH.to_string();
    // Two processes each on two nodes and one on the third: locks are handed over within a node and between
    // nodes.
    let writers = [(0, "a"), (1, "b"), (0, "c"), (1, "d"), (2, "e")];
    let children = writers.map(|(node, who)| hf::start(three.on(node, db, &["add", who, &each])));
    for child in children {
        hf::successful_output(&hf::end(child));
    }
    let notes: serde_json::Map<_, _> = writers.iter().map(|(_, who)| ((*who).into(), json!(EACH))).collect();
    for node in 0..3 {
        assert_eq!(three.read(node, db), json!([EACH * 5, notes, "ok"]), "on node {node}");
        assert!(!journal_of(&three.0[node].join(db)).exists(), "no journal is left");
    }
}

fn a_killed_writer_is_rolled_back_elsewhere(three: &Three) {
    let db = "killed.db";
    three.do_on(0, db, &["make"]);
    three.do_on(1, db, &["add", "first", "3"]);
    let mut dying = hf::start(three.on(0, db, &["die", "killed"]));
    let mut output = String::new();
    BufReader::new(dying.stdout.take().expect("piped"))
        .read_line(&mut output)
        .expect("read the writer's output");
    assert_eq!(output, "held\n");
    // The next writer waits for the lock until this one is dead.
    let waits = hf::start(three.on(1, db, &["add", "second", "2"]));
    std::thread::sleep(Duration::from_millis(700)); // tidy-allow: lets it reach the lock, but need not
    sys::kill(dying.id(), libc::SIGKILL).expect("kill the writer");
    let _ = dying.wait();
    hf::successful_output(&hf::end(waits));
    let whole = json!([5, { "first": 3, "second": 2 }, "ok"]);
    for node in [1, 2, 0] {
        assert_eq!(three.read(node, db), whole, "on node {node}");
    }
    eventually("no journal is left", || !journal_of(&three.0[2].join(db)).exists());
}
