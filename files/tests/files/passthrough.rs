//! Which files a front end may read by itself.

use hfcache_base::InodeId;
use hfcache_base::meta::{ChunkRef, Op, SetAttr, SetTime};
use hfcache_base::seam::Meta;
use hfcache_sim::mini::{Node, ROOT, World, noise, until};
use std::sync::atomic::Ordering;

const SIZE: usize = 2 << 20;

/// Opens a file. Returns its handle, and the copy that is to be read instead.
async fn open(node: &Node, ino: InodeId, flags: i32) -> (u64, Option<u32>) {
    let handle = node.open(ino, flags).await.expect("open").handle;
    (handle, node.handle(handle).copy())
}

async fn read_only_file(node: &Node, name: &str) -> InodeId {
    let (attr, handle) = node.create(ROOT, name, libc::O_WRONLY).await.expect("create");
    node.write_all(attr.ino, handle, &noise(1, SIZE)).await;
    node.close(attr.ino, handle).await.expect("close");
    node.setattr(attr.ino, SetAttr { mode: Some(0o444), ..SetAttr::default() }).await.expect("chmod");
    attr.ino
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_is_passed_once_and_taken_back_with_the_last_handle() {
    let world = World::empty();
    let node = world.node();
    node.notifications.passes.store(true, Ordering::SeqCst);
    let ino = read_only_file(&node, "f").await;
    let (one, copy) = open(&node, ino, libc::O_RDONLY).await;
    assert_eq!(copy, Some(1));
    let (two, copy) = open(&node, ino, libc::O_RDONLY).await;
    assert_eq!(copy, Some(1));
    for flags in [libc::O_RDWR, libc::O_WRONLY | libc::O_APPEND, libc::O_RDONLY | libc::O_TRUNC] {
        assert_eq!(node.open(ino, flags).await.expect_err("the kernel has it"), libc::ETXTBSY);
    }
    node.close(ino, one).await.expect("close");
    assert!(node.notifications.unshared.lock().is_empty());
    node.close(ino, two).await.expect("close");
    assert_eq!(*node.notifications.unshared.lock(), [1]);
    let (writer, copy) = open(&node, ino, libc::O_RDWR).await;
    assert_eq!(copy, None);
    node.close(ino, writer).await.expect("close");
    assert_eq!(open(&node, ino, libc::O_RDONLY).await.1, Some(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_passed_that_is_incomplete_open_otherwise_or_writable() {
    let world = World::empty();
    let node = world.node();
    let other = world.node();
    for node in [&node, &other] {
        node.notifications.passes.store(true, Ordering::SeqCst);
    }
    let ino = read_only_file(&node, "f").await;
    let (handle, copy) = open(&other, ino, libc::O_RDONLY).await;
    assert_eq!(copy, None, "it has no copy yet");
    assert_eq!(other.read(ino, handle, 0, SIZE as u32).await.expect("read").len(), SIZE);
    assert_eq!(open(&other, ino, libc::O_RDONLY).await.1, None, "the kernel uses its page cache");

    let mode = |mode| SetAttr { mode: Some(mode), ..SetAttr::default() };
    node.setattr(ino, mode(0o644)).await.expect("chmod");
    let (handle, copy) = open(&node, ino, libc::O_RDONLY).await;
    assert_eq!(copy, None, "anybody may change it");
    node.close(ino, handle).await.expect("close");
    node.setattr(ino, mode(0o444)).await.expect("chmod");
    assert_eq!(open(&node, ino, libc::O_RDONLY).await.1, Some(1));
}

/// A node whose kernel reads a file by itself, and another node.
async fn with_copy(world: &World) -> (Node, Node, InodeId) {
    let node = world.node_with(false, 20);
    let other = world.node();
    node.notifications.passes.store(true, Ordering::SeqCst);
    let ino = read_only_file(&node, "f").await;
    assert_eq!(open(&node, ino, libc::O_RDONLY).await.1, Some(1));
    (node, other, ino)
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_of_other_files_do_not_make_a_copy_busy() {
    let (node, other, ino) = with_copy(&World::empty()).await;
    node.meta.settled.send_replace(false);
    let change = async {
        until("the open waits", || node.meta.settled.receiver_count() > 0).await;
        other.create(ROOT, "unrelated", libc::O_WRONLY).await.expect("create");
        node.meta.settled.send_replace(true);
    };
    assert_eq!(tokio::join!(open(&node, ino, libc::O_RDONLY), change).0.1, Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reconnection_does_not_make_a_copy_busy() {
    let (node, _, ino) = with_copy(&World::empty()).await;
    let writer = node.create(ROOT, "other", libc::O_WRONLY).await.expect("create");
    node.meta.cut_off.store(true, Ordering::SeqCst);
    // Writes are accepted until the node has noticed it.
    while node.write(writer.0.ino, writer.1, 0, b"x").await.is_ok() {
        tokio::task::yield_now().await;
    }
    node.meta.cut_off.store(false, Ordering::SeqCst);
    until("it distrusts its pages", || node.notifications.data.lock().contains(&ino)).await;
    assert_eq!(open(&node, ino, libc::O_RDONLY).await.1, Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_other_bytes_make_a_copy_busy_and_not_other_chunks() {
    let (node, other, ino) = with_copy(&World::empty()).await;
    other.setattr(ino, SetAttr { mode: Some(0o440), ..SetAttr::default() }).await.expect("chmod");
    let (before, content) = other.meta.read_stale().content(ino).expect("read extents");
    let from = content.extents[0].chunk;
    let to = ChunkRef { id: other.meta.chunk_id().await.expect("allocate"), ..from };
    other.meta.apply(Op::Recode { from: from.id, to, extents: vec![(ino, SIZE as u64)] }).expect("recode");
    assert_ne!(other.getattr(ino).await.expect("stat").data_version, before.data_version);
    assert_eq!(open(&node, ino, libc::O_RDONLY).await.1, Some(1));

    // Like `cp -p`, this keeps size and mtime.
    let (writer, _) = open(&other, ino, libc::O_WRONLY).await;
    other.write_all(ino, writer, &noise(2, SIZE)).await;
    let mtime = Some(SetTime::To(before.mtime));
    other.setattr(ino, SetAttr { mtime, ..SetAttr::default() }).await.expect("set mtime");
    other.close(ino, writer).await.expect("close");
    assert_eq!(node.open(ino, libc::O_RDONLY).await.expect_err("the copy is old"), libc::ETXTBSY);
}
