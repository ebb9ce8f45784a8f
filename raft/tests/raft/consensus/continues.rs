//! A process that continues the session of the last one, as after `kill -9`.

use super::harness::{Cluster, create, lookup};
use hfcache_base::meta::{Lock, LockKind, Op, Reply};
use hfcache_base::seam::Meta;
use hfcache_base::{InodeId, Kind, NodeId};

pub fn flock(owner: u64) -> Lock {
    Lock { kind: LockKind::Flock, owner, exclusive: true, start: 0, end: u64::MAX, pid: 1 }
}

fn record_lock(start: u64) -> Lock {
    Lock { kind: LockKind::Posix, owner: 5, exclusive: true, start, end: start + 9, pid: 1 }
}

async fn founded(nodes: u64) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.continues = true;
    cluster.found(nodes).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_new_process_has_the_locks_and_repeats_no_request() {
    let mut cluster = founded(3).await;
    cluster.wait_leased().await;
    let before = cluster.node(2).clone();
    let session = before.status().session;
    let Reply::Entry { attr: shared, .. } = before.commit(create("shared")).await.unwrap() else { panic!() };
    let Reply::Entry { attr: file, .. } = before.commit_for(7, create("once")).await.unwrap() else {
        panic!()
    };
    before
        .commit_for(8, Op::Unlink { parent: InodeId::ROOT, name: b"shared2".into(), hold: false })
        .await
        .unwrap_err();
    before.locks().lock(file.ino, flock(1), false).await.unwrap();
    before.locks().lock(file.ino, record_lock(10), false).await.unwrap();
    before.locks().lock(file.ino, record_lock(30), false).await.unwrap();
    before.locks().unlock(file.ino, record_lock(30)).await.unwrap();
    // Another node wants it, so this one is only in the state.
    before.locks().lock(shared.ino, flock(1), false).await.unwrap();
    cluster.node(3).locks().lock(shared.ino, flock(2), false).await.unwrap_err();
    // The program may or may not get the lock; its request is repeated.
    let waiting = before.clone();
    let wait = tokio::spawn(async move { waiting.locks().lock(shared.ino, flock(9), true).await });
    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    cluster.kill(NodeId(2)).await;
    wait.abort();
    let _canceled = wait.await;
    drop(before);

    let after = cluster.open(2).await;
    let opened = after.member.open_session().await.unwrap();
    assert!(opened.is_continued && Some(opened.id) == session, "{opened:?}");
    after.read_point(std::time::Duration::from_secs(10)).await.unwrap();
    let Reply::Entry { attr, created } = after.commit_for(7, create("once")).await.unwrap() else { panic!() };
    assert_eq!((attr.ino, created), (file.ino, true), "it was created by the same request");
    assert_eq!(after.commit_for(9, create("once")).await.unwrap_err().kind(), Kind::Exists);
    after.answered(7);
    assert_eq!(after.commit_for(7, create("once")).await.unwrap_err().kind(), Kind::Exists);
    after.commit_for(8, create("failed-before")).await.unwrap();

    let other = cluster.node(3);
    for lock in [flock(3), record_lock(15)] {
        assert_eq!(
            other.locks().lock(file.ino, lock, false).await.unwrap_err().kind(),
            Kind::WouldBlock,
            "{lock:?}"
        );
    }
    other.locks().lock(file.ino, record_lock(30), false).await.unwrap();
    assert_eq!(other.locks().lock(shared.ino, flock(2), false).await.unwrap_err().kind(), Kind::WouldBlock);
    after.locks().unlock(shared.ino, flock(1)).await.unwrap();
    after.locks().unlock(file.ino, flock(1)).await.unwrap();
    other.locks().lock(shared.ino, flock(2), true).await.unwrap();
    other.locks().lock(file.ino, flock(2), true).await.unwrap();
    assert!(lookup(other, "once").await.is_ok());
}

/// The last process was told to return the delegation, or would have been, and nobody says so again.
#[tokio::test(start_paused = true)]
async fn a_new_process_returns_what_was_recalled_before() {
    let mut cluster = founded(2).await;
    let before = cluster.node(2).clone();
    let Reply::Entry { attr, .. } = before.commit(create("f")).await.unwrap() else { panic!() };
    before.locks().lock(attr.ino, flock(1), false).await.unwrap();
    before.locks().unlock(attr.ino, flock(1)).await.unwrap();
    cluster.wires.isolate(NodeId(2), [NodeId(1)]);
    let other = cluster.node(1).clone();
    assert_eq!(other.locks().lock(attr.ino, flock(2), false).await.unwrap_err().kind(), Kind::WouldBlock);
    cluster.kill(NodeId(2)).await;
    drop(before);
    cluster.wires.heal();
    assert!(cluster.open(2).await.member.open_session().await.unwrap().is_continued);
    let locked = tokio::time::timeout(
        std::time::Duration::from_secs(20),
        other.locks().lock(attr.ino, flock(2), true),
    );
    locked.await.expect("nobody holds this lock").unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_session_that_has_ended_is_not_continued() {
    let mut cluster = founded(2).await;
    let session = cluster.node(2).status().session.unwrap();
    cluster.kill(NodeId(2)).await;
    cluster.node(1).commit_for_cluster(Op::CloseSessions(vec![session])).await.unwrap();
    let opened = cluster.open(2).await.member.open_session().await.unwrap();
    assert!(!opened.is_continued && opened.id != session, "{opened:?}");
    // And that one can be.
    cluster.kill(NodeId(2)).await;
    let again = cluster.open(2).await.member.open_session().await.unwrap();
    assert!(again.is_continued && again.id == opened.id, "{again:?}");
}
