//! `flock` and `fcntl` locks are exclusive across nodes, and end with their holder.

use hfcache_tests::conformance::setting;
use hfcache_tests::{Agent, Checks, Cluster, eventually, measure};
use std::collections::BTreeSet;
use std::fs::File;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// A request without a reply for this long counts as waiting.
const A_WHILE: Duration = Duration::from_millis(400);

fn agent() -> Agent {
    Agent::start(env!("CARGO_BIN_EXE_hfcache-test-agent"))
}

/// The same directory on three nodes.
struct Three {
    dirs: [PathBuf; 3],
    /// False for a local directory, whose measurements are not recorded.
    nodes: bool,
}

impl Three {
    fn path(&self, node: usize, name: &str) -> PathBuf {
        self.dirs[node].join(name)
    }

    fn record_time(&self, what: &str, start: Instant) {
        if self.nodes {
            measure::record_time("locks", what, start);
        }
    }
}

/// One process on each of two nodes, with the same new file open as `f`.
fn two(three: &Three, name: &str) -> (Agent, Agent) {
    let mut a = agent();
    let mut b = agent();
    a.ok(&format!("open f {} create", three.path(0, name).display()));
    b.ok(&format!("open f {} create", three.path(1, name).display()));
    (a, b)
}

/// Waits for a lock that was released by closing the file.
fn soon(agent: &mut Agent, ask: &str) {
    eventually(ask, || match agent.ask(ask).as_str() {
        "busy" => false,
        output => {
            assert_eq!(output, "ok", "{ask}");
            true
        }
    });
}

type Check = (&'static str, fn(&Three, &str));

const CHECKS: &[Check] = &[
    ("flock_excludes", flock_excludes),
    ("flock_shared", flock_shared),
    ("flock_converts", flock_converts),
    ("fcntl_excludes", fcntl_excludes),
    ("fcntl_ranges", fcntl_ranges),
    ("fcntl_closes_release", fcntl_closes_release),
    ("fcntl_through_a_reader", fcntl_through_a_reader),
    ("open_file_locks", open_file_locks),
    ("open_file_locks_in_a_row", open_file_locks_in_a_row),
    ("kinds_are_apart", kinds_are_apart),
    ("waiter_is_served", waiter_is_served),
    ("waiters_in_turn", waiters_in_turn),
    ("holder_process_killed", holder_process_killed),
    ("waiter_process_killed", waiter_process_killed),
    ("counter_under_lock", counter_under_lock),
    ("many_locks", many_locks),
];

#[test]
fn locks_exclude_over_nodes_and_die_with_their_holder() {
    let mut cluster = Cluster::start("locks", 3);
    let three = Three { dirs: [0, 1, 2].map(|n| cluster.path(n, "")), nodes: true };
    let mut checks = Checks::default();
    for (name, body) in CHECKS {
        checks.run(name, || body(&three, name));
    }
    checks.run("polls_write_no_log", || polls_write_no_log(&cluster, &three));
    checks.run("holder_node_killed", || holder_node_killed(&mut cluster, &three));
    checks.finish();
}

#[test]
fn the_checks_hold_on_the_local_file_system() {
    let temporary = tempfile::tempdir().expect("create a directory");
    let root = temporary.path().to_owned();
    let three = Three { dirs: [root.clone(), root.clone(), root.clone()], nodes: false };
    let mut checks = Checks::default();
    for (name, body) in CHECKS {
        checks.run(name, || body(&three, name));
    }
    checks.run("contended_polls", || contended_polls(&three, "contended_polls"));
    checks.finish();
}

fn flock_excludes(three: &Three, name: &str) {
    let (mut a, mut b) = two(three, name);
    for _ in 0..5 {
        a.ok("flock f ex nb");
        assert_eq!(b.ask("flock f ex nb"), "busy");
        assert_eq!(b.ask("flock f sh nb"), "busy");
        a.ok("flock f un");
        b.ok("flock f ex nb");
        assert_eq!(a.ask("flock f ex nb"), "busy");
        b.ok("close f");
        // The kernel does not wait for a FUSE file system to handle a close. So an unlock has taken effect
        // everywhere when it returns, but a close takes effect a moment later.
        soon(&mut a, "flock f ex nb");
        a.ok("flock f un");
        b.ok(&format!("open f {} create", three.path(1, name).display()));
    }
    // Two opens on the same node exclude each other, too.
    b.ok(&format!("open g {} rw", three.path(1, name).display()));
    b.ok("flock f ex nb");
    assert_eq!(b.ask("flock g ex nb"), "busy");
}

fn flock_shared(three: &Three, name: &str) {
    let (mut a, mut b) = two(three, name);
    a.ok("flock f sh nb");
    b.ok("flock f sh nb");
    assert_eq!(a.ask("flock f ex nb"), "busy");
    b.ok("flock f un");
    a.ok("flock f ex nb");
    assert_eq!(b.ask("flock f sh nb"), "busy");
}

fn flock_converts(three: &Three, name: &str) {
    let (mut a, mut b) = two(three, name);
    a.ok("flock f ex nb");
    a.ok("flock f sh nb");
    b.ok("flock f sh nb");
    // Two holders that both want an exclusive lock: neither gets it while the other holds its own.
    assert_eq!(a.ask("flock f ex nb"), "busy");
    b.ok("close f");
    a.ok("flock f ex");
}

fn fcntl_excludes(three: &Three, name: &str) {
    let (mut a, mut b) = two(three, name);
    for _ in 0..5 {
        a.ok("range f write 0 0 nb");
        assert_eq!(b.ask("range f write 0 0 nb"), "busy");
        assert_eq!(b.ask("range f read 5 1 nb"), "busy");
        assert_eq!(b.ask("range f write 0 0 test"), "taken");
        a.ok("range f free 0 0");
        assert_eq!(b.ask("range f write 0 0 test"), "free");
        b.ok("range f write 0 0 nb");
        assert_eq!(a.ask("range f write 0 0 nb"), "busy");
        b.ok("range f free 0 0");
    }
}

fn fcntl_ranges(three: &Three, name: &str) {
    let (mut a, mut b) = two(three, name);
    a.ok("range f write 0 100 nb");
    b.ok("range f write 100 100 nb");
    assert_eq!(b.ask("range f read 99 1 nb"), "busy");
    assert_eq!(a.ask("range f write 199 1 nb"), "busy");
    // Releasing the middle leaves both ends locked.
    a.ok("range f free 40 20");
    b.ok("range f write 40 20 nb");
    assert_eq!(b.ask("range f write 39 1 nb"), "busy");
    assert_eq!(b.ask("range f write 60 1 nb"), "busy");
    // Downgrade a part from write to read.
    a.ok("range f read 0 10 nb");
    b.ok("range f read 0 10 nb");
    assert_eq!(a.ask("range f write 0 10 nb"), "busy");
    assert_eq!(b.ask("range f read 9 2 nb"), "busy");
}

/// POSIX: closing any descriptor of a file releases all record locks of the process on it.
fn fcntl_closes_release(three: &Three, name: &str) {
    let (mut a, mut b) = two(three, name);
    a.ok("range f write 0 0 nb");
    a.ok(&format!("open g {} rw", three.path(0, name).display()));
    a.ok("close g");
    b.ok("range f write 0 0");
}

/// Record locks through a read-only descriptor, on a file without earlier ones and on one with some.
fn fcntl_through_a_reader(three: &Three, name: &str) {
    let (mut a, mut b) = two(three, name);
    for _ in 0..2 {
        a.ok(&format!("open g {} r", three.path(0, name).display()));
        a.ok("range g read 0 9 nb");
        b.ok("range f read 0 9 nb");
        b.ok("range f free 0 9");
        assert_eq!(b.ask("range f write 0 0 nb"), "busy");
        a.ok("close g");
        b.ok("range f write 0 0");
        b.ok("range f free 0 0");
    }
    a.ok(&format!("open g {} r", three.path(0, name).display()));
    a.ok("range f write 0 0 nb");
    a.ok("close g");
    b.ok("range f write 0 0");
}

/// F_OFD_SETLK: the open file holds the lock until its last descriptor is closed, whatever else the process
/// closes.
fn open_file_locks(three: &Three, name: &str) {
    let (mut a, mut b) = two(three, name);
    for _ in 0..3 {
        a.ok("ofd f write 0 10 nb");
        assert_eq!(b.ask("ofd f write 0 0 nb"), "busy");
        assert_eq!(b.ask("range f read 9 1 nb"), "busy", "a lock of a process conflicts, too");
        a.ok("dup g f");
        a.ok("close f");
        a.ok(&format!("open f {} rw", three.path(0, name).display()));
        assert_eq!(a.ask("ofd f write 0 10 nb"), "busy", "another open file of the same process");
        a.ok("close f");
        assert_eq!(b.ask("ofd f write 0 0 nb"), "busy", "the open file has a descriptor left");
        a.ok("close g");
        soon(&mut b, "ofd f write 0 0 nb");
        b.ok("ofd f free 0 0");
        a.ok(&format!("open f {} rw", three.path(0, name).display()));
    }
    a.ok("ofd f write 0 0");
    b.send("range f write 0 0");
    assert_eq!(b.answer_within(A_WHILE), None);
    a.kill();
    assert_eq!(b.answer(), "ok", "a dead process's lock is free");
}

/// The kernel reuses the number of an open file for the next one. A late release for the old file must not
/// release the lock of the new one.
fn open_file_locks_in_a_row(three: &Three, name: &str) {
    let (mut a, mut b) = two(three, name);
    a.ok("close f");
    for round in 0..25 {
        a.ok(&format!("open f {} rw", three.path(0, name).display()));
        a.ok("ofd f write 0 10");
        assert_eq!(b.ask("range f write 0 0 test"), "taken", "round {round}");
        assert_eq!(b.ask("ofd f write 0 0 nb"), "busy", "round {round}");
        a.ok("close f");
    }
    soon(&mut b, "ofd f write 0 0 nb");
}

/// `flock` and `fcntl` locks are independent of each other.
fn kinds_are_apart(three: &Three, name: &str) {
    let (mut a, mut b) = two(three, name);
    a.ok("flock f ex nb");
    b.ok("range f write 0 0 nb");
    assert_eq!(b.ask("flock f ex nb"), "busy");
    assert_eq!(a.ask("range f write 0 0 nb"), "busy");
}

fn waiter_is_served(three: &Three, name: &str) {
    for (take, free) in [("flock f ex", "flock f un"), ("range f write 0 0", "range f free 0 0")] {
        for _ in 0..2 {
            let (mut a, mut b) = two(three, name);
            a.ok(take);
            b.send(take);
            assert_eq!(b.answer_within(A_WHILE), None, "the waiter must wait");
            let start = Instant::now();
            a.send(free);
            assert_eq!(b.answer(), "ok");
            three.record_time("a handoff to another node", start);
            assert_eq!(a.answer(), "ok");
            assert_eq!(a.ask(&format!("{take} nb")), "busy", "the waiter holds the lock now");
        }
    }
}

fn waiters_in_turn(three: &Three, name: &str) {
    let (mut a, mut b) = two(three, name);
    a.ok("flock f ex");
    let mut more: Vec<Agent> = (0..4).map(|_| agent()).collect();
    for (i, waiter) in more.iter_mut().enumerate() {
        waiter.ok(&format!("open f {} rw", three.path(i % 3, name).display()));
        waiter.send("flock f ex");
    }
    b.send("flock f ex");
    a.ok("close f");
    let mut waiting: Vec<Agent> = more.into_iter().chain([b]).collect();
    // Whoever gets the lock releases it. In the end all have had it, one at a time.
    eventually("all waiters are served", || {
        let served: Vec<usize> = (0..waiting.len())
            .filter(|&i| waiting[i].answer_within(Duration::from_millis(10)).as_deref() == Some("ok"))
            .collect();
        assert!(served.len() <= 1, "{} hold an exclusive lock at once", served.len());
        for i in served {
            waiting.remove(i).ok("close f");
        }
        waiting.is_empty()
    });
}

fn holder_process_killed(three: &Three, name: &str) {
    for take in ["flock f ex", "range f write 0 0"] {
        let (mut a, mut b) = two(three, name);
        a.ok(take);
        b.send(take);
        assert_eq!(b.answer_within(A_WHILE), None);
        let start = Instant::now();
        a.kill();
        assert_eq!(b.answer(), "ok", "a dead process's lock is free");
        three.record_time("a killed process's lock was free after", start);
    }
}

fn waiter_process_killed(three: &Three, name: &str) {
    for take in ["flock f ex", "range f write 0 0"] {
        let (mut a, mut b) = two(three, name);
        a.ok(take);
        b.send(take);
        assert_eq!(b.answer_within(A_WHILE), None);
        // It ends although the lock is still held.
        b.kill();
        // The dead waiter must not get the lock afterwards.
        a.ok("close f");
        let mut third = agent();
        third.ok(&format!("open f {} rw", three.path(2, name).display()));
        eventually("a dead waiter holds no lock", || third.ask(&format!("{take} nb")) == "ok");
    }
}

/// filelock polls: many failing attempts on every node while one holds the lock. They must be cheap and
/// change nothing.
fn contended_polls(three: &Three, name: &str) {
    let (mut a, _) = two(three, name);
    a.ok("flock f ex");
    let polls = AtomicU64::new(0);
    let start = Instant::now();
    thread::scope(|scope| {
        for node in [1, 2, 1, 2] {
            let polls = &polls;
            let path = three.path(node, name);
            scope.spawn(move || {
                for _ in 0..100 {
                    let file = File::options().read(true).write(true).open(&path).expect("open");
                    assert!(file.try_lock().is_err(), "it is held on another node");
                    polls.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
    });
    if three.nodes {
        measure::record_rate("locks", "contended polls (open, flock, close)", polls.into_inner(), start);
    }
    a.ok("flock f un");
}

/// Failed polls must not write a log entry each. That keeps them cheap for everybody.
fn polls_write_no_log(cluster: &Cluster, three: &Three) {
    let applied = || cluster.status(0)["applied"].as_u64().expect("status shows the log index");
    let before = applied();
    contended_polls(three, "polls_write_no_log");
    let written = applied() - before;
    assert!(written < 200, "400 polls wrote {written} log entries");
}

/// Proves that locks are exclusive: a counter protected only by its lock is incremented on three nodes at
/// once, by `HFCACHE_COUNTER_CLIENTS` clients on each node, `HFCACHE_COUNTER_ROUNDS` times each.
fn counter_under_lock(three: &Three, name: &str) {
    let clients = setting("HFCACHE_COUNTER_CLIENTS", 2);
    let rounds = setting("HFCACHE_COUNTER_ROUNDS", 10);
    std::fs::write(three.path(0, &format!("{name}.value")), "0").expect("start at 0");
    File::create(three.path(0, &format!("{name}.lock"))).expect("create the lock file");
    thread::scope(|scope| {
        for client in 0..3 * clients {
            scope.spawn(move || {
                let node = client as usize % 3;
                let value = three.path(node, &format!("{name}.value"));
                let lock = File::options()
                    .write(true)
                    .open(three.path(node, &format!("{name}.lock")))
                    .expect("open");
                for _ in 0..rounds {
                    lock.lock().expect("lock");
                    let old: u64 = std::fs::read_to_string(&value).expect("read").parse().expect("a number");
                    std::fs::write(&value, (old + 1).to_string()).expect("write");
                    lock.unlock().expect("unlock");
                }
            });
        }
    });
    let end = std::fs::read_to_string(three.path(1, &format!("{name}.value"))).expect("read");
    assert_eq!(end, (3 * clients * rounds).to_string(), "no update is lost");
}

fn many_locks(three: &Three, name: &str) {
    let mut a = agent();
    let mut b = agent();
    for i in 0..70 {
        a.ok(&format!("open f{i} {} create", three.path(0, &format!("{name}{i}")).display()));
        a.ok(&format!("flock f{i} ex nb"));
    }
    for i in (0..70).step_by(7) {
        b.ok(&format!("open f{i} {} rw", three.path(1, &format!("{name}{i}")).display()));
        assert_eq!(b.ask(&format!("flock f{i} ex nb")), "busy");
    }
    a.kill();
    for i in (0..70).step_by(7) {
        b.ok(&format!("flock f{i} ex"));
    }
}

/// The leader dies. Its locks are freed when its session ends, and those of other nodes outlast that.
fn holder_node_killed(cluster: &mut Cluster, three: &Three) {
    let leader = cluster.leader();
    // In a cluster of light members, the leader is none of the three, so one of them dies with it.
    let dead = if leader < 3 { leader } else { 0 };
    let [alive, other] = [1, 2].map(|i| (dead + i) % 3);
    let contend = |holder: usize, name: &str, take: &str| {
        let [mut holder, mut waiter] = [holder, other].map(|node| {
            let mut agent = agent();
            agent.ok(&format!("open f {} create", three.path(node, name).display()));
            agent
        });
        holder.ok(take);
        waiter.send(take);
        assert_eq!(waiter.answer_within(A_WHILE), None);
        (holder, waiter)
    };
    let lost = [contend(dead, "lost-flock", "flock f ex"), contend(dead, "lost-fcntl", "range f write 0 0")];
    let (mut holder, waiter) = contend(alive, "kept", "flock f ex");
    let start = Instant::now();
    let victims = BTreeSet::from([leader, dead]);
    for victim in &victims {
        cluster.node_mut(*victim).kill();
    }
    for (_, waiter) in &lost {
        assert_eq!(waiter.answer(), "ok", "a dead node's lock is freed");
    }
    three.record_time("a killed node's locks were free after", start);
    assert_eq!(waiter.answer_within(Duration::from_secs(3)), None, "the lock survives the leader");
    holder.ok("flock f un");
    assert_eq!(waiter.answer(), "ok");
    drop(lost);
    for victim in victims {
        cluster.node_mut(victim).start();
    }
    cluster.wait_healthy();
}
