//! Names and attributes: the system calls of Hugging Face clients, each checked from a second node.

use hfcache_tests::conformance::setting;
use hfcache_tests::two::{self, Check, Two, errno, names, read, same_stat, stat, write};
use hfcache_tests::{require, sys};
use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{
    DirBuilderExt, FileExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink,
};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread;

const CHECKS: &[Check] = &[
    ("exclusive_create", exclusive_create),
    ("rename", rename),
    ("rename_directory", rename_directory),
    ("rename_flags", rename_flags),
    ("refs_replaced", refs_replaced),
    ("never_stale", never_stale),
    ("directories", directories),
    ("listing_during_changes", |two| listing_during_changes(two, 1_000)),
    ("symlinks", symlinks),
    ("hard_links", hard_links),
    ("owner_and_mode", owner_and_mode),
    ("times", times),
    ("negative_lookups", negative_lookups),
    ("names_and_errors", names_and_errors),
    ("gnu_ls_asks_for_labels", gnu_ls_asks_for_labels),
    ("special_files", special_files),
];

#[test]
fn names_are_the_same_on_every_node() {
    two::on_cluster("names", CHECKS);
}

#[test]
#[ignore = "daily cluster: takes a minute"]
fn ten_thousand_names() {
    two::on_cluster("many-names", &[("listing", |two| listing_during_changes(two, 10_000))]);
}

#[test]
fn the_checks_hold_on_the_local_file_system() {
    two::on_local("names", CHECKS);
}

/// O_EXCL has one winner across all nodes, for each of many names.
fn exclusive_create(two: &Two) {
    const NAMES: usize = 40;
    let wins: Vec<AtomicUsize> = (0..NAMES).map(|_| AtomicUsize::new(0)).collect();
    thread::scope(|scope| {
        for dir in [&two.a, &two.b, &two.a, &two.b] {
            let wins = &wins;
            scope.spawn(move || {
                for (i, won) in wins.iter().enumerate() {
                    match File::options()
                        .write(true)
                        .create_new(true)
                        .mode(0o664)
                        .open(dir.join(format!("lock{i}")))
                    {
                        Ok(_) => {
                            won.fetch_add(1, Ordering::Relaxed);
                        }
                        Err(error) => assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{error}"),
                    }
                }
            });
        }
    });
    assert!(wins.iter().all(|w| w.load(Ordering::Relaxed) == 1), "{wins:?}");
    // The same for mkdir and symlink.
    let made: usize =
        [&two.a, &two.b].map(|d| usize::from(fs::create_dir(d.join("dir")).is_ok())).iter().sum();
    let linked: usize =
        [&two.a, &two.b].map(|d| usize::from(symlink("t", d.join("link")).is_ok())).iter().sum();
    assert_eq!((made, linked), (1, 1));
}

fn rename(two: &Two) {
    let (blob_a, blob_b) = two.both("blob");
    let (part_a, _) = two.both("blob.12345678.incomplete");
    write(&blob_a, b"old");
    let held = File::open(&blob_b).expect("open the old file on the other node");
    write(&part_a, b"new and longer");
    fs::rename(&part_a, &blob_a).expect("rename over");
    assert_eq!(read(&blob_b), b"new and longer");
    assert_eq!(names(&two.b), ["blob"]);
    let mut old = String::new();
    (&held).read_to_string(&mut old).expect("the replaced file is still readable where it is open");
    assert_eq!(old, "old");
    // A symlink over a file, and a file over a symlink.
    symlink("../elsewhere", two.a.join("s")).expect("symlink");
    fs::rename(two.a.join("s"), &blob_a).expect("rename a link over a file");
    assert_eq!(fs::read_link(&blob_b).expect("readlink"), Path::new("../elsewhere"));
    write(&part_a, b"file again");
    fs::rename(&part_a, &blob_a).expect("rename a file over a link");
    assert_eq!(read(&blob_b), b"file again");
    assert_eq!(errno(fs::rename(two.b.join("nothing"), two.b.join("x"))), libc::ENOENT);
    fs::rename(&blob_a, &blob_a).expect("rename to itself");
    assert_eq!(read(&blob_b), b"file again");
}

/// `datasets` renames a whole directory while files in it are open.
fn rename_directory(two: &Two) {
    let (a, b) = two.both("ds.incomplete");
    fs::create_dir_all(a.join("deep/er")).expect("create directories");
    write(&a.join("deep/er/data.arrow"), b"rows");
    let mut open =
        File::options().append(true).open(b.join("deep/er/data.arrow")).expect("open on the other node");
    let (to_a, to_b) = two.both("ds");
    fs::create_dir(&to_a).expect("create an empty target");
    fs::rename(&a, &to_a).expect("rename over an empty directory");
    open.write_all(b" and more").expect("write through the open file");
    drop(open);
    assert_eq!(read(&to_a.join("deep/er/data.arrow")), b"rows and more");
    assert!(!b.exists() && to_b.join("deep").is_dir());
    assert_eq!(errno(fs::rename(&to_a, to_a.join("deep/inside"))), libc::EINVAL);
    fs::create_dir_all(a.join("x")).expect("create a directory that is not empty");
    assert_eq!(errno(fs::rename(&to_b, &b)), libc::ENOTEMPTY);
}

fn rename_flags(two: &Two) {
    let (x_a, x_b) = two.both("x");
    let (y_a, y_b) = two.both("y");
    write(&x_a, b"x");
    write(&y_a, b"y");
    assert_eq!(errno(sys::rename_with(&x_a, &y_a, libc::RENAME_NOREPLACE)), libc::EEXIST);
    sys::rename_with(&x_b, &y_b, libc::RENAME_EXCHANGE).expect("exchange");
    assert_eq!((read(&x_a), read(&y_a)), (b"y".to_vec(), b"x".to_vec()));
    sys::rename_with(&x_a, &two.a.join("z"), libc::RENAME_NOREPLACE).expect("rename to a free name");
    assert_eq!(names(&two.b), ["y", "z"]);
}

/// `refs/main` is replaced by rename: readers on all nodes see the new one at once, and never a missing file.
fn refs_replaced(two: &Two) {
    let (a, b) = two.both("main");
    write(&a, b"0");
    for i in 1..30u32 {
        let part = two.a.join(format!("main.{i:08x}.tmp"));
        write(&part, i.to_string().as_bytes());
        fs::rename(&part, &a).expect("replace");
        assert_eq!(read(&b), i.to_string().as_bytes(), "a replaced ref is never stale");
    }
}

/// One thread writes `HFCACHE_STALE_WRITES` times, while two read in a loop. No read may return less than
/// what had been written before it began: in a file, in a symlink, and in names that are created and removed.
fn never_stale(two: &Two) {
    let writes = setting("HFCACHE_STALE_WRITES", 20);
    let (a, b) = two.both("main");
    let written = AtomicU64::new(0);
    let looks = AtomicU64::new(0);
    let is_enough = || written.load(Ordering::Relaxed) >= writes && looks.load(Ordering::Relaxed) > 100;
    write(&a, b"0");
    symlink("0", two.a.join("link")).expect("symlink");
    thread::scope(|scope| {
        let written = &written;
        let looks = &looks;
        let a = &a;
        let is_enough = &is_enough;
        scope.spawn(move || {
            for i in 1.. {
                let part = two.a.join("part");
                let link = two.a.join("link.part");
                write(&part, i.to_string().as_bytes());
                symlink(i.to_string(), &link).expect("symlink");
                File::create_new(two.a.join(format!("name{i}"))).expect("create");
                if i > 1 {
                    fs::remove_file(two.a.join(format!("name{}", i - 1))).expect("unlink");
                }
                fs::rename(&link, two.a.join("link")).expect("replace");
                fs::rename(&part, a).expect("replace");
                written.store(i, Ordering::SeqCst);
                if is_enough() {
                    break;
                }
            }
        });
        for (dir, path) in [(&two.b, &b), (&two.a, a)] {
            scope.spawn(move || {
                while !is_enough() {
                    let before = written.load(Ordering::SeqCst);
                    let number = |text: &str| text.parse::<u64>().expect("a number");
                    let seen = number(&String::from_utf8(read(path)).expect("text"));
                    assert!(seen >= before, "a file shows {seen} after {before} was written");
                    let link = fs::read_link(dir.join("link")).expect("readlink");
                    let seen = number(link.to_str().expect("text"));
                    assert!(seen >= before, "a link shows {seen} after {before} was written");
                    let gone = before.saturating_sub(1);
                    assert!(
                        !dir.join(format!("name{gone}")).exists(),
                        "a name is visible that was removed before {before}"
                    );
                    looks.fetch_add(3, Ordering::Relaxed);
                }
            });
        }
    });
    println!("  {looks:?} reads during {written:?} writes");
}

fn directories(two: &Two) {
    let (a, b) = two.both("d");
    fs::DirBuilder::new().mode(0o750).create(&a).expect("mkdir");
    assert_eq!(stat(&b).mode() & 0o7777, 0o750);
    assert_eq!(errno(fs::create_dir(&b)), libc::EEXIST);
    write(&b.join("f"), b"");
    assert_eq!(errno(fs::remove_dir(&a)), libc::ENOTEMPTY);
    assert_eq!(errno(fs::remove_dir(a.join("f"))), libc::ENOTDIR);
    assert_eq!(errno(fs::remove_file(&a)), libc::EISDIR);
    fs::remove_file(a.join("f")).expect("unlink");
    fs::remove_dir(&b).expect("rmdir");
    assert_eq!(errno(fs::symlink_metadata(&a)), libc::ENOENT);
    let nlink = stat(&two.a).nlink();
    fs::create_dir(&a).expect("mkdir again");
    assert_eq!(stat(&two.b).nlink(), nlink + 1);
    let deep = (0..30).fold(PathBuf::from("deep"), |p, i| p.join(format!("level{i}")));
    fs::create_dir_all(two.a.join(&deep)).expect("create a deep path");
    assert!(two.b.join(&deep).is_dir());
    fs::remove_dir_all(two.b.join("deep")).expect("remove a deep tree");
    assert!(!two.a.join("deep").exists());
}

fn listing_during_changes(two: &Two, count: usize) {
    // That many are created by both nodes at once, the others by one of them, which is faster.
    let both = count / 5;
    thread::scope(|scope| {
        for part in 0..8 {
            scope.spawn(move || {
                for i in (part..count).step_by(8) {
                    let dir = if i < count - both || part % 2 == 0 { &two.a } else { &two.b };
                    File::create_new(dir.join(format!("file-{i:05}"))).expect("create");
                }
            });
        }
    });
    let want: Vec<String> = (0..count).map(|i| format!("file-{i:05}")).collect();
    assert!(names(&two.a) == want && names(&two.b) == want, "each name once");
    // A listing during changes shows every remaining name exactly once.
    let mut listing = fs::read_dir(&two.b).expect("list");
    let mut seen: Vec<String> = Vec::new();
    for i in 0..count {
        if i % 100 == 0 {
            fs::remove_file(two.a.join(format!("file-{i:05}"))).expect("unlink while it is listed");
        }
        match listing.next() {
            Some(entry) => seen.push(entry.expect("list").file_name().into_string().expect("UTF-8 names")),
            None => break,
        }
    }
    seen.extend(listing.map(|e| e.expect("list").file_name().into_string().expect("UTF-8 names")));
    seen.sort();
    let total = seen.len();
    seen.dedup();
    assert_eq!(total, seen.len(), "no name twice");
    let stay = want.iter().enumerate().filter(|(i, _)| i % 100 != 0).map(|(_, n)| n);
    assert!(stay.clone().all(|n| seen.binary_search(n).is_ok()), "no name missing");
    assert_eq!(names(&two.b).len(), stay.count());
}

fn symlinks(two: &Two) {
    let long = "x/".repeat(2_000);
    for (i, target) in
        ["../../blobs/abcdef", "./..//odd/", "/absolute/path", "does not exist", "ünï\u{7f}", &long]
            .iter()
            .enumerate()
    {
        let (a, b) = two.both(&format!("link{i}"));
        symlink(target, &a).expect("symlink");
        assert_eq!(fs::read_link(&b).expect("readlink").to_str(), Some(*target), "kept byte for byte");
        assert_eq!(stat(&b).len(), target.len() as u64);
        assert_eq!(errno(symlink("other", &b)), libc::EEXIST);
        same_stat(&a, &b);
    }
    // The layout of the cache: a snapshot contains a link to a blob next to it.
    fs::create_dir_all(two.a.join("m/blobs")).expect("mkdir");
    fs::create_dir_all(two.a.join("m/snapshots/c0ffee")).expect("mkdir");
    write(&two.a.join("m/blobs/e1"), b"weights");
    symlink("../../blobs/e1", two.a.join("m/snapshots/c0ffee/model.bin")).expect("symlink");
    assert_eq!(read(&two.b.join("m/snapshots/c0ffee/model.bin")), b"weights");
    let open = File::options()
        .read(true)
        .custom_flags(libc::O_NOFOLLOW)
        .open(two.b.join("m/snapshots/c0ffee/model.bin"));
    assert_eq!(errno(open), libc::ELOOP);
    symlink("loop", two.a.join("loop")).expect("symlink");
    assert_eq!(errno(fs::metadata(two.b.join("loop"))), libc::ELOOP);
    let kinds: Vec<bool> = fs::read_dir(&two.b)
        .expect("list")
        .map(|e| e.expect("list"))
        .filter(|e| e.file_name().to_string_lossy().starts_with("link"))
        .map(|e| e.file_type().expect("kind").is_symlink())
        .collect();
    assert!(kinds.len() == 6 && kinds.iter().all(|k| *k), "a listing shows which names are links");
}

fn hard_links(two: &Two) {
    let (a, _) = two.both("f");
    let (link_a, link_b) = two.both("g");
    write(&a, b"one file");
    fs::hard_link(&a, &link_a).expect("link");
    assert_eq!((stat(&link_b).nlink(), stat(&link_b).ino()), (2, stat(&a).ino()));
    fs::remove_file(&a).expect("unlink");
    assert_eq!(read(&link_b), b"one file");
    assert_eq!(stat(&link_b).nlink(), 1);
}

fn owner_and_mode(two: &Two) {
    let (a, b) = two.both("f");
    write(&a, b"x");
    for mode in [0o600, 0o444, 0o4755, 0o2711, 0o644] {
        fs::set_permissions(&a, fs::Permissions::from_mode(mode)).expect("chmod");
        assert_eq!(stat(&b).mode() & 0o7777, mode);
        same_stat(&a, &b);
    }
    let made =
        File::options().write(true).create_new(true).mode(0o666).open(two.a.join("umask")).expect("create");
    drop(made);
    assert_eq!(stat(&two.b.join("umask")).mode() & 0o7777 & !0o666, 0, "no bits the caller did not ask for");
    require!(Root);
    std::os::unix::fs::chown(&a, Some(1_234), Some(5_678)).expect("chown");
    assert_eq!((stat(&b).uid(), stat(&b).gid()), (1_234, 5_678));
    std::os::unix::fs::lchown(&b, None, Some(99)).expect("chgrp");
    assert_eq!((stat(&a).uid(), stat(&a).gid()), (1_234, 99));
    // New entries of a directory with the setgid bit inherit its group.
    let (dir_a, dir_b) = two.both("shared");
    fs::create_dir(&dir_a).expect("mkdir");
    std::os::unix::fs::chown(&dir_a, None, Some(4_321)).expect("chgrp");
    fs::set_permissions(&dir_a, fs::Permissions::from_mode(0o2775)).expect("chmod g+s");
    write(&dir_b.join("f"), b"");
    fs::create_dir(dir_b.join("d")).expect("mkdir");
    assert_eq!(stat(&dir_a.join("f")).gid(), 4_321);
    assert_eq!((stat(&dir_a.join("d")).gid(), stat(&dir_a.join("d")).mode() & 0o2000), (4_321, 0o2000));
    // Other users may not write to a file that is not theirs.
    let denied =
        Command::new("touch").uid(1_234).gid(1_234).arg(two.b.join("umask")).output().expect("run touch");
    assert!(!denied.status.success(), "permissions apply to other users");
}

/// Times are the same to the nanosecond on every node, and stay the same if nothing changes.
fn times(two: &Two) {
    let (a, b) = two.both("f");
    write(&a, b"x");
    same_stat(&a, &b);
    for (sec, nsec) in [(1_700_000_000, 123_456_789), (0, 1), (-86_400, 999_999_999), (4_102_444_800, 0)] {
        sys::set_times(&a, Some((sec + 5, nsec)), Some((sec, nsec))).expect("utimensat");
        let seen = stat(&b);
        assert_eq!(
            (seen.mtime(), seen.mtime_nsec(), seen.atime(), seen.atime_nsec()),
            (sec, nsec, sec + 5, nsec)
        );
        same_stat(&a, &b);
    }
    let (link_a, link_b) = two.both("link");
    symlink("f", &link_a).expect("symlink");
    sys::set_times(&link_a, Some((77, 7)), Some((78, 8))).expect("utimensat of a link");
    assert_eq!((stat(&link_b).mtime(), stat(&link_b).mtime_nsec()), (78, 8));
    // Reading, opening and closing don't change mtime, not even a close long after the last write.
    let file = File::options().read(true).write(true).open(&b).expect("open");
    file.write_all_at(b"yy", 0).expect("write");
    file.sync_all().expect("sync");
    let written = stat(&a);
    sys::set_times(&b, None, Some((1_600_000_000, 42))).expect("utimensat while open");
    drop(file);
    drop(File::open(&a).expect("open"));
    assert_eq!((stat(&a).mtime(), stat(&a).mtime_nsec()), (1_600_000_000, 42), "close does not touch mtime");
    assert!(stat(&a).ctime() >= written.ctime());
    same_stat(&a, &b);
}

/// A new name is visible at once, even if it was looked up before.
fn negative_lookups(two: &Two) {
    for i in 0..25 {
        let (a, b) = two.both(&format!("n{i}"));
        for _ in 0..3 {
            assert_eq!(errno(fs::symlink_metadata(&b)), libc::ENOENT);
        }
        write(&a, b"");
        assert!(b.exists(), "a new name is seen at once");
        fs::remove_file(&a).expect("unlink");
        assert!(!b.exists(), "and so is its removal");
    }
}

fn names_and_errors(two: &Two) {
    let long = "n".repeat(255);
    write(&two.a.join(&long), b"long");
    assert_eq!(read(&two.b.join(&long)), b"long");
    assert_eq!(errno(File::create(two.a.join("n".repeat(256)))), libc::ENAMETOOLONG);
    for odd in [" ", "a\nb", "ünïcödé", "*?[", "-rf", "...", "\u{1f917}"] {
        write(&two.a.join(odd), odd.as_bytes());
        assert_eq!(read(&two.b.join(odd)), odd.as_bytes());
    }
    write(&two.a.join("f"), b"");
    assert_eq!(errno(fs::metadata(two.b.join("f/x"))), libc::ENOTDIR);
    assert_eq!(errno(File::options().write(true).open(&two.b)), libc::EISDIR);
    assert_eq!(errno(fs::read_dir(two.b.join("f"))), libc::ENOTDIR);
    assert_eq!(errno(fs::read_link(two.b.join("f"))), libc::EINVAL);
    assert_eq!(errno(File::open(two.b.join("none"))), libc::ENOENT);
}

/// Programs must not fail because of attributes that are not supported.
fn gnu_ls_asks_for_labels(two: &Two) {
    write(&two.a.join("f"), b"");
    let list = Command::new("ls").arg("-lZa").arg(&two.b).output().expect("run ls");
    assert!(list.status.success(), "{}", String::from_utf8_lossy(&list.stderr));
}

fn special_files(two: &Two) {
    let (a, b) = two.both("pipe");
    let made = Command::new("mkfifo").arg(&a).status().expect("run mkfifo");
    assert!(made.success() && stat(&b).file_type().is_fifo());
    fs::remove_file(&b).expect("unlink");
}
