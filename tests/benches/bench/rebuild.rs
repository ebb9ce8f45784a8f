//! Measures how fast a cluster rebuilds the data of a lost node, and how much readers notice.
//!
//! Eight nodes store data, so chunks have a data shard for each MiB, at most four, and two for parity.
//! Two nodes are lost for good, one after the
//! other, and the rest rebuild their shards: first undisturbed, then while another node, which only mounts,
//! reads files that it has never read. All nodes share one disk, so the speed is compared with copying files
//! of the size of a shard on that disk in the same run, each one synced.

use crate::report;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, Lab, eventually, wait};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// Threads that write files, and that copy them for comparison.
const WRITERS: usize = 8;
const COPIES: usize = 2_000;
/// Files that are read before the loss.
const READS: usize = 1_000;
const PAUSE: Duration = Duration::from_millis(20);
/// Each `status` is a new process that asks all nodes, which readers would notice.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);
const STORAGE: usize = 8;
const VERY_LONG: Duration = Duration::from_secs(7_200);

/// Calls `body` for each number from several threads.
fn in_parallel(count: usize, body: impl Fn(usize) + Sync) {
    let next = AtomicUsize::new(0);
    thread::scope(|scope| {
        for _ in 0..WRITERS {
            scope.spawn(|| {
                loop {
                    let at = next.fetch_add(1, Ordering::Relaxed);
                    if at >= count {
                        return;
                    }
                    body(at);
                }
            });
        }
    });
}

fn name(file: usize) -> String {
    format!("data/{}/{file}", file % 100)
}

/// Reads files one after the other until `ended`. Returns the milliseconds that each one took.
fn read(mount: &Path, files: impl Iterator<Item = usize>, size: u64, ended: impl Fn() -> bool) -> Vec<f64> {
    let mut took = Vec::new();
    for file in files {
        if ended() {
            break;
        }
        let began = Instant::now();
        let bytes = fs::read(mount.join(name(file))).expect("read a file");
        took.push(began.elapsed().as_secs_f64() * 1e3);
        assert!(bytes == Pattern::new(file as u64, size).bytes(), "wrong bytes in file {file}");
        thread::sleep(PAUSE);
    }
    took
}

/// MB/s when files of this size are copied, each one synced.
fn copy_speed(dir: &Path, size: u64) -> f64 {
    let from = dir.join("from");
    fs::write(&from, Pattern::new(1, size).bytes()).expect("write a file");
    let began = Instant::now();
    in_parallel(COPIES, |at| {
        let mut to = File::create_new(dir.join(at.to_string())).expect("create a file");
        to.write_all(&fs::read(&from).expect("read a file")).expect("write a file");
        to.sync_data().expect("sync a file");
    });
    let speed = (size * COPIES as u64) as f64 / 1e6 / began.elapsed().as_secs_f64();
    fs::remove_dir_all(dir).expect("remove a directory");
    speed
}

/// Loses a node with its disk. Returns how many MB it had.
fn lose(cluster: &mut Cluster, node: usize) -> f64 {
    let lost = cluster.status(0)["nodes"][node]["used"].as_u64().expect("the size of its data") as f64 / 1e6;
    cluster.node_mut(node).kill();
    // This keeps the disk of all nodes busy, so it must be over before anything is measured.
    fs::remove_dir_all(cluster.node(node).data()).expect("remove the data of the lost node");
    assert!(Command::new("sync").status().expect("run sync").success());
    lost
}

/// Removes a lost node. Returns the seconds in which the others restore its data.
fn rebuild(cluster: &Cluster, node: usize) -> f64 {
    let data = cluster.node(0).data_arg();
    let id = format!("n{}", node + 1);
    eventually("the node is removed", || {
        cluster.node(0).call(&["node", "remove", &id, "--yes", "--data", &data]).status.success()
    });
    let began = Instant::now();
    wait::poll("the data is rebuilt", VERY_LONG, || {
        thread::sleep(STATUS_INTERVAL);
        let redundancy = &cluster.status(0)["redundancy"];
        if redundancy["full"] == true { Ok(()) } else { Err(redundancy.to_string()) }
    });
    began.elapsed().as_secs_f64()
}

pub fn run(gib: u64, files: usize) {
    assert!(files > 4 * READS, "too few files to read each one only once");
    let size = (gib << 30) / files as u64;
    let lab = Arc::new(Lab::with_timeout("rebuild", VERY_LONG));
    let disk = copy_speed(&lab.dir("copies"), size / size.div_ceil(1 << 20).min(4));
    let mut cluster = Cluster::start_in(&lab, "", STORAGE);
    let reader = cluster.add_node(&["--no-storage"]);
    cluster.wait_healthy();

    let mount: PathBuf = cluster.path(reader, "");
    let create = |dir| fs::create_dir_all(mount.join(format!("data/{dir}"))).expect("create a directory");
    (0..100).for_each(create);
    let began = Instant::now();
    in_parallel(files, |file| {
        fs::write(mount.join(name(file)), Pattern::new(file as u64, size).bytes()).expect("write a file");
    });
    println!("wrote {files} files in {:.0} s", began.elapsed().as_secs_f64());
    cluster.wait_healthy();
    cluster.make_cold(reader);
    let mut before = read(&mount, 0..READS, size, || false);

    let quiet = lose(&mut cluster, STORAGE - 1) / rebuild(&cluster, STORAGE - 1);
    let lost = lose(&mut cluster, STORAGE - 2);
    let ended = AtomicBool::new(false);
    let (busy, mut during) = thread::scope(|scope| {
        let reading = scope.spawn(|| read(&mount, READS..files, size, || ended.load(Ordering::Relaxed)));
        let busy = lost / rebuild(&cluster, STORAGE - 2);
        ended.store(true, Ordering::Relaxed);
        (busy, reading.join().expect("no file is wrong"))
    });

    println!("{gib} GiB in {files} files of {} KiB, on {STORAGE} nodes that share a disk", size >> 10);
    println!("rebuilding: {quiet:.0} MB/s, or {:.0} minutes per TiB", 1.1e6 / 60.0 / quiet);
    println!("copying files of that size on this disk: {disk:.0} MB/s, {:.1} times as fast", disk / quiet);
    println!("rebuilding while somebody reads: {busy:.0} MB/s");
    report("reading a file before", &mut before);
    report("reading a file during", &mut during);
}
