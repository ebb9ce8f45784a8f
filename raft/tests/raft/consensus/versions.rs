//! Data of older versions, and clusters with members of several versions.

#![expect(clippy::unwrap_used, reason = "a test may fail")]

use super::harness::{Cluster, NEXT_VERSION, create, lookup};
use hfcache_base::meta::{Op, Piece, Subject};
use hfcache_base::seam::{Meta, MetaView};
use hfcache_base::{InodeId, Kind, NodeId, wire};
use hfcache_raft::member::Failure;
use redb::{Database, TableDefinition};
use std::time::Duration;

fn unhex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

/// Creates the database files of a node from a dump: one row per line, with its table, key and value.
fn restore(dump: &str, cluster: &mut Cluster, n: u64) {
    let temporary = tempfile::tempdir().expect("create a directory");
    let dir = temporary.path().to_owned();
    let files = ["state.redb", "log.redb"];
    let [state, log] = files.map(|name| Database::create(dir.join(name)).unwrap());
    let to_state = state.begin_write().unwrap();
    let to_log = log.begin_write().unwrap();
    {
        let mut rows = to_state.open_table(TableDefinition::<&[u8], &[u8]>::new("state")).unwrap();
        let mut meta = to_log.open_table(TableDefinition::<&str, &[u8]>::new("meta")).unwrap();
        let mut entries = to_log.open_table(TableDefinition::<u64, &[u8]>::new("log")).unwrap();
        for line in dump.lines() {
            let mut parts = line.split(' ');
            let [table, key, value] = std::array::from_fn(|_| parts.next().unwrap_or_default());
            let value = unhex(value);
            match table {
                "state" => drop(rows.insert(unhex(key).as_slice(), value.as_slice()).unwrap()),
                "meta" => drop(meta.insert(key, value.as_slice()).unwrap()),
                _ => drop(entries.insert(key.parse::<u64>().unwrap(), value.as_slice()).unwrap()),
            }
        }
    }
    to_state.commit().unwrap();
    to_log.commit().unwrap();
    drop((state, log));
    files.iter().for_each(|name| cluster.write(n, name, &std::fs::read(dir.join(name)).unwrap()));
}

/// Written by the last program without a cluster version. The last entries are only in the log.
#[tokio::test(start_paused = true)]
async fn data_from_before_cluster_versions_is_read_and_upgraded() {
    let mut cluster = Cluster::new();
    restore(include_str!("../../golden/data-3.txt"), &mut cluster, 1);
    let node = cluster.open(1).await;
    assert_eq!(node.map().version(), 3);
    node.member.open_session().await.unwrap();
    let file = lookup(&node, "file").await.unwrap();
    lookup(&node, "only-in-the-log").await.unwrap();
    assert_eq!(lookup(&node, "deleted").await.unwrap_err().kind(), Kind::NotFound);
    let old = |view: &dyn MetaView| {
        let dir = view.lookup(InodeId::ROOT, b"dir")?.ino;
        let xattr = view.xattr(file, b"user.key")?;
        Ok((view.content(file)?.1.inline, xattr, view.quotas_on(dir)?, view.shares()?, view.trash(None, 9)?))
    };
    let meta: &dyn Meta = node.as_ref();
    let (bytes, xattr, quotas, shares, trash) = meta.read(Duration::from_secs(10), old).await.unwrap();
    assert_eq!((bytes.as_slice(), xattr.as_deref()), (b"old bytes".as_slice(), Some(b"value".as_slice())));
    assert!(matches!(quotas[0].subject, Subject::Tree(_)) && quotas[0].limit.bytes == Some(1 << 30));
    assert_eq!((shares.len(), trash[0].path.as_slice()), (1, b"deleted".as_slice()));

    cluster.wait("the cluster version", || node.map().version() == wire::VERSION).await;
    let pieces = vec![Piece::Inline(b"new".to_vec())];
    node.commit(Op::Commit { ino: file, pieces, size: 3, mtime: None, base: None }).await.unwrap();
    drop(node);
    cluster.kill_all().await;
    let node = cluster.open(1).await;
    assert_eq!(node.map().version(), wire::VERSION);
    node.member.open_session().await.unwrap();
    lookup(&node, "file").await.unwrap();
}

/// Nobody has reported a newer version for the third replica, and the first holds the old one.
#[tokio::test(start_paused = true)]
async fn an_outdated_cluster_rises_before_anything_else_even_with_a_hold_and_a_replica_down() {
    let mut cluster = Cluster::new();
    cluster.version = wire::PREVIOUS - 1;
    cluster.found(3).await;
    cluster.node(1).commit(create("before")).await.unwrap();
    cluster.kill_all().await;

    (cluster.version, cluster.holds_version) = (wire::VERSION, true);
    let (first, second) = (cluster.open(1).await, cluster.open(2).await);
    for node in [first, second] {
        node.member.open_session().await.unwrap();
        assert_eq!(node.map().version(), wire::VERSION);
    }
    cluster.node(2).commit(create("after")).await.unwrap();
    cluster.open(3).await.member.open_session().await.unwrap();
    for name in ["before", "after"] {
        lookup(cluster.node(3), name).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn the_previous_version_stays_until_the_last_member_is_upgraded() {
    let mut cluster = Cluster::new();
    cluster.version = wire::PREVIOUS;
    cluster.found(3).await;
    cluster.version = NEXT_VERSION;
    for n in [1, 2] {
        cluster.kill(NodeId(n)).await;
        cluster.open(n).await.member.open_session().await.unwrap();
    }
    cluster.node(1).commit(create("during")).await.unwrap();
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(cluster.node(1).map().version(), wire::PREVIOUS);
    lookup(cluster.node(3), "during").await.unwrap();

    cluster.kill(NodeId(3)).await;
    cluster.open(3).await.member.open_session().await.unwrap();
    let has_risen = || cluster.nodes.values().all(|n| n.map().version() == NEXT_VERSION);
    cluster.wait("the cluster version", has_risen).await;

    // Now it is too late to go back to the older program, or to join with it.
    cluster.version = wire::PREVIOUS;
    // Until then, the new version is only in the log on its disk.
    tokio::time::sleep(Duration::from_secs(60)).await;
    cluster.kill(NodeId(3)).await;
    let refused = cluster.try_open(3, cluster.clock.clone()).await.err().unwrap();
    assert!(refused.kind() == Kind::Version && refused.to_string().contains("too old"), "{refused}");
    let failure = cluster.join(4).await.member.failure().wait_for(Option::is_some).await.unwrap().clone();
    assert!(matches!(&failure, Some(Failure::Raft(reason)) if reason.contains("too old")), "{failure:?}");
}
