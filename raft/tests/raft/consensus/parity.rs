//! The leader adds parity when the cluster grows. The time is simulated.

#![expect(clippy::unwrap_used, reason = "a test may fail")]

use super::harness::{Cluster, create};
use hfcache_base::limits::COMMIT_PIECES_MAX;
use hfcache_base::meta::{ChunkRef, Extent, Op, Piece, Reply};
use hfcache_base::seam::Meta;
use hfcache_base::{ChunkId, NodeId, Scheme};
use std::time::Duration;
use tokio::time::sleep;

/// Writes a file with so many chunks without parity.
async fn write(cluster: &Cluster, name: &str, chunks: u64) {
    let node = cluster.node(1);
    let Reply::Entry { attr, .. } = node.commit(create(name)).await.unwrap() else { panic!() };
    let mut pieces = Vec::new();
    for offset in 0..chunks {
        let chunk = ChunkRef {
            id: node.chunk_id().await.unwrap(),
            len: 1,
            scheme: Scheme { data: 1, parity: 0 },
            compressed: None,
        };
        pieces.push(Piece::Chunk(Extent { offset, len: 1, chunk_offset: 0, chunk }));
    }
    for some in pieces.chunks(COMMIT_PIECES_MAX) {
        let commit =
            Op::Commit { ino: attr.ino, pieces: some.to_vec(), size: chunks, mtime: None, base: None };
        node.commit(commit).await.unwrap();
    }
}

fn without_parity(cluster: &Cluster) -> usize {
    let chunks = cluster.node(1).read_stale().chunks(ChunkId(0), usize::MAX).unwrap();
    chunks.iter().filter(|chunk| chunk.scheme.parity == 0).count()
}

#[tokio::test(start_paused = true)]
async fn many_chunks_get_parity_in_each_round_whenever_the_cluster_grows() {
    let mut cluster = Cluster::founded(1).await;
    write(&cluster, "many", 5_000).await;
    assert_eq!(without_parity(&cluster), 5_000);
    cluster.join(2).await;
    sleep(Duration::from_millis(1_100)).await;
    assert_eq!(without_parity(&cluster), 0);

    cluster.kill(NodeId(2)).await;
    cluster.node(1).commit(Op::RemoveNode(NodeId(2))).await.unwrap();
    write(&cluster, "meanwhile", 3).await;
    sleep(Duration::from_secs(2)).await;
    assert_eq!(without_parity(&cluster), 3);
    cluster.join(3).await;
    sleep(Duration::from_millis(1_100)).await;
    assert_eq!(without_parity(&cluster), 0);
}
