//! Programs follow a growing log, like `tail -f`. The kernel has zeros behind the end in its last page of the file,
//! and none of them may ever reach a program.

use hfcache_tests::Cluster;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread;

const LINE: [u8; 500] = [b'x'; 500];

/// Reads until the log is complete. Returns the offset of the first zero.
fn first_zero(follower: &File, is_complete: impl Fn() -> bool) -> Option<u64> {
    let mut page = [0; 4096];
    let mut at = 0;
    loop {
        let was_complete = is_complete();
        let got = follower.read_at(&mut page, at).expect("read");
        if let Some(zero) = page[..got].iter().position(|byte| *byte == 0) {
            return Some(at + zero as u64);
        }
        if got == 0 && was_complete {
            return None;
        }
        at += got as u64;
    }
}

/// Two programs follow the log at `path` while `write` runs, and a third one keeps asking for its size.
fn follow(path: &Path, write: impl FnOnce() + Send) {
    let followers = [(); 2].map(|()| File::open(path).expect("open"));
    thread::scope(|scope| {
        let writer = scope.spawn(write);
        let is_complete = || writer.is_finished();
        thread::scope(|scope| {
            let zeros = followers.each_ref().map(|file| scope.spawn(move || first_zero(file, is_complete)));
            while !is_complete() {
                fs::metadata(path).expect("stat");
            }
            let zeros = zeros.map(|zero| zero.join().expect("follow"));
            assert_eq!(zeros, [None, None], "zeros in {}", path.display());
        });
    });
}

fn create(path: &Path, mode: &str) -> File {
    let mut options = OpenOptions::new();
    options.create(true).write(true).append(mode.starts_with('a')).read(mode.ends_with('+'));
    options.open(path).expect("create the log")
}

fn no_follower_reads_zeros(cluster: &Cluster) {
    for mode in ["a", "a+", "w"] {
        for round in 0..4 {
            let path = cluster.path(0, &format!("here-{mode}-{round}"));
            let mut log = create(&path, mode);
            follow(&path, || (0..1_000).for_each(|_| log.write_all(&LINE).expect("write")));
        }
    }
    let mut log = create(&cluster.path(1, "there"), "a");
    follow(&cluster.path(0, "there"), || {
        for _ in 0..200 {
            log.write_all(&LINE).and_then(|()| log.sync_all()).expect("write and sync");
        }
    });
}

#[test]
fn followers_read_no_zeros() {
    no_follower_reads_zeros(&Cluster::start("followers", 2));
}

/// With such a kernel, the appends of a descriptor that can also read go through the page cache.
#[test]
fn followers_read_no_zeros_as_on_rhel() {
    let mut cluster = Cluster::start("rhel-followers", 2);
    cluster.node_mut(0).run_as_on_rhel("9.5");
    no_follower_reads_zeros(&cluster);
}
