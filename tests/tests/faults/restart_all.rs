//! All nodes die at once and are started again.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, eventually, measure, sys};
use std::os::unix::fs::{MetadataExt, symlink};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;
use std::{fs, thread};

/// A file whose `write` has returned.
type Written = (String, Pattern);

/// In the metadata, as copies, and erasure-coded. The first writer has a file of two chunks, too.
const SIZES: [u64; 5] = [10, 4_000, 100_000, 300_000, 3 << 20];
const LARGE: u64 = 17 << 20;

#[test]
fn everything_acknowledged_survives_the_death_of_all() {
    let mut cluster = Cluster::start("restart-all", 3);
    let mut acknowledged: Vec<Written> = Vec::new();
    for round in 0..2u64 {
        let stop = AtomicBool::new(false);
        let counts = [0; 3].map(AtomicUsize::new);
        let guards = [0, 1, 2].map(|node| cluster.node(node).guard());
        let dirs: Vec<_> = (0..3).map(|n| (n, cluster.path(n, &format!("r{round}n{n}")))).collect();
        let killed = thread::scope(|scope| {
            let writers: Vec<_> = dirs
                .iter()
                .map(|(n, dir)| {
                    let stop = &stop;
                    let count = &counts[*n];
                    scope.spawn(move || {
                        let mut done: Vec<Written> = Vec::new();
                        fs::create_dir(dir).expect("create a writer's directory");
                        for i in 0u64.. {
                            let len = if (*n, i) == (0, 0) { LARGE } else { SIZES[i as usize % SIZES.len()] };
                            let pattern = Pattern::new(round << 40 | (*n as u64) << 32 | i, len);
                            match pattern.write(&dir.join(format!("f{i}"))) {
                                Ok(_) => done.push((format!("r{round}n{n}/f{i}"), pattern)),
                                Err(_) if stop.load(Ordering::Relaxed) => break,
                                Err(error) => panic!("write {i} before the kill: {error}"),
                            }
                            count.fetch_add(1, Ordering::Relaxed);
                        }
                        done
                    })
                })
                .collect();
            eventually("each writer has a file of each size", || {
                let is_enough = counts.iter().all(|count| count.load(Ordering::Relaxed) > SIZES.len());
                is_enough || writers.iter().any(|writer| writer.is_finished())
            });
            stop.store(true, Ordering::Relaxed);
            cluster.kill_all();
            // They would let the writers wait for the next process.
            for guard in guards {
                sys::kill(guard, libc::SIGKILL).expect("kill a guard");
            }
            writers.into_iter().flat_map(|w| w.join().expect("a writer finishes")).collect::<Vec<_>>()
        });
        // The older files have survived once already, so they are only read on one node.
        let old = acknowledged.len();
        acknowledged.extend(killed);
        let start = Instant::now();
        cluster.start_all();
        measure::record_time("restart_all", "all killed at once, healthy again after", start);
        for (n, (path, pattern)) in acknowledged.iter().enumerate() {
            for node in if n < old { n % 3..n % 3 + 1 } else { 0..3 } {
                pattern.check(&cluster.path(node, path)).expect("acknowledged files are intact");
            }
        }
    }
    assert!(acknowledged.len() > 2 * 3 * SIZES.len());
}

/// A clean stop and start change nothing, to the nanosecond.
#[test]
fn a_clean_restart_changes_nothing() {
    let mut cluster = Cluster::start("clean-restart", 3);
    let root = cluster.path(0, "d");
    fs::create_dir(&root).expect("mkdir");
    for i in 0..12u64 {
        Pattern::new(i, i.pow(4) * 200).write(&root.join(format!("f{i}"))).expect("write");
        symlink(format!("f{i}"), root.join(format!("l{i}"))).expect("symlink");
    }
    let stats = |cluster: &Cluster, node: usize| {
        let mut all: Vec<_> = fs::read_dir(cluster.path(node, "d"))
            .expect("list")
            .map(|e| e.expect("list"))
            .map(|e| {
                let m = e.metadata().expect("stat");
                (
                    e.file_name(),
                    m.ino(),
                    m.mode(),
                    m.size(),
                    m.mtime(),
                    m.mtime_nsec(),
                    m.ctime(),
                    m.ctime_nsec(),
                )
            })
            .collect();
        all.sort();
        all
    };
    let before = stats(&cluster, 1);
    assert_eq!(before.len(), 24);
    cluster.stop_all();
    cluster.start_all();
    for node in 0..3 {
        assert!(stats(&cluster, node) == before, "node {node} shows the same");
        for i in 0..12u64 {
            Pattern::new(i, i.pow(4) * 200).check(&cluster.path(node, &format!("d/l{i}"))).expect("read");
        }
    }
}
