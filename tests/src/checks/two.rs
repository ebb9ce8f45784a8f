//! Helpers for checks that do something on one node and look at it on another.

use crate::wait::HANGS_AFTER;
use crate::{Checks, Cluster, within};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A name and a function.
pub type Check = (&'static str, fn(&Two));

/// Runs checks on a cluster, each in its own new directory.
pub fn on_cluster(name: &str, all: &[Check]) {
    let cluster = Cluster::start(name, 3);
    run(&cluster.path(0, ""), &cluster.path(1, ""), all);
}

/// Runs checks on the local file system instead, to prove that the checks themselves are correct.
pub fn on_local(name: &str, all: &[Check]) {
    let root = crate::binary::target_dirs().0.join(format!("hfcache-tests/{name}-{}", std::process::id()));
    fs::create_dir_all(&root).expect("create a local directory");
    run(&root, &root, all);
    fs::remove_dir_all(root).expect("remove the directory");
}

fn run(a: &Path, b: &Path, all: &[Check]) {
    let mut checks = Checks::default();
    for &(name, body) in all {
        let two = Two { a: a.join(name), b: b.join(name) };
        checks.run(name, || {
            fs::create_dir(&two.a).expect("create the check's directory");
            within(HANGS_AFTER, name, move || body(&two));
        });
    }
    checks.finish();
}

/// A new directory, as seen on two nodes.
#[derive(Clone, Debug)]
pub struct Two {
    pub a: PathBuf,
    pub b: PathBuf,
}

impl Two {
    /// A path in the directory, on each node.
    pub fn both(&self, name: &str) -> (PathBuf, PathBuf) {
        (self.a.join(name), self.b.join(name))
    }
}

/// The errno of a call that must fail.
#[track_caller]
pub fn errno<T: std::fmt::Debug>(result: std::io::Result<T>) -> i32 {
    result.expect_err("the call must fail").raw_os_error().expect("an OS error")
}

#[track_caller]
pub fn write(path: &Path, bytes: &[u8]) {
    fs::write(path, bytes).unwrap_or_else(|error| panic!("write {}: {error}", path.display()));
}

#[track_caller]
pub fn read(path: &Path) -> Vec<u8> {
    fs::read(path).unwrap_or_else(|error| panic!("read {}: {error}", path.display()))
}

/// Does not follow symlinks.
#[track_caller]
pub fn stat(path: &Path) -> fs::Metadata {
    fs::symlink_metadata(path).unwrap_or_else(|error| panic!("stat {}: {error}", path.display()))
}

/// Access time, in seconds and nanoseconds.
pub fn atime(path: &Path) -> (i64, i64) {
    let found = stat(path);
    (found.atime(), found.atime_nsec())
}

/// The names in a directory, sorted.
pub fn names(dir: &Path) -> Vec<String> {
    let mut names: Vec<String> = fs::read_dir(dir)
        .expect("list a directory")
        .map(|e| e.expect("list a directory").file_name().into_string().expect("UTF-8 names"))
        .collect();
    names.sort();
    names
}

/// Compares the attributes that must be the same on all nodes.
#[track_caller]
pub fn same_stat(a: &Path, b: &Path) {
    let x = stat(a);
    let y = stat(b);
    let of = |m: &fs::Metadata| {
        let times = [(m.mtime(), m.mtime_nsec()), (m.ctime(), m.ctime_nsec())];
        (m.ino(), m.mode(), m.nlink(), m.uid(), m.gid(), m.size(), times)
    };
    assert_eq!(of(&x), of(&y), "{} differs between nodes", a.display());
}
