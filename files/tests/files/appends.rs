//! Appends through the page cache, which the kernel puts where it believes the end to be.

use crate::paused_node;
use hfcache_files::WriteFlags;
use hfcache_sim::mini::{ROOT, World};

#[tokio::test(start_paused = true)]
async fn pages_with_a_misplaced_append_are_gone_before_it_is_answered() {
    let world = World::empty();
    let node = paused_node(&world, |_| ());
    let (attr, log) = node.create(ROOT, "log", libc::O_RDWR).await.expect("create");
    let append = async |assumed, len| {
        node.notifications.pages.lock().clear();
        let flags = WriteFlags { append: true, ..WriteFlags::default() };
        node.write_with(log, assumed, &vec![b'a'; len], flags).await.expect("append");
        node.notifications.pages.lock().clone()
    };
    assert!(append(0, 150).await.is_empty());
    node.read(attr.ino, log, 0, 4_096).await.expect("read");

    // The kernel has missed 50 bytes, as if they came from another node.
    // The third page is neither read nor full, so the kernel keeps it locked.
    assert_eq!(append(100, 9_000).await, [0, 4_096]);
}
