//! Measures programs that work with many small files, on a mount and on the local disk in turns, and what
//! other nodes notice.
//!
//! Three nodes store data, and two only mount. Needs `tar`, `git`, and `pip` with a package index.

use crate::{percentile, report};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, Lab};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

const FILES: u64 = 3_000;
const DIRECTORIES: u64 = 480;
const ROUNDS: usize = 3;
const EXTRACT: &str = "tar xf $INPUT/tree.tar";
const PROGRAMS: [(&str, &str); 4] = [
    ("tar x", EXTRACT),
    ("rm -rf", "rm -rf tree"),
    ("git clone", "git clone -q file://$INPUT/tree clone"),
    (
        "pip install",
        "python3 -m pip install -q --no-index --find-links $INPUT/wheels --target site huggingface_hub",
    ),
];

/// Runs a command in a directory, and syncs the result. Returns the seconds for both.
fn shell(command: &str, input: &Path, dir: &Path) -> f64 {
    let began = Instant::now();
    // The kernel does not pass `syncfs` on to the mount, but there, `fsync` of a directory covers everything.
    let script = format!("{command} && sync . && sync -f .");
    let done = Command::new("sh")
        .args(["-c", &script])
        .env("INPUT", input)
        .current_dir(dir)
        .output()
        .expect("run a shell");
    assert!(done.status.success(), "{command}: {}", String::from_utf8_lossy(&done.stderr));
    began.elapsed().as_secs_f64()
}

/// Files of 256 bytes to 64 KiB as an archive and a repository, and Python packages.
fn prepare(input: &Path) {
    for file in 0..FILES {
        let dir = input.join(format!("tree/{}/{}", file % 20, file % DIRECTORIES));
        fs::create_dir_all(&dir).expect("create a directory");
        fs::write(dir.join(file.to_string()), Pattern::new(file, 256 << (file % 9)).bytes())
            .expect("write a file");
    }
    shell("tar cf tree.tar tree && python3 -m pip download -q -d wheels huggingface_hub", input, input);
    shell(
        "git init -q && git add . && git -c user.name=a -c user.email=a@b commit -qm a && git gc -q",
        input,
        &input.join("tree"),
    );
}

/// In milliseconds.
fn stat(path: &Path) -> f64 {
    let began = Instant::now();
    fs::metadata(path).expect("stat");
    began.elapsed().as_secs_f64() * 1e3
}

fn compare(input: &Path, places: [&Path; 2]) {
    let mut seconds = PROGRAMS.map(|_| [Vec::new(), Vec::new()]);
    for round in 0..ROUNDS {
        for (at, place) in places.iter().enumerate() {
            let dir = place.join(round.to_string());
            fs::create_dir(&dir).expect("create a directory");
            shell("sync", input, &dir);
            for ((_, command), seconds) in PROGRAMS.iter().zip(&mut seconds) {
                seconds[at].push(shell(command, input, &dir));
            }
        }
    }
    for ((name, _), seconds) in PROGRAMS.iter().zip(seconds) {
        let [mount, disk] = seconds.map(|mut seconds| percentile(&mut seconds, 50));
        println!("{name}: {mount:.2} s, {:.1} times the {disk:.2} s on the local disk", mount / disk);
    }
}

/// Another node looks at the last of some files that were just written.
fn look(here: &Path, there: &Path, files: usize) {
    let mut first = Vec::new();
    let mut second = Vec::new();
    for round in 0..20 {
        let dir = format!("look-{files}-{round}");
        fs::create_dir(here.join(&dir)).expect("create a directory");
        for file in 1..=files {
            fs::write(here.join(format!("{dir}/{file}")), [1; 16 << 10]).expect("write a file");
        }
        let last = there.join(format!("{dir}/{files}"));
        first.push(stat(&last));
        second.push(stat(&last));
    }
    report(&format!("first look after {files} new files"), &mut first);
    report("  second look", &mut second);
}

/// Another node looks at one old file after the other, and at the directory that an archive is extracted in.
fn watch(input: &Path, here: &Path, there: &Path) {
    fs::create_dir(here.join("watched")).expect("create a directory");
    let mut beside = Vec::new();
    let mut top = Vec::new();
    thread::scope(|scope| {
        let tar = scope.spawn(|| shell(EXTRACT, input, &here.join("watched")));
        for file in (0..FILES).cycle().take_while(|_| !tar.is_finished()) {
            beside.push(stat(&there.join(format!("0/clone/{}/{}/{file}", file % 20, file % DIRECTORIES))));
            top.push(stat(&there.join("watched")));
            thread::sleep(Duration::from_millis(2));
        }
    });
    report("stat of other files during tar x", &mut beside);
    report("stat of its target directory", &mut top);
}

pub fn run() {
    let lab = Arc::new(Lab::with_timeout("small-files", Duration::from_secs(1_800)));
    let input = lab.dir("input");
    prepare(&input);
    let mut cluster = Cluster::start_in(&lab, "", 3);
    let clients = [(); 2].map(|()| cluster.add_node(&["--no-storage"]));
    cluster.wait_healthy();
    let [here, there] = clients.map(|node| cluster.path(node, ""));
    compare(&input, [&here, &lab.dir("local")]);
    for files in [1, 100] {
        look(&here, &there, files);
    }
    watch(&input, &here, &there);
}
