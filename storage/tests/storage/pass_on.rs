//! Nodes that read the same chunk get its cells from each other.

use crate::harness::{Cluster, bytes};
use hfcache_base::limits::{CALL_TIMEOUT, CELL};
use hfcache_base::meta::ChunkRef;
use hfcache_base::seam::{Chunks, LocalFile, LocalKey, ServiceId};
use hfcache_base::{InodeId, NodeId};
use hfcache_sim::net::Fault;
use hfcache_tests::pattern::Float;
use std::sync::Arc;

const LEN: usize = (4 << 20) + 9_000;

/// Reads a chunk into a local file, as the mount does.
async fn read(cluster: &Cluster, node: u64, chunk: ChunkRef, data: &[u8]) -> Arc<dyn LocalFile> {
    let store = &cluster.stores[&node];
    let file =
        store.local(LocalKey { ino: InodeId(chunk.id.0), version: 1, fingerprint: 0 }, chunk.len.into());
    let file = file.expect("create a local file");
    for start in (0..chunk.len).step_by(CELL as usize) {
        let range = start..chunk.len.min(start + CELL);
        let cell = store.get(chunk, range.clone()).await.expect("get a cell").data;
        file.fill_at(&cell, start.into()).expect("write a cell");
        store.arrived(chunk, &range, &file, start.into());
    }
    let all = file.read_range(&(0..chunk.len.into())).expect("read the local file");
    assert!(all == data);
    file
}

#[tokio::test(start_paused = true)]
async fn a_third_reader_gets_the_cells_from_the_others_if_they_can_send_them() {
    pass_on(&bytes(1, LEN)).await;
}

#[tokio::test(start_paused = true)]
async fn cells_of_compressed_chunks_are_passed_on_too() {
    pass_on(&Float::Bf16.weights(1, LEN)).await;
}

async fn pass_on(data: &[u8]) {
    let mut cluster = Cluster::new(3).await;
    for node in 4..=9 {
        cluster.start(node, false).await;
    }
    let passed_on = |cluster: &Cluster| cluster.wires.script.take_calls(ServiceId::Cells);
    let chunk = cluster.put_bytes(1, data).await;
    let one = read(&cluster, 4, chunk, data).await;
    let other = read(&cluster, 5, chunk, data).await;
    assert_eq!(passed_on(&cluster), 0);
    let third = read(&cluster, 6, chunk, data).await;
    assert!(cluster.wires.bytes_of(NodeId(6)) < LEN + 100_000, "cells were fetched twice");
    assert_eq!(passed_on(&cluster), 4, "all but the last cell, which is small");
    // Damaged on the way, then gone, then not there any more.
    for node in 4..=6 {
        cluster.wires.script.inject(node, Fault::Flip);
    }
    read(&cluster, 7, chunk, data).await;
    assert_eq!(passed_on(&cluster), 4);
    for node in 4..=7 {
        cluster.wires.script.inject(node, Fault::Dead);
    }
    read(&cluster, 8, chunk, data).await;
    drop((one, other, third));
    for node in 4..=8 {
        cluster.wires.script.repair(node);
        // A newer version replaces unused local files.
        let store = &cluster.stores[&node];
        let key = LocalKey { ino: InodeId(1), version: 2, fingerprint: 0 };
        store.publish(store.stage().expect("stage"), key);
    }
    read(&cluster, 9, chunk, data).await;
}

#[tokio::test(start_paused = true)]
async fn readers_without_a_disk_pass_cells_on_from_memory() {
    let mut cluster = Cluster::new(3).await;
    let data = bytes(4, 4 << 20);
    let chunk = cluster.put_bytes(1, &data).await;
    let mut in_memory = Vec::new();
    for node in 4..=8 {
        cluster.start(node, false).await;
        let store = &cluster.stores[&node];
        for range in (0..chunk.len).step_by(CELL as usize).map(|start| start..start + CELL) {
            let cell = Arc::new(store.get(chunk, range.clone()).await.expect("get a cell"));
            assert!(cell.data == data[range.start as usize..range.end as usize]);
            store.in_memory(chunk, &range, &cell);
            store.not_kept(chunk, &range);
            in_memory.push(cell);
        }
    }
    assert_eq!(cluster.wires.script.take_calls(ServiceId::Cells), 3 * 4);
    // The last reader has asked the holders no more often than the first, so no other reader has failed it.
    let calls = |node| cluster.wires.script.calls_by(ServiceId::Shards, NodeId(node));
    assert_eq!(calls(8), calls(4));
}

#[tokio::test(start_paused = true)]
async fn one_call_names_the_sources_of_a_whole_chunk() {
    let mut cluster = Cluster::new(3).await;
    for node in 4..=9 {
        cluster.start(node, false).await;
    }
    let data = bytes(2, 8 << 20);
    let head = &data[..CELL as usize];
    let first = cluster.put_bytes(1, head).await;
    let chunk = cluster.put_bytes(1, &data).await;
    let script = &cluster.wires.script;
    let mut files = vec![read(&cluster, 4, first, head).await, read(&cluster, 5, first, head).await];
    let mut load = async |node| {
        // So it notices that others read along.
        files.push(read(&cluster, node, first, head).await);
        cluster.stores[&node].expect_whole(chunk);
        let before = script.calls_by(ServiceId::Shards, NodeId(node));
        files.push(read(&cluster, node, chunk, &data).await);
        script.calls_by(ServiceId::Shards, NodeId(node)) - before
    };
    assert!(load(6).await > 8 && load(7).await > 8, "the first readers get the cells from the holders");
    assert_eq!(load(8).await, 1);
    (6..=8).for_each(|node| script.inject(node, Fault::Flip));
    assert!(load(9).await > 8, "damaged cells come from the holders");
}

#[tokio::test(start_paused = true)]
async fn a_reader_keeps_its_place_at_holders_that_are_slow() {
    let mut cluster = Cluster::new(3).await;
    cluster.start(4, false).await;
    let data = bytes(3, 100_000);
    let chunk = cluster.put_bytes(1, &data).await;
    cluster.wires.script.inject(4, Fault::Distant(CALL_TIMEOUT * 3 / 5));
    read(&cluster, 4, chunk, &data).await;
}
