//! While names change on two nodes, mounts below the mount stay, an overlay on top of it works, and processes
//! keep their working directories and the names of their open files.

use hfcache_tests::{Checks, Cluster, eventually, require, sys};
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The same directory on two nodes, and a local one.
struct Place {
    here: PathBuf,
    there: PathBuf,
    local: PathBuf,
}

type Check = hfcache_tests::Check<Place>;

const CHECKS: &[Check] = &[
    ("a_mount_below_stays", a_mount_below_stays),
    ("an_overlay_above_works", an_overlay_above_works),
    ("everybody_knows_where_he_is", everybody_knows_where_he_is),
    ("open_files_have_their_names", open_files_have_their_names),
];

#[test]
fn names_change_and_nobody_else_notices() {
    require!(Root);
    let cluster = Cluster::start("below", 2);
    let place =
        Place { here: cluster.path(0, ""), there: cluster.path(1, ""), local: cluster.lab().dir("local") };
    Checks::run_all(&place, CHECKS);
}

/// Unmounts when dropped.
struct Mounted(PathBuf);

impl Mounted {
    fn new(kind: &[&str], what: &str, at: &Path) -> Self {
        fs::create_dir_all(at).expect("create a mount point");
        let output = Command::new("mount").args(kind).arg(what).arg(at).output().expect("run mount");
        assert!(output.status.success(), "mount: {}", String::from_utf8_lossy(&output.stderr));
        Self(at.to_owned())
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = sys::umount_lazy(&self.0);
    }
}

/// Changes names on both nodes, in a directory and its parent, and looks them up.
fn change(place: &Place, dir: &str, round: u32) {
    let tops = [&place.here, &place.there];
    for (n, top) in tops.into_iter().enumerate() {
        for part in ["", dir] {
            let new = format!("new-{n}-{round}");
            let old = Path::new(part).join(format!("old-{n}"));
            let new = top.join(part).join(new);
            fs::write(&new, "x").expect("write");
            fs::rename(&new, top.join(&old)).expect("rename");
            for seen in tops {
                assert!(seen.join(&old).exists());
            }
            if round.is_multiple_of(2) {
                fs::remove_file(top.join(&old)).expect("unlink");
            }
        }
    }
}

fn a_mount_below_stays(place: &Place) {
    fs::create_dir_all(place.here.join("cont/datasets")).expect("mkdir");
    // Like in a container: a part of the cache, with another disk mounted below it.
    let _part =
        Mounted::new(&["--bind"], &place.here.join("cont").display().to_string(), &place.local.join("ctr"));
    let inner = place.local.join("ctr/datasets");
    let _scratch = Mounted::new(&["-t", "tmpfs"], "scratch", &inner);
    let _direct = Mounted::new(&["-t", "tmpfs"], "direct", &place.here.join("cont/other"));
    for mounted in [&inner, &place.here.join("cont/other")] {
        fs::write(mounted.join("one"), "one").expect("write");
    }
    for round in 0..8 {
        change(place, "cont", round);
        for mounted in [&inner, &place.here.join("cont/other")] {
            let one = fs::read_to_string(mounted.join("one"));
            assert_eq!(one.ok().as_deref(), Some("one"), "round {round}: {} is gone", mounted.display());
        }
    }
}

fn an_overlay_above_works(place: &Place) {
    fs::create_dir_all(place.here.join("low/sub")).expect("mkdir");
    fs::write(place.here.join("low/sub/f"), "below").expect("write");
    let [up, work] = ["up", "work"].map(|name| place.local.join(name));
    for dir in [&up, &work] {
        fs::create_dir_all(dir).expect("mkdir");
    }
    let low = place.here.join("low");
    let options = format!("lowerdir={},upperdir={},workdir={}", low.display(), up.display(), work.display());
    let at = place.local.join("overlay");
    let _overlay = Mounted::new(&["-t", "overlay", "-o", &options], "overlay", &at);
    for round in 0..8 {
        assert_eq!(fs::read_to_string(at.join("sub/f")).expect("read through the overlay"), "below");
        change(place, "cont", round);
        fs::write(place.there.join(format!("beside-{round}")), "").expect("write");
        assert_eq!(fs::read_to_string(at.join("sub/f")).expect("read through the overlay"), "below");
    }
}

/// Counts how often `getcwd` fails, until its input is closed.
const WHERE: &str = "import os,select,sys
os.chdir(sys.argv[1]); print('inside',flush=True); lost=0
while not select.select([0],[],[],0)[0]:
    try: os.getcwd()
    except FileNotFoundError: lost+=1
print(lost)";

fn everybody_knows_where_he_is(place: &Place) {
    fs::create_dir_all(place.here.join("hub/sub")).expect("mkdir");
    fs::create_dir_all(place.here.join("cont")).expect("mkdir");
    let tops = [&place.here, &place.there];
    let inside = tops.map(|top| {
        let mut python = Command::new("python3");
        python.args(["-c", WHERE]).arg(top.join("hub/sub")).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = python.spawn().expect("run python3");
        let mut lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        assert_eq!(lines.next().expect("a line").expect("read the output"), "inside");
        (child, lines)
    });
    for round in 0..12 {
        change(place, "cont", round);
        for top in tops {
            assert!(top.join("hub/sub").is_dir());
        }
    }
    for (mut child, mut lines) in inside {
        // This closes its input first.
        assert!(child.wait().expect("wait for python3").success());
        assert_eq!(lines.next().expect("a line").expect("read the output"), "0", "failed calls of getcwd");
    }
}

fn open_files_have_their_names(place: &Place) {
    fs::create_dir_all(place.here.join("cont")).expect("mkdir");
    let path = place.here.join("cont/open");
    fs::write(&path, "x").expect("write");
    let file = File::open(&path).expect("open");
    let link = format!("/proc/self/fd/{}", file.as_raw_fd());
    for round in 0..4 {
        change(place, "cont", round);
        assert_eq!(fs::metadata(&path).expect("stat").ino(), file.metadata().expect("stat").ino());
        assert_eq!(fs::read_link(&link).expect("readlink"), path, "round {round}");
    }
    fs::remove_file(place.there.join("cont/open")).expect("unlink on the other node");
    eventually("it is shown as deleted", || {
        let _ = fs::metadata(&path);
        fs::read_link(&link).expect("readlink").display().to_string().ends_with(" (deleted)")
    });
}
