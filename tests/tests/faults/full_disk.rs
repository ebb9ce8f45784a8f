//! Full disks: no node crashes, deleting works, and everything recovers when there is space again.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, Lab, eventually, require, sys, wait, xattr};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

const DISK: u64 = 256 << 20;
/// The attributes of so many files would take half of a disk.
const FILES_MAX: u64 = 2_000;

/// Another program fills a disk until only `left` bytes are free.
fn fill(disk: &Path, name: &str, left: u64) {
    let mut file = File::create(disk.join(name)).expect("create a file");
    let mut part = vec![7; 64 << 10];
    while sys::space(disk).expect("statfs").available > left {
        match file.write_all(&part) {
            Ok(()) => {}
            Err(e) if e.kind() == ErrorKind::StorageFull && part.len() > 512 => part.truncate(part.len() / 2),
            Err(e) if e.kind() == ErrorKind::StorageFull => break,
            Err(e) => panic!("fill a disk: {e}"),
        }
    }
    file.sync_all().expect("sync");
}

/// Creates small files with large attributes on all nodes at once, until so many were refused. Returns how
/// many were created.
fn small_files(cluster: &Cluster, refusals: u64) -> u64 {
    let next = AtomicU64::new(0);
    let made = AtomicU64::new(0);
    let refused = AtomicU64::new(0);
    thread::scope(|scope| {
        for lane in 0..12 {
            let next = &next;
            let made = &made;
            let refused = &refused;
            scope.spawn(move || {
                while refused.load(Ordering::Relaxed) < refusals {
                    let n = next.fetch_add(1, Ordering::Relaxed);
                    assert!(made.load(Ordering::Relaxed) < FILES_MAX, "more files were created than fit");
                    let path = cluster.path(lane % 3, &format!("small/{n}"));
                    let write = || {
                        fs::write(&path, [n as u8; 4_000])?;
                        xattr::set(&path, "user.large", &[n as u8; 60_000])
                    };
                    match write() {
                        Ok(()) => made.fetch_add(1, Ordering::Relaxed),
                        Err(e) => {
                            assert_eq!(e.kind(), ErrorKind::StorageFull, "{e}");
                            refused.fetch_add(1, Ordering::Relaxed)
                        }
                    };
                }
            });
        }
    });
    made.into_inner()
}

/// Changes that need no space, on all nodes at once: their log must not use up what is left.
fn change(cluster: &Cluster, paths: &[PathBuf], times: usize) {
    thread::scope(|scope| {
        for lane in 0..12 {
            scope.spawn(move || {
                for n in (lane..times).step_by(12) {
                    let name = paths[n % paths.len()].file_name().expect("a name");
                    let path = cluster.path(lane % 3, "small").join(name);
                    let mode = 0o600 | (n / paths.len() % 64) as u32;
                    fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("chmod while full");
                }
            });
        }
    });
}

/// Every node responds, has a quorum and reports the full disks.
fn all_know(cluster: &Cluster) {
    for node in 0..cluster.len() {
        // A busy node can be without its lease for a moment.
        wait::until("the full disks are reported", || {
            let status = cluster.status(node);
            let problems = status["problems"].as_array().expect("a list");
            let is_named = |p: &&serde_json::Value| p.as_str().is_some_and(|p| p.contains("disk is full"));
            let are_named = problems.iter().filter(is_named).count() == cluster.len();
            let is_known = are_named && status["quorum"] == true && status["healthy"] == false;
            if is_known { Ok(()) } else { Err(status.to_string()) }
        });
    }
}

/// Blocks used by the local copies of all nodes.
fn copy_blocks(cluster: &Cluster) -> u64 {
    let files = |node| fs::read_dir(cluster.node(node).data().join("hot")).expect("list").flatten();
    (0..cluster.len()).flat_map(files).filter_map(|file| file.metadata().ok()).map(|stat| stat.blocks()).sum()
}

/// Free space as shown by `df` on a node.
fn left(cluster: &Cluster, node: usize) -> u64 {
    sys::space(&cluster.path(node, "")).expect("statfs").available
}

#[test]
fn small_files_on_full_disks_take_no_node_down() {
    fill_up("full-disk", sys::mount_tmpfs, 100);
}

#[test]
#[ignore = "daily cluster: takes two minutes"]
fn thousands_of_small_files_on_a_full_ext4() {
    fill_up("full-ext4", sys::mount_ext4, 20_000);
}

fn fill_up(name: &str, mount: fn(&Path, u64) -> io::Result<()>, refusals: u64) {
    require!(Root);
    let lab = Arc::new(Lab::new(name));
    let mut cluster = Cluster::empty(&lab, "", None);
    let mut disks: Vec<PathBuf> = Vec::new();
    for i in 0..3 {
        let disk = lab.dir(&format!("disk{i}"));
        mount(&disk, DISK).expect("mount a small disk");
        cluster.add_node_at(Some(disk.join("data")), &[]);
        disks.push(disk);
    }
    cluster.wait_healthy();
    fs::create_dir(cluster.path(0, "small")).expect("mkdir");
    let before = Pattern::new(1, 300_000);
    before.write(&cluster.path(0, "before")).expect("write while there is space");

    let roomy = left(&cluster, 1);
    assert!(roomy > 64 << 20 && roomy < 2 * DISK, "{roomy} bytes are free");

    // Another program uses most of the disks, so that nothing large fits any more.
    for disk in &disks {
        fill(disk, "others", 16 << 20);
    }
    eventually("hot copies are deleted, whoever fills the disk", || copy_blocks(&cluster) == 0);
    // Without `settle` or `status`, to show that the worker `disk-space` runs by itself.
    eventually("the log has a warning", || cluster.node(0).log_text().contains("the disks are full"));
    let error = Pattern::new(2, 8 << 20).write(&cluster.path(1, "large")).expect_err("it does not fit");
    assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
    eventually("df shows full disks", || (0..3).all(|node| left(&cluster, node) == 0));
    let made = small_files(&cluster, refusals);
    println!("created {made} small files");
    all_know(&cluster);

    // Then fill the rest, to the last byte.
    for disk in &disks {
        fill(disk, "more", 0);
    }
    all_know(&cluster);
    before.check(&cluster.path(2, "before")).expect("older files are intact");
    let names: Vec<PathBuf> =
        fs::read_dir(cluster.path(1, "small")).expect("list").map(|e| e.expect("list").path()).collect();
    assert!(names.len() as u64 >= made, "{} of {made} small files are there", names.len());
    change(&cluster, &names, refusals as usize);
    all_know(&cluster);
    for name in names.iter().take(names.len() / 2) {
        fs::remove_file(name).expect("delete while full");
    }
    for disk in &disks {
        fill(disk, "again", 0);
    }
    cluster.stop_all();
    for disk in &disks {
        fill(disk, "stopped", 0);
        // ext4 reserves some blocks.
        assert!(sys::space(disk).expect("statfs").available < 64 << 10);
    }
    for node in 0..3 {
        cluster.node_mut(node).spawn();
    }
    for node in 0..3 {
        cluster.node_mut(node).wait_up();
    }
    eventually("all nodes respond", || (0..3).all(|node| cluster.status(node)["quorum"] == true));
    before.check(&cluster.path(2, "before")).expect("older files are intact");
    for name in names.iter().skip(names.len() / 2) {
        fs::remove_file(name).expect("delete after a start with a full disk");
    }

    // Logged once per run, not for every refused file.
    for node in 0..3 {
        // The name of the test is in each path.
        let log = cluster.node(node).log_text().replace(name, "");
        let output = log.lines().filter(|line| line.contains("full")).count();
        assert!((1..12).contains(&output), "{output} lines about full disks");
    }

    // Free the space again.
    for disk in &disks {
        for name in ["others", "more", "again", "stopped"] {
            fs::remove_file(disk.join(name)).expect("delete");
        }
    }
    eventually("small files fit again", || fs::write(cluster.path(0, "new"), "new").is_ok());
    let large = Pattern::new(3, 4 << 20);
    eventually("large files fit again", || {
        let path = cluster.path(1, "later");
        let _failed_before = fs::remove_file(&path);
        large.write(&path).is_ok()
    });
    large.check(&cluster.path(2, "later")).expect("read");
    eventually("df shows free space", || (0..3).all(|node| left(&cluster, node) > roomy / 2));
    cluster.wait_healthy();
}
