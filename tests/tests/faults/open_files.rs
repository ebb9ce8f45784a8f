//! A node's process ends and another one starts: programs on its machine keep their open files, locks and
//! dirty bytes.

use hfcache_tests::conformance::fsx::{Fsx, Mode};
use hfcache_tests::conformance::{seed, setting};
use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::sys::{self, Map, MapKind, RangeLock};
use hfcache_tests::wait::HANGS_AFTER;
use hfcache_tests::{Cluster, Lab, Need, Node, binary, day, eventually, require};
use serde_json::Value;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

/// How long programs run between two processes of their node.
const RUNS: Duration = Duration::from_millis(700);

#[derive(Clone, Copy, Debug)]
enum End {
    Killed,
    Replaced,
}

const ENDS: [End; 2] = [End::Killed, End::Replaced];

/// Ends the node's process and starts another one at once.
fn renew(cluster: &mut Cluster, node: usize, end: End) {
    let node = cluster.node_mut(node);
    match end {
        End::Killed => node.kill(),
        End::Replaced => node.make_way(),
    }
    node.start();
}

/// What a program has open on one node.
struct Open {
    dir: PathBuf,
    /// Erasure-coded, and not read completely yet.
    model: File,
    pattern: Pattern,
    /// Never synced or closed.
    small: File,
    large: File,
    log: File,
    nameless: File,
    locked: File,
    mapping: Map,
    rounds: u64,
}

impl Open {
    fn new(dir: PathBuf) -> Self {
        fs::create_dir(&dir).expect("mkdir");
        let create = |name: &str| {
            File::options()
                .read(true)
                .write(true)
                .create(true)
                .truncate(true)
                .open(dir.join(name))
                .expect(name)
        };
        let pattern = Pattern::new(7, 9 << 20);
        pattern.write(&dir.join("model")).expect("write");
        let locked = create("locked");
        locked.try_lock().expect("flock");
        sys::range_lock(&locked, RangeLock::Write, 10, 10, false).expect("fcntl lock");
        locked.write_all_at(&[b'-'; 8_192], 0).expect("write");
        let nameless = create("nameless");
        nameless.write_all_at(b"still here", 0).expect("write");
        fs::remove_file(dir.join("nameless")).expect("remove");
        let mapping = Map::new(&locked, 8_192, MapKind::Read).expect("mmap");
        Self {
            model: File::open(dir.join("model")).expect("open"),
            pattern,
            small: create("small"),
            large: create("large"),
            log: File::options().append(true).create(true).open(dir.join("log")).expect("open a log"),
            nameless,
            locked,
            mapping,
            rounds: 0,
            dir,
        }
    }

    /// Uses everything. What earlier rounds have written must be there.
    fn go_on(&mut self, other_node: &Cluster, other: usize) {
        let n = self.rounds;
        let mut part = vec![0; 1 << 20];
        self.model.read_exact(&mut part).expect("read on");
        let mut wanted = part.clone();
        self.pattern.fill(n << 20, &mut wanted);
        assert!(part == wanted, "round {n}: wrong bytes");
        self.small.write_all_at(&n.to_be_bytes(), n * 8).expect("write a small file");
        self.large.write_all_at(&vec![n as u8 + 1; 300_000], n * 300_000).expect("write a large file");
        writeln!(self.log, "line {n}").expect("append");
        for round in 0..=n {
            let mut bytes = [0; 8];
            self.small.read_exact_at(&mut bytes, round * 8).expect("read a small file");
            assert_eq!(u64::from_be_bytes(bytes), round);
            self.large.read_exact_at(&mut bytes, round * 300_000 + 150_000).expect("read a large file");
            assert_eq!(bytes, [round as u8 + 1; 8]);
        }
        let mut text = [0; 10];
        self.nameless.read_exact_at(&mut text, 0).expect("read a file without a name");
        assert_eq!(&text, b"still here");
        assert_eq!(self.mapping[4_096], b'-');
        let elsewhere = other_node.path(other, "programs");
        let there =
            File::options().read(true).write(true).open(elsewhere.join("locked")).expect("open there");
        assert!(there.try_lock().is_err(), "round {n}: another node got the flock");
        let free = sys::range_lock(&there, RangeLock::Write, 15, 1, false).is_ok();
        assert!(!free, "round {n}: another node got the fcntl lock");
        self.rounds += 1;
    }

    /// Closes everything, and checks it on another node.
    fn close(self, other: PathBuf) {
        let Self { dir, small, large, log, rounds, locked, mapping, .. } = self;
        large.sync_all().expect("fsync");
        drop((small, large, log, mapping, locked));
        let small = fs::read(other.join("small")).expect("read");
        let wanted: Vec<u8> = (0..rounds).flat_map(u64::to_be_bytes).collect();
        assert_eq!(small, wanted);
        let large = fs::read(other.join("large")).expect("read");
        assert!(large.chunks(300_000).enumerate().all(|(n, part)| part.iter().all(|b| *b == n as u8 + 1)));
        assert_eq!(large.len() as u64, rounds * 300_000);
        let log = fs::read_to_string(other.join("log")).expect("read");
        let lines: Vec<String> = (0..rounds).map(|n| format!("line {n}")).collect();
        assert_eq!(log.lines().collect::<Vec<_>>(), lines);
        assert_eq!(fs::metadata(dir.join("log")).expect("stat").size(), log.len() as u64);
        let there = File::open(other.join("locked")).expect("open");
        there.try_lock().expect("the lock is free");
    }
}

#[test]
fn open_files_and_locks_survive_the_end_of_a_process() {
    let mut cluster = Cluster::start("continues", 3);
    for node in [1, cluster.leader()] {
        let other = (node + 1) % 3;
        cluster.node_mut(node).prepare_starts(5);
        let mut open = Open::new(cluster.path(node, "programs"));
        open.go_on(&cluster, other);
        for end in [End::Killed, End::Replaced, End::Killed, End::Killed, End::Replaced] {
            renew(&mut cluster, node, end);
            open.go_on(&cluster, other);
        }
        open.close(cluster.path(other, "programs"));
        fs::remove_dir_all(cluster.path(node, "programs")).expect("remove");
    }
    cluster.wait_healthy();
    cluster.stop_all();
}

/// As if a service manager restarted the service twice in a row.
#[test]
fn a_process_is_replaced_while_it_is_starting() {
    let mut cluster = Cluster::start("starting", 3);
    // What it logs last.
    let stages = ["starting", "continuing the session", "continuing with open files", "mounted"];
    cluster.node_mut(1).prepare_starts(2 * stages.len());
    let mut open = Open::new(cluster.path(1, "programs"));
    open.go_on(&cluster, 0);
    for stage in stages {
        let node = cluster.node_mut(1);
        let times = |log| fs::read_to_string(log).expect("read the log").matches(stage).count();
        let before = times(node.log());
        node.make_way();
        node.spawn();
        while times(node.log()) == before {
            thread::sleep(Duration::from_millis(1)); // tidy-allow: `eventually` would miss the stage
        }
        node.make_way();
        node.start();
        open.go_on(&cluster, 0);
    }
    open.close(cluster.path(0, "programs"));
    cluster.wait_healthy();
    cluster.stop_all();
}

#[test]
fn files_stay_open_after_the_session_has_ended() {
    let mut cluster = Cluster::start("session-ended", 3);
    cluster.node_mut(1).prepare_starts(1);
    let pattern = Pattern::new(3, 5 << 20);
    pattern.write(&cluster.path(0, "model")).expect("write");
    fs::write(cluster.path(0, "lock"), "").expect("write");
    let model = File::open(cluster.path(1, "model")).expect("open");
    let mapping = Map::new(&model, 5 << 20, MapKind::Read).expect("mmap");
    let locked = File::options().read(true).write(true).open(cluster.path(1, "lock")).expect("open");
    locked.try_lock().expect("flock");
    cluster.node_mut(1).kill();
    eventually("the lock is free, because the session has ended", || {
        File::open(cluster.path(0, "lock")).expect("open").try_lock().is_ok()
    });
    let dir = cluster.path(1, "made under the lock");
    let waiting = thread::Builder::new().name("waiting".into()).spawn(move || fs::create_dir(dir));
    let waiting = waiting.expect("start a thread");
    eventually("the program waits for the node", || has_thread(std::process::id(), "waiting", &["S", "D"]));
    cluster.node_mut(1).start();
    let changed = waiting.join().expect("make a directory");
    changed.expect_err("the program does not know yet that it has lost the lock");
    let mut bytes = vec![0; 5 << 20];
    model.read_exact_at(&mut bytes, 0).expect("read");
    assert!(bytes == pattern.bytes() && mapping[..] == bytes[..]);
    let error = locked.write_all_at(b"mine", 0).expect_err("another program may have the lock now");
    assert_eq!(error.raw_os_error(), Some(libc::EBADF));
    drop(locked);
    eventually("changes are accepted again", || fs::write(cluster.path(1, "lock"), "works").is_ok());
    cluster.wait_healthy();
}

/// Changes names as fast as possible: each change must take effect once.
fn change_names(dir: PathBuf, stop: Arc<AtomicBool>) -> thread::JoinHandle<u64> {
    thread::spawn(move || {
        let mut n = 0;
        while !stop.load(Ordering::Relaxed) {
            let file = dir.join(format!("f{n}"));
            let moved = dir.join(format!("m{n}"));
            let sub = dir.join(format!("d{n}"));
            File::create_new(&file).and_then(|mut file| file.write_all(b"x")).expect("create a file");
            fs::rename(&file, &moved).expect("rename it");
            fs::create_dir(&sub).expect("make a directory");
            fs::hard_link(&moved, sub.join("link")).expect("link the file");
            fs::remove_file(&moved).expect("remove the name");
            assert_eq!(fs::read(sub.join("link")).expect("read it"), b"x");
            fs::remove_dir_all(&sub).expect("remove the directory");
            n += 1;
        }
        n
    })
}

fn append_lines(log: PathBuf, stop: Arc<AtomicBool>) -> thread::JoinHandle<u64> {
    thread::spawn(move || {
        let mut log = File::options().append(true).create(true).open(log).expect("open a log");
        let mut n = 0;
        while !stop.load(Ordering::Relaxed) {
            log.write_all(format!("{n}\n").as_bytes()).expect("append a line");
            n += 1;
        }
        n
    })
}

/// fsx, names and appended lines while the node's process is killed again and again.
fn under_kills(name: &str, kills: u64) {
    let lab = Arc::new(Lab::new(name));
    let mut cluster = Cluster::start_in(&lab, "", 3);
    cluster.node_mut(1).prepare_starts(kills as usize);
    let stop = Arc::new(AtomicBool::new(false));
    let in_log = cluster.path(1, "in-log");
    let alone = cluster.path(1, "alone");
    fs::create_dir(&in_log).expect("mkdir");
    fs::create_dir(&alone).expect("mkdir");
    let changing: Vec<_> =
        [in_log, alone].into_iter().map(|dir| change_names(dir, Arc::clone(&stop))).collect();
    let appending = append_lines(cluster.path(1, "log"), Arc::clone(&stop));
    let fsx = Fsx::new(&lab.dir("scratch"));
    let at = cluster.path(1, "");
    let seed = seed();
    let over = Arc::clone(&stop);
    let checking = thread::spawn(move || {
        let mut round = 0;
        while !over.load(Ordering::Relaxed) {
            fsx.run(Mode::Buffered, &at, 300, seed + round, HANGS_AFTER)?;
            round += 1;
        }
        Ok::<_, String>(round)
    });
    for _ in 0..kills {
        thread::sleep(RUNS); // tidy-allow: lets the programs work between two faults
        renew(&mut cluster, 1, End::Killed);
    }
    stop.store(true, Ordering::Relaxed);
    let rounds = checking.join().expect("fsx ran").unwrap_or_else(|error| panic!("fsx: {error}"));
    let changed: Vec<u64> =
        changing.into_iter().map(|thread| thread.join().expect("names are right")).collect();
    let lines = appending.join().expect("appending works");
    println!("  {name}: {kills} kills, {rounds} runs of fsx, {changed:?} files, {lines} lines");
    let log = fs::read_to_string(cluster.path(0, "log")).expect("read the log");
    let wrong = log.lines().zip(0..).find(|(line, n)| *line != n.to_string());
    assert_eq!((wrong, log.lines().count() as u64), (None, lines), "each line is there once");
    assert!(changed.iter().all(|count| *count > 0) && lines > 0);
    cluster.wait_healthy();
}

#[test]
fn nothing_fails_while_the_process_is_killed_repeatedly() {
    under_kills("kills", setting("HFCACHE_KILLS", 6));
}

#[test]
#[ignore = "daily cluster: takes minutes"]
fn nothing_fails_during_fifty_kills() {
    under_kills("fifty-kills", 50);
}

/// Reads a file that is already open, again and again.
fn read_again(file: File, pattern: Pattern, stop: Arc<AtomicBool>) -> thread::JoinHandle<u64> {
    thread::spawn(move || {
        let wanted = pattern.bytes();
        let mut rounds = 0;
        let mut bytes = vec![0; wanted.len()];
        while !stop.load(Ordering::Relaxed) {
            // Otherwise the kernel would have all of it.
            sys::drop_cached(&file).expect("drop cached pages");
            file.read_exact_at(&mut bytes, 0).expect("read");
            assert!(bytes == wanted, "wrong bytes");
            rounds += 1;
        }
        rounds
    })
}

/// Returns once a program's `flock` is a request that the node has read and cannot answer.
fn wait_for_lock(path: &Path) -> thread::JoinHandle<std::io::Result<()>> {
    let file = File::open(path).expect("open");
    let waiting = thread::spawn(move || file.lock());
    thread::sleep(RUNS); // tidy-allow: shows that the lock is not granted
    assert!(!waiting.is_finished(), "the lock is free");
    waiting
}

#[test]
fn restarts_need_nothing_that_linux_5_10_lacks() {
    let mut cluster = Cluster::start("old-kernel", 3);
    cluster.node_mut(1).run_as_on_linux_5_10();
    let (_, doctor, _) = cluster.node(1).tell(&["doctor"]);
    assert!(doctor.contains("this kernel cannot repeat requests"), "{doctor}");
    cluster.node_mut(1).prepare_starts(7);
    let stop = Arc::new(AtomicBool::new(false));
    let pattern = Pattern::new(5, 2 << 20);
    pattern.write(&cluster.path(0, "model")).expect("write");
    let held = File::create(cluster.path(0, "held")).expect("create");
    held.lock().expect("flock");
    fs::create_dir(cluster.path(1, "names")).expect("mkdir");
    let mut open = Open::new(cluster.path(1, "programs"));
    let programs = [
        read_again(File::open(cluster.path(1, "model")).expect("open"), pattern, Arc::clone(&stop)),
        change_names(cluster.path(1, "names"), Arc::clone(&stop)),
        append_lines(cluster.path(1, "log"), Arc::clone(&stop)),
    ];
    let waiting = wait_for_lock(&cluster.path(1, "held"));
    for _ in 0..5 {
        renew(&mut cluster, 1, End::Replaced);
        open.go_on(&cluster, 0);
    }
    stop.store(true, Ordering::Relaxed);
    let [rounds, names, lines] = programs.map(|program| program.join().expect("no call fails"));
    let log = fs::read_to_string(cluster.path(0, "log")).expect("read the log");
    assert!(rounds > 0 && names > 0 && lines > 0 && log.lines().eq((0..lines).map(|n| n.to_string())));
    assert!(!waiting.is_finished(), "the lock is still taken");
    held.unlock().expect("unlock");
    waiting.join().expect("wait").expect("a wait for a lock goes on in the next process");

    // After a crash, only what was under way fails, even if an earlier process has begun it.
    held.lock().expect("flock");
    let waiting = wait_for_lock(&cluster.path(1, "held"));
    // As in a container. Only root can mount.
    let bound = Need::Root.is_met().then(|| cluster.lab().dir("bound"));
    if let Some(at) = &bound {
        let mounted = Command::new("mount").arg("--bind").arg(cluster.path(1, "names")).arg(at).status();
        assert!(mounted.expect("run mount").success());
    }
    renew(&mut cluster, 1, End::Replaced);
    renew(&mut cluster, 1, End::Killed);
    assert_eq!(
        waiting.join().expect("wait").expect_err("it was under way").raw_os_error(),
        Some(libc::ECONNABORTED)
    );
    if let Some(at) = &bound {
        fs::write(at.join("after"), "the crash").expect("write through a bind mount");
        assert_eq!(fs::read(cluster.path(0, "names/after")).expect("read"), b"the crash");
        sys::umount_lazy(at).expect("unmount");
    }
    open.go_on(&cluster, 0);
    open.close(cluster.path(0, "programs"));
    drop(held);
    cluster.stop_all();
}

const MODEL: [(&str, Pattern); 2] =
    [("model.safetensors", Pattern::new(6, 3 << 20)), ("config.json", Pattern::new(7, 300))];

/// A job that loads a model by its name.
fn load_by_name(node: &Node, lab: &Lab, repo: &str) -> Command {
    hf::job(node, &lab.dir(&format!("home-{}", node.name())), Pins::Hub2, "fetch.py", &[repo])
}

/// Runs one job after the other. Each loads `acme/model` by its name, and then by two of its paths.
fn load_again(node: &Node, lab: &Lab, stop: Arc<AtomicBool>) -> thread::JoinHandle<u64> {
    let mut job = load_by_name(node, lab, "acme/model");
    let by_name = node.path("hub/.by-name/acme/model");
    thread::spawn(move || {
        let mut loads = 0;
        while !stop.load(Ordering::Relaxed) {
            let printed = hf::successful_output(&job.output().expect("run a job"));
            let seen: Value = serde_json::from_str(&printed).expect("the output is JSON");
            hf::check_snapshot(&seen, &MODEL);
            for dir in [Path::new(seen["snapshot"].as_str().expect("a path")), &by_name] {
                for (name, content) in MODEL {
                    content.check(&dir.join(name)).expect("read a model by its path");
                }
            }
            loads += 1;
        }
        loads
    })
}

#[test]
#[ignore = "daily upgrades: needs the released program"]
fn nothing_fails_during_a_rolling_upgrade() {
    require!(Root);
    let Some(release) = binary::previous() else { return };
    let lab = Arc::new(Lab::new("upgrade"));
    let repos = lab.dir("repos");
    Hub::put(&repos, "acme/model", &MODEL);
    let new_model = |step: usize, node: usize| {
        let weights = Pattern::new((100 + 10 * step + node) as u64, 1 << 20);
        (format!("acme/new-{step}-{node}"), [("model.safetensors", weights)])
    };
    for (repo, files) in (0..5).flat_map(|step| [new_model(step, 1), new_model(step, 4)]) {
        Hub::put(&repos, &repo, &files);
    }
    let hub = Hub::start(&repos);
    let mut cluster = Cluster::empty(&lab, "", None);
    cluster.add_with(Some(release));
    cluster.add_node(&["--upstream", &hub.endpoint()]);
    cluster.grow_to(5);
    let stop = Arc::new(AtomicBool::new(false));
    let pattern = Pattern::new(5, 5 << 20);
    pattern.write(&cluster.path(0, "model")).expect("write");
    for node in 0..5 {
        cluster.node_mut(node).install(None);
        cluster.node_mut(node).prepare_starts(1);
    }
    let mut locks = Vec::new();
    let mut programs = Vec::new();
    for node in 0..5 {
        let model = File::open(cluster.path(node, "model")).expect("open");
        let reading = read_again(model, pattern, Arc::clone(&stop));
        let appending = append_lines(cluster.path(node, &format!("log{node}")), Arc::clone(&stop));
        let loading = load_again(cluster.node(node), &lab, Arc::clone(&stop));
        programs.push((reading, appending, loading));
        let lock = File::create(cluster.path(node, &format!("lock{node}"))).expect("create");
        lock.try_lock().expect("flock");
        locks.push(lock);
    }
    // The gateway is in the middle, so nodes of each release download through one of the other.
    for node in [1, 2, 0, 3, 4] {
        renew(&mut cluster, node, End::Replaced);
        // Nodes keep checking new data while programs write.
        let works = |status: Value| status["healthy"] == true || status["checking"] == true;
        eventually("the cluster works", || works(cluster.status(0)));
        for held in 0..5 {
            let there = File::open(cluster.path((held + 1) % 5, &format!("lock{held}"))).expect("open");
            assert!(there.try_lock().is_err(), "after the upgrade of node {node}, lock {held} was free");
        }
        for asking in [1, 4] {
            let (repo, files) = new_model(node, asking);
            hf::check_snapshot(&hf::json(load_by_name(cluster.node(asking), &lab, &repo)), &files);
        }
    }
    let has_risen = |node| cluster.status(node)["cluster_version"] == hfcache_base::wire::VERSION;
    eventually("the cluster version rises", || (0..5).all(has_risen));
    thread::sleep(Duration::from_secs(2)); // tidy-allow: lets the programs work with the new formats
    stop.store(true, Ordering::Relaxed);
    for (node, (reading, appending, loading)) in programs.into_iter().enumerate() {
        let rounds = reading.join().expect("reading");
        let lines = appending.join().expect("appending");
        let loads = loading.join().expect("loading");
        println!("  node {node}: read {rounds} times, appended {lines} lines, loaded {loads} times");
        assert!(loads > 0, "node {node}");
        let log =
            fs::read_to_string(cluster.path((node + 1) % 5, &format!("log{node}"))).expect("read the log");
        let wanted: Vec<String> = (0..lines).map(|n| n.to_string()).collect();
        assert!(rounds > 0 && log.lines().eq(wanted.iter().map(String::as_str)), "node {node}");
    }
    drop(locks);
    day::in_cluster(&mut cluster, 0);
    cluster.stop_all();
}

/// Whether a thread is in one of these states: `S` waits in the kernel, and `D` cannot be interrupted there.
fn has_thread(process: u32, thread: &str, states: &[&str]) -> bool {
    let threads = fs::read_dir(format!("/proc/{process}/task")).expect("list threads");
    let state =
        threads.flatten().map(|entry| fs::read_to_string(entry.path().join("stat")).unwrap_or_default());
    state.into_iter().any(|stat| states.iter().any(|state| stat.contains(&format!("({thread}) {state}"))))
}

/// To report a changed name to the kernel, a node waits for the lock of the directory. A program may hold
/// that lock while it waits for an answer of this node.
#[test]
fn a_process_is_replaced_while_a_program_waits_for_it_in_a_changed_directory() {
    require!(Root);
    let mut cluster = Cluster::start("in-use", 3);
    fs::write(cluster.path(0, "open"), "x").expect("write");
    let open = File::open(cluster.path(1, "open")).expect("open");
    // Each request of this user waits for a second, and creating a name locks the directory.
    cluster.node(0).json(&["rate", "set", "--uid", "4711", "--ops", "1"]);
    cluster.node_mut(1).prepare_starts(ENDS.len());
    let guard = cluster.node(1).guard();
    let mut ends = ENDS.into_iter().peekable();
    // A busy machine may need several attempts.
    for attempt in 0.. {
        let Some(&end) = ends.peek() else { break };
        assert!(attempt < 30, "the guard never waits for the lock of the directory");
        let [here, there] = [0, 1].map(|node| cluster.path(node, &attempt.to_string()));
        fs::create_dir(&here).expect("mkdir");
        std::os::unix::fs::chown(&here, Some(4711), None).expect("chown");
        let names: Vec<String> = (0..60).map(|n| format!("name{n}")).collect();
        names.iter().for_each(|name| fs::write(here.join(name), "x").expect("write"));
        // The first look recalls the directory, and its result is not cached.
        (0..2).for_each(|_| assert!(names.iter().all(|name| there.join(name).exists())));
        let mut slow = Command::new("setpriv")
            .args(["--reuid=4711", "--regid=4711", "--clear-groups", "mkdir", "new", "next"])
            .current_dir(&there)
            .spawn()
            .expect("start mkdir");
        let other = |dir: &Path, name: &str| dir.join(name).with_extension("other");
        // `mkdir` also waits without the lock, so names keep changing for a while.
        let change = |name: &String| {
            thread::sleep(Duration::from_millis(100)); // tidy-allow: spreads the changes over time
            // The kernel keeps a name only for a moment. Looking at it again needs no lock.
            assert!(there.join(name).exists());
            fs::rename(here.join(name), other(&here, name)).expect("rename on the other node");
        };
        thread::scope(|scope| {
            let changing = scope.spawn(|| names.iter().for_each(change));
            while !changing.is_finished() {
                if has_thread(guard, "relay", &["D"]) {
                    renew(&mut cluster, 1, end);
                    open.read_exact_at(&mut [0], 0).expect("read an open file");
                    ends.next();
                    break;
                }
                thread::sleep(Duration::from_millis(1)); // tidy-allow: `eventually` would miss the moment
            }
        });
        assert!(slow.wait().expect("wait for mkdir").success(), "{end:?}");
        for name in &names {
            assert!(!there.join(name).exists());
            assert_eq!(fs::read(other(&there, name)).expect("read"), b"x");
        }
    }
    cluster.wait_healthy();
}
