//! New directories belong to the node that creates them until another one looks
//! (docs/adr/0012-directory-delegations.md).

use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Checks, Cluster, Lab, eventually, measure, sys, wait};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// Sizes that are kept in the inode, in a chunk with other files, and in chunks of their own.
const SIZES: [u64; 4] = [100, 6_000, 60_000, 300_000];

fn pattern(n: u64) -> Pattern {
    Pattern::new(n, SIZES[(n % 4) as usize])
}

/// Writes numbered files until one fails. Returns how many were closed.
fn write_until_it_fails(dir: &Path, closed: &AtomicU64) {
    for n in 0.. {
        if pattern(n).write(&dir.join(format!("f{n}"))).is_err() {
            return;
        }
        closed.store(n + 1, Ordering::SeqCst);
    }
}

/// The number of complete files without a gap. All others must be missing.
fn whole(dir: &Path) -> u64 {
    let names = fs::read_dir(dir).expect("list").count() as u64;
    let mut n = 0;
    while n < names && dir.join(format!("f{n}")).exists() {
        if let Err(error) = pattern(n).check(&dir.join(format!("f{n}"))) {
            // The last one may not have been written yet.
            assert_eq!(n + 1, names, "{error}");
            return n;
        }
        n += 1;
    }
    assert_eq!(n, names, "a later file without an earlier one");
    n
}

#[test]
fn what_is_closed_survives_the_program_and_what_is_synced_the_machine() {
    let mut cluster = Cluster::start("delegations", 3);
    let victim = (cluster.leader() + 1) % 3;
    for (round, loses_machine) in [false, true].into_iter().enumerate() {
        let name = format!("d{round}");
        let dir = cluster.path(victim, &name);
        fs::create_dir(&dir).expect("mkdir");
        let closed = AtomicU64::new(0);
        let guard = cluster.node(victim).guard();
        let synced = thread::scope(|scope| {
            scope.spawn(|| write_until_it_fails(&dir, &closed));
            let wait_for = |count| eventually("files are closed", || closed.load(Ordering::SeqCst) >= count);
            wait_for(20);
            let before = closed.load(Ordering::SeqCst);
            File::open(&dir).and_then(|dir| dir.sync_all()).expect("fsync of a directory");
            wait_for(closed.load(Ordering::SeqCst) + 3);
            cluster.node(victim).kill_at_once();
            // It would let the writer wait for the next process.
            sys::kill(guard, libc::SIGKILL).expect("kill the guard");
            before
        });
        cluster.node_mut(victim).kill();
        if loses_machine {
            // What the kernel would not have written to the disk yet.
            let journal = if cluster.node(victim).is_light() { "journal" } else { "raft/journal" };
            fs::remove_file(cluster.node(victim).data().join(journal)).expect("remove the journal");
        }
        cluster.node_mut(victim).start();
        cluster.wait_healthy();
        let found = whole(&cluster.path((victim + 1) % 3, &name));
        let closed = closed.load(Ordering::SeqCst);
        println!("  {closed} files closed, {synced} of them synced, {found} found");
        assert!(found >= if loses_machine { synced } else { closed });
        assert_eq!(found, whole(&dir));
    }
    cluster.stop_all();
}

#[test]
fn others_wait_for_a_directory_of_a_dead_node_and_then_go_on() {
    let mut cluster = Cluster::start("delegations-dead", 3);
    let victim = (cluster.leader() + 1) % 3;
    let dir = cluster.path(victim, "d");
    let other = cluster.path((victim + 1) % 3, "d");
    fs::create_dir(&dir).expect("mkdir");
    fs::create_dir(dir.join("sub")).expect("mkdir");
    for n in 0..20 {
        pattern(n).write(&dir.join(format!("f{n}"))).expect("write");
    }
    // A look from another node takes the directory back, with everything in it.
    let start = Instant::now();
    assert_eq!(fs::read_dir(&other).expect("list").count(), 21);
    measure::record_time("delegations", "first look from another node", start);
    fs::write(other.join("sub/theirs"), "").expect("write on another node");
    fs::write(dir.join("sub/ours"), "").expect("write on the first node");
    assert_eq!(fs::read_dir(other.join("sub")).expect("list").count(), 2);

    fs::create_dir(dir.join("new")).expect("mkdir");
    for n in 0..10 {
        fs::create_dir(dir.join(format!("new/{n}"))).expect("mkdir");
    }
    File::open(dir.join("new")).and_then(|dir| dir.sync_all()).expect("fsync of a directory");
    fs::write(dir.join("new/last"), "").expect("write");
    cluster.node_mut(victim).kill();
    let start = Instant::now();
    let names = fs::read_dir(other.join("new")).expect("list what the dead node had").count();
    measure::record_time("delegations", "look at what a dead node had", start);
    assert!((10..=11).contains(&names), "{names}");
    fs::write(other.join("new/more"), "").expect("write where the dead node worked");
    cluster.node_mut(victim).start();
    cluster.wait_healthy();
    assert_eq!(fs::read_dir(dir.join("new")).expect("list").count(), names + 1);
    cluster.stop_all();
}

#[test]
fn directories_change_hands_between_healthy_nodes() {
    let mut cluster = Cluster::start("delegations-healthy", 3);
    Checks::run_all(
        &cluster,
        &[
            ("a_busy_node_gets_an_existing_directory", a_busy_node_gets_an_existing_directory),
            ("a_directory_that_others_use_stays_shared", a_directory_that_others_use_stays_shared),
            ("the_kernel_looks_up_directories_only_once", the_kernel_looks_up_directories_only_once),
            ("small_files_can_be_written_again", small_files_can_be_written_again),
            ("other_kernels_show_nothing_old", other_kernels_show_nothing_old),
        ],
    );
    cluster.stop_all();
}

/// How many entries the log gets during some work.
fn entries_for(cluster: &Cluster, work: impl FnOnce()) -> u64 {
    let applied = || cluster.status(0)["applied"].as_u64().expect("a number");
    let before = applied();
    work();
    applied() - before
}

fn a_busy_node_gets_an_existing_directory(cluster: &Cluster) {
    let dir = cluster.path(0, "busy");
    let other = cluster.path(1, "busy");
    fs::create_dir(&dir).expect("mkdir");
    let name = |n: u64| dir.join(format!("f{n}"));
    for n in 0..20 {
        fs::write(name(n), "old").expect("write");
    }
    assert_eq!(fs::read_dir(&other).expect("list").count(), 20);
    // An eighth change could make the node ask for it already.
    let entries = entries_for(cluster, || (0..7).for_each(|n| fs::remove_file(name(n)).expect("unlink")));
    assert!(entries >= 7, "it is everybody's now");
    // The node asks for it after a pause, if it makes eight changes within a second.
    wait::until("changes need no entries of their own", || {
        let entries = entries_for(cluster, || {
            for _ in 0..10 {
                fs::rename(name(7), name(0)).expect("rename");
                fs::rename(name(0), name(7)).expect("rename");
            }
        });
        if entries < 10 { Ok(()) } else { Err(format!("20 changes took {entries} log entries")) }
    });
    fs::remove_file(name(7)).expect("unlink");
    assert_eq!(fs::read_dir(&other).expect("list").count(), 12);
}

/// Somebody has a file open there, and must see what is written as soon as it is closed.
fn a_directory_that_others_use_stays_shared(cluster: &Cluster) {
    let dir = cluster.path(0, "open");
    fs::create_dir(&dir).expect("mkdir");
    fs::write(dir.join("read"), "0000").expect("write");
    let read = File::open(cluster.path(1, "open/read")).expect("open on another node");
    for round in 0..3 {
        // After each recall, the writer's node waits twice as long before it asks for the directory again.
        wait::let_pass(Duration::from_secs(round));
        for n in round * 30..(round + 1) * 30 {
            fs::write(dir.join("read"), format!("{n:04}")).expect("write");
            let mut text = [0; 4];
            read.read_exact_at(&mut text, 0).expect("read");
            assert_eq!(text, format!("{n:04}").as_bytes(), "seen on another node after close");
        }
    }
}

fn the_kernel_looks_up_directories_only_once(cluster: &Cluster) {
    let here = cluster.path(0, "top");
    let there = cluster.path(1, "top");
    fs::create_dir_all(here.join("a/b")).expect("mkdir");
    File::open(&here).and_then(|dir| dir.sync_all()).expect("fsync of a directory");
    let lookups = |cluster: &Cluster| -> u64 {
        let (_, metrics, _) = cluster.node(0).tell(&["status", "--metrics"]);
        let count =
            metrics.lines().find_map(|l| l.strip_prefix("hfcache_request_seconds_count{call=\"lookup\"} "));
        count.expect("count of lookups").parse().expect("a number")
    };
    let before = lookups(cluster);
    for n in 0..100 {
        fs::write(here.join(format!("a/b/f{n}")), "").expect("write");
    }
    let made = lookups(cluster) - before;
    assert!(made < 200, "{made} lookups for 100 files, each of which needs one");

    // Another node can change these names all the same.
    for round in 0..10 {
        let old = format!("a{}", "a".repeat(round));
        let new = format!("a{}", "a".repeat(round + 1));
        assert!(here.join(&old).join("b/f1").exists());
        fs::rename(there.join(&old), there.join(&new)).expect("rename on another node");
        assert!(!here.join(&old).exists() && here.join(&new).join("b/f1").exists());
        fs::write(here.join(&new).join(format!("b/after{round}")), "").expect("write");
    }
    assert_eq!(fs::read_dir(there.join("aaaaaaaaaaa/b")).expect("list").count(), 110);
}

/// Until they are recorded, they share a chunk. It was once freed with the first version of the first file,
/// before the others referred to it.
fn small_files_can_be_written_again(cluster: &Cluster) {
    let dir = cluster.path(0, "again");
    let other = cluster.path(1, "again");
    fs::create_dir(&dir).expect("mkdir");
    let version = |n: u64, round: u64| Pattern::new(2 * n + round, 3_000 + 500 * n);
    for n in 0..20 {
        for round in 0..2 {
            let path = dir.join(n.to_string());
            fs::write(&path, version(n, round).bytes()).expect("write");
            version(n, round).check(&path).expect("read on the same node");
        }
    }
    for n in 0..20 {
        version(n, 1).check(&other.join(n.to_string())).expect("read on another node");
    }
}

/// The directory has just been delegated.
fn other_kernels_show_nothing_old(cluster: &Cluster) {
    for round in 0..3 {
        let dir = cluster.path(0, &format!("d{round}"));
        let other = cluster.path(1, &format!("d{round}"));
        // On a third node, so that the other kernel may cache the names, and the first node has no reason to
        // leave them alone.
        let third = cluster.path(2, &format!("d{round}"));
        fs::create_dir(&third).expect("mkdir");
        (0..30).for_each(|n| fs::write(third.join(n.to_string()), "").expect("write"));
        // The look that recalls it is not cached.
        for _ in 0..2 {
            assert!(other.join("29").exists());
        }
        (0..30).for_each(|n| fs::remove_file(dir.join(n.to_string())).expect("unlink"));
        assert!(!other.join("29").exists(), "round {round}");
    }
}

#[test]
fn a_light_member_decides_by_itself_also_under_a_quota() {
    const INODES: usize = 120;
    let mut cluster = Cluster::empty(&Arc::new(Lab::new("delegations-light")), "", None);
    cluster.grow_to(1);
    let light = cluster.add_node(&["--light"]);
    let top = cluster.path(0, "top");
    fs::create_dir(&top).expect("mkdir");
    cluster.node(0).json(&["quota", "set", &top.to_string_lossy(), "--bytes", "1GiB"]);
    let dir = cluster.path(light, "top/d");
    fs::create_dir(&dir).expect("mkdir");
    let mut count = 0;
    // Until it has reserved a part of the quota, the log creates the files, and gives them low numbers.
    wait::until("the light member creates files by itself", || {
        for n in count..count + 12 {
            pattern(n).write(&dir.join(format!("f{n}"))).expect("write");
        }
        count += 12;
        let ino = fs::metadata(dir.join(format!("f{}", count - 1))).expect("stat").ino();
        (ino > u64::from(u32::MAX)).then_some(()).ok_or_else(|| format!("inode {ino}"))
    });
    // Two small ones, for which `close` waits for nobody.
    for n in count..count + 2 {
        pattern(n).write(&dir.join(format!("f{n}"))).expect("write");
    }
    cluster.node_mut(light).kill();
    cluster.node_mut(light).start();
    cluster.wait_healthy();
    assert_eq!(whole(&top.join("d")), count + 2);

    let full = cluster.path(0, "full");
    fs::create_dir(&full).expect("mkdir");
    cluster.node(0).json(&["quota", "set", &full.to_string_lossy(), "--inodes", &INODES.to_string()]);
    let dirs = [cluster.path(light, "full/a"), full.join("b")];
    dirs.iter().for_each(|dir| fs::create_dir(dir).expect("mkdir"));
    let create = |n: usize| fs::write(dirs[n % 2].join(n.to_string()), "").map_err(|e| e.kind());
    for n in 3..INODES {
        assert_eq!(create(n), Ok(()), "inode {n}");
    }
    assert_eq!([INODES, INODES + 1].map(create), [Err(ErrorKind::QuotaExceeded); 2]);
    cluster.stop_all();
}
