//! Checks of holes and `fallocate`. They share a cluster with those of appends.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::sys;
use hfcache_tests::two::{Two, errno, read, stat, write};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

/// SEEK_DATA and SEEK_HOLE, for saved and dirty data, on both nodes.
pub fn holes_are_found(two: &Two) {
    let (a, b) = two.both("sparse");
    let file = File::create_new(&a).expect("create");
    file.set_len(64 << 20).expect("grow");
    let one = 4 << 20;
    let two_ = 40 << 20;
    for at in [one, two_] {
        file.write_all_at(&[7; 1 << 20], at as u64).expect("write");
    }
    let end = 64 << 20;
    let look = |file: &File, what: &str| {
        for (from, data, want) in [
            (0, true, one),
            (0, false, 0),
            (one, true, one),
            (one + 5, false, one + (1 << 20)),
            (one + (1 << 20), true, two_),
            (two_, false, two_ + (1 << 20)),
            (two_ + (1 << 20), false, two_ + (1 << 20)),
        ] {
            assert_eq!(sys::seek(file, from, data).ok(), Some(want), "{what}: {from} {data}");
        }
        assert_eq!(errno(sys::seek(file, two_ + (1 << 20), true)), libc::ENXIO, "{what}");
        assert_eq!(errno(sys::seek(file, end, false)), libc::ENXIO, "{what}");
        assert_eq!(errno(sys::seek(file, end + 1, true)), libc::ENXIO, "{what}");
    };
    look(&file, "not saved");
    file.sync_all().expect("sync");
    look(&file, "saved");
    look(&File::open(&b).expect("open there"), "on the other node");
    sys::fallocate(&file, libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE, one, 1 << 20)
        .expect("punch");
    assert_eq!(sys::seek(&file, 0, true).expect("seek"), two_, "punched, not saved");
    file.sync_all().expect("sync");
    assert_eq!(sys::seek(&File::open(&b).expect("open"), 0, true).expect("seek"), two_, "punched, saved");
    // A file without holes has one at its end. An empty file has neither data nor holes.
    write(&a.with_extension("small"), b"abc");
    let small = File::open(b.with_extension("small")).expect("open");
    assert_eq!((sys::seek(&small, 1, true).ok(), sys::seek(&small, 1, false).ok()), (Some(1), Some(3)));
    let empty = File::create_new(a.with_extension("empty")).expect("create");
    assert_eq!(errno(sys::seek(&empty, 0, true)), libc::ENXIO);
    assert_eq!(errno(sys::seek(&empty, 0, false)), libc::ENXIO);
}

/// It looks for them with SEEK_HOLE.
pub fn gnu_cp_keeps_holes(two: &Two) {
    let (a, b) = two.both("sparse");
    let file = File::create_new(&a).expect("create");
    file.set_len(64 << 20).expect("grow");
    file.write_all_at(&[7; 1 << 20], 40 << 20).expect("write");
    drop(file);
    let copy = a.with_extension("copy");
    let done = std::process::Command::new("cp").arg("--sparse=auto").arg(&b).arg(&copy).status();
    assert!(done.expect("run cp").success());
    assert!(stat(&copy).blocks() * 512 <= 2 << 20, "{} blocks", stat(&copy).blocks());
}

pub fn room_and_holes(two: &Two) {
    let (a, b) = two.both("f");
    let pattern = Pattern::new(3, 3_000_000);
    pattern.write(&a).expect("write");
    let file = File::options().read(true).write(true).open(&b).expect("open");
    let mut want = pattern.bytes();
    // Allocating changes no data, and with KEEP_SIZE not even the size.
    sys::fallocate(&file, libc::FALLOC_FL_KEEP_SIZE, 2_000_000, 9_000_000).expect("allocate, keep size");
    assert_eq!(stat(&a).len(), 3_000_000);
    sys::fallocate(&file, 0, 0, 3_500_000).expect("allocate");
    want.resize(3_500_000, 0);
    assert!(read(&a) == want);
    for range in [(100, 1_000_000), (9_000_000, 10)] {
        zero(&file, libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE, range, &mut want, &a);
    }
    drop(file);
    let file = File::options().write(true).open(&a).expect("open");
    assert_eq!(errno(sys::fallocate(&file, 0, 0, 0)), libc::EINVAL);
    assert_eq!(errno(sys::fallocate(&file, 0, -1, 5)), libc::EINVAL);
    assert_eq!(errno(sys::fallocate(&file, 0, i64::MAX - 1, 5)), libc::EFBIG);
    assert_eq!(errno(sys::fallocate(&file, libc::FALLOC_FL_PUNCH_HOLE, 0, 5)), libc::EOPNOTSUPP);
    assert_eq!(errno(file.write_all_at(b"x", i64::MAX as u64 - 1)), libc::EFBIG);
    let reader = File::open(&a).expect("open");
    assert_eq!(errno(sys::fallocate(&reader, 0, 0, 5)), libc::EBADF);
}

pub fn zero_range(two: &Two) {
    let (a, b) = two.both("f");
    let mut want = Pattern::new(3, 3_500_000).bytes();
    write(&a, &want);
    let file = File::options().read(true).write(true).open(&b).expect("open");
    zero(&file, libc::FALLOC_FL_ZERO_RANGE, (2_000_001, 77), &mut want, &a);
    zero(&file, libc::FALLOC_FL_ZERO_RANGE | libc::FALLOC_FL_KEEP_SIZE, (3_400_000, 999_999), &mut want, &a);
    sys::fallocate(&file, libc::FALLOC_FL_ZERO_RANGE, 3_499_990, 110).expect("zero past the end");
    drop(file);
    want.resize(3_500_100, 0);
    assert!(read(&a) == want);
}

/// Makes zeros in a file and in `want`, and compares them here and on another node.
fn zero(mut file: &File, mode: i32, (from, len): (i64, i64), want: &mut [u8], elsewhere: &Path) {
    sys::fallocate(file, mode, from, len).expect("zero");
    let end = ((from + len) as usize).min(want.len());
    let from = (from as usize).min(want.len());
    want[from..end].fill(0);
    let mut seen = Vec::new();
    file.seek(SeekFrom::Start(0)).expect("seek");
    file.read_to_end(&mut seen).expect("read");
    assert!(seen == want, "through the descriptor, mode {mode}");
    file.sync_all().expect("sync");
    assert!(read(elsewhere) == want, "on the other node, mode {mode}");
}
