//! The Raft leader is killed while other nodes create files.

use hfcache_tests::pattern::Longest;
use hfcache_tests::{Cluster, eventually, measure};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

const FILES: usize = 200;
const WRITERS: usize = 4;
/// The leader is killed after this many acknowledged creates.
const KILL_AT: usize = 50;
/// Files from this number on are only created after the kill, however late that comes.
const AFTER_KILL: usize = 150;

/// Creates a file with its own name as content. The application must not see any error.
fn create(path: &Path, id: &str) {
    let mut file = File::create_new(path).unwrap_or_else(|error| panic!("create {id}: {error}"));
    file.write_all(id.as_bytes()).unwrap_or_else(|error| panic!("write {id}: {error}"));
    file.sync_all().unwrap_or_else(|error| panic!("sync {id}: {error}"));
}

fn listed(dir: &Path) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).expect("list") {
        let entry = entry.expect("list");
        let name = entry.file_name().into_string().expect("UTF-8 names");
        let content = fs::read_to_string(entry.path()).unwrap_or_else(|error| panic!("read {name}: {error}"));
        assert!(found.insert(name.clone(), content).is_none(), "{name} is listed twice");
    }
    found
}

#[test]
fn every_acknowledged_create_is_there_once() {
    let mut cluster = Cluster::start("leader-kill", 3);
    let leader = cluster.leader();
    let others: Vec<usize> = (0..3).filter(|n| *n != leader).collect();
    fs::create_dir(cluster.path(leader, "d")).expect("create the directory");
    let dirs: Vec<PathBuf> = (0..WRITERS).map(|w| cluster.path(others[w % 2], "d")).collect();
    let acknowledged = AtomicUsize::new(0);
    let is_killed = AtomicBool::new(false);
    let worst = thread::scope(|scope| {
        let writers: Vec<_> = dirs
            .iter()
            .enumerate()
            .map(|(w, dir)| {
                let acknowledged = &acknowledged;
                let is_killed = &is_killed;
                scope.spawn(move || {
                    let mut longest = Longest::default();
                    for i in (w..FILES).step_by(WRITERS) {
                        if i >= AFTER_KILL {
                            eventually("the leader is killed", || is_killed.load(Ordering::Relaxed));
                        }
                        let id = format!("id-{i:04}");
                        longest.time(|| create(&dir.join(&id), &id));
                        // Create, rename, remove: a retry must not do any of it twice.
                        if i % 10 == 0 {
                            fs::create_dir(dir.join(format!("dir-{i:04}"))).expect("mkdir");
                            fs::rename(dir.join(format!("dir-{i:04}")), dir.join(format!("renamed-{i:04}")))
                                .expect("rename");
                            fs::remove_dir(dir.join(format!("renamed-{i:04}"))).expect("rmdir");
                        }
                        acknowledged.fetch_add(1, Ordering::Relaxed);
                    }
                    longest
                })
            })
            .collect();
        eventually("the first files are created", || {
            acknowledged.load(Ordering::Relaxed) >= KILL_AT || writers.iter().any(|w| w.is_finished())
        });
        cluster.node_mut(leader).kill();
        let at = acknowledged.load(Ordering::Relaxed);
        is_killed.store(true, Ordering::Relaxed);
        println!("  leader killed after {at} creates");
        writers.into_iter().map(|w| w.join().expect("no error reaches the application")).max()
    });
    measure::record("leader_kill", "longest create", worst.unwrap_or_default().0.as_secs_f64(), "s");

    let want: BTreeMap<String, String> =
        (0..FILES).map(|i| format!("id-{i:04}")).map(|id| (id.clone(), id)).collect();
    for node in &others {
        assert!(listed(&cluster.path(*node, "d")) == want, "all creates, each once, on node {node}");
    }
    cluster.node_mut(leader).start();
    cluster.wait_healthy();
    assert!(listed(&cluster.path(leader, "d")) == want, "all creates, each once, on the old leader");
}
