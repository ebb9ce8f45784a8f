//! A node loses changes that it had decided by itself, while programs on its machine go on. They must be
//! told.

use hfcache_tests::{Cluster, binary, day, eventually, sys};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// On a busy machine, the node may record its changes before the fault comes.
const ATTEMPTS: usize = 8;
/// It has no vote, so the cluster works without it.
const VICTIM: usize = 1;

/// Starting a program flushes all files of this process, and that waits for a node that another test has
/// stopped.
fn alone() -> MutexGuard<'static, ()> {
    static ONE: Mutex<()> = Mutex::new(());
    ONE.lock().unwrap_or_else(PoisonError::into_inner)
}

#[track_caller]
fn fails<T: std::fmt::Debug>(what: &str, result: io::Result<T>) {
    assert_eq!(result.expect_err(what).raw_os_error(), Some(libc::EIO), "{what}");
}

/// Closes a copy of the descriptor, like each child process.
fn flush(file: &File) -> io::Result<()> {
    sys::close(file.try_clone()?)
}

/// Works in a directory of its own.
struct Program {
    path: PathBuf,
    dir: File,
    /// Its last bytes are flushed, but not synced.
    out: File,
    reader: File,
    /// Has no changes that could be lost.
    synced: File,
}

impl Program {
    fn start(cluster: &Cluster) -> Self {
        let path = cluster.path(VICTIM, "d");
        fs::create_dir(&path).expect("mkdir");
        let [out, synced, closed] =
            ["out", "synced", "closed"].map(|name| File::create(path.join(name)).expect(name));
        let dir = File::open(&path).expect("open");
        let reader = File::open(path.join("out")).expect("open");
        synced.write_all_at(b"safe", 0).and_then(|()| synced.sync_all()).expect("write and sync");
        out.write_all_at(&[b'x'; 100], 0).and_then(|()| flush(&out)).expect("write and flush");
        closed.write_all_at(b"closed", 0).and_then(|()| sys::close(closed)).expect("write and close");
        File::create(path.join("small")).expect("create");
        Self { path, dir, out, reader, synced }
    }

    fn handles_fail(&self) {
        fails("fsync", self.out.sync_all());
        fails("write", self.out.write_all_at(b"more", 100));
        fails("ftruncate", self.out.set_len(200));
        fails("close", flush(&self.out));
        fails("fsync again", self.out.sync_all());
        fails("fsync of another handle", self.reader.sync_all());
    }

    fn check_reports(self, cluster: &mut Cluster) {
        self.handles_fail();
        cluster.node_mut(VICTIM).kill();
        cluster.node_mut(VICTIM).start();
        wait_writable(cluster);
        self.handles_fail();
        let closed = File::open(self.path.join("closed")).expect("open");
        for (what, file) in
            [("fsync of the directory", &self.dir), ("fsync of a file that was closed", &closed)]
        {
            fails(what, file.sync_all());
            file.sync_all().expect("a loss is reported once");
        }
        self.synced
            .write_all_at(b"!", 4)
            .and_then(|()| self.synced.sync_all())
            .expect("nothing of it was lost");
        let again = File::create(self.path.join("out")).expect("open it again");
        again.write_all_at(b"again", 0).and_then(|()| again.sync_all()).expect("write it again");
        self.handles_fail();
        let there = |name| fs::read_to_string(cluster.path(0, "d").join(name)).expect("read");
        assert_eq!([there("out"), there("synced")], ["again", "safe!"]);
    }
}

fn wait_writable(cluster: &Cluster) {
    eventually("the node accepts changes", || fs::write(cluster.path(VICTIM, "probe"), "").is_ok());
}

/// Looks at the file on the other node. If the victim does not answer, this waits until its session has
/// ended.
fn has_lost_bytes(cluster: &Cluster) -> bool {
    fs::read(cluster.path(0, "d/out")).expect("read on the other node").is_empty()
}

/// Repeats an attempt until it says that bytes were lost.
fn until_lost(attempt: impl Fn() -> bool) {
    let _alone = alone();
    assert!((0..ATTEMPTS).any(|_| attempt()), "the changes were always recorded before the fault");
}

/// `fault` must end with a node that runs, and returns whether bytes were lost.
fn programs_are_told(name: &str, older: Option<PathBuf>, fault: impl Fn(&mut Cluster, &Program) -> bool) {
    until_lost(|| {
        let mut cluster = Cluster::start_older(name, 2, older.clone());
        cluster.node_mut(VICTIM).install(None);
        cluster.node_mut(VICTIM).prepare_starts(2);
        let program = Program::start(&cluster);
        let is_lost = fault(&mut cluster, &program);
        wait_writable(&cluster);
        if is_lost {
            program.check_reports(&mut cluster);
            if older.is_some() {
                cluster.finish_upgrade();
                day::in_cluster(&mut cluster, 0);
            }
        }
        is_lost
    });
}

#[test]
fn programs_are_told_what_was_lost_with_a_session() {
    programs_are_told("lost-session", None, |cluster, program| {
        cluster.node(VICTIM).pause();
        let is_lost = has_lost_bytes(cluster);
        cluster.node(VICTIM).resume();
        if is_lost {
            fails("close before the node has started again", flush(&program.out));
        }
        is_lost
    });
}

#[test]
fn programs_are_told_what_was_lost_with_the_journal() {
    programs_are_told("lost-journal", None, |cluster, _| {
        let node = cluster.node_mut(VICTIM);
        node.kill();
        fs::remove_file(node.data().join("raft/journal")).expect("remove the journal");
        node.start();
        has_lost_bytes(cluster)
    });
}

/// The next process must not continue a file without the lines in the damaged records, which would leave zeros.
#[test]
fn open_files_fail_if_the_handover_log_is_damaged() {
    const LINES: [&str; 3] = ["line-one\n", "line-two\n", "line-three\n"];
    type Damage = fn(&mut Vec<u8>, usize);
    let cases: [(&str, usize, Damage); 4] = [
        ("a changed bit", 1, |log, line| log[line] ^= 1),
        ("a changed bit in the last line", 2, |log, line| log[line] ^= 1),
        ("zeros at the end", 1, |log, line| log[line..].fill(0)),
        ("a missing end", 1, |log, line| log.truncate(line)),
    ];
    let _alone = alone();
    let mut cluster = Cluster::start("damaged-handover", 2);
    cluster.configure(VICTIM, &[("write_back", r#""off""#)]);
    cluster.node_mut(VICTIM).prepare_starts(cases.len());
    for (case, line, damage) in cases {
        let mut file = File::create(cluster.path(VICTIM, case)).expect("create");
        LINES.iter().for_each(|line| file.write_all(line.as_bytes()).expect("write"));
        let node = cluster.node_mut(VICTIM);
        node.kill();
        let path = node.data().join("notes");
        let mut log = fs::read(&path).expect("read the handover log");
        let at = log.windows(LINES[line].len()).rposition(|bytes| bytes == LINES[line].as_bytes());
        damage(&mut log, at.expect("the log has the line"));
        fs::write(&path, log).expect("damage the handover log");
        node.start();
        wait_writable(&cluster);
        for result in [file.write_all(b"line-four\n"), file.sync_all(), sys::close(file)] {
            assert_eq!(result.expect_err(case).raw_os_error(), Some(libc::EBADF), "{case}");
        }
        let saved = fs::read(cluster.path(0, case)).expect("read on the other node");
        assert!(LINES.concat().as_bytes().starts_with(&saved), "{case}: {saved:?}");
    }
}

fn kill_the_process(cluster: &mut Cluster, _: &Program) -> bool {
    cluster.node_mut(VICTIM).kill();
    let is_lost = has_lost_bytes(cluster);
    cluster.node_mut(VICTIM).start();
    is_lost
}

#[test]
fn programs_are_told_what_a_killed_process_has_lost() {
    programs_are_told("lost-process", None, kill_the_process);
}

#[test]
#[ignore = "daily upgrades: needs the released program"]
fn programs_are_told_what_a_killed_release_has_lost() {
    let Some(release) = binary::previous() else { return };
    programs_are_told("lost-release", Some(release), kill_the_process);
}

#[test]
fn programs_are_told_what_the_log_has_refused() {
    until_lost(|| {
        let mut cluster = Cluster::start("lost-rights", 1);
        cluster.add_node(&["--no-storage"]);
        let id = format!("n{}", cluster.status(VICTIM)["node"]);
        // Without the writers, which would keep the next command from starting.
        let Program { dir, reader, out, synced, .. } = Program::start(&cluster);
        drop((out, synced));
        cluster.node(VICTIM).pause();
        cluster.node(0).json(&["node", "allow", &id, "read"]);
        cluster.node(VICTIM).resume();
        if !has_lost_bytes(&cluster) {
            return false;
        }
        fails("fsync", reader.sync_all());
        eventually("the node has started again", || {
            cluster.node(VICTIM).log_text().contains("continuing with open files")
        });
        eventually("its mount works", || fs::read(cluster.path(VICTIM, "d/out")).is_ok());
        fails("fsync in the next process", reader.sync_all());
        fails("fsync of the directory", dir.sync_all());
        true
    });
}
