//! The kernel reads files by itself if their copy on this node is complete and nobody changes them (Linux 6.9
//! or newer).

use hfcache_tests::pattern::Pattern;
use hfcache_tests::sys::{self, Map, MapKind};
use hfcache_tests::wait::{HANGS_AFTER, let_pass};
use hfcache_tests::{Cluster, eventually};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;
use std::{io, thread};

const SIZE: u64 = 5 << 20;
/// How long to try a read that may well block until the node runs again.
const SHORT_WAIT: Duration = Duration::from_secs(1);

/// A program that another test starts would keep the files of this one open for a moment.
fn alone() -> MutexGuard<'static, ()> {
    static ONE: Mutex<()> = Mutex::new(());
    ONE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether an open file can be read and mapped while the process of its node is stopped.
fn is_passed(cluster: &Cluster, node: usize, file: &File, content: &Pattern) -> bool {
    is_passed_within(cluster, node, file, content, HANGS_AFTER)
}

fn is_passed_within(cluster: &Cluster, node: usize, file: &File, content: &Pattern, limit: Duration) -> bool {
    sys::drop_cached(file).expect("drop cached pages");
    let (send, receive) = mpsc::channel();
    cluster.node(node).pause();
    let seen = thread::scope(|scope| {
        scope.spawn(move || {
            let mut memory = Vec::new();
            let bytes = sys::aligned(&mut memory, SIZE as usize);
            file.read_exact_at(bytes, 0).expect("read");
            let mapped = Map::new(file, SIZE as usize, MapKind::Read).expect("map").to_vec();
            // Nobody waits if it took too long.
            let _ = send.send((bytes.to_vec(), mapped));
        });
        let seen = receive.recv_timeout(limit);
        cluster.node(node).resume();
        seen
    });
    let Ok((bytes, mapped)) = seen else { return false };
    assert!(bytes == content.bytes() && mapped == bytes);
    true
}

/// Opens a file until it is passed. That takes a moment after another program has read it: the node does not
/// know yet that it is closed.
fn open_passed(cluster: &Cluster, node: usize, name: &str, content: &Pattern) -> File {
    let path = cluster.path(node, name);
    // From now on, this node has a copy.
    content.check(&path).expect("read");
    let mut opened = None;
    eventually("the kernel reads the file", || {
        drop(opened.take());
        thread::sleep(Duration::from_millis(100)); // tidy-allow: the kernel reports a close a moment later
        let file = File::open(&path).expect("open");
        is_passed_within(cluster, node, opened.insert(file), content, SHORT_WAIT)
    });
    opened.expect("an open file")
}

#[test]
fn files_that_nobody_changes_are_read_without_the_node() {
    let _alone = alone();
    let mut cluster = Cluster::start("passthrough", 2);
    let blobs = "own-cache/models--a--b/blobs";
    fs::create_dir_all(cluster.path(0, blobs)).expect("mkdir");
    let names = [format!("{blobs}/blob"), "read-only".into(), "writable".into()];
    let content = Pattern::new(1, SIZE);
    for name in &names {
        content.write(&cluster.path(0, name)).expect("write");
    }
    let read_only = fs::Permissions::from_mode(0o444);
    fs::set_permissions(cluster.path(0, &names[1]), read_only).expect("chmod");
    for node in 0..2 {
        for name in &names[..2] {
            open_passed(&cluster, node, name, &content);
        }
        let path = cluster.path(node, &names[2]);
        content.check(&path).expect("read");
        // An open only waits so long for the copy to be written.
        let_pass(Duration::from_millis(200));
        let writable = File::open(&path).expect("open");
        assert!(!is_passed_within(&cluster, node, &writable, &content, SHORT_WAIT));
    }

    // Somebody changes it nevertheless. Who has it open keeps the old content.
    let path = cluster.path(1, &names[0]);
    let old = open_passed(&cluster, 1, &names[0], &content);
    let is_busy = |open: io::Result<File>| open.is_err_and(|e| e.kind() == io::ErrorKind::ExecutableFileBusy);
    assert!(is_busy(File::options().write(true).open(&path)));
    let newer = Pattern::new(2, SIZE);
    fs::write(cluster.path(0, &names[0]), newer.bytes()).expect("write on the other node");
    assert!(is_busy(File::open(&path)));
    assert!(is_passed(&cluster, 1, &old, &content));
    drop(old);
    newer.check(&path).expect("read the new content");

    // The next process knows what the kernel has open, however the last one has ended.
    for is_planned in [false, true] {
        let file = open_passed(&cluster, 1, &names[0], &newer);
        if is_planned {
            cluster.node_mut(1).make_way()
        } else {
            cluster.node_mut(1).kill()
        }
        let mut bytes = vec![0; SIZE as usize];
        sys::drop_cached(&file).expect("drop cached pages");
        file.read_exact_at(&mut bytes, 0).expect("read without a process");
        assert!(bytes == newer.bytes());
        cluster.node_mut(1).start();
        let another = File::open(&path).expect("open with the next process");
        assert!(is_passed(&cluster, 1, &another, &newer));
    }
    let file = File::options().read(true).write(true).open(&path).expect("open to write again");
    Map::new(&file, SIZE as usize, MapKind::SharedWrite).expect("map");
    cluster.stop_all();
}

const BLOB: &str = "blobs/blob";

/// A cluster of two nodes with a blob. The second one has no vote.
fn with_blob(name: &str) -> (Cluster, Pattern) {
    let cluster = Cluster::start(name, 2);
    let content = Pattern::new(1, SIZE);
    fs::create_dir(cluster.path(0, "blobs")).expect("mkdir");
    content.write(&cluster.path(0, BLOB)).expect("write");
    (cluster, content)
}

#[test]
fn an_open_blob_can_be_opened_again_while_other_files_change() {
    let _alone = alone();
    let (cluster, content) = with_blob("passthrough-busy");
    let _held = open_passed(&cluster, 1, BLOB, &content);
    thread::scope(|scope| {
        let changing = scope.spawn(|| {
            for _ in 0..40 {
                fs::write(cluster.path(0, "other"), "x").expect("write");
                // Otherwise the directory would be delegated.
                fs::remove_file(cluster.path(1, "other")).expect("remove");
            }
        });
        while !changing.is_finished() {
            File::open(cluster.path(1, BLOB)).expect("open a blob that nobody has changed");
        }
    });
}

fn open_direct(cluster: &Cluster) -> File {
    File::options().read(true).custom_flags(libc::O_DIRECT).open(cluster.path(1, BLOB)).expect("open")
}

#[test]
fn a_blob_is_read_with_o_direct_at_any_offset_until_the_kernel_has_its_copy() {
    let _alone = alone();
    let (cluster, content) = with_blob("passthrough-direct");
    let wanted = content.bytes();
    let cold = open_direct(&cluster);
    for (at, len) in [(0, 4_096), (1, 1), (4_095, 70_001), (wanted.len() - 7, 7)] {
        // The buffer is not aligned either.
        let bytes = &mut vec![0; len + 1][1..];
        cold.read_exact_at(bytes, at as u64).unwrap_or_else(|e| panic!("read {len} bytes at {at}: {e}"));
        assert!(bytes == &wanted[at..at + len]);
    }
    drop(cold);
    let held = open_passed(&cluster, 1, BLOB, &content);
    sys::set_flags(&held, libc::O_DIRECT).expect("turn on O_DIRECT");
    for file in [&open_direct(&cluster), &held] {
        assert!(is_passed(&cluster, 1, file, &content));
    }
}

#[test]
fn an_open_with_o_direct_checks_the_disk_whatever_the_page_cache_has() {
    let _alone = alone();
    let (cluster, content) = with_blob("passthrough-direct-damage");
    let _held = open_passed(&cluster, 1, BLOB, &content);
    let (copy, _) = cluster.node(1).copy_of(&cluster.path(1, BLOB));
    copy.write_all_at(b"oops", 3 << 20).and_then(|()| copy.sync_all()).expect("change the local copy");
    assert!(is_passed(&cluster, 1, &open_direct(&cluster), &content));
    assert_eq!(cluster.node(1).metric("hfcache_damaged_copies_total") as u64, 1);
}

#[test]
fn a_handle_from_the_first_load_does_not_keep_others_off_the_copy() {
    let _alone = alone();
    let (mut cluster, content) = with_blob("passthrough-twin");
    cluster.node_mut(1).prepare_starts(2);
    let path = cluster.path(1, BLOB);
    let first = File::open(&path).expect("open without a copy");
    let mapped = Map::new(&first, SIZE as usize, MapKind::Read).expect("map");
    assert!(mapped[..] == content.bytes()[..]);
    let later = open_passed(&cluster, 1, BLOB, &content);

    // Both are the same file.
    assert_eq!(first.metadata().expect("stat").ino(), later.metadata().expect("stat").ino());
    for (one, other, mode) in [(&later, &first, 0o640), (&first, &later, 0o600)] {
        one.set_permissions(fs::Permissions::from_mode(mode)).expect("chmod");
        assert_eq!(other.metadata().expect("stat").mode() & 0o777, mode);
    }
    first.try_lock().expect("flock");
    assert!(later.try_lock().is_err());
    first.unlock().expect("unlock");

    for is_planned in [false, true] {
        if is_planned {
            cluster.node_mut(1).make_way()
        } else {
            cluster.node_mut(1).kill()
        }
        cluster.node_mut(1).start();
        assert_eq!(fs::read_dir(cluster.path(1, "blobs")).expect("list").count(), 1);
        assert!(is_passed(&cluster, 1, &open_direct(&cluster), &content));
        assert!(mapped[..] == content.bytes()[..]);
    }

    // A writer gets the inode whose pages the first load has.
    let open_to_write = || File::options().write(true).open(&path);
    assert_eq!(open_to_write().expect_err("in use").kind(), io::ErrorKind::ExecutableFileBusy);
    drop(later);
    open_to_write().expect("open to write").write_all_at(b"changed", 0).expect("write");
    assert!(mapped.starts_with(b"changed") && fs::read(&path).expect("read").starts_with(b"changed"));
}

/// The kernel reads an inode either from one copy or through its page cache, as long as any program has it
/// open.
#[test]
fn a_blob_can_be_opened_while_a_handle_that_has_lost_its_lock_stays_open() {
    let _alone = alone();
    let (mut cluster, content) = with_blob("passthrough-lost");
    cluster.node_mut(1).prepare_starts(2);
    content.write(&cluster.path(0, "blobs/cached")).expect("write");
    let cached = File::open(cluster.path(1, "blobs/cached")).expect("open without a copy");
    let passed = open_passed(&cluster, 1, BLOB, &content);
    [&cached, &passed].into_iter().for_each(|file| file.try_lock().expect("flock"));
    for ends_session in [true, false] {
        cluster.node_mut(1).kill();
        if ends_session {
            eventually("the session has ended", || {
                File::open(cluster.path(0, BLOB)).expect("open").try_lock().is_ok()
            });
        }
        cluster.node_mut(1).start();
        // The first reader of `cached` leaves a complete copy for the second.
        for name in [BLOB, "blobs/cached", "blobs/cached"] {
            content.check(&cluster.path(1, name)).expect(name);
        }
        assert_eq!(passed.sync_all().expect_err("it has lost its lock").raw_os_error(), Some(libc::EBADF));
    }
    drop(passed);
    eventually("the copy is taken back", || File::options().write(true).open(cluster.path(1, BLOB)).is_ok());
}
