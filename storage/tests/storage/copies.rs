//! Local files: what is present, publishing, eviction, and what is left after a restart or a power cut.

#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use crate::harness::{Cluster, FullableDisk, SharedDisk, bytes, temp_dir};
use hfcache_base::limits::MIB;
use hfcache_base::seam::{Chunks, Disk, Fetched, LocalFile, LocalKey};
use hfcache_base::seeded_rng::SeededRng;
use hfcache_base::{InodeId, Kind};
use hfcache_sim::SimDisk;
use hfcache_sim::clock::SimClock;
use hfcache_sim::mini::chunks::newest_local_file;
use hfcache_storage::{CopyDir, CopyStore, CopyStoreOptions, EvictionInfo, EvictionPriority, ScrubOrder};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tempfile::TempDir;

/// Sizes of a copy with a file of its own, and of one in a pack.
const LARGE: u64 = 2 * MIB + 7;
const SMALL: u64 = 10_000;

fn key(ino: u64, version: u64) -> LocalKey {
    LocalKey { ino: InodeId(ino), version, fingerprint: version }
}

fn files(dir: &TempDir) -> usize {
    std::fs::read_dir(dir.path().join("hot")).unwrap().count()
}

fn options(path: impl AsRef<Path>, size: u64) -> CopyStoreOptions {
    let primary = CopyDir { path: path.as_ref().into(), size, keep_free: 0 };
    let check_mount = Box::new(|_: &Path| Ok(()));
    CopyStoreOptions {
        primary,
        others: Vec::new(),
        check_mount,
        reserve: 0,
        salt: 1,
        scrub: None,
        continues: false,
    }
}

fn open(dir: &TempDir, reserve: u64) -> (Arc<CopyStore>, Arc<FullableDisk>) {
    let disk = Arc::new(FullableDisk::default());
    let shared: Arc<dyn Disk> = Arc::new(SharedDisk(disk.clone()));
    let options = CopyStoreOptions { reserve, ..options(dir.path().join("hot"), u64::MAX) };
    (CopyStore::open(&shared, SimClock::exact(), options).unwrap(), disk)
}

fn on(disk: &SimDisk, options: CopyStoreOptions) -> (Arc<CopyStore>, Arc<SimClock>) {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let clock = SimClock::exact();
    (CopyStore::open(&disk, clock.clone(), options).unwrap(), clock)
}

/// Gives files with numbers below `below` this priority.
fn rank(copy_store: &CopyStore, below: u64, priority: EvictionPriority) {
    copy_store.rank_with(move |ino| (ino.0 < below).then_some(EvictionInfo { dir: InodeId::ROOT, priority }));
}

/// Does what a first reader does. Returns whether all of it was kept.
fn fill(copy_store: &CopyStore, ino: u64, len: u64) -> bool {
    let Ok(copy) = copy_store.local(key(ino, 1), len) else { return false };
    let content = bytes(ino, len as usize);
    content.chunks(MIB as usize).zip(0..).all(|(part, at)| copy.fill_at(part, at * MIB).is_ok())
}

/// Does what a later reader does. What the copy has must be right. Returns how much it lacks.
fn lacks(copy_store: &CopyStore, ino: u64, len: u64) -> u64 {
    let copy = copy_store.local(key(ino, 1), len).unwrap();
    let content = bytes(ino, len as usize);
    copy.check(&(0..len));
    let blocks = (0..len).step_by(MIB as usize).map(|at| at..len.min(at + MIB));
    let (there, lacking): (Vec<_>, Vec<_>) = blocks.partition(|block| copy.missing(block.clone()).is_empty());
    for block in there {
        assert!(
            copy.read_range(&block).unwrap() == content[block.start as usize..block.end as usize],
            "{ino}"
        );
    }
    lacking.iter().map(|block| block.end - block.start).sum()
}

#[test]
fn a_file_behaves_like_bytes_with_a_presence() {
    let dir = temp_dir();
    let (copy_store, _) = open(&dir, 0);
    for seed in 0..40u64 {
        let file = copy_store.stage().unwrap();
        let mut model: Vec<Option<u8>> = Vec::new();
        let mut x = seed;
        for step in 0..80u64 {
            x = hfcache_base::placement::mix(x);
            let at = (x % 9_000) as usize;
            let len = (x >> 16) as usize % 3_000;
            let data = bytes(step, len);
            let end = at + len;
            let kind = x >> 40 & 7;
            if kind < 7 && model.len() < end && len > 0 {
                model.resize(end, None);
            }
            match kind {
                0..=2 => {
                    file.write_at(&data, at as u64).unwrap();
                    for (m, d) in model[at.min(end)..].iter_mut().zip(&data) {
                        *m = Some(*d);
                    }
                }
                3 | 4 => {
                    file.fill_at(&data, at as u64).unwrap();
                    for (m, d) in model.iter_mut().skip(at).zip(&data) {
                        m.get_or_insert(*d);
                    }
                }
                5 | 6 => {
                    file.zero(at as u64..end as u64).unwrap();
                    model.iter_mut().skip(at).take(len).for_each(|m| *m = Some(0));
                }
                _ => {
                    file.set_len(at as u64).unwrap();
                    model.resize(at, Some(0));
                }
            }
            let mut all = vec![0xee; model.len()];
            assert_eq!(file.read_at(&mut all, 0).unwrap(), model.len());
            let missing = file.missing(0..model.len() as u64);
            for (n, m) in model.iter().enumerate() {
                assert_eq!(
                    missing.iter().any(|r| r.contains(&(n as u64))),
                    m.is_none(),
                    "{seed} {step} at {n}"
                );
                assert!(m.is_none_or(|m| m == all[n]), "{seed} {step} at {n}");
            }
        }
    }
}

#[test]
fn threads_fill_a_copy_that_keeps_its_checksums_under_a_new_key() {
    let dir = temp_dir();
    let (copy_store, _) = open(&dir, 0);
    let content = bytes(1, LARGE as usize);
    let copy = copy_store.local(key(1, 0), LARGE).unwrap();
    std::thread::scope(|scope| {
        for (part, at) in content.chunks(MIB as usize).zip(0..) {
            // The wrong checksum of the second block shows that it is not computed again.
            let crc = Some(crc32c::crc32c(part) ^ u32::from(at == 1));
            for direct in [true, false] {
                let fetched = Fetched { data: part.to_vec().into(), from_disk: 0, crc };
                let copy = &copy;
                scope.spawn(move || copy.fill_fetched(&fetched, at * MIB, direct).unwrap());
            }
        }
    });
    copy_store.save_checksums();
    copy_store.publish(copy, key(1, 1));
    copy_store.save_checksums();
    assert!(copy_store.has(key(1, 1)) && !copy_store.has(key(1, 0)));
    assert_eq!((copy_store.usage(), files(&dir)), ((1, LARGE), 2));
    drop(copy_store);
    assert_eq!(lacks(&open(&dir, 0).0, 1, LARGE), MIB);
}

#[test]
fn a_copy_keeps_the_checksums_of_its_writer() {
    // It stays where it is, moves to another disk, or goes into a pack. Damage costs the last block.
    for (len, size, lost) in [(LARGE, u64::MAX, 7), (LARGE, 0, 7), (SMALL, u64::MAX, SMALL)] {
        for is_damaged in [false, true] {
            let disk = SimDisk::default();
            let start = || {
                let other = CopyDir { path: "/other".into(), size: u64::MAX - size, keep_free: 0 };
                on(&disk, CopyStoreOptions { others: vec![other], ..options("/hot", size) }).0
            };
            let copy_store = start();
            let content = bytes(1, len as usize);
            let staged = copy_store.stage().unwrap();
            staged.write_at(&content, 0).unwrap();
            if is_damaged {
                disk.open(&newest_local_file(&disk), false).unwrap().write_at(b"damage", len - 6).unwrap();
            }
            let blocks = content.chunks(MIB as usize).zip(0..);
            staged.expect_checksums(blocks.map(|(block, at)| (at * MIB, crc32c::crc32c(block))).collect());
            copy_store.publish(staged, key(1, 1));
            copy_store.maintain();
            let expected = if is_damaged { lost } else { 0 };
            assert_eq!(lacks(&copy_store, 1, len), expected);
            drop(copy_store);
            assert_eq!(lacks(&start(), 1, len), expected, "after a restart");
        }
    }
}

#[test]
fn staged_files_become_local_copies() {
    let dir = temp_dir();
    let (copy_store, _) = open(&dir, 0);
    assert!(fill(&copy_store, 1, LARGE));
    let staged: Arc<dyn LocalFile> = copy_store.stage().unwrap();
    let new = bytes(9, LARGE as usize);
    staged.write_at(&new, 0).unwrap();
    copy_store.publish(staged.clone(), key(1, 2));
    // The earlier version was deleted, because nobody held it.
    assert_eq!(files(&dir), 1);
    let found = copy_store.local(key(1, 2), LARGE).unwrap();
    assert!(found.missing(0..LARGE).is_empty() && found.read_range(&(0..LARGE)).unwrap() == new);
    // A discarded one leaves nothing behind.
    let discarded = copy_store.stage().unwrap();
    assert_eq!(files(&dir), 2);
    drop(discarded);
    assert_eq!(files(&dir), 1);
    drop((staged, found));
    assert_eq!(copy_store.usage(), (1, LARGE));
    assert!(copy_store.evict(dir.path(), 1));
    assert_eq!((files(&dir), copy_store.usage()), (0, (0, 0)));
    assert!(!copy_store.evict(dir.path(), 1));
}

#[test]
fn the_oldest_unused_copy_goes_first_and_held_ones_stay() {
    let (copy_store, clock) = on(&SimDisk::default(), options("/hot", u64::MAX));
    assert!((1..=3).all(|ino| fill(&copy_store, ino, LARGE)));
    let _held = copy_store.local(key(1, 1), LARGE).unwrap();
    clock.skip(Duration::from_secs(1));
    copy_store.local(key(2, 1), LARGE).unwrap();
    assert!(copy_store.evict(Path::new("/"), 4));
    assert_eq!([1, 2, 3].map(|ino| copy_store.has(key(ino, 1))), [true, true, false]);
    assert!(copy_store.evict(Path::new("/"), 1 << 40));
    assert_eq!([1, 2].map(|ino| copy_store.has(key(ino, 1))), [true, false]);
}

#[test]
fn a_full_disk_is_no_space() {
    let dir = temp_dir();
    let (copy_store, disk) = open(&dir, 0);
    let staged = copy_store.stage().unwrap();
    staged.write_at(b"fits", 0).unwrap();
    disk.full.store(true, Ordering::Relaxed);
    assert_eq!(staged.write_at(b"x", 4).unwrap_err().kind(), Kind::NoSpace);
    assert_eq!(staged.fill_at(b"x", 4).unwrap_err().kind(), Kind::NoSpace);
    assert_eq!(staged.missing(0..5), vec![4..5u64]);
    disk.full.store(false, Ordering::Relaxed);
    staged.write_at(b"x", 4).unwrap();
    // Below the limit nothing can be staged: the rest is reserved for shards.
    let dir = temp_dir();
    let (copy_store, _) = open(&dir, 1 << 60);
    assert_eq!(copy_store.stage().err().unwrap().kind(), Kind::NoSpace);
    assert!(!fill(&copy_store, 1, 64 * MIB));
}

#[tokio::test(start_paused = true)]
async fn through_the_store_and_over_a_restart() {
    let mut cluster = Cluster::new(1).await;
    let store = cluster.stores[&1].clone();
    let staged = store.stage().unwrap();
    staged.write_at(b"hello", 0).unwrap();
    store.publish(staged.clone(), key(7, 1));
    assert!(store.local(key(7, 1), 5).unwrap().missing(0..5).is_empty());
    drop((store, staged));
    cluster.kill(1).await;
    cluster.start(1, true).await;
    let copy = cluster.stores[&1].local(key(7, 1), 5).unwrap();
    copy.check(&(0..5));
    assert_eq!((copy.missing(0..5), copy.read_range(&(0..5)).unwrap()), (vec![], b"hello".into()));
}

const MIXED: [(u64, u64); 5] = [(1, LARGE), (2, SMALL), (3, SMALL), (4, 3 * MIB), (5, 1)];

fn filled(disk: &SimDisk) -> Arc<CopyStore> {
    let (copy_store, _) = on(disk, options("/hot", u64::MAX));
    assert!(MIXED.iter().all(|(ino, len)| fill(&copy_store, *ino, *len)));
    copy_store.maintain();
    copy_store
}

fn all_lacking(copy_store: &CopyStore) -> u64 {
    MIXED.iter().map(|(ino, len)| lacks(copy_store, *ino, *len)).sum()
}

#[test]
fn copies_outlast_the_process_but_serve_no_other_content_or_cluster() {
    let disk = SimDisk::default();
    let usage = filled(&disk).usage();
    let (copy_store, _) = on(&disk, options("/hot", u64::MAX));
    assert_eq!((all_lacking(&copy_store), copy_store.usage()), (0, usage));
    // After a restore, a number and a version can come again.
    assert!(MIXED.iter().all(|(ino, _)| !copy_store.has(LocalKey { fingerprint: 2, ..key(*ino, 1) })));
    drop(copy_store);
    let (other, _) = on(&disk, CopyStoreOptions { salt: 2, ..options("/hot", u64::MAX) });
    assert_eq!(all_lacking(&other), usage.1);
}

#[test]
fn after_a_power_cut_a_copy_is_right_or_gone() {
    let mut lacking = Vec::new();
    for seed in 0..30 {
        let disk = SimDisk::default();
        disk.create_dir(Path::new("/hot")).unwrap();
        let before = filled(&disk);
        // The kernel writes names and some of the bytes by itself.
        disk.sync_dir(Path::new("/")).and_then(|()| disk.sync_dir(Path::new("/hot"))).unwrap();
        let disk = disk.restarted(Default::default(), Some(&SeededRng::new(seed, "disk")));
        drop(before);
        let (copy_store, _) = on(&disk, options("/hot", u64::MAX));
        lacking.push(all_lacking(&copy_store));
        assert!(MIXED.iter().all(|(ino, len)| fill(&copy_store, *ino, *len)));
        assert_eq!(all_lacking(&copy_store), 0);
    }
    assert!(lacking.iter().any(|bytes| *bytes > 0), "nothing was ever lost");
}

#[test]
fn damage_is_found_at_the_first_use_and_by_the_scrub() {
    let dir = temp_dir();
    let damage = || {
        for entry in std::fs::read_dir(dir.path().join("hot")).unwrap() {
            let path = entry.unwrap().path();
            if path.extension().is_none_or(|kind| kind == "pack") {
                let file = std::fs::File::options().write(true).open(path).unwrap();
                std::os::unix::fs::FileExt::write_all_at(&file, b"oops", 100).unwrap();
            }
        }
    };
    let refill = |copy_store: &CopyStore| {
        assert!(MIXED.iter().all(|(ino, len)| fill(copy_store, *ino, *len)));
        copy_store.maintain();
    };
    refill(&open(&dir, 0).0);
    damage();
    let (copy_store, _) = open(&dir, 0);
    assert_eq!(all_lacking(&copy_store), 2 * MIB + SMALL);
    refill(&copy_store);
    damage();
    copy_store.order_scrub(ScrubOrder::Start);
    copy_store.maintain();
    assert_eq!(MIXED.map(|(ino, _)| copy_store.has(key(ino, 1))), [false, false, true, false, true]);
    assert_eq!(all_lacking(&copy_store), 2 * MIB + SMALL);
}

#[test]
fn a_copy_that_was_cut_short_serves_nothing_that_it_has_lost() {
    for read in 1..4 {
        let dir = temp_dir();
        let (copy_store, _) = open(&dir, 0);
        assert!(fill(&copy_store, 1, 4 * MIB));
        let copy = copy_store.local(key(1, 1), 4 * MIB).unwrap();
        let path = dir.path().join("hot").join(copy.name().unwrap());
        std::fs::File::options().write(true).open(path).unwrap().set_len(MIB + 1_000).unwrap();
        copy.read_bytes(&(read * MIB..(read + 1) * MIB)).unwrap_err();
        let missing: u64 = copy.missing(MIB..4 * MIB).iter().map(|gap| gap.end - gap.start).sum();
        assert_eq!(missing, 3 * MIB, "after reading block {read}");
    }
}

#[test]
fn a_dataset_that_is_too_large_gets_hits_in_proportion_and_leaves_models_alone() {
    let (copy_store, clock) = on(&SimDisk::default(), options("/hot", 12 * MIB));
    rank(&copy_store, 1, EvictionPriority::Model);
    assert!(fill(&copy_store, 0, LARGE));
    clock.skip(Duration::from_hours(30));
    let rng = SeededRng::new(1, "order");
    let mut order = Vec::from_iter(1..=2_000);
    for epoch in 0..4 {
        order.sort_by_cached_key(|_| rng.number());
        let mut hits = 0;
        for ino in &order {
            match lacks(&copy_store, *ino, SMALL) {
                0 => hits += 1,
                _ => _ = fill(&copy_store, *ino, SMALL),
            }
        }
        // Half of it fits.
        assert!(epoch == 0 || hits > 950, "{hits} hits in epoch {epoch}");
        assert!(copy_store.usage().1 <= 12 * MIB);
        clock.skip(Duration::from_secs(60));
        copy_store.maintain();
    }
    assert_eq!(lacks(&copy_store, 0, LARGE), 0);
}

#[test]
fn pinned_copies_make_room_for_data_but_not_for_other_copies() {
    let disk = SimDisk::default();
    let part = vec![1; MIB as usize];
    let mut options = CopyStoreOptions { reserve: 20 * MIB, ..options("/hot", u64::MAX) };
    options.primary.keep_free = 40 * MIB;
    let (copy_store, clock) = on(&disk, options);
    rank(&copy_store, 2, EvictionPriority::Pinned);
    disk.leave_free(100 * MIB);
    let read = |ino, parts: u64| {
        clock.skip(Duration::from_hours(1));
        fill(&copy_store, ino, parts * MIB)
    };
    let has = |ino| copy_store.has(key(ino, 1));
    assert!(read(1, 30) && read(2, 20) && read(3, 20));
    assert_eq!([has(1), has(2), has(3)], [true, false, true]);
    assert!(
        !read(4, 200) && copy_store.usage().1 < 80 * MIB,
        "a model that is too large must not fill the disk"
    );
    assert!(has(1));
    let staged = copy_store.stage().unwrap();
    (0..75).for_each(|at| staged.write_at(&part, at * MIB).unwrap());
    assert!(!has(1));
}

#[test]
fn copies_need_no_descriptors() {
    let dir = temp_dir();
    let (copy_store, _) = open(&dir, 0);
    for ino in 0..3_000 {
        copy_store.local(key(ino, 1), LARGE).unwrap().zero(0..1).unwrap();
        assert!(fill(&copy_store, 10_000 + ino, 10));
    }
    let open =
        std::fs::read_dir("/proc/self/fd").unwrap().filter_map(|fd| std::fs::read_link(fd.ok()?.path()).ok());
    assert!(open.filter(|path| path.starts_with(dir.path())).count() < 1_100);
    assert_eq!(copy_store.usage().0, 6_000);
}

#[test]
fn the_files_of_a_model_take_turns_among_disks_and_a_late_disk_brings_its_copies() {
    let disk = SimDisk::default();
    let is_mounted = Arc::new(std::sync::atomic::AtomicBool::new(true));
    let start = || {
        let is_mounted = is_mounted.clone();
        let check_mount = Box::new(move |dir: &Path| {
            let is_there = dir != Path::new("/a") || is_mounted.load(Ordering::Relaxed);
            is_there.then_some(()).ok_or_else(|| Kind::NotFound.into())
        });
        let others =
            ["/a", "/b"].map(|path| CopyDir { path: path.into(), size: u64::MAX, keep_free: 0 }).into();
        on(&disk, CopyStoreOptions { others, check_mount, ..options("/hot", 0) }).0
    };
    let copy_store = start();
    // A loader opens all files before it reads any.
    let open = Vec::from_iter((1..=4).map(|ino| copy_store.local(key(ino, 1), LARGE).unwrap()));
    assert!((1..=4).all(|ino| fill(&copy_store, ino, LARGE)));
    copy_store.maintain();
    drop((open, copy_store));
    is_mounted.store(false, Ordering::Relaxed);
    let copy_store = start();
    assert_eq!((copy_store.usage().0, copy_store.broken().len()), (2, 1));
    is_mounted.store(true, Ordering::Relaxed);
    (0..30).for_each(|_| copy_store.maintain());
    assert!((1..=4).all(|ino| lacks(&copy_store, ino, LARGE) == 0) && copy_store.broken().is_empty());
}

#[test]
fn a_disk_that_can_evict_nothing_passes_its_turn_on() {
    let others = ["/a", "/b"].map(|path| CopyDir { path: path.into(), size: 4 * MIB, keep_free: 0 }).into();
    let (copy_store, clock) = on(&SimDisk::default(), CopyStoreOptions { others, ..options("/hot", 0) });
    rank(&copy_store, 2, EvictionPriority::Pinned);
    assert!(fill(&copy_store, 1, 4 * MIB) && fill(&copy_store, 2, 4 * MIB));
    for (ino, len) in (3..).zip([4 * MIB, 4 * MIB, SMALL, 4 * MIB, SMALL]) {
        clock.skip(Duration::from_hours(1));
        assert!(fill(&copy_store, ino, len) && copy_store.has(key(ino, 1)), "file {ino} has no copy");
    }
    assert!(copy_store.has(key(1, 1)));
}

#[test]
fn space_is_allocated_ahead_of_a_reader_and_freed_when_it_stops() {
    let dir = temp_dir();
    let disk: Arc<dyn Disk> = Arc::new(hfcache_storage::RealDisk);
    let copy_store =
        CopyStore::open(&disk, SimClock::exact(), options(dir.path().join("hot"), u64::MAX)).unwrap();
    let mib_on_disk = || {
        let files =
            std::fs::read_dir(dir.path().join("hot")).unwrap().map(|file| file.unwrap().metadata().unwrap());
        files.map(|file| std::os::unix::fs::MetadataExt::blocks(&file)).sum::<u64>() / 2_048
    };
    let copy = copy_store.local(key(1, 1), 100 * MIB).unwrap();
    let cell = bytes(1, MIB as usize);
    (0..9).for_each(|at| copy.fill_at(&cell, at * MIB).unwrap());
    assert_eq!(mib_on_disk(), 16);
    drop(copy);
    copy_store.maintain();
    assert_eq!(mib_on_disk(), 9);
    assert!(copy_store.local(key(1, 1), 100 * MIB).unwrap().read_range(&(8 * MIB..9 * MIB)).unwrap() == cell);
}
