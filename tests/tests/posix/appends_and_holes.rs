//! File data in more depth: appending from several nodes, holes, clones, unnamed files, direct I/O.

use crate::holes;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::sys::{self, Map, MapKind};
use hfcache_tests::two::{self, Check, Two, errno, names, read, stat, write};
use hfcache_tests::{Agent, Cluster};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

const CHECKS: &[Check] = &[
    ("append_from_two_nodes", append_from_two_nodes),
    ("append_is_read_back", append_is_read_back),
    ("append_after_truncate", append_after_truncate),
    ("append_beside_other_writes", append_beside_other_writes),
    ("append_by_fcntl", append_by_fcntl),
    ("holes_are_found", holes::holes_are_found),
    ("gnu_cp_keeps_holes", holes::gnu_cp_keeps_holes),
    ("room_and_holes", holes::room_and_holes),
    ("zero_range", holes::zero_range),
    ("clones", clones),
    ("clone_edges", clone_edges),
    ("nameless", nameless),
    ("small_files_of_two_writers", small_files_of_two_writers),
    ("direct", direct),
    ("direct_in_the_background", direct_in_the_background),
    ("truncate_under_a_reader", truncate_under_a_reader),
    ("growth_under_a_mapping", growth_under_a_mapping),
    ("growth_under_a_reader", growth_under_a_reader),
    ("nothing_behind_the_end", nothing_behind_the_end),
];

#[test]
fn data_is_posix_on_every_node() {
    two::on_cluster("posix_data", CHECKS);
}

#[test]
fn the_checks_hold_on_the_local_file_system() {
    two::on_local("posix_data", CHECKS);
}

/// Such a kernel splits a write that goes through its cache, and keeps old pages after one that does not.
#[test]
fn appends_are_whole_as_on_linux_5_10() {
    const RECORDS: u64 = 300;
    let mut cluster = Cluster::start("old-appends", 2);
    (0..2).for_each(|node| cluster.node_mut(node).run_as_on_linux_5_10());
    for can_read in [false, true] {
        let paths = [0, 1].map(|node| cluster.path(node, &format!("log-{can_read}")));
        let open = |path| File::options().read(can_read).append(true).create(true).open(path).expect("open");
        thread::scope(|scope| {
            let writers = [0, 1].map(|writer| {
                let mut log = open(&paths[writer]);
                scope.spawn(move || {
                    for number in 0..RECORDS {
                        // The next write finds no page.
                        sys::drop_cached(&log).expect("drop cached pages");
                        log.write_all(&record(writer, number, 3_000)).expect("append");
                    }
                })
            });
            // Each close saves what was appended so far.
            while !writers.iter().all(|writer| writer.is_finished()) {
                paths.iter().for_each(|path| drop(open(path)));
            }
        });
        let all = Vec::from_iter(0..RECORDS);
        assert_eq!(records(&read(&paths[0])), [(0, all.clone()), (1, all)].into());
    }
    let path = cluster.path(0, "followed");
    let mut log = File::options().append(true).create(true).open(&path).expect("open");
    let mut follower = File::open(&path).expect("open");
    let mut seen = Vec::new();
    for number in 0..50 {
        log.write_all(&record(0, number, 300)).expect("append");
        follower.read_to_end(&mut seen).expect("read on");
    }
    assert_eq!(records(&seen), [(0, Vec::from_iter(0..50))].into());
}

fn appender(path: &Path) -> File {
    File::options().read(true).append(true).create(true).open(path).expect("open to append")
}

/// A record that contains its length, so that incomplete ones are detected.
fn record(writer: usize, number: u64, len: usize) -> Vec<u8> {
    let mut bytes = format!("<{writer} {number} {len} ").into_bytes();
    bytes.extend((0..len).map(|i| b'a' + ((i + number as usize + writer) % 26) as u8));
    bytes.push(b'>');
    bytes
}

/// The records of a log by writer. Each one is checked.
fn records(log: &[u8]) -> BTreeMap<usize, Vec<u64>> {
    let mut found: BTreeMap<usize, Vec<u64>> = BTreeMap::new();
    let mut at = 0;
    while at < log.len() {
        let head: Vec<&[u8]> = log[at..log.len().min(at + 60)].splitn(4, |b| *b == b' ').collect();
        let text = |i: usize| {
            head.get(i).and_then(|h| std::str::from_utf8(h).ok()).unwrap_or_else(|| panic!("torn at {at}"))
        };
        assert!(text(0).starts_with('<'), "torn at {at}: {:?}", String::from_utf8_lossy(&log[at..][..40]));
        let writer: usize = text(0)[1..].parse().expect("a writer");
        let number: u64 = text(1).parse().expect("a number");
        let len: usize = text(2).parse().expect("a length");
        let want = record(writer, number, len);
        assert!(log[at..].starts_with(&want), "record {writer} {number} at {at} is torn");
        found.entry(writer).or_default().push(number);
        at += want.len();
    }
    found
}

/// Writers on two nodes append without a lock: nothing is lost, torn, duplicated or out of its writer's
/// order.
fn append_from_two_nodes(two: &Two) {
    const EACH: u64 = 150;
    let (a, b) = two.both("log");
    thread::scope(|scope| {
        for (writer, path) in [&a, &b, &a, &b].into_iter().enumerate() {
            scope.spawn(move || {
                let mut file = appender(path);
                for number in 0..EACH {
                    let len = match number % 10 {
                        0 => 40_000,
                        5 => 0,
                        n => 37 * n as usize,
                    };
                    let bytes = record(writer, number, len);
                    assert_eq!(file.write(&bytes).expect("append"), bytes.len(), "in one piece");
                    match number % 25 {
                        7 => file.sync_data().expect("sync"),
                        20 => file = appender(path),
                        _ => {}
                    }
                }
            });
        }
    });
    let want: Vec<u64> = (0..EACH).collect();
    for path in [&a, &b] {
        let found = records(&read(path));
        assert_eq!(found.len(), 4);
        for (writer, numbers) in found {
            assert_eq!(numbers, want, "writer {writer}");
        }
    }
}

/// Appended data can be read back at once through the same descriptor and on the same node, whatever its
/// offset.
fn append_is_read_back(two: &Two) {
    let (a, b) = two.both("log");
    let mut here = appender(&a);
    let mut there = appender(&b);
    let mut want = Vec::new();
    for i in 0..12u64 {
        let text = record(1, i, 10 + 800 * i as usize);
        here.write_all(&text).expect("append");
        want.extend_from_slice(&text);
        assert_eq!(stat(&a).len(), want.len() as u64, "size on the writer's node, step {i}");
        let mut seen = Vec::new();
        here.seek(SeekFrom::Start(0)).expect("seek");
        here.read_to_end(&mut seen).expect("read back");
        assert!(seen == want, "through the same descriptor, step {i}");
        assert!(read(&a) == want, "through another descriptor, step {i}");
        here.sync_all().expect("sync");
        assert!(read(&b) == want, "on the other node, step {i}");
        // The other node appends something in between.
        let text = record(2, i, 100);
        there.write_all(&text).expect("append there");
        there.sync_all().expect("sync there");
        want.extend_from_slice(&text);
        assert!(read(&a) == want, "after the other node's append, step {i}");
    }
    assert_eq!(records(&want).len(), 2);
}

/// Log rotation by copying and truncating: the writer continues at the new end.
fn append_after_truncate(two: &Two) {
    let (a, b) = two.both("log");
    let mut file = appender(&a);
    for round in 0..4u8 {
        file.write_all(&vec![b'x'; 3_000 * usize::from(round + 1)]).expect("append");
        file.sync_all().expect("sync");
        File::options().write(true).open(&b).expect("open").set_len(0).expect("truncate there");
        file.write_all(b"fresh").expect("append");
        file.sync_all().expect("sync");
        assert_eq!(read(&b), b"fresh");
        // And on this node, with dirty data.
        file.write_all(b" more").expect("append");
        assert_eq!(read(&a), b"fresh more");
        file.set_len(7).expect("truncate here");
        file.write_all(b"!").expect("append");
        file.sync_all().expect("sync");
        assert_eq!(read(&b), b"fresh m!");
        file.write_all(b"gone").expect("append");
        file.set_len(0).expect("truncate here");
        file.set_len(3).expect("grow");
        file.write_all(b"end").expect("append");
        assert_eq!(read(&a), b"\0\0\0end");
    }
}

/// Appends and writes at given offsets alternate in one file.
fn append_beside_other_writes(two: &Two) {
    let (a, b) = two.both("f");
    let mut log = appender(&a);
    let other = File::options().write(true).open(&a).expect("open");
    let mut want = Vec::new();
    for i in 0..30usize {
        let text = record(0, i as u64, i * 50);
        log.write_all(&text).expect("append");
        want.extend_from_slice(&text);
        let at = want.len() / 2;
        other.write_all_at(b"##", at as u64).expect("write in the middle");
        want[at..at + 2].copy_from_slice(b"##");
        if i % 7 == 3 {
            assert!(read(&a) == want, "on this node, step {i}");
        }
    }
    sys::fallocate(&other, libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE, 3, 5).expect("punch");
    want[3..8].fill(0);
    drop((log, other));
    assert!(read(&b) == want, "on the other node");
}

/// O_APPEND can be set and cleared while a file is open.
fn append_by_fcntl(two: &Two) {
    let (a, b) = two.both("f");
    write(&a, b"0123456789");
    let mut file = File::options().read(true).write(true).open(&a).expect("open");
    file.write_all(b"AB").expect("write at the start");
    sys::set_flags(&file, libc::O_APPEND).expect("set O_APPEND");
    file.write_all(b"CD").expect("append");
    sys::set_flags(&file, 0).expect("clear O_APPEND");
    file.seek(SeekFrom::Start(4)).expect("seek");
    file.write_all(b"EF").expect("write in the middle");
    drop(file);
    assert_eq!(read(&b), b"AB23EF6789CD");
}

fn copy_all(from: &File, at: i64, to: &File, to_at: i64, len: usize) -> usize {
    let mut done = 0;
    while done < len {
        match sys::copy_range(from, at + done as i64, to, to_at + done as i64, len - done).expect("copy") {
            0 => break,
            n => done += n,
        }
    }
    done
}

/// copy_file_range: saved and dirty data, aligned or not, over existing data.
fn clones(two: &Two) {
    let (a, b) = two.both("source");
    let pattern = Pattern::new(9, 20_000_000);
    pattern.write(&a).expect("write");
    let source = File::options().read(true).write(true).open(&b).expect("open");
    let mut want = pattern.bytes();
    // Not saved yet when it is cloned.
    source.write_all_at(b"changed", 1_000_000).expect("write");
    want[1_000_000..1_000_007].copy_from_slice(b"changed");
    let target =
        File::options().read(true).write(true).create_new(true).open(two.b.join("whole")).expect("create");
    target.write_all_at(&[1; 5_000], 19_999_000).expect("write");
    assert_eq!(copy_all(&source, 0, &target, 0, want.len() + 1_000), want.len());
    let mut whole = want.clone();
    whole.resize(20_004_000, 1);
    let mut seen = Vec::new();
    (&target).read_to_end(&mut seen).expect("read");
    assert!(seen == whole, "through the descriptor");
    assert!(read(&two.a.join("whole")) == whole, "on the other node");
    // Unaligned, into the middle; then within one file.
    let target = File::options().read(true).write(true).open(two.a.join("whole")).expect("open");
    let source = File::open(&a).expect("open");
    assert_eq!(copy_all(&source, 123, &target, 3_000_001, 2_000_003), 2_000_003);
    whole[3_000_001..5_000_004].copy_from_slice(&want[123..2_000_126]);
    assert_eq!(copy_all(&target, 7, &target, 10_000_000, 1_000_000), 1_000_000);
    whole.copy_within(7..1_000_007, 10_000_000);
    assert!(read(&two.b.join("whole")) == whole, "parts");
    // Cloned data stays when the source is removed.
    drop((source, target));
    fs::remove_file(&a).expect("unlink");
    assert!(read(&two.b.join("whole")) == whole, "after the source is gone");
}

fn clone_edges(two: &Two) {
    let (a, b) = two.both("small");
    write(&a, b"0123456789");
    let source = File::open(&b).expect("open");
    let target =
        File::options().read(true).write(true).create_new(true).open(two.b.join("t")).expect("create");
    // Small files are stored in their inodes, which is impossible at a large offset.
    assert_eq!(copy_all(&source, 2, &target, 3, 5), 5);
    assert_eq!(read(&two.a.join("t")), b"\0\0\x0023456");
    assert_eq!(copy_all(&source, 0, &target, 1_000_000, 99), 10);
    target.sync_all().expect("sync data that was copied, not cloned");
    let seen = read(&two.a.join("t"));
    assert_eq!((seen.len(), &seen[1_000_000..]), (1_000_010, &b"0123456789"[..]));
    assert_eq!(sys::copy_range(&source, 10, &target, 0, 5).expect("copy at the end"), 0);
    assert_eq!(errno(sys::copy_range(&target, 0, &target, 50, 100)), libc::EINVAL, "overlap");
    assert_eq!(errno(sys::copy_range(&source, 0, &source, 50, 10)), libc::EBADF, "not open for writing");
    assert_eq!(
        sys::copy_range(&source, 0, &target, i64::MAX - 3, 100).err().and_then(|e| e.raw_os_error()),
        Some(libc::EFBIG)
    );
}

/// O_TMPFILE: a file without a name either gets one or disappears.
fn nameless(two: &Two) {
    let open = |flags: i32| {
        File::options().read(true).write(true).mode(0o640).custom_flags(libc::O_TMPFILE | flags).open(&two.a)
    };
    let mut file = open(0).expect("open without a name");
    assert_eq!(file.metadata().expect("stat").nlink(), 0);
    let pattern = Pattern::new(4, 2_000_000);
    file.write_all(&pattern.bytes()).expect("write");
    let mut seen = Vec::new();
    file.seek(SeekFrom::Start(0)).expect("seek");
    file.read_to_end(&mut seen).expect("read");
    assert!(seen == pattern.bytes());
    assert!(names(&two.b).is_empty(), "it must not be visible");
    sys::link_open(&file, &two.a.join("named")).expect("give it a name");
    pattern.check(&two.b.join("named")).expect("complete as soon as it has a name");
    assert_eq!(file.metadata().expect("stat").nlink(), 1);
    file.write_all_at(b"later", 10).expect("write");
    drop(file);
    assert_eq!(&read(&two.b.join("named"))[10..15], b"later");
    fs::remove_file(two.b.join("named")).expect("unlink on the other node");
    assert!(names(&two.a).is_empty());
    // Again, but the name is removed while the file is open.
    let file = open(0).expect("open without a name");
    file.write_all_at(b"x", 0).expect("write");
    sys::link_open(&file, &two.a.join("again")).expect("give it a name");
    fs::remove_file(two.b.join("again")).expect("unlink");
    let mut one = [0];
    file.read_exact_at(&mut one, 0).expect("read");
    assert_eq!(&one, b"x");
    let never = open(libc::O_EXCL).expect("open without a name");
    assert_eq!(errno(sys::link_open(&never, &two.a.join("never"))), libc::ENOENT);
}

/// Two nodes rewrite parts of one small file at the same time: old data must not come back.
fn small_files_of_two_writers(two: &Two) {
    for round in 0..10u8 {
        let (a, b) = two.both(&format!("f{round}"));
        write(&a, &[0; 1_000]);
        thread::scope(|scope| {
            for (path, at) in [(&a, 0), (&b, 500)] {
                scope.spawn(move || {
                    let file = File::options().write(true).open(path).expect("open");
                    for i in 1..=10u8 {
                        file.write_all_at(&[i; 500], at).expect("write a half");
                        file.sync_all().expect("sync");
                    }
                });
            }
        });
        for path in [&a, &b] {
            assert!(read(path) == [10; 1_000], "round {round}: {:?}", &read(path)[490..510]);
        }
    }
}

/// O_DIRECT, aligned or not, is consistent with mappings and other descriptors.
fn direct(two: &Two) {
    let (a, b) = two.both("f");
    let pattern = Pattern::new(8, 3_000_000);
    pattern.write(&a).expect("write");
    let mut want = pattern.bytes();
    let file = File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(&b).expect("open");
    let plain = File::options().read(true).write(true).open(&b).expect("open");
    let mut map = Map::new(&plain, want.len(), MapKind::SharedWrite).expect("map");
    assert!(map[..] == want[..]);
    let mut memory = Vec::new();
    let buf = sys::aligned(&mut memory, 8_192);
    file.read_exact_at(buf, 4_096).expect("read without the cache");
    assert!(buf[..] == want[4_096..12_288]);
    buf.fill(b'd');
    file.write_all_at(buf, 1 << 20).expect("write without the cache");
    want[1 << 20..(1 << 20) + 8_192].fill(b'd');
    assert!(map[..] == want[..], "the mapping sees it");
    // Direct reads return what was written through the mapping.
    map[2 << 20..(2 << 20) + 100].fill(b'm');
    want[2 << 20..(2 << 20) + 100].fill(b'm');
    let buf = sys::aligned(&mut memory, 4_096);
    file.read_exact_at(buf, 2 << 20).expect("read without the cache");
    assert!(buf[..] == want[2 << 20..(2 << 20) + 4_096], "a direct read returns the mapping's data");
    // ext4 rejects unaligned offsets and lengths; this file system accepts them.
    if file.write_all_at(b"odd", 12_345).is_ok() {
        want[12_345..12_348].copy_from_slice(b"odd");
        let mut seen = [0; 7];
        file.read_exact_at(&mut seen, 12_343).expect("read at an odd offset");
        assert_eq!(seen, want[12_343..12_350]);
    }
    assert!(map[..] == want[..]);
    drop(map);
    drop((file, plain));
    assert!(read(&a) == want, "on the other node");
}

/// Direct writes finish in the background while another thread keeps reading the file: no page may keep the
/// old data.
fn direct_in_the_background(two: &Two) {
    const PARTS: usize = 10;
    const LEN: usize = PARTS << 16;
    let (a, b) = two.both("f");
    let over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !over.load(Ordering::Relaxed) {
                // The file is removed and created again and again.
                let _ = fs::read(&a);
            }
        });
        let _over = Over(&over);
        let mut memory = Vec::new();
        for round in 0..20u8 {
            let file = File::options()
                .write(true)
                .create_new(true)
                .custom_flags(libc::O_DIRECT)
                .open(&a)
                .expect("create");
            // If the file already has its final size, the kernel does not have to wait.
            file.set_len(LEN as u64).expect("set the size");
            let bytes = sys::aligned(&mut memory, LEN);
            bytes.fill(b'A' + round);
            let parts: Vec<(u64, &[u8])> =
                bytes.chunks(1 << 16).enumerate().map(|(i, part)| ((i as u64) << 16, part)).collect();
            sys::write_at_once(&file, &parts).expect("write");
            file.sync_all().expect("sync");
            drop(file);
            for path in [&a, &b] {
                assert!(read(path) == bytes, "round {round}: {} shows old data", path.display());
            }
            fs::remove_file(&a).expect("unlink");
        }
    });
}

/// Sets its flag even if the test fails, so that the other thread stops.
struct Over<'a>(&'a AtomicBool);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A file that is open on one node is truncated and extended on the other.
fn truncate_under_a_reader(two: &Two) {
    let (a, b) = two.both("f");
    let pattern = Pattern::new(6, 2_000_000);
    pattern.write(&a).expect("write");
    let mut want = pattern.bytes();
    let reader = File::open(&b).expect("open");
    for len in [1_000_000usize, 10, 3_000_000, 0, 5_000] {
        File::options().write(true).open(&a).expect("open").set_len(len as u64).expect("truncate");
        want.resize(len, 0);
        assert_eq!(reader.metadata().expect("stat").len(), len as u64);
        let mut seen = Vec::new();
        (&reader).seek(SeekFrom::Start(0)).expect("seek");
        (&reader).read_to_end(&mut seen).expect("read");
        assert!(seen == want, "truncated to {len} while it is open on the other node");
    }
}

/// A process maps a file past its end, as databases do, and reads there after another node has extended the
/// file.
fn growth_under_a_mapping(two: &Two) {
    const PAGE: usize = 4096;
    let (a, b) = two.both("f");
    write(&a, &[b'0'; PAGE]);
    let mut reader = Agent::start(env!("CARGO_BIN_EXE_hfcache-test-agent"));
    reader.ok(&format!("open f {} r", b.display()));
    reader.ok(&format!("map f {}", 100 * PAGE));
    assert_eq!(reader.ask("mapped f 0"), format!("byte {}", b'0'));
    let file = File::options().write(true).open(&a).expect("open");
    for page in 1..20 {
        file.write_all_at(&[b'a' + page as u8; PAGE], (page * PAGE) as u64).expect("write");
        file.sync_all().expect("sync");
        let last = (page + 1) * PAGE - 1;
        assert_eq!(reader.ask(&format!("mapped f {last}")), format!("byte {}", b'a' + page as u8));
    }
}

/// A program follows a log, like `tail -f`, on the writer's node and on another one. It must not find zeros
/// at the old end.
fn growth_under_a_reader(two: &Two) {
    const LINE: [u8; 500] = [b'x'; 500];
    for (name, dir, lines, syncs) in [("here", &two.a, 5_000, false), ("there", &two.b, 100, true)] {
        let mut log = appender(&two.a.join(name));
        let follower = File::open(dir.join(name)).expect("open");
        thread::scope(|scope| {
            let writer = scope.spawn(move || {
                for _ in 0..lines {
                    log.write_all(&LINE).expect("append");
                    if syncs {
                        log.sync_all().expect("sync");
                    }
                }
            });
            let mut page = [0; 4096];
            let mut at = 0;
            loop {
                let is_complete = writer.is_finished();
                let got = follower.read_at(&mut page, at).expect("read");
                let zero = page[..got].iter().position(|byte| *byte == 0);
                assert_eq!(zero, None, "{name}: a zero in the page at {at}");
                if got == page.len() {
                    at += got as u64;
                } else if is_complete {
                    assert_eq!(at as usize + got, lines * LINE.len(), "{name}");
                    break;
                }
            }
        });
    }
}

/// A program waits for the byte behind the next end of a growing file. Each end is one byte into a page.
fn nothing_behind_the_end(two: &Two) {
    const PAGE: [u8; 4096] = [b'x'; 4096];
    let (a, b) = two.both("log");
    write(&a, b"x");
    let mut log = appender(&a);
    let follower = File::open(b).expect("open");
    thread::scope(|scope| {
        let writer = scope.spawn(move || {
            for _ in 0..200 {
                log.write_all(&PAGE).expect("append");
                log.sync_all().expect("sync");
            }
        });
        let mut byte = [0];
        let mut at = 1;
        while !writer.is_finished() {
            if follower.read_at(&mut byte, at).expect("read") == 1 {
                assert_eq!(byte, *b"x", "at {at}");
                at += PAGE.len() as u64;
            }
        }
    });
}
