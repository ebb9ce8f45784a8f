//! The simulated disk loses what was not synced, and nothing else.

#![expect(clippy::expect_used, reason = "a test may fail")]

use hfcache_base::Kind;
use hfcache_base::seam::Disk;
use hfcache_sim::SimDisk;
use hfcache_sim::power::Power;
use hfcache_sim::seeded_rng::SeededRng;
use std::path::Path;

const PAGE: u64 = 4_096;

fn put(disk: &SimDisk, path: &str, bytes: &[u8], sync: bool) {
    let path = Path::new(path);
    let temporary = Path::new("/tmp");
    let file = disk.open(temporary, true).expect("create");
    file.write_new(&[bytes]).expect("write");
    if sync {
        file.sync().expect("sync");
    }
    disk.rename(temporary, path).expect("rename");
    if sync {
        disk.sync_dir(Path::new("/")).expect("sync");
    }
}

fn get(disk: &SimDisk, path: &str) -> Option<Vec<u8>> {
    let file = disk.open(Path::new(path), false).ok()?;
    let mut bytes = vec![0; file.len().expect("length") as usize];
    assert_eq!(file.read_at(&mut bytes, 0).expect("read"), bytes.len());
    Some(bytes)
}

#[test]
fn a_power_failure_takes_only_what_was_not_synced() {
    let mut lost = 0;
    let mut torn = 0;
    for seed in 0..100 {
        let disk = SimDisk::default();
        let rng = SeededRng::new(seed, "test");
        put(&disk, "/synced", &[1; 10_000], true);
        put(&disk, "/replaced", &[2; 5_000], true);
        put(&disk, "/replaced", &[3; 9_000], true);
        put(&disk, "/new", &[4; 20_000], false);
        let open = disk.open(Path::new("/synced"), false).expect("open");
        open.write_at(&[5; 4_096], 0).expect("write");
        let after = disk.restarted(Power::default(), Some(&rng));
        assert!(open.sync().is_err(), "the old run has ended");
        let synced = get(&after, "/synced").expect("it is there");
        assert!(synced.len() == 10_000 && synced[4_096..].iter().all(|b| *b == 1));
        torn += usize::from(synced[..4_096].contains(&1) && synced[..4_096].contains(&5));
        assert_eq!(get(&after, "/replaced").expect("it is there"), [3; 9_000]);
        lost += usize::from(get(&after, "/new").is_none());
    }
    assert!((10..90).contains(&lost) && (10..90).contains(&torn), "{lost} lost, {torn} torn");
}

#[test]
fn space_is_counted() {
    let disk = SimDisk::default();
    let used = |disk: &SimDisk| {
        let space = disk.space(Path::new("/")).expect("ask");
        space.total - space.free
    };
    put(&disk, "/a", &[1; 10_000], true);
    assert_eq!(used(&disk), 3 * PAGE);
    put(&disk, "/a", &[1; 4_096], true);
    assert_eq!(used(&disk), PAGE);
    disk.leave_free(PAGE);
    let file = disk.open(Path::new("/a"), false).expect("open");
    assert_eq!(file.write_at(&[1; 9_000], 4_096).expect_err("full").kind(), Kind::NoSpace);
    file.write_at(&[2; 8_192], 0).expect("there is space for one page");
    file.set_len(100).expect("truncate");
    file.set_len(5_000).expect("extend");
    assert_eq!(get(&disk, "/a").expect("read")[100..], [0; 4_900]);
    disk.remove(Path::new("/a")).expect("remove");
    assert_eq!(used(&disk), 0);
    disk.enlarge();
    file.extend(1 << 30).expect("extend");
    assert_eq!(used(&disk), 0, "it has no name");
    assert!(disk.list(Path::new("/")).expect("list").is_empty());
}

#[test]
fn directories_are_listed() {
    let disk = SimDisk::default();
    disk.create_dir(Path::new("/data/shards/3a4")).expect("create");
    disk.create_dir(Path::new("/data/tmp")).expect("create");
    let file = disk.open(Path::new("/a"), true).expect("create");
    file.sync().expect("sync");
    let missing = Path::new("/data/shards/000/a");
    assert_eq!(disk.rename(Path::new("/a"), missing).expect_err("no directory").kind(), Kind::NotFound);
    put(&disk, "/data/shards/3a4/b.1", b"b", true);
    put(&disk, "/data/shards/3a4/a.1", b"a", true);
    let disk = disk.restarted(Power::default(), Some(&SeededRng::new(1, "test")));
    let list = |dir: &str| disk.list(Path::new(dir)).expect("list");
    assert_eq!(list("/data"), ["/data/shards", "/data/tmp"].map(Path::new));
    assert_eq!(list("/data/shards"), [Path::new("/data/shards/3a4")]);
    assert_eq!(list("/data/shards/3a4"), ["/data/shards/3a4/a.1", "/data/shards/3a4/b.1"].map(Path::new));
    assert!(list("/none").is_empty());
}
