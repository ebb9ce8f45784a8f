//! When deleted files are freed. The time is simulated.

#![expect(clippy::unwrap_used, reason = "a test may fail")]

use super::accidents::unlink;
use super::harness::{Cluster, create};
use futures::future::try_join_all;
use hfcache_base::limits::ORPHAN_GRACE;
use hfcache_base::meta::{Op, Reply};
use hfcache_base::seam::{Meta, ServiceId};
use hfcache_base::{InodeId, NodeId};
use std::time::Duration;
use tokio::time::sleep;

/// How many of these files are not freed.
fn kept(cluster: &Cluster, files: &[InodeId]) -> usize {
    let view = cluster.node(1).read_stale();
    files.iter().filter(|ino| view.attr(**ino).is_ok()).count()
}

async fn create_and_delete(cluster: &Cluster, files: usize) -> Vec<InodeId> {
    let all = |op: fn(&str) -> Op| {
        try_join_all((0..files).map(move |n| cluster.node(1).commit(op(&format!("f{n}")))))
    };
    let created = all(create).await.unwrap();
    all(unlink).await.unwrap();
    let inode = |reply| match reply {
        Reply::Entry { attr, .. } => attr.ino,
        other => panic!("{other:?}"),
    };
    created.into_iter().map(inode).collect()
}

#[tokio::test(start_paused = true)]
async fn deleted_files_are_freed_when_they_are_due_though_sessions_are_new_or_silent() {
    are_freed_when_due(200).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "daily simulation: deletes more files than one command frees"]
async fn thousands_of_deleted_files_are_freed_when_they_are_due() {
    are_freed_when_due(5_000).await;
}

async fn are_freed_when_due(count: usize) {
    let mut cluster = Cluster::founded(3).await;
    cluster.wait_leased().await;
    assert_eq!(cluster.leader(), Some(NodeId(1)));
    let files = create_and_delete(&cluster, count).await;
    sleep(ORPHAN_GRACE / 2).await;
    // It has had time to say that it has none of them open.
    cluster.wires.isolate(NodeId(3), (1..=4).map(NodeId));
    sleep(ORPHAN_GRACE / 2 - Duration::from_secs(2)).await;
    assert_eq!(kept(&cluster, &files), count);
    cluster.join(4).await;
    sleep(Duration::from_secs(3)).await;
    assert_eq!(cluster.node(1).read_stale().sessions().unwrap().len(), 4);
    assert_eq!(kept(&cluster, &files), 0);
}

#[tokio::test(start_paused = true)]
async fn the_trash_is_emptied_without_waiting_for_rounds() {
    let cluster = Cluster::founded(1).await;
    cluster.node(1).commit(Op::SetTrash { retention: 3_600 }).await.unwrap();
    let files = create_and_delete(&cluster, 9_000).await;
    sleep(6 * ORPHAN_GRACE).await;
    assert_eq!(kept(&cluster, &files), 9_000);
    cluster.node(1).commit(Op::SetTrash { retention: 0 }).await.unwrap();
    sleep(Duration::from_millis(600)).await;
    assert_eq!(kept(&cluster, &files), 0);
}

#[tokio::test(start_paused = true)]
async fn a_file_is_kept_for_a_node_that_responds_but_has_not_seen_the_deletion() {
    let cluster = Cluster::founded(2).await;
    let leader = cluster.node(1);
    let behind = cluster.node(2);
    let Reply::Entry { attr, .. } = behind.commit(create("f")).await.unwrap() else { panic!() };
    cluster.wires.script.hold(ServiceId::Raft, NodeId(2));
    leader.commit(unlink("f")).await.unwrap();
    sleep(Duration::from_secs(200)).await;
    assert!(behind.status().session.is_some());
    leader.read_stale().attr(attr.ino).unwrap();
    // It must not keep the space for ever, so it loses its session, and with that its open files.
    sleep(Duration::from_secs(130)).await;
    assert_eq!(behind.status().session, None);
    leader.read_stale().attr(attr.ino).unwrap_err();
}
