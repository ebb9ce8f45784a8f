//! Faults in the layers below: errors are reported, and nothing hangs for ever.

use crate::paused_node;
use hfcache_base::handover::{OLD_FILES, Topic};
use hfcache_base::limits::CHUNK_TARGET;
use hfcache_base::seam::Disk;
use hfcache_base::{HandoverLog, InodeId, Kind};
use hfcache_files::{Caller, Handle, OpenMode, WriteFlags};
use hfcache_sim::SimDisk;
use hfcache_sim::mini::{Node, ROOT, USER, World, flock, noise, until};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const RW: i32 = libc::O_RDWR | libc::O_CREAT;

async fn fresh(node: &Node, data: &[u8]) -> (InodeId, u64) {
    let (attr, h) = node.create(ROOT, "f", RW).await.expect("create");
    node.write_all(attr.ino, h, data).await;
    (attr.ino, h)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_dies_under_a_read_or_a_write_is_not_noticed() {
    let world = World::empty();
    let a = world.node();
    let b = world.node();
    *a.chunks.put_fails.lock() = (3, Some(Kind::Unavailable));
    let data = noise(1, 5 << 20);
    let (ino, h) = fresh(&a, &data).await;
    a.close(ino, h).await.expect("close");
    *b.chunks.get_fails.lock() = (9, Some(Kind::TimedOut));
    assert!(b.get(ROOT, "f").await == Ok(data));
}

#[tokio::test(start_paused = true)]
async fn what_cannot_be_put_is_an_error_and_stays_for_a_retry() {
    let world = World::empty();
    let a = paused_node(&world, |_| ());
    let b = world.node();
    *a.chunks.put_fails.lock() = (usize::MAX, Some(Kind::Unavailable));
    let data = noise(2, 300_000);
    let (ino, h) = fresh(&a, &data).await;
    assert_eq!(a.flush(ino, h).await, Err(libc::EIO));
    assert_eq!(a.fsync(ino, h).await, Err(libc::EIO), "and again");
    assert_eq!(b.get(ROOT, "f").await, Ok(Vec::new()));
    assert!(a.read(ino, h, 0, 300_000).await.expect("read") == data);
    *a.chunks.put_fails.lock() = (1, Some(Kind::NoSpace));
    assert_eq!(a.fsync(ino, h).await, Err(libc::ENOSPC));
    a.fsync(ino, h).await.expect("fsync");
    assert!(b.get(ROOT, "f").await == Ok(data));
    a.close(ino, h).await.expect("close");
}

#[tokio::test(start_paused = true)]
async fn a_full_cluster_is_told_to_the_writer() {
    let world = World::empty();
    let a = world.node();
    *a.chunks.put_fails.lock() = (usize::MAX, Some(Kind::NoSpace));
    let (ino, h) = fresh(&a, &noise(3, CHUNK_TARGET as usize)).await;
    until("putting the window has failed", || a.chunks.puts.load(Ordering::SeqCst) > 0).await;
    let mut notifications = false;
    for i in 0..1000 {
        notifications |= a.write(ino, h, u64::from(CHUNK_TARGET) + i, b"x").await == Err(libc::ENOSPC);
        if notifications {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
    }
    assert!(notifications);
    assert_eq!(a.close(ino, h).await, Err(libc::ENOSPC));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_whose_answer_is_lost_loses_nothing() {
    let world = World::empty();
    let a = world.node();
    let b = world.node();
    let mut data = noise(4, 2 * CHUNK_TARGET as usize);
    let (ino, h) = fresh(&a, &data).await;
    a.meta.lose_answers.store(1, Ordering::SeqCst);
    assert_eq!(a.fsync(ino, h).await, Err(libc::EIO));
    // The commit took effect nevertheless. New writes must not delete committed chunks.
    a.write(ino, h, 1000, b"later").await.expect("write");
    data[1000..1005].copy_from_slice(b"later");
    assert!(b.get(ROOT, "f").await.is_ok(), "every committed chunk is there");
    a.close(ino, h).await.expect("close");
    assert!(b.get(ROOT, "f").await == Ok(data.clone()));
    assert!(a.get(ROOT, "f").await == Ok(data));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_append_whose_answer_is_lost_takes_effect_once() {
    let world = World::empty();
    let a = world.node();
    let b = world.node();
    for len in [100, 100_000] {
        let (ino, h) = fresh(&a, b"").await;
        let record = noise(14, len);
        a.append(ino, h, &record).await.expect("append");
        a.meta.lose_answers.store(1, Ordering::SeqCst);
        assert_eq!(a.fsync(ino, h).await, Err(libc::EIO));
        a.close(ino, h).await.expect("close");
        assert!(b.get(ROOT, "f").await == Ok(record));
        a.unlink(ROOT, "f").await.expect("unlink");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_commit_is_an_error_and_stays_for_a_retry() {
    let world = World::empty();
    let a = world.node();
    let b = world.node();
    for len in [100, 100_000] {
        let data = noise(5, len);
        let (ino, h) = fresh(&a, &data).await;
        *a.meta.refuse.lock() = (1, Some(Kind::Unavailable));
        assert_eq!(a.flush(ino, h).await, Err(libc::EIO));
        a.flush(ino, h).await.expect("flush");
        assert!(b.get(ROOT, "f").await == Ok(data));
        a.close(ino, h).await.expect("close");
        a.unlink(ROOT, "f").await.expect("unlink");
    }
}

#[tokio::test(start_paused = true)]
async fn bytes_that_cannot_be_had_are_an_error_in_the_end() {
    let world = World::empty();
    let a = world.node();
    let b = paused_node(&world, |_| ());
    a.put(ROOT, "f", &noise(6, 100_000)).await;
    *b.chunks.get_fails.lock() = (usize::MAX, Some(Kind::Unavailable));
    assert_eq!(b.get(ROOT, "f").await, Err(libc::EIO));
    *b.chunks.get_fails.lock() = (usize::MAX, Some(Kind::Corrupt));
    assert_eq!(b.get(ROOT, "f").await, Err(libc::EIO));
    *b.chunks.get_fails.lock() = (0, None);
    assert!(b.get(ROOT, "f").await.is_ok(), "failures are not cached");
}

#[tokio::test(start_paused = true)]
async fn a_writer_that_is_too_fast_waits_for_the_holders() {
    let world = World::empty();
    let a = world.node();
    let b = world.node();
    a.chunks.put_delay_ms.store(30, Ordering::SeqCst);
    let data = noise(7, 1_000_003).repeat(12 * CHUNK_TARGET as usize / 1_000_003 + 1);
    let (ino, h) = fresh(&a, &data).await;
    let put = a.chunks.puts.load(Ordering::SeqCst);
    assert!(put >= 12 - 3 - 3, "{put} windows were put while the writer continued");
    a.close(ino, h).await.expect("close");
    assert!(a.chunks.putting_most.load(Ordering::SeqCst) <= 3);
    assert!(b.get(ROOT, "f").await == Ok(data));
}

#[tokio::test(start_paused = true)]
async fn a_fenced_node_refuses_and_recovers() {
    let world = World::empty();
    let a = paused_node(&world, |_| ());
    let ino = a.put(ROOT, "f", &noise(8, 100_000)).await;
    let h = a.open(ino, libc::O_RDWR).await.expect("open").handle;
    a.meta.fenced.store(true, Ordering::SeqCst);
    let mut refused = false;
    for _ in 0..100 {
        refused = a.read(ino, h, 0, 10).await == Err(libc::EIO);
        if refused {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    assert!(refused, "even hot copies may be stale");
    assert_eq!(a.write(ino, h, 0, b"x").await, Err(libc::EIO));
    assert_eq!(a.getattr(ino).await.err(), Some(libc::EIO));
    assert_eq!(a.lock(ino, flock(1, true), false).await, Err(libc::EIO));
    a.meta.fenced.store(false, Ordering::SeqCst);
    let mut back = false;
    for _ in 0..100 {
        back = a.write(ino, h, 0, b"back").await == Ok(4);
        if back {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    assert!(back);
    a.close(ino, h).await.expect("close");
    assert_eq!(a.get(ROOT, "f").await.expect("read")[..4], *b"back");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_waits_until_its_node_is_connected_again() {
    let world = World::empty();
    let a = world.node();
    let ino = a.put(ROOT, "f", &noise(15, 100_000)).await;
    let h = a.open(ino, libc::O_RDWR).await.expect("open").handle;
    a.meta.cut_off.store(true, Ordering::SeqCst);
    while a.write(ino, h, 0, b"x").await.is_ok() {
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    let read = a.read(ino, h, 50_000, 10);
    tokio::pin!(read);
    let early = tokio::time::timeout(std::time::Duration::from_millis(300), &mut read).await;
    assert!(early.is_err(), "returned while the node was cut off: {early:?}");
    a.meta.cut_off.store(false, Ordering::SeqCst);
    assert_eq!(read.await, Ok(noise(15, 100_000)[50_000..50_010].to_vec()));
}

#[tokio::test(start_paused = true)]
async fn shutdown_saves_and_says_what_it_could_not() {
    let world = World::empty();
    let a = paused_node(&world, |_| ());
    let b = world.node();
    let data = noise(9, 100_000);
    let (ino, _) = fresh(&a, &data).await;
    *a.chunks.put_fails.lock() = (usize::MAX, Some(Kind::Unavailable));
    let dirty = a.files.shutdown().await;
    assert_eq!(dirty.iter().map(|u| u.ino).collect::<Vec<_>>(), [ino]);
    *a.chunks.put_fails.lock() = (0, None);
    assert!(a.files.shutdown().await.is_empty());
    assert!(b.get(ROOT, "f").await == Ok(data));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_flush_is_several_commits() {
    let world = World::empty();
    let a = world.node();
    let b = world.node();
    let mut data = noise(10, 4 << 20);
    let ino = a.put(ROOT, "f", &data).await;
    let h = a.open(ino, libc::O_RDWR).await.expect("open").handle;
    let commits = a.meta.commits.load(Ordering::SeqCst);
    for i in 0..1000usize {
        let at = i * 4000;
        a.write(ino, h, at as u64, b"patch").await.expect("write");
        data[at..at + 5].copy_from_slice(b"patch");
    }
    a.close(ino, h).await.expect("close");
    assert!(a.meta.commits.load(Ordering::SeqCst) - commits >= 4);
    assert!(a.chunks.puts.load(Ordering::SeqCst) < 20, "small runs share chunks");
    assert!(b.get(ROOT, "f").await == Ok(data));
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_during_a_flush_are_not_lost() {
    let world = World::empty();
    let a = world.node();
    let b = world.node();
    a.chunks.put_delay_ms.store(20, Ordering::SeqCst);
    let mut data = noise(11, 20 << 20);
    let (ino, h) = fresh(&a, &data).await;
    let flush = a.flush(ino, h);
    let writes = async {
        for i in 0..200u64 {
            let at = (i * 99_991) % (data.len() as u64 - 10);
            a.write(ino, h, at, &[i as u8; 10]).await.expect("write");
            data[at as usize..at as usize + 10].fill(i as u8);
            tokio::task::yield_now().await;
        }
    };
    let (flushed, ()) = tokio::join!(flush, writes);
    flushed.expect("flush");
    assert!(a.read(ino, h, 0, 20 << 20).await.expect("read") == data);
    a.close(ino, h).await.expect("close");
    assert!(b.get(ROOT, "f").await == Ok(data.clone()));
    assert!(a.get(ROOT, "f").await == Ok(data));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_never_falls_back_behind_a_flush() {
    let world = World::empty();
    let a = Arc::new(world.node());
    let ino = a.put(ROOT, "f", &noise(12, 100_000)).await;
    let h = a.open(ino, libc::O_RDWR).await.expect("open").handle;
    for round in 0..200u8 {
        a.write(ino, h, 5_000, &[round; 100]).await.expect("write");
        let flush = tokio::spawn({
            let a = Arc::clone(&a);
            async move { a.fsync(ino, h).await }
        });
        while !flush.is_finished() {
            assert_eq!(a.read(ino, h, 5_000, 100).await.expect("read"), [round; 100]);
        }
        flush.await.expect("join").expect("fsync");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn half_a_flush_is_finished_by_the_next() {
    let world = World::empty();
    let a = world.node();
    let b = world.node();
    let mut data = noise(13, 4 << 20);
    let ino = a.put(ROOT, "f", &data).await;
    let h = a.open(ino, libc::O_RDWR).await.expect("open").handle;
    for i in 0..1000usize {
        a.write(ino, h, i as u64 * 4000, b"patch").await.expect("write");
        data[i * 4000..i * 4000 + 5].copy_from_slice(b"patch");
    }
    // The second of four commits fails: data saved by the first must be neither lost nor saved twice.
    a.meta.refuse_after(1);
    assert_eq!(a.fsync(ino, h).await, Err(libc::EIO));
    assert!(a.read(ino, h, 0, 4 << 20).await.expect("read") == data);
    a.close(ino, h).await.expect("close");
    assert!(b.get(ROOT, "f").await == Ok(data.clone()));
    assert!(a.get(ROOT, "f").await == Ok(data));
}

/// A process has opened a new session after the last one had ended, and was killed before it came to the
/// files.
#[tokio::test(flavor = "multi_thread")]
async fn what_an_ended_session_has_not_saved_is_not_saved_by_a_later_process() {
    for session_has_ended in [false, true] {
        let world = World::empty();
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::default());
        let handover = HandoverLog::new(&disk, Path::new("/notes")).expect("make notes");
        let last = world.node_where(1, |options| options.handover = handover.clone());
        let other = world.node();
        // As from a mount: other files end with their process.
        let caller = Caller { request: 1, ..USER };
        let mode = OpenMode { write: true, ..OpenMode::default() };
        let created = last.files.create(caller, ROOT, b"f", 0o644, mode, true).await.expect("create");
        let flags = WriteFlags { request: 2, ..WriteFlags::default() };
        last.files.write(&created.1.handle, 0, b"not saved", flags).await.expect("write");
        if session_has_ended {
            handover.put(Topic::Session, OLD_FILES, &true);
        }
        let handover = HandoverLog::of_last_process(&disk, Path::new("/notes")).expect("read notes");
        let next = world.node_where(1, |options| options.handover = handover.clone());
        let open = next.files.resume(true).await.expect("continue");
        assert!(next.files.shutdown().await.is_empty());
        let works = open.iter().filter(|handle| handle.check().is_ok()).count();
        let (open_files, saved) = if session_has_ended { (0, &b""[..]) } else { (1, &b"not saved"[..]) };
        assert_eq!((works, other.get(ROOT, "f").await), (open_files, Ok(saved.to_vec())));
        assert_eq!(handover.get::<bool>(Topic::Session, OLD_FILES).expect("read a note"), None);
    }
}

/// A node with a handover log on this disk, and a file that its mount has open.
async fn with_open_file(world: &World, disk: &Arc<dyn Disk>) -> (Node, Arc<Handle>) {
    let handover = HandoverLog::new(disk, Path::new("/notes")).expect("make notes");
    let node = world.node_where(1, |options| options.handover = handover);
    let caller = Caller { request: 1, ..USER };
    let mode = OpenMode { write: true, ..OpenMode::default() };
    let handle = node.files.create(caller, ROOT, b"f", 0o644, mode, true).await.expect("create").1.handle;
    (node, handle)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handle_fails_for_good_if_its_staging_file_is_gone() {
    let world = World::empty();
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::default());
    let (last, handle) = with_open_file(&world, &disk).await;
    // Too much for the handover log, and staging files of this cluster end with their process.
    last.files.write(&handle, 0, &noise(1, 1 << 20), WriteFlags::default()).await.expect("write");
    for is_last in [false, true] {
        let handover = HandoverLog::of_last_process(&disk, Path::new("/notes")).expect("read notes");
        let files = world.node_where(1, |options| options.handover = handover).files;
        let open = files.resume(true).await.expect("continue");
        assert_eq!(open.len(), 1);
        for _ in 0..2 {
            assert_eq!(files.fsync(&open[0]).await.map_err(|e| e.errno()), Err(libc::EIO));
        }
        if is_last {
            files.close(&open[0], false).await.expect("close");
        }
    }
    let handover = HandoverLog::of_last_process(&disk, Path::new("/notes")).expect("read notes");
    let files = world.node_where(1, |options| options.handover = handover).files;
    assert!(files.resume(true).await.expect("continue").is_empty(), "it was closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_is_accepted_that_the_next_process_would_miss() {
    let world = World::empty();
    let platter = SimDisk::default();
    let (node, handle) = with_open_file(&world, &(Arc::new(platter.clone()) as Arc<dyn Disk>)).await;
    let write =
        async || node.files.write(&handle, 0, b"x", WriteFlags::default()).await.map_err(|e| e.errno());
    platter.set_failing(true);
    assert_eq!(write().await, Err(libc::EIO));
    platter.set_failing(false);
    assert_eq!(write().await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_read_waits_for_slow_holders_but_not_for_dead_ones() {
    let world = World::empty();
    let data = noise(1, 300_000);
    world.node().put(ROOT, "f", &data).await;
    for is_overloaded in [false, true] {
        let reader = paused_node(&world, |_| ());
        reader.chunks.is_overloaded.store(is_overloaded, Ordering::SeqCst);
        // With the pauses between them, these take 40 s on the node's clock.
        *reader.chunks.get_fails.lock() = (85, Some(Kind::TimedOut));
        let expected = if is_overloaded { Ok(data.clone()) } else { Err(libc::EIO) };
        assert!(reader.get(ROOT, "f").await == expected, "overloaded: {is_overloaded}");
    }
}
