//! Handover records for the next process, on a simulated disk.

#![expect(clippy::unwrap_used, reason = "a test may fail")]

use hfcache_base::handover::{Changes, Topic};
use hfcache_base::seam::Disk;
use hfcache_base::{HandoverLog, records};
use hfcache_sim::SimDisk;
use std::path::Path;
use std::sync::Arc;

const FILE: &str = "/data/notes";

fn disk() -> Arc<dyn Disk> {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::default());
    disk.create_dir(Path::new("/data")).unwrap();
    disk
}

fn read(disk: &Arc<dyn Disk>) -> Vec<(Vec<u8>, u64)> {
    HandoverLog::of_last_process(disk, Path::new(FILE)).unwrap().all(Topic::Handle).unwrap()
}

fn content(disk: &Arc<dyn Disk>) -> Vec<u8> {
    let file = disk.open(Path::new(FILE), false).unwrap();
    file.read_bytes(0, file.len().unwrap() as usize).unwrap().to_vec()
}

/// What the next process finds in a log with these bytes.
fn read_from(file: &[u8]) -> Vec<(Vec<u8>, u64)> {
    let disk = disk();
    disk.open(Path::new(FILE), true).unwrap().write_at(file, 0).unwrap();
    read(&disk)
}

#[test]
fn the_next_process_finds_what_was_noted_and_not_removed() {
    let disk = disk();
    assert!(read(&disk).is_empty());
    let handover = HandoverLog::new(&disk, Path::new(FILE)).unwrap();
    for (key, value) in [(b"aa", 1u64), (b"ab", 2), (b"b1", 3), (b"b2", 4)] {
        handover.put(Topic::Handle, key, &value);
        handover.put(Topic::Lock, key, &value);
    }
    handover.put(Topic::Handle, b"b1", &5u64);
    handover.remove(Topic::Handle, b"a");
    assert_eq!(handover.get::<u64>(Topic::Handle, b"b1").unwrap(), Some(5));
    assert_eq!(handover.get::<u64>(Topic::Handle, b"aa").unwrap(), None);
    assert_eq!(read(&disk), [(b"b1".to_vec(), 5), (b"b2".to_vec(), 4)]);
    // Read once, it is still there for the one after.
    assert_eq!(read(&disk).len(), 2);
    let next = HandoverLog::of_last_process(&disk, Path::new(FILE)).unwrap();
    assert_eq!(next.all::<u64>(Topic::Lock).unwrap().len(), 4);
    drop(HandoverLog::new(&disk, Path::new(FILE)).unwrap());
    assert!(read(&disk).is_empty(), "a new run has no notes");
}

#[test]
fn changes_are_complete_or_missing_if_the_process_is_killed() {
    let disk = disk();
    let handover = HandoverLog::new(&disk, Path::new(FILE)).unwrap();
    handover.put(Topic::Handle, b"first", &1u64);
    let before = content(&disk);
    let mut both = Changes::default();
    both.remove(Topic::Handle, b"first");
    both.put(Topic::Handle, b"second", &2u64);
    handover.change(&both);
    let record = content(&disk).split_off(before.len());
    for len in 0..record.len() {
        let file = [&before, &record[..len]].concat();
        assert_eq!(read_from(&file), [(b"first".to_vec(), 1)], "{len} bytes");
    }
    assert_eq!(read_from(&[before, record].concat()), [(b"second".to_vec(), 2)]);
}

/// A log with three entries, each in a record of its own.
fn three_records() -> Vec<u8> {
    let disk = disk();
    let handover = HandoverLog::new(&disk, Path::new(FILE)).unwrap();
    (1..=3u64).for_each(|n| handover.put(Topic::Handle, &n.to_be_bytes(), &n));
    content(&disk)
}

/// Changes each bit in turn. `unused` zeros follow the records, as in a file that is used again.
fn no_changed_bit_passes(records: &[u8]) {
    for unused in [0, 1_000] {
        let intact = [records, &vec![0; unused]].concat();
        assert_eq!(read_from(&intact).len(), 3);
        for bit in 0..records.len() * 8 {
            let mut file = intact.clone();
            file[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(read_from(&file), [], "bit {bit}");
        }
    }
}

#[test]
fn nothing_is_taken_from_a_damaged_log() {
    let intact = three_records();
    no_changed_bit_passes(&intact);
    for len in 0..intact.len() {
        let mut file = intact[..len].to_vec();
        assert_eq!(read_from(&file), [], "cut off at {len}");
        file.resize(intact.len(), 0);
        assert_eq!(read_from(&file), [], "zeros from {len} on");
    }
}

#[test]
fn a_log_without_a_header_is_read_unless_it_is_damaged() {
    let file = three_records();
    let (_header, records) = records::split(&file).unwrap();
    no_changed_bit_passes(records);
    assert_eq!(read_from(&records[..records.len() - 1]), []);
}

#[test]
fn the_file_stays_small() {
    let disk = disk();
    let handover = HandoverLog::new(&disk, Path::new(FILE)).unwrap();
    let large = vec![7u8; 1 << 20];
    for n in 0..40u8 {
        handover.put(Topic::Dirty, &[n % 2], &large);
    }
    handover.put(Topic::Handle, b"last", &1u64);
    let len = disk.open(Path::new(FILE), false).unwrap().len().unwrap();
    assert!(len < 12 << 20, "{len} bytes");
    let next = HandoverLog::of_last_process(&disk, Path::new(FILE)).unwrap();
    assert_eq!(next.all::<Vec<u8>>(Topic::Dirty).unwrap().len(), 2);
    assert_eq!(next.get::<u64>(Topic::Handle, b"last").unwrap(), Some(1));
}

#[test]
fn old_notes_do_not_come_back_when_the_file_is_used_again() {
    for count in 250..280u64 {
        let disk = disk();
        let handover = HandoverLog::new(&disk, Path::new(FILE)).unwrap();
        handover.put(Topic::Handle, b"first", &0u64);
        for n in 1..=count {
            handover.put(Topic::Dirty, b"bytes", &vec![7u8; 1_950]);
            handover.put(Topic::Handle, b"last", &n);
        }
        assert!(disk.open(Path::new(FILE), false).unwrap().len().unwrap() < 300_000);
        assert_eq!(read(&disk), [(b"first".to_vec(), 0), (b"last".to_vec(), count)]);
    }
}

#[test]
fn the_file_has_the_state_after_each_change_while_that_grows_and_shrinks() {
    let disk = disk();
    let handover = HandoverLog::new(&disk, Path::new(FILE)).unwrap();
    let mut expected = std::collections::BTreeMap::new();
    for step in 0..1_200u64 {
        // Up to two pages of entries, and then nearly none.
        let key = (step * 7 % 300).to_be_bytes();
        if step % 600 < 300 {
            handover.put(Topic::Handle, &key, &step);
            expected.insert(key.to_vec(), step);
        } else {
            handover.remove(Topic::Handle, &key);
            expected.remove(key.as_slice());
        }
        assert_eq!(read_from(&content(&disk)), Vec::from_iter(expected.clone()), "step {step}");
    }
}

#[test]
fn notes_that_cannot_be_written_are_reported_until_they_are_removed() {
    let state = SimDisk::default();
    let disk: Arc<dyn Disk> = Arc::new(state.clone());
    disk.create_dir(Path::new("/data")).unwrap();
    let handover = HandoverLog::new(&disk, Path::new(FILE)).unwrap();
    handover.put(Topic::Handle, b"old", &1u64);
    state.set_failing(true);
    handover.put(Topic::Handle, b"new", &2u64);
    assert!(handover.check().is_err());
    state.set_failing(false);
    handover.check().unwrap();
    assert!(read(&disk).is_empty(), "incomplete notes would be wrong");
}
