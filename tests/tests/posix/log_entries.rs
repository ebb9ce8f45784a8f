//! How many log entries everyday work with small files costs. Each one is a round trip to the leader that all
//! nodes apply, so their number decides how fast archives are unpacked. `HFCACHE_SMALL_FILES` sets how many
//! files to use.

use hfcache_tests::conformance::setting;
use hfcache_tests::{Cluster, eventually, measure, sys};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

/// Entries for directories, and those that nodes add by themselves, during one step.
const OTHERS: u64 = 25;

struct Bench {
    cluster: Cluster,
    files: u64,
    too_many: Vec<String>,
}

impl Bench {
    fn applied(&self) -> u64 {
        self.cluster.status(0)["applied"].as_u64().expect("the newest change is a number")
    }

    /// A new cluster learns within a second what all of its nodes support.
    fn wait_until_fast(&self) {
        let mut attempt = 0;
        eventually("small files need no log entries of their own", || {
            attempt += 1;
            let dir = self.cluster.path(0, &format!("probe-{attempt}"));
            fs::create_dir(&dir).expect("mkdir");
            let before = self.applied();
            (0..20).for_each(|n| fs::write(dir.join(n.to_string()), "").expect("write"));
            self.applied() - before < 20
        });
    }

    /// Does something with all files, which may cost `most` log entries for each.
    fn step(&mut self, what: &str, most: f64, work: impl FnOnce()) {
        let before = self.applied();
        let start = Instant::now();
        work();
        measure::record_rate("log-entries", what, self.files, start);
        let each = (self.applied() - before) as f64 / self.files as f64;
        measure::record("log-entries", what, each, "per file");
        if each > most + OTHERS as f64 / self.files as f64 {
            self.too_many.push(format!("{what}: {each:.2} log entries per file instead of {most}"));
        }
    }
}

#[track_caller]
fn run(program: &str, arguments: &[&str]) {
    let output = Command::new(program).args(arguments).output().expect("start a program");
    assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
}

fn text(path: &Path) -> &str {
    path.to_str().expect("paths of tests are UTF-8")
}

/// Files of this size on a local disk, with an old date and permissions that differ from those of a new file.
fn source(root: &Path, files: u64, size: usize) -> PathBuf {
    let dir = root.join(format!("of-{size}"));
    fs::create_dir(&dir).expect("mkdir");
    for n in 0..files {
        let path = dir.join(format!("file-{n}"));
        fs::write(&path, vec![n as u8; size]).expect("write");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).expect("chmod");
        sys::set_times(&path, Some((1_600_000_000, 5)), Some((1_600_000_000, 5))).expect("utimensat");
    }
    dir
}

/// What `pip` does for each module: write it, then compile it to a temporary file and rename that.
fn install_packages(dir: &Path, files: u64) {
    let compiled = dir.join("__pycache__");
    fs::create_dir_all(&compiled).expect("mkdir");
    for n in 0..files {
        fs::write(dir.join(format!("m{n}.py")), vec![b'#'; 6_000]).expect("write");
        let temporary = compiled.join(format!("m{n}.pyc.1"));
        fs::write(&temporary, vec![1; 3_000]).expect("write");
        fs::rename(&temporary, compiled.join(format!("m{n}.pyc"))).expect("rename");
    }
}

/// What `huggingface_hub` does for each file of a snapshot.
fn download(repo: &Path, files: u64) {
    let blobs = repo.join("blobs");
    let snapshot = repo.join("snapshots/main");
    fs::create_dir_all(&blobs).expect("mkdir");
    fs::create_dir_all(&snapshot).expect("mkdir");
    for n in 0..files {
        let incomplete = blobs.join(format!("{n}.incomplete"));
        fs::write(&incomplete, vec![n as u8; 4_096]).expect("write");
        fs::rename(&incomplete, blobs.join(n.to_string())).expect("rename");
        symlink(format!("../../blobs/{n}"), snapshot.join(n.to_string())).expect("symlink");
    }
}

#[test]
fn small_files_cost_few_log_entries() {
    let files = setting("HFCACHE_SMALL_FILES", 50);
    let cluster = Cluster::start("log-entries", 3);
    let local = cluster.lab().dir("source");
    let mount = cluster.path(0, "files");
    fs::create_dir(&mount).expect("mkdir");
    let shared = cluster.path(0, "shared");
    fs::create_dir(&shared).expect("mkdir");
    cluster.node(0).json(&["share", "set", text(&shared)]);
    let mut bench = Bench { cluster, files, too_many: Vec::new() };
    bench.wait_until_fast();
    for (size, place, most) in [(4_096, &mount, 0.5), (16_384, &shared, 0.5)] {
        let dir = source(&local, files, size);
        let archive = local.join(format!("{size}.tar"));
        run("tar", &["-cf", text(&archive), "-C", text(&local), &format!("of-{size}")]);
        bench.step(&format!("tar -x, {size} bytes"), most, || {
            run("tar", &["-xf", text(&archive), "-C", text(place)]);
        });
        bench.step(&format!("cp -a, {size} bytes"), most, || {
            run("cp", &["-a", text(&dir), text(&place.join(format!("copy-{size}")))]);
        });
    }
    let copy = mount.join("copy-4096");
    bench.step("chown -R to the same owner", 0.0, || {
        run("chown", &["-R", &sys::uid().to_string(), text(&copy)]);
    });
    bench.step("install packages", 0.5, || install_packages(&mount.join("packages"), files));
    bench.step("download a snapshot", 0.5, || download(&mount.join("models--a--b"), files));
    bench.step("rm -rf", 1.0, || run("rm", &["-rf", text(&copy)]));
    assert!(bench.too_many.is_empty(), "{}", bench.too_many.join("\n"));
    bench.cluster.stop_all();
}

#[test]
fn appending_a_line_costs_no_log_entry() {
    const LINES: u64 = 4_000;
    let mut bench = Bench { cluster: Cluster::start("log-lines", 3), files: 1, too_many: Vec::new() };
    let [written, seen] = [0, 1].map(|node| bench.cluster.path(node, "log"));
    let lines = Vec::from_iter((0..LINES).map(|step| format!("step {step:08} loss 0.123456 lr 0.000100\n")));
    bench.step("append 4,000 lines", 100.0, || {
        let mut log = File::options().append(true).create(true).open(written).expect("open");
        lines.iter().for_each(|line| log.write_all(line.as_bytes()).expect("append"));
    });
    assert!(bench.too_many.is_empty(), "{}", bench.too_many.join("\n"));
    assert!(fs::read_to_string(seen).expect("read") == lines.concat(), "another node reads other lines");
    bench.cluster.stop_all();
}
