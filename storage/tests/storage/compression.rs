//! Weights and text take less space, and everything else about them stays the same.

#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use crate::harness::{Cluster, bytes};
use bytes::Bytes;
use hfcache_base::limits::CELL;
use hfcache_base::meta::{ChunkRef, Op};
use hfcache_base::seam::Chunks;
use hfcache_base::{Kind, NodeId, Scheme};
use hfcache_storage::{CompressOrder, CompressProgress, ScrubOrder, compressed};
use hfcache_tests::pattern::Float;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;

const MIB: usize = 1 << 20;

fn text(len: usize) -> Vec<u8> {
    let lines: String =
        (0..3_000).map(|n| format!("{{\"id\": {n}, \"label\": \"{:x}\"}}\n", n * n)).collect();
    lines.repeat(len.div_ceil(lines.len())).as_bytes()[..len].to_vec()
}

/// In rows of two, the longer cell is now the first and now the second. One does not shrink.
fn mixture() -> Vec<u8> {
    [text(MIB), bytes(1, MIB), Float::Bf16.weights(2, MIB), vec![0; 2 * MIB], Float::Fp32.weights(3, 70_001)]
        .concat()
}

/// The compressed size in per cent, after checking the way back.
fn percent(plain: &[u8]) -> usize {
    let Some(cell) = compressed::compress(&[Bytes::copy_from_slice(plain)], None, true) else { return 100 };
    assert!(compressed::decompress(&cell, plain.len()).unwrap().0 == plain);
    (100 * cell.len()).div_ceil(plain.len())
}

async fn check(cluster: &Cluster, node: u64, chunk: ChunkRef, data: &[u8], range: Range<u32>) {
    let got = cluster.stores[&node].get(chunk, range.clone()).await.unwrap();
    assert!(got.data == data[range.start as usize..range.end as usize], "{range:?} of {chunk:?} on {node}");
    assert!(got.crc.is_none_or(|crc| crc == crc32c::crc32c(&got.data)));
}

async fn check_all(cluster: &Cluster, node: u64, chunk: ChunkRef, data: &[u8]) {
    let cells = (0..chunk.len).step_by(CELL as usize).map(|start| start..chunk.len.min(start + CELL));
    for range in cells.chain([0..chunk.len, 7..chunk.len / 2, chunk.len - 1..chunk.len]) {
        check(cluster, node, chunk, data, range).await;
    }
}

/// The holder of a shard, and its file.
fn shard(cluster: &Cluster, chunk: ChunkRef, index: usize) -> (u64, PathBuf) {
    let node = cluster.state.map().assigned_nodes(chunk.id)[index].0;
    (node, cluster.files(node, chunk.id.0).pop_first().unwrap())
}

#[test]
fn floats_shrink_at_any_alignment_and_noise_is_left_alone() {
    for (float, most) in [(Float::Bf16, 68), (Float::Fp16, 87), (Float::Fp32, 84)] {
        let weights = float.weights(1, MIB);
        for skip in 0..4 {
            let size = percent(&weights[skip..]);
            assert!(size <= most, "{float:?} from {skip}: {size} %");
        }
        for len in (0..9).chain(4_094..4_103).chain(MIB / 2 - 2..MIB / 2 + 6) {
            percent(&weights[1..=len]);
        }
    }
    assert!(percent(&text(MIB)) < 30);
    assert_eq!(percent(&1f32.to_le_bytes().repeat(MIB / 4)), 1);
    assert_eq!(percent(&[bytes(1, MIB / 2), vec![0; MIB / 2]].concat()), 51);
    assert!(compressed::compress(&[bytes(1, MIB).into()], None, true).is_none());
}

#[test]
fn a_damaged_cell_never_gives_wrong_bytes() {
    for plain in [Float::Bf16.weights(1, 5_001), text(5_001)] {
        let cell = compressed::compress(&[plain.clone().into()], None, true).unwrap();
        for at in 0..cell.len() {
            let mut damaged = cell.to_vec();
            damaged[at] ^= 1 << (at % 8);
            match compressed::decompress(&damaged.into(), plain.len()) {
                Ok((read, _)) => assert!(read == plain, "byte {at}"),
                Err(e) => assert_eq!(e.kind(), Kind::Corrupt),
            }
            assert!(compressed::decompress(&cell.slice(..at), plain.len()).is_err());
        }
        for len in [0, 5_000, 5_002, MIB] {
            assert!(compressed::decompress(&cell, len).is_err());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn weights_are_stored_sent_and_counted_compressed() {
    let mut cluster = Cluster::new(3).await;
    cluster.start(4, false).await;
    let data = Float::Bf16.weights(1, 4 * MIB);
    let chunk = cluster.put_bytes(4, &data).await;
    assert_eq!(cluster.state.chunks(), [chunk]);
    let on_disks: u64 = (0..3).map(|index| shard(&cluster, chunk, index).1.metadata().unwrap().len()).sum();
    assert!(on_disks * 100 <= data.len() as u64 * 105, "{on_disks}");

    let before = cluster.wires.bytes_of(NodeId(4));
    check(&cluster, 4, chunk, &data, 2 * CELL + 5..2 * CELL + 99).await;
    let for_part = cluster.wires.bytes_of(NodeId(4)) - before;
    assert!(for_part < 1_000, "a small part of a cell comes alone: {for_part}");
    check(&cluster, 4, chunk, &data, 2 * CELL + 5..3 * CELL - 5).await;
    let received = cluster.wires.bytes_of(NodeId(4)) - before - for_part;
    assert!((MIB / 2..MIB * 7 / 10).contains(&received), "{received}");

    let totals = || cluster.meta(1).read_stale().totals().unwrap();
    assert_eq!((totals().bytes, totals().stored()), (chunk.len.into(), chunk.stored_len().into()));
    cluster.free(chunk.id);
    assert_eq!((totals().bytes, totals().saved), (0, 0));
    assert_eq!(cluster.put(4, 2 * MIB).await.compressed, None, "noise");
}

#[tokio::test(start_paused = true)]
async fn any_shard_may_be_lost_and_is_rebuilt_as_it_was() {
    let mut cluster = Cluster::new(3).await;
    cluster.start(4, false).await;
    for data in [mixture(), text(2 * MIB + 1), text(100_000)] {
        let chunk = cluster.put_bytes(4, &data).await;
        assert!(chunk.compressed.is_some());
        for index in 0..chunk.scheme.total().into() {
            let (node, file) = shard(&cluster, chunk, index);
            let original = fs::read(&file).unwrap();
            cluster.kill(node).await;
            fs::remove_file(&file).unwrap();
            check_all(&cluster, 4, chunk, &data).await;
            cluster.start(node, true).await;
            cluster.until("it is rebuilt", |c| c.stores[&node].redundancy().rebuilt == 1).await;
            assert!(fs::read(&file).unwrap() == original, "shard {index} of {chunk:?}");
        }
        // A new process has forgotten which holders have failed.
        cluster.kill(4).await;
        cluster.start(4, false).await;
    }
}

#[tokio::test(start_paused = true)]
async fn damage_is_mended_after_a_read_or_a_scrub() {
    let mut cluster = Cluster::new(3).await;
    cluster.start(4, false).await;
    for data in [mixture(), bytes(1, 2 * MIB)] {
        let chunk = cluster.put_bytes(4, &data).await;
        for index in 0..3 {
            let (node, file) = shard(&cluster, chunk, index as usize);
            let original = fs::read(&file).unwrap();
            let mut damaged = original.clone();
            damaged[5_000] ^= 1;
            fs::write(&file, damaged).unwrap();
            if index < 2 {
                check(&cluster, 4, chunk, &data, index * CELL..(index + 1) * CELL).await;
            } else {
                cluster.stores[&node].scrub(ScrubOrder::Start);
            }
            cluster.until("it is mended", |_| fs::read(&file).is_ok_and(|now| now == original)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn parity_that_is_added_later_replaces_both_data_shards() {
    let mut cluster = Cluster::new(3).await;
    let data = mixture();
    let id = cluster.put_bytes(1, &data).await.id;
    cluster.join(4).await;
    cluster.state.run(Op::RaiseParity { chunks: vec![id], parity: 2 });
    cluster.settle().await;
    let chunk = cluster.state.chunks()[0];
    assert_eq!(chunk.scheme, Scheme { data: 2, parity: 2 });
    for index in 0..2 {
        cluster.kill(shard(&cluster, chunk, index).0).await;
    }
    check_all(&cluster, shard(&cluster, chunk, 3).0, chunk, &data).await;
}

/// Runs a pass on all nodes that are up.
async fn compress_all(cluster: &Cluster) -> Vec<CompressProgress> {
    let order = |order| Vec::from_iter(cluster.stores.values().map(|store| store.compress(order).unwrap()));
    order(CompressOrder::Start);
    cluster.until("the pass ends", |_| order(CompressOrder::Status).iter().all(|node| !node.running)).await;
    order(CompressOrder::Status)
}

#[tokio::test(start_paused = true)]
async fn plain_data_is_compressed_on_request() {
    let mut cluster = Cluster::new(0).await;
    for node in 1..=3 {
        let store = cluster.open(node, |options| options.compression = node > 1).await;
        cluster.attach(node, store, true);
    }
    let data = mixture();
    let old = cluster.put_bytes(1, &data).await;
    let noise = cluster.put(1, 2 * MIB).await;
    assert_eq!(old.compressed, None);

    let nodes = compress_all(&cluster).await;
    assert!(
        nodes.iter().all(|node| node.finished && node.failed == 0 && node.bytes == node.total),
        "{nodes:?}"
    );
    let [same, new] = cluster.state.chunks()[..] else { panic!("two chunks") };
    assert_eq!(same, noise);
    assert!(new.stored_len() < old.len / 2);
    assert_eq!(nodes.iter().map(|node| node.saved).sum::<u64>(), u64::from(new.saved()));
    check_all(&cluster, 2, new, &data).await;
    cluster
        .until("the old shards are gone", |c| (1..=3).all(|node| c.files(node, old.id.0).is_empty()))
        .await;
}

#[tokio::test(start_paused = true)]
async fn compressing_later_never_costs_redundancy() {
    let mut cluster = Cluster::new(1).await;
    let store = cluster.open(2, |options| options.compression = false).await;
    cluster.attach(2, store, true);
    let chunk = cluster.put_bytes(2, &text(MIB)).await;
    assert_eq!(chunk.compressed, None);
    cluster.kill(shard(&cluster, chunk, 1).0).await;
    assert_eq!(compress_all(&cluster).await[0].failed, 1);
    assert_eq!(cluster.state.chunks(), [chunk]);
}
