//! The disk damages staging files. Readers get the bytes that were written or an error, and so does the writer.

use hfcache_base::handover::Topic;
use hfcache_base::limits::CHUNK_TARGET;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::{Disk, DiskFile};
use hfcache_base::{HandoverLog, InodeId, versioned};
use hfcache_files::{Caller, Handle, OpenMode, WriteFlags};
use hfcache_sim::SimDisk;
use hfcache_sim::mini::chunks::newest_local_file;
use hfcache_sim::mini::{Answer, Node, ROOT, SUPERUSER, USER, World, noise};
use hfcache_sim::power::Power;
use hfcache_sim::seeded_rng::SeededRng;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const MIB: usize = 1 << 20;
const EIO: Answer<()> = Err(libc::EIO);
const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;

/// A program that writes the file `f` through a mount.
struct Writer {
    world: World,
    disk: SimDisk,
    handover: Arc<HandoverLog>,
    node: Node,
    handle: Arc<Handle>,
    ino: InodeId,
    /// What the node has accepted.
    content: Vec<u8>,
}

fn start_process(world: &World, disk: &SimDisk) -> (Node, Arc<HandoverLog>) {
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let handover = HandoverLog::of_last_process(&shared, Path::new("/notes")).expect("read notes");
    let node = world.node_where(1, |options| options.handover = handover.clone());
    node.chunks.use_disk(disk);
    (node, handover)
}

impl Writer {
    /// Has written so many bytes.
    async fn new(len: usize) -> Self {
        Self::of(USER, false, len).await
    }

    async fn of(caller: Caller, no_atime: bool, len: usize) -> Self {
        let world = World::empty();
        let disk = SimDisk::default();
        let (node, handover) = start_process(&world, &disk);
        let mode = OpenMode { write: true, no_atime, ..OpenMode::default() };
        let created = node.files.create(Caller { request: 1, ..caller }, ROOT, b"f", 0o644, mode, true).await;
        let handle = created.expect("create").1.handle;
        let mut writer = Self { world, disk, handover, node, ino: handle.ino(), handle, content: Vec::new() };
        writer.write(0, len).await.expect("write");
        writer
    }

    async fn write(&mut self, at: usize, len: usize) -> Answer<()> {
        self.write_with(at, len, WriteFlags::default()).await
    }

    async fn append(&mut self, len: usize) -> Answer<()> {
        self.write_with(self.content.len(), len, WriteFlags { append: true, ..WriteFlags::default() }).await
    }

    async fn write_with(&mut self, at: usize, len: usize, flags: WriteFlags) -> Answer<()> {
        let bytes = noise((at + len) as u64, len);
        self.node.files.write(&self.handle, at as u64, &bytes, flags).await.map_err(|e| e.errno())?;
        self.content.resize(self.content.len().max(at + len), 0);
        self.content[at..at + len].copy_from_slice(&bytes);
        Ok(())
    }

    async fn truncate(&mut self, size: usize) -> Answer<()> {
        self.node.truncate(self.ino, size as u64).await?;
        self.content.resize(size, 0);
        Ok(())
    }

    async fn punch(&mut self, at: usize, len: usize) -> Answer<()> {
        let other = self.node.open(self.ino, libc::O_RDWR).await?.handle;
        self.node.fallocate(self.ino, other, at as u64, len as u64, PUNCH).await?;
        self.content.iter_mut().skip(at).take(len).for_each(|byte| *byte = 0);
        let _failed_save = self.node.release(self.ino, other).await;
        Ok(())
    }

    /// What it gets must be right.
    async fn read(&self, at: usize, len: usize) -> Answer<()> {
        let data = self.node.files.read(&self.handle, at as u64, len as u32).await.map_err(|e| e.errno())?;
        assert!(data.to_vec() == self.content[at..at + len], "wrong bytes in {at}+{len}");
        Ok(())
    }

    async fn fsync(&self) -> Answer<()> {
        self.node.files.fsync(&self.handle).await.map_err(|e| e.errno())
    }

    /// If that succeeds, this node and another one must have the right bytes.
    async fn close(&self) -> Answer<()> {
        let flushed = self.node.files.flush(&self.handle, 1).await;
        let closed = self.node.files.close(&self.handle, false).await;
        flushed.and(closed).map_err(|e| e.errno())?;
        for node in [&self.node, &self.world.node()] {
            assert!(node.get(ROOT, "f").await.as_ref() == Ok(&self.content), "wrong bytes after the close");
        }
        Ok(())
    }

    fn staging_file(&self) -> Box<dyn DiskFile> {
        self.disk.open(&newest_local_file(&self.disk), false).expect("open the staging file")
    }

    fn damage(&self, at: usize) {
        self.staging_file().write_at(b"damage", at as u64).expect("damage the staging file");
    }

    /// The process of the node ends, and the next one continues.
    async fn restart(&mut self) {
        self.disk = self.disk.restarted(Power::default(), None);
        (self.node, self.handover) = start_process(&self.world, &self.disk);
        self.handle = self.node.files.resume(true).await.expect("continue").remove(0);
    }

    fn fetches(&self) -> usize {
        self.node.chunks.gets.load(Ordering::SeqCst)
    }
}

#[tokio::test]
async fn damaged_bytes_are_neither_read_nor_stored() {
    for len in [6_612, 2 * MIB + 5] {
        for is_append in [false, true] {
            let mut writer = Writer::new(0).await;
            if is_append { writer.append(len).await } else { writer.write(0, len).await }.expect("write");
            writer.damage(len - 10);
            assert_eq!(writer.read(len - 100, 100).await, EIO);
            assert_eq!([writer.fsync().await, writer.fsync().await, writer.close().await], [EIO; 3]);
            assert_eq!(writer.world.node().get(ROOT, "f").await, Ok(Vec::new()));
        }
    }
}

/// Only root's import does without a staging file, and it learns when a crash has cost it bytes.
#[tokio::test]
async fn bytes_in_memory_are_not_lost_in_silence() {
    for (caller, no_atime, is_saved, result) in [
        (SUPERUSER, true, false, EIO),
        (SUPERUSER, true, true, Ok(())),
        (SUPERUSER, false, false, Ok(())),
        (USER, true, false, Ok(())),
    ] {
        let mut writer = Writer::of(caller, no_atime, CHUNK_TARGET as usize).await;
        writer.write(writer.content.len(), MIB).await.expect("write");
        writer.fsync().await.expect("save");
        writer.write(writer.content.len(), MIB).await.expect("write");
        if is_saved {
            writer.fsync().await.expect("save");
        }
        writer.restart().await;
        assert_eq!([writer.write(writer.content.len(), MIB).await, writer.close().await], [result; 2]);
    }
}

#[tokio::test]
async fn no_other_change_gives_damage_a_valid_checksum() {
    for change in 0..7 {
        let mut writer = Writer::new(10_000).await;
        writer.damage(1_000);
        let changed = match change {
            0 => writer.write(5, 100).await,
            1 => writer.write(1_003, 100).await,
            2 => writer.write(9_000, MIB).await,
            3 => writer.write(10_000, 100).await,
            4 => writer.truncate(5_000).await,
            // The rest fits into the inode.
            5 => writer.truncate(2_000).await,
            _ => writer.punch(2_000, 100).await,
        };
        assert_eq!(
            [changed, writer.read(990, 20).await, writer.close().await],
            [Ok(()), EIO, EIO],
            "{change}"
        );
    }
}

#[tokio::test]
async fn a_staging_file_that_has_lost_its_end_is_noticed() {
    let mut writer = Writer::new(10_000).await;
    writer.staging_file().set_len(5_000).expect("cut the staging file");
    // This turns the lost bytes into zeros.
    writer.write(10_000, 100).await.expect("write");
    assert_eq!(writer.close().await, EIO);
}

#[tokio::test]
async fn damaged_bytes_can_be_written_again() {
    let mut writer = Writer::new(10_000).await;
    writer.damage(1_000);
    assert_eq!(writer.fsync().await, EIO);
    for at in (0..10_000).step_by(2_500) {
        writer.write(at, 2_500).await.expect("write");
    }
    assert_eq!(writer.close().await, Ok(()));
}

#[tokio::test]
async fn stored_bytes_are_fetched_if_the_staging_file_has_damaged_them() {
    for len in [6_612, 2 * MIB + 5] {
        for is_read_while_open in [false, true] {
            let writer = Writer::new(len).await;
            writer.fsync().await.expect("fsync");
            writer.damage(len - 10);
            if is_read_while_open {
                assert_eq!(writer.read(0, len).await, Ok(()));
            }
            assert_eq!(writer.close().await, Ok(()));
            assert!(writer.fetches() > 0);
        }
    }
}

#[tokio::test]
async fn an_intact_staging_file_becomes_the_local_copy() {
    for len in [300_000, 3 * MIB] {
        let mut writer = Writer::new(len).await;
        writer.write(1_001, 70_000).await.expect("write");
        writer.punch(100_000, len / 2).await.expect("punch");
        writer.truncate(len - 77).await.expect("truncate");
        writer.truncate(len + 5).await.expect("extend");
        assert_eq!((writer.close().await, writer.fetches()), (Ok(()), 0));
    }
}

#[tokio::test]
async fn a_full_disk_is_not_taken_for_damage() {
    let mut writer = Writer::new(MIB).await;
    writer.disk.leave_free(64 << 10);
    // It begins a new staging file for this.
    writer.write(MIB - 1_000, 500_000).await.expect("write");
    writer.disk.enlarge();
    assert_eq!(writer.close().await, Ok(()));
}

#[tokio::test]
async fn the_next_process_knows_the_checksums() {
    // Bytes that have moved from memory, that lie beside an overwrite, and that were written last.
    for damaged in [None, Some(10), Some(150_000), Some(299_000)] {
        let mut writer = Writer::new(100).await;
        writer.write(100, 300_000).await.expect("write");
        writer.write(140_001, 99).await.expect("write");
        damaged.into_iter().for_each(|at| writer.damage(at));
        for _ in 0..2 {
            writer.restart().await;
        }
        assert_eq!(writer.close().await, if damaged.is_some() { EIO } else { Ok(()) }, "{damaged:?}");
    }
}

#[tokio::test]
async fn a_process_may_end_at_any_step_of_an_overwrite() {
    for is_damaged in [false, true] {
        for steps in 0.. {
            let mut writer = Writer::new(10_000).await;
            if is_damaged {
                writer.damage(100);
            }
            writer.disk.fail_after(steps);
            let is_complete = writer.write(9_000, 2_000).await.is_ok();
            writer.restart().await;
            if is_damaged {
                assert_eq!(writer.read(0, 9_000).await, EIO, "{steps}");
            } else {
                // Another thread may sync before the kernel repeats the write.
                assert_eq!(writer.fsync().await, Ok(()), "{steps}");
                writer.write(9_000, 2_000).await.expect("write again");
                assert_eq!(writer.close().await, Ok(()), "{steps}");
            }
            if is_complete {
                break;
            }
        }
    }
}

/// The handover records of version 0.4.0, as far as they occur here.
#[derive(Serialize, Deserialize)]
enum ReleasedRecord {
    Wrote { start: u64, end: u64, bytes: Option<Vec<u8>>, append: bool, time: Timestamp },
    Punched { start: u64, end: u64, time: Timestamp },
    Staged(String),
}

versioned!(5: ReleasedRecord);

#[tokio::test]
async fn bytes_of_an_older_program_get_checksums_when_they_are_taken_over() {
    for is_damaged_later in [false, true] {
        let mut writer = Writer::new(300_000).await;
        for (key, mut record) in writer.handover.all(Topic::Dirty).expect("an older program can read them") {
            if let ReleasedRecord::Wrote { bytes, .. } = &mut record {
                *bytes = None;
            }
            writer.handover.put(Topic::Dirty, &key, &record);
        }
        // That program has also overwritten some bytes.
        writer.staging_file().write_at(b"newer", 7).expect("write");
        writer.content[7..12].copy_from_slice(b"newer");
        writer.restart().await;
        if is_damaged_later {
            writer.damage(200_000);
        }
        assert_eq!(writer.close().await, if is_damaged_later { EIO } else { Ok(()) });
    }
}

/// Without damage, nothing may fail. With it, anything may, but no byte is wrong.
#[tokio::test]
async fn random_work_with_restarts_gives_the_right_bytes_or_an_error() {
    let mut failures = 0;
    for seed in 0..30 {
        let rng = SeededRng::new(seed, "work");
        let is_faulty = seed % 2 == 1;
        let span = *rng.pick(&[20_000, 400_000, MIB + 200_000]);
        let mut writer = Writer::new(5_000).await;
        for step in 0..=30 {
            let damages = is_faulty && rng.happens(200);
            writer.disk.set_staging_damage(damages.then(|| SeededRng::seeded(rng.number())));
            let at = rng.below(span);
            let most = *rng.pick(&[100, span / 4]);
            let len = 1 + rng.below(most);
            let size = writer.content.len();
            let done = match rng.below(12) {
                _ if step == 30 => writer.close().await,
                0..4 => writer.write(at, len).await,
                4 => writer.append(len).await,
                5 => writer.truncate(at).await,
                6 => writer.punch(at, len).await,
                7 => writer.fsync().await,
                8 | 9 => writer.read(at.min(size), len.min(size - at.min(size))).await,
                _ => {
                    writer.restart().await;
                    Ok(())
                }
            };
            assert!(done.is_ok() || is_faulty && done == EIO, "seed {seed}, step {step}: {done:?}");
            failures += usize::from(done.is_err());
        }
    }
    assert!(failures > 0, "the disk has damaged nothing");
}
