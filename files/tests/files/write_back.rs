//! Files that stay open are saved in the background, at little cost to writers and later readers.

use crate::paused_node;
use hfcache_base::limits::CHUNK_TARGET;
use hfcache_base::meta::{SetAttr, SetTime, Timestamp};
use hfcache_base::seam::Meta;
use hfcache_base::{InodeId, Kind};
use hfcache_sim::mini::{Answer, Node, ROOT, World, noise};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const RW: i32 = libc::O_RDWR | libc::O_CREAT;
const WRITE_BACK: Duration = Duration::from_secs(5);

fn saving_node(world: &World) -> Node {
    paused_node(world, |options| options.write_back = Some(WRITE_BACK))
}

/// What was just written must be seen in the promised time.
async fn seen(node: &Node, name: &str, want: &[u8]) {
    let start = Instant::now();
    while !node.get(ROOT, name).await.is_ok_and(|bytes| bytes == want) {
        assert!(start.elapsed() <= WRITE_BACK, "{name} is not seen with {} bytes", want.len());
        sleep(WRITE_BACK / 10).await;
    }
}

/// Writes at the end of a file of `size` bytes, which was opened with O_APPEND or without.
async fn add(node: &Node, (ino, h): (InodeId, u64), append: i32, size: usize, bytes: &[u8]) -> Answer<u32> {
    match append {
        0 => node.write(ino, h, size as u64, bytes).await,
        _ => node.append(ino, h, bytes).await,
    }
}

fn extents(node: &Node, ino: InodeId) -> usize {
    node.meta.read_stale().content(ino).expect("content").1.extents.len()
}

#[tokio::test(start_paused = true)]
async fn what_is_written_is_seen_elsewhere_while_the_file_stays_open() {
    let world = World::empty();
    let a = saving_node(&world);
    let b = world.node();
    for append in [0, libc::O_APPEND] {
        let name = format!("log{append}");
        let (attr, h) = a.create(ROOT, &name, RW | append).await.expect("create");
        let mut all = Vec::new();
        // First inline, then in chunks.
        for (round, len) in [10, 3_000, 5_000, 1, 300_000].into_iter().enumerate() {
            let bytes = noise(round as u64, len);
            assert_eq!(add(&a, (attr.ino, h), append, all.len(), &bytes).await, Ok(len as u32));
            all.extend(bytes);
            seen(&b, &name, &all).await;
        }
        let asked = a.meta.commits.load(Ordering::SeqCst);
        sleep(3 * WRITE_BACK).await;
        assert_eq!(a.meta.commits.load(Ordering::SeqCst), asked, "saved data is not saved again");
        let fetched = a.chunks.gets.load(Ordering::SeqCst);
        assert!(a.get(ROOT, &name).await.as_ref() == Ok(&all), "and on this node");
        assert_eq!(a.chunks.gets.load(Ordering::SeqCst), fetched, "which has all bytes itself");
        a.close(attr.ino, h).await.expect("close");
        assert!(a.get(ROOT, &name).await == Ok(all), "and when it is closed");
    }
}

#[tokio::test(start_paused = true)]
async fn without_it_only_closing_saves() {
    let world = World::empty();
    let a = paused_node(&world, |_| ());
    let b = world.node();
    let (attr, h) = a.create(ROOT, "f", RW).await.expect("create");
    a.write(attr.ino, h, 0, b"later").await.expect("write");
    sleep(3 * WRITE_BACK).await;
    assert_eq!(b.get(ROOT, "f").await, Ok(Vec::new()));
    a.close(attr.ino, h).await.expect("close");
    assert_eq!(b.get(ROOT, "f").await, Ok(b"later".to_vec()));
}

/// A log written for hours: thousands of saves, few chunks, and no fetches on the writer's node.
#[tokio::test(start_paused = true)]
async fn a_log_that_grows_for_long_ends_in_few_chunks() {
    let world = World::empty();
    let a = saving_node(&world);
    let b = world.node();
    for append in [0, libc::O_APPEND] {
        let name = format!("log{append}");
        let (attr, h) = a.create(ROOT, &name, RW | append).await.expect("create");
        let mut all = Vec::new();
        for line in 0..400 {
            let bytes = noise(line, 1_000);
            add(&a, (attr.ino, h), append, all.len(), &bytes).await.expect("write");
            all.extend(bytes);
            a.fsync(attr.ino, h).await.expect("fsync");
        }
        sleep(3 * WRITE_BACK).await;
        assert!(extents(&a, attr.ino) < 20, "the small chunks are merged");
        assert!(b.get(ROOT, &name).await == Ok(all.clone()));
        assert!(a.read(attr.ino, h, 0, 1 << 20).await == Ok(all));
        a.close(attr.ino, h).await.expect("close");
    }
    assert_eq!(a.chunks.gets.load(Ordering::SeqCst), 0);
}

/// A large file saved in the background: the writer continues, and its node keeps the whole file for readers.
#[tokio::test(start_paused = true)]
async fn a_large_file_is_saved_on_the_way_and_stays_here() {
    let world = World::empty();
    let a = saving_node(&world);
    let b = world.node();
    let (attr, h) = a.create(ROOT, "f", RW).await.expect("create");
    let all = noise(1, 2 * CHUNK_TARGET as usize + 12_345);
    for (i, part) in all.chunks(1 << 20).enumerate() {
        a.write(attr.ino, h, (i as u64) << 20, part).await.expect("write");
        sleep(Duration::from_millis(400)).await;
    }
    assert!(b.lookup(ROOT, "f").await.expect("lookup").attr.size > 0, "some of it was saved");
    seen(&b, "f", &all).await;
    a.close(attr.ino, h).await.expect("close");
    assert!(a.get(ROOT, "f").await == Ok(all));
    assert_eq!(a.chunks.gets.load(Ordering::SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn what_another_node_changes_is_seen_where_the_file_stays_open_for_writing() {
    let world = World::empty();
    let a = saving_node(&world);
    let b = world.node();
    let mut all = noise(1, 100_000);
    let (attr, h) = a.create(ROOT, "f", RW).await.expect("create");
    a.write(attr.ino, h, 0, &all).await.expect("write");
    seen(&b, "f", &all).await;
    let there = b.open(attr.ino, libc::O_RDWR).await.expect("open").handle;
    b.write(attr.ino, there, 50_000, b"from there").await.expect("write");
    b.close(attr.ino, there).await.expect("close");
    all[50_000..50_010].copy_from_slice(b"from there");
    assert!(a.read(attr.ino, h, 0, 1 << 20).await == Ok(all.clone()));
    b.truncate(attr.ino, 60_000).await.expect("truncate");
    b.truncate(attr.ino, 90_000).await.expect("truncate");
    all.truncate(60_000);
    all.resize(90_000, 0);
    assert!(a.read(attr.ino, h, 0, 1 << 20).await == Ok(all.clone()));
    a.write(attr.ino, h, 10, b"from here").await.expect("write");
    all[10..19].copy_from_slice(b"from here");
    a.close(attr.ino, h).await.expect("close");
    assert!(a.get(ROOT, "f").await == Ok(all.clone()));
    assert!(b.get(ROOT, "f").await == Ok(all));
}

#[tokio::test(start_paused = true)]
async fn no_room_is_told_to_the_writer_and_tried_again() {
    let world = World::empty();
    let a = saving_node(&world);
    let b = world.node();
    let data = noise(1, 10_000);
    *a.chunks.put_fails.lock() = (usize::MAX, Some(Kind::NoSpace));
    let (attr, h) = a.create(ROOT, "f", RW).await.expect("create");
    a.write(attr.ino, h, 0, &data).await.expect("write");
    let mut notifications = Ok(1);
    for _ in 0..2_000 {
        notifications = a.write(attr.ino, h, 0, &data[..1]).await;
        if notifications.is_err() {
            break;
        }
        sleep(Duration::from_millis(250)).await;
    }
    assert_eq!(notifications, Err(libc::ENOSPC));
    *a.chunks.put_fails.lock() = (0, None);
    seen(&b, "f", &data).await;
    a.close(attr.ino, h).await.expect("all is saved by now");
}

#[tokio::test(start_paused = true)]
async fn a_file_that_is_removed_meanwhile_is_nobodys_error() {
    let world = World::empty();
    let a = saving_node(&world);
    let b = world.node();
    let (attr, h) = a.create(ROOT, "f", RW).await.expect("create");
    a.write(attr.ino, h, 0, b"before").await.expect("write");
    b.unlink(ROOT, "f").await.expect("unlink");
    a.write(attr.ino, h, 6, b" and after").await.expect("write");
    sleep(3 * WRITE_BACK).await;
    assert_eq!(a.read(attr.ino, h, 0, 100).await, Ok(b"before and after".to_vec()));
    a.close(attr.ino, h).await.expect("close");
}

#[tokio::test(start_paused = true)]
async fn attributes_take_dirty_bytes_with_them() {
    let world = World::empty();
    let a = saving_node(&world);
    let b = world.node();
    let day = Timestamp(1_600_000_000_000_000_000);
    let set = SetAttr { mode: Some(0o600), mtime: Some(SetTime::To(day)), ..SetAttr::default() };
    for (name, len) in [("inline", 100), ("chunk", 20_000)] {
        let (file, handle) = a.create(ROOT, name, libc::O_RDWR).await.expect("create");
        a.write(file.ino, handle, 0, &noise(1, len)).await.expect("write");
        assert_eq!(b.getattr(file.ino).await.expect("getattr").size, 0);
        let attr = a.setattr(file.ino, set.clone()).await.expect("set attributes");
        assert_eq!((attr.mode, attr.mtime, attr.size), (0o600, day, len as u64));
        // Both in one step, before the file is closed.
        assert_eq!(b.get(ROOT, name).await, Ok(noise(1, len)));
        assert_eq!(b.getattr(file.ino).await.expect("getattr").mtime, day);
        // What is written afterwards changes the time again, but closing does not.
        a.fsync(file.ino, handle).await.expect("sync");
        assert_eq!(b.getattr(file.ino).await.expect("getattr").mtime, day);
        a.write(file.ino, handle, 0, b"new").await.expect("write");
        a.close(file.ino, handle).await.expect("close");
        assert!(b.getattr(file.ino).await.expect("getattr").mtime > day);
    }
    // Bytes that cannot be saved don't keep anybody from changing attributes.
    let (file, handle) = a.create(ROOT, "full", libc::O_RDWR).await.expect("create");
    a.write(file.ino, handle, 0, &noise(2, 20_000)).await.expect("write");
    *a.chunks.put_fails.lock() = (usize::MAX, Some(Kind::NoSpace));
    assert_eq!(a.setattr(file.ino, set).await.expect("set attributes").mode, 0o600);
    assert_eq!(b.getattr(file.ino).await.expect("getattr").size, 0);
    assert_eq!(a.flush(file.ino, handle).await, Err(libc::ENOSPC), "whoever closes it is told");
    // Without background saves, other nodes see nothing before the file is closed.
    let (file, handle) = b.create(ROOT, "late", libc::O_RDWR).await.expect("create");
    b.write(file.ino, handle, 0, b"late").await.expect("write");
    b.setattr(file.ino, SetAttr { mode: Some(0o640), ..SetAttr::default() }).await.expect("set attributes");
    assert_eq!(a.get(ROOT, "late").await, Ok(Vec::new()));
    b.close(file.ino, handle).await.expect("close");
    assert_eq!(a.get(ROOT, "late").await, Ok(b"late".to_vec()));
}
