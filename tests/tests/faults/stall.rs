//! One of three nodes is killed or disconnected while a large file is read on a second node and another one
//! written on the third. Neither application may see an error.
//!
//! The goal is a longest stall below 3 s. It is measured and printed, but fails no test, because a busy
//! machine is not a bug. `HFCACHE_STALL_MIB` sets another size.

use hfcache_tests::pattern::{Longest, Pattern, STEP};
use hfcache_tests::{Checks, Cluster, Need, measure};
use std::fs::{self, File};
use std::io::Read;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// Our goal on an idle machine.
const BAR: Duration = Duration::from_secs(3);
/// How much of the file has been read when the fault happens.
const FAULT_AT: f64 = 0.25;

fn size() -> u64 {
    std::env::var("HFCACHE_STALL_MIB").ok().and_then(|m| m.parse::<u64>().ok()).unwrap_or(128) << 20
}

/// Reads a whole file, checks each byte and reports its progress.
fn read_along(path: &Path, pattern: Pattern, progress: &AtomicU64) -> Duration {
    let mut longest = Longest::default();
    let mut file = longest.time(|| File::open(path)).unwrap_or_else(|error| panic!("open: {error}"));
    let mut buf = vec![0; STEP];
    let mut want = vec![0; STEP];
    let mut at = 0;
    loop {
        let n = longest.time(|| file.read(&mut buf)).unwrap_or_else(|error| panic!("read at {at}: {error}"));
        if n == 0 {
            break;
        }
        pattern.fill(at, &mut want[..n]);
        assert!(buf[..n] == want[..n], "wrong bytes at {at}");
        at += n as u64;
        progress.store(at, Ordering::Relaxed);
    }
    assert_eq!(at, pattern.len, "the whole file");
    longest.0
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Kill,
    Cut,
}

fn round(cluster: &mut Cluster, number: u64, fault: Fault, victim: usize, role: &str) {
    let reader = (victim + 1) % 3;
    let writer = (victim + 2) % 3;
    let name = format!("{fault:?} of the {role}").to_lowercase();
    let old = Pattern::new(number, size());
    let new = Pattern::new(number + 100, size());
    let old_name = format!("old{number}");
    let new_name = format!("new{number}");
    old.write(&cluster.path(writer, &old_name)).expect("write the file to read");
    let progress = AtomicU64::new(0);
    let start = Instant::now();
    let (read, written) = thread::scope(|scope| {
        let from = cluster.path(reader, &old_name);
        let to = cluster.path(writer, &new_name);
        let progress = &progress;
        let read = scope.spawn(move || read_along(&from, old, progress));
        let write = scope.spawn(move || new.write(&to).unwrap_or_else(|error| panic!("write: {error}")));
        let at = (size() as f64 * FAULT_AT) as u64;
        while progress.load(Ordering::Relaxed) < at && !read.is_finished() {
            thread::sleep(Duration::from_millis(1)); // tidy-allow: `eventually` would miss the moment
        }
        match fault {
            Fault::Kill => cluster.node_mut(victim).kill(),
            Fault::Cut => cluster.cut(victim),
        }
        (read.join(), write.join())
    });
    measure::record_time("stall", &format!("both done, {name}"), start);
    let read = read.unwrap_or_else(|_| panic!("an error reached the reader: {name}"));
    let written = written.unwrap_or_else(|_| panic!("an error reached the writer: {name}"));
    // What was written meanwhile is correct on both remaining nodes.
    for node in [reader, writer] {
        new.check(&cluster.path(node, &new_name)).expect("read what was written during the fault");
    }
    for (what, stall) in [("read", read), ("write", written)] {
        measure::record("stall", &format!("longest {what}, {name}"), stall.as_secs_f64(), "s");
        if stall > BAR {
            println!("  TOO SLOW: a {what} took {stall:?} ({name}); the goal is {BAR:?}");
        }
    }
    match fault {
        Fault::Kill => cluster.node_mut(victim).start(),
        Fault::Cut => cluster.heal(victim),
    }
    cluster.wait_healthy();
    new.check(&cluster.path(victim, &new_name)).expect("read it on the node that is back");
    for name in [old_name, new_name] {
        fs::remove_file(cluster.path(reader, &name)).expect("remove");
    }
}

#[test]
#[ignore = "daily cluster: needs the machine for itself for minutes"]
fn any_node_may_go_while_a_gibibyte_is_read_and_written() {
    let can_cut = Need::Namespaces.is_met();
    let mut cluster =
        if can_cut { Cluster::start_in_namespaces("stall", 3) } else { Cluster::start("stall", 3) };
    let faults: &[Fault] = if can_cut { &[Fault::Kill, Fault::Cut] } else { &[Fault::Kill] };
    let mut checks = Checks::default();
    let mut number = 0;
    for &fault in faults {
        for role in ["leader", "follower"] {
            number += 1;
            checks.run(&format!("{fault:?}_{role}").to_lowercase(), || {
                let leader = cluster.leader();
                let victim = if role == "leader" { leader } else { (leader + 1) % 3 };
                round(&mut cluster, number, fault, victim, role);
            });
        }
    }
    checks.finish();
}

/// A node that is frozen, but neither dead nor disconnected, must not block the others until it is back.
#[test]
fn a_frozen_node_does_not_stop_the_others() {
    let cluster = Cluster::start("frozen", 3);
    let victim = cluster.leader();
    let a = (victim + 1) % 3;
    let b = (victim + 2) % 3;
    let pattern = Pattern::new(1, 200 << 20);
    pattern.write(&cluster.path(a, "before")).expect("write");
    cluster.node(victim).pause();
    let read = pattern.check(&cluster.path(b, "before")).expect("read while one is frozen");
    let written = pattern.write(&cluster.path(a, "during")).expect("write while one is frozen");
    for (what, stall) in [("read", read), ("write", written)] {
        measure::record("stall", &format!("longest {what}, leader frozen"), stall.as_secs_f64(), "s");
    }
    cluster.node(victim).resume();
    cluster.wait_healthy();
    pattern.check(&cluster.path(victim, "during")).expect("read it on the resumed node");
}
