//! Every node ends up with the shards it should have, and everything stays readable in the meantime.

#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use crate::harness::Cluster;
use hfcache_base::limits::CELL;
use hfcache_base::meta::{ChunkRef, Op};
use hfcache_base::seam::Chunks;
use hfcache_base::{ChunkId, ClusterMap, NodeId, NodeState, Scheme};
use hfcache_sim::net::Fault;
use hfcache_storage::ScrubOrder;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const MIB: usize = 1 << 20;

/// The only shard file of a chunk on a node.
fn file_of(cluster: &Cluster, node: u64, id: u64) -> PathBuf {
    let files = cluster.files(node, id);
    assert_eq!(files.len(), 1, "{files:?}");
    files.into_iter().next().unwrap()
}

fn in_place(cluster: &Cluster, chunk: ChunkRef) {
    let map: Arc<ClusterMap> = cluster.state.map();
    let assigned_nodes = &map.assigned_nodes(chunk.id)[..usize::from(chunk.scheme.total())];
    for node in map.nodes.keys() {
        let expected = usize::from(assigned_nodes.contains(node));
        let files = cluster.files(node.0, chunk.id.0);
        assert_eq!(files.len(), expected, "{chunk:?} homes {assigned_nodes:?} on {node}: {files:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_shard_that_was_handed_over_goes_home() {
    let mut cluster = Cluster::new(4).await;
    cluster.kill(2).await;
    cluster.end_session(2);
    let mut chunks = Vec::new();
    for _ in 0..12 {
        chunks.push(cluster.put(1, 2 * MIB + 3).await);
        chunks.push(cluster.put(3, 9_000).await);
    }
    assert_eq!(chunks[0].scheme, Scheme { data: 2, parity: 1 });
    let away = chunks.iter().any(|c| {
        let assigned_node = cluster.state.map().assigned_nodes(c.id)[3];
        c.scheme.total() == 3 && !cluster.files(assigned_node.0, c.id.0).is_empty()
    });
    assert!(away, "no shard was handed over");
    cluster.start(2, true).await;
    cluster.settle().await;
    for chunk in chunks {
        in_place(&cluster, chunk);
        cluster.check(2, chunk).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_intact_copy_is_not_deleted_as_surplus() {
    let mut cluster = Cluster::new(2).await;
    cluster.kill(2).await;
    let state = Some(NodeState::Out);
    cluster.state.run(Op::UpdateNode { id: NodeId(2), addr: None, capacity: None, state });
    let chunk = cluster.put(1, 9_000).await;
    assert_eq!(chunk.scheme, Scheme { data: 1, parity: 0 });
    // Node 2 has a copy that does not belong there, and the one that belongs on node 1 is damaged.
    let file = file_of(&cluster, 1, chunk.id.0);
    let surplus = cluster.dir(2).join(file.strip_prefix(cluster.dir(1)).unwrap());
    let mut bytes = std::fs::read(&file).unwrap();
    std::fs::create_dir_all(surplus.parent().unwrap()).unwrap();
    std::fs::write(surplus, &bytes).unwrap();
    bytes[5_000] ^= 1;
    std::fs::write(file, bytes).unwrap();
    cluster.start(2, true).await;
    cluster.until("the surplus copy is gone", |cluster| cluster.files(2, chunk.id.0).is_empty()).await;
    cluster.check(1, chunk).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_come_and_go_and_everything_stays_readable() {
    let mut cluster = Cluster::new(3).await;
    let mut chunks = Vec::new();
    for id in 1..=10 {
        chunks.push(cluster.put(1, 2 * MIB + id as usize).await);
        chunks.push(cluster.put(2, 5_000).await);
    }
    let stop = Arc::new(AtomicBool::new(false));
    let reader = tokio::spawn({
        let store = cluster.stores[&3].clone();
        let chunks = chunks.clone();
        let stop = stop.clone();
        async move {
            let mut reads = 0;
            while !stop.load(Ordering::Relaxed) {
                for chunk in &chunks {
                    let got = store.get(*chunk, 0..chunk.len).await.unwrap().data;
                    assert!(got == crate::harness::bytes(chunk.id.0, chunk.len as usize));
                    reads += 1;
                }
            }
            reads
        }
    });
    cluster.join(4).await;
    cluster.settle().await;
    cluster.state.run(Op::UpdateNode {
        id: NodeId(2),
        addr: None,
        capacity: None,
        state: Some(NodeState::Leaving),
    });
    cluster.settle().await;
    let moved = chunks.iter().filter(|c| !cluster.files(4, c.id.0).is_empty()).count();
    assert!(moved > 0, "nothing moved to the new node");
    for chunk in &chunks {
        in_place(&cluster, *chunk);
        assert!(cluster.files(2, chunk.id.0).is_empty(), "the leaving node still has a shard");
    }
    stop.store(true, Ordering::Relaxed);
    assert!(reader.await.unwrap() > 0);
    cluster.kill(2).await;
    for chunk in &chunks {
        cluster.check(4, *chunk).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_empty_disk_is_filled_again() {
    let mut cluster = Cluster::new(3).await;
    let mut chunks = Vec::new();
    for _ in 0..6 {
        chunks.push(cluster.put(1, 3 * MIB + 11).await);
        chunks.push(cluster.put(1, 300).await);
    }
    cluster.kill(2).await;
    std::fs::remove_dir_all(cluster.dir(2)).unwrap();
    cluster.start(2, true).await;
    cluster.settle().await;
    assert!(cluster.stores[&2].redundancy().rebuilt > 0);
    for chunk in &chunks {
        in_place(&cluster, *chunk);
    }
    cluster.kill(1).await;
    for chunk in &chunks {
        cluster.check(2, *chunk).await;
    }
}

#[tokio::test(start_paused = true)]
async fn damage_anywhere_in_a_shard_file_is_found_and_mended() {
    let cluster = Cluster::new(3).await;
    let mut damages = 0;
    for (id, len) in [(1, 5 * MIB + 9), (2, 16_384)] {
        let chunk = cluster.put(1, len).await;
        let node = cluster.state.map().assigned_nodes(chunk.id)[0].0;
        let path = file_of(&cluster, node, id);
        let good = std::fs::read(&path).unwrap();
        let flips =
            [0, 9, 10, 12, 14, 16, 24, 30, 37, 41, 200, 511, 512, 4_095, 4_096, MIB + 5_000, good.len() - 1];
        let flip = |at: usize| {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            Some(bad)
        };
        let cut = |len: usize| Some(good[..len].to_vec());
        let mut long = good.clone();
        long.push(0);
        let mut cases: Vec<Option<Vec<u8>>> =
            flips.into_iter().filter(|at| *at < good.len()).map(flip).collect();
        cases.extend([cut(0), cut(7), cut(100), cut(512), cut(good.len() - 1), Some(long), None]);
        cases.push(Some(vec![0; good.len()]));
        for (n, bad) in cases.into_iter().enumerate() {
            match bad {
                Some(bad) => std::fs::write(&path, bad).unwrap(),
                None => std::fs::remove_file(&path).unwrap(),
            }
            damages += 1;
            // Read on the node itself, so that it finds the damage.
            cluster.check(node, chunk).await;
            let now = || std::fs::read(&path).is_ok_and(|now| now == good);
            cluster.until(&format!("chunk {id} is mended after case {n}"), |_| now()).await;
            cluster.until("the node knows", |c| c.stores[&node].redundancy().missing == 0).await;
        }
        let found = cluster.stores.values().map(|s| s.redundancy().corrupt_found).sum::<u64>();
        assert_eq!(found, damages);
    }
}

/// Also where nobody reads: in parity, and in chunks that are never used.
#[tokio::test(start_paused = true)]
async fn a_scrub_finds_all_damage() {
    let cluster = Cluster::new(3).await;
    let mut damaged = Vec::new();
    for id in 1..=20 {
        cluster.put(1, if id % 2 == 0 { MIB + 9 } else { 5_000 }).await;
        for path in cluster.files(2, id) {
            let good = std::fs::read(&path).unwrap();
            let mut bad = good.clone();
            let at = (id as usize * 7_919) % bad.len();
            bad[at] ^= 1;
            std::fs::write(&path, bad).unwrap();
            damaged.push((path, good));
        }
    }
    assert!(damaged.len() >= 10, "{}", damaged.len());
    let store = &cluster.stores[&2];
    let scrub = async || {
        store.scrub(ScrubOrder::Start);
        cluster.until("the scrub ends", |_| !store.scrubbed().unwrap().is_running()).await;
        store.scrubbed().unwrap()
    };
    let found = scrub().await;
    assert_eq!(found.damaged, damaged.len() as u64, "{found:?}");
    cluster.until("everything is mended", |_| store.redundancy().missing == 0).await;
    for (path, good) in &damaged {
        assert!(std::fs::read(path).unwrap() == *good, "{}", path.display());
    }
    let again = scrub().await;
    assert_eq!((again.damaged, again.shards), (0, damaged.len() as u64));

    store.scrub(ScrubOrder::Pause);
    assert!(store.scrubbed().unwrap().paused);
    store.scrub(ScrubOrder::Resume);
    assert!(!store.scrubbed().unwrap().paused);
}

#[tokio::test(start_paused = true)]
async fn remote_damage_is_found_by_the_holder() {
    let cluster = Cluster::new(3).await;
    let chunk = cluster.put(1, 2 * MIB).await;
    let assigned_node = cluster.state.map().assigned_nodes(chunk.id)[0].0;
    let reader = (1..=3).find(|n| *n != assigned_node).unwrap();
    let path = file_of(&cluster, assigned_node, 1);
    let good = std::fs::read(&path).unwrap();
    let mut bad = good.clone();
    bad[9_000] ^= 1;
    std::fs::write(&path, bad).unwrap();
    cluster.check(reader, chunk).await;
    cluster.until("mended", |_| std::fs::read(&path).is_ok_and(|now| now == good)).await;
    assert!(cluster.stores[&reader].redundancy().reconstructed > 0);
}

#[tokio::test(start_paused = true)]
async fn strange_files_are_left_alone_and_temporary_ones_go() {
    let mut cluster = Cluster::new(1).await;
    let chunk = cluster.put(1, 3_000).await;
    cluster.kill(1).await;
    let dir = cluster.dir(1);
    let shard = file_of(&cluster, 1, 1);
    let assigned_node = shard.parent().unwrap().to_owned();
    let unknown_files = [
        assigned_node.join("notes.txt"),
        assigned_node.join("ffffffffffffffff.1.0"),
        assigned_node.join("00.1.0"),
        dir.join("shards/x"),
    ];
    for stranger in &unknown_files {
        std::fs::write(stranger, b"what is this").unwrap();
    }
    // A valid name, but with the content of another shard.
    let false_name = assigned_node.join(shard.file_name().unwrap().to_str().unwrap().replace(".1.0", ".2.1"));
    std::fs::copy(&shard, &false_name).unwrap();
    std::fs::write(dir.join("tmp/half"), b"half").unwrap();
    cluster.start(1, true).await;
    cluster.settle().await;
    cluster.check(1, chunk).await;
    assert!(unknown_files.iter().all(|s| s.exists()));
    assert!(!dir.join("tmp/half").exists());
    assert!(!false_name.exists(), "a shard of a scheme that the chunk does not have");
    assert!(cluster.stores[&1].redundancy().strangers >= 3);
    assert_eq!(cluster.stores[&1].redundancy().shards, 1);
}

#[tokio::test(start_paused = true)]
async fn garbage_goes_only_when_nobody_may_still_want_it() {
    let mut cluster = Cluster::new(3).await;
    cluster.start(4, false).await;
    let store = async |at| cluster.store(at, 2 * MIB).await.unwrap().id;
    let wanted = store(1).await;
    let orphan = store(4).await;
    let forgotten = store(1).await;
    let count = |c: &Cluster, id: ChunkId| (1..=3).map(|n| c.files(n, id.0).len()).sum::<usize>();
    cluster.stores[&1].forget(forgotten);
    cluster.until("forgotten chunks go at once", |c| count(c, forgotten) == 0).await;
    cluster.kill(4).await;
    cluster.end_session(4);
    cluster.until("orphans go after a while", |c| count(c, orphan) == 0).await;
    let passes = cluster.stores[&1].redundancy().passes;
    cluster.until("two more passes", |c| c.stores[&1].redundancy().passes > passes + 2).await;
    assert_eq!(count(&cluster, wanted), 3, "a live session may still commit it");
    // A committed chunk is never dropped, whoever asks for it.
    let chunk =
        ChunkRef { id: wanted, len: 2 * CELL, scheme: Scheme { data: 2, parity: 1 }, compressed: None };
    cluster.commit(1, chunk);
    cluster.stores[&1].forget(wanted);
    cluster.stores[&2].forget(wanted);
    cluster.settle().await;
    cluster.check(3, chunk).await;
    assert_eq!(count(&cluster, wanted), 3);
    cluster.free(wanted);
    cluster.until("freed chunks go", |c| count(c, wanted) == 0).await;
}

/// It counts as missing, although nobody needs it.
#[tokio::test(start_paused = true)]
async fn a_damaged_shard_of_a_deleted_file_goes_at_once() {
    let mut cluster = Cluster::new(1).await;
    let chunk = cluster.put(1, 3_000).await;
    cluster.kill(1).await;
    cluster.free(chunk.id);
    std::fs::write(file_of(&cluster, 1, 1), b"damaged").unwrap();
    cluster.grace = Duration::from_secs(3_600);
    cluster.start(1, true).await;
    cluster.stores[&1].scrub(ScrubOrder::Start);
    cluster.until("the damaged shard is gone", |c| c.files(1, 1).is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn a_damaged_shard_is_only_missing_once_a_file_has_its_chunk() {
    let cluster = Cluster::new(3).await;
    let chunk = cluster.store(1, 2 * MIB).await.unwrap();
    let path = file_of(&cluster, 2, chunk.id.0);
    std::fs::write(&path, b"damaged").unwrap();
    cluster.stores[&2].scrub(ScrubOrder::Start);
    cluster.until("the damage is found", |c| c.stores[&2].redundancy().corrupt_found == 1).await;
    cluster.settle().await;
    cluster.commit(1, chunk);
    cluster.until("it is rebuilt", |_| std::fs::metadata(&path).unwrap().len() > MIB as u64).await;
    cluster.settle().await;
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_cannot_delete_does_not_stop_repairs() {
    let cluster = Cluster::new(3).await;
    // On every node, and first in the order of a pass.
    cluster.store(3, 2 * MIB).await.unwrap();
    let chunk = cluster.put(1, 2 * MIB).await;
    cluster.disks[&2].keeps_all.store(true, Ordering::Relaxed);
    cluster.end_session(3);
    cluster.until("the others delete it", |c| c.files(1, 1).is_empty() && c.files(3, 1).is_empty()).await;
    let passes = cluster.stores[&2].redundancy().passes;
    cluster.until("the passes go on", |c| c.stores[&2].redundancy().passes > passes + 1).await;
    let path = file_of(&cluster, 2, chunk.id.0);
    std::fs::write(&path, b"damaged").unwrap();
    cluster.stores[&2].scrub(ScrubOrder::Start);
    cluster.until("it is rebuilt", |_| std::fs::metadata(&path).unwrap().len() > MIB as u64).await;
    assert_eq!(cluster.files(2, 1).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn more_copies_are_made_when_the_cluster_can_afford_them() {
    let mut cluster = Cluster::new(1).await;
    let mut chunk = cluster.put(1, 3 * MIB).await;
    assert_eq!(chunk.scheme, Scheme { data: 1, parity: 0 });
    cluster.join(2).await;
    chunk.scheme.parity = 1;
    cluster.state.run(Op::RaiseParity { chunks: vec![chunk.id], parity: chunk.scheme.parity });
    cluster.settle().await;
    in_place(&cluster, chunk);
    cluster.kill(1).await;
    cluster.check(2, chunk).await;
}

#[tokio::test(start_paused = true)]
async fn more_parity_is_made_when_the_cluster_can_afford_it() {
    let mut cluster = Cluster::new(3).await;
    let mut chunk = cluster.put(1, 5 * MIB + 7).await;
    assert_eq!(chunk.scheme, Scheme { data: 2, parity: 1 });
    cluster.join(4).await;
    chunk.scheme.parity = 2;
    cluster.state.run(Op::RaiseParity { chunks: vec![chunk.id], parity: chunk.scheme.parity });
    cluster.settle().await;
    in_place(&cluster, chunk);
    // Any two shards are enough now, also the two with parity.
    let assigned_nodes: Vec<u64> =
        cluster.state.map().assigned_nodes(chunk.id)[..4].iter().map(|node| node.0).collect();
    cluster.kill(assigned_nodes[0]).await;
    cluster.kill(assigned_nodes[1]).await;
    cluster.check(assigned_nodes[2], chunk).await;
}

#[tokio::test(start_paused = true)]
async fn parity_follows_the_size_of_the_cluster() {
    let mut cluster = Cluster::new(4).await;
    let mut chunks = Vec::new();
    for _ in 0..8 {
        chunks.push(cluster.put(1, 2 * MIB + 3).await);
        chunks.push(cluster.put(1, 9_000).await);
    }
    cluster.kill(4).await;
    cluster.state.run(Op::RemoveNode(NodeId(4)));
    cluster.settle().await;
    for chunk in &chunks {
        assert_eq!(chunk.scheme.parity, 2);
        in_place(&cluster, ChunkRef { scheme: Scheme { parity: 1, ..chunk.scheme }, ..*chunk });
        cluster.check(2, *chunk).await;
    }
    cluster.join(5).await;
    cluster.settle().await;
    cluster.kill(1).await;
    cluster.kill(2).await;
    for chunk in chunks {
        in_place(&cluster, chunk);
        cluster.check(5, chunk).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_surplus_shard_stays_while_its_home_is_away() {
    let mut cluster = Cluster::new(4).await;
    cluster.kill(2).await;
    let mut chunks = Vec::new();
    for _ in 0..8 {
        chunks.push(cluster.put(1, 2 * MIB).await);
    }
    let files = |c: &Cluster| -> usize {
        chunks.iter().flat_map(|chunk| [1, 3, 4].map(|n| c.files(n, chunk.id.0).len())).sum()
    };
    let before = files(&cluster);
    let passes = cluster.stores[&3].redundancy().passes;
    cluster.until("a few passes", |c| c.stores[&3].redundancy().passes > passes + 2).await;
    assert_eq!(files(&cluster), before);
    // It is back, but unreachable: still no reason to delete anything.
    cluster.start(2, true).await;
    cluster.wires.script.inject(2, Fault::Dead);
    let passes = cluster.stores[&3].redundancy().passes;
    cluster.until("a few passes", |c| c.stores[&3].redundancy().passes > passes + 1).await;
    assert!(files(&cluster) >= before);
}

#[tokio::test(start_paused = true)]
async fn chunks_that_lost_two_copies_are_rebuilt_before_those_that_lost_one() {
    let mut cluster = Cluster::new(8).await;
    let mut chunks = Vec::new();
    for _ in 0..600 {
        chunks.push(cluster.put(2, 5_000).await.id);
    }
    let copies_on = |cluster: &Cluster, nodes: &[u64], id: ChunkId| {
        nodes.iter().filter(|node| !cluster.files(**node, id.0).is_empty()).count()
    };
    chunks.retain(|id| copies_on(&cluster, &[1], *id) == 0);
    // Only node 1 rebuilds, and only after both are lost.
    cluster.disks.range(2..).for_each(|(_, disk)| disk.full.store(true, Ordering::SeqCst));
    cluster.kill(1).await;
    for lost in [7, 8] {
        cluster.kill(lost).await;
        let state = Some(NodeState::Out);
        cluster.state.run(Op::UpdateNode { id: NodeId(lost), addr: None, capacity: None, state });
    }
    chunks.retain(|id| cluster.state.map().assigned_nodes(*id)[..3].contains(&NodeId(1)));
    // One at a time, so that they end in the order in which they begin.
    let store = cluster.open(1, |options| options.throttle.concurrency = 1).await;
    cluster.attach(1, store, true);
    for id in &chunks {
        cluster.until("node 1 has its copy", |cluster| copies_on(cluster, &[1], *id) == 1).await;
    }

    let named = cluster.disks[&1].named.lock().clone();
    chunks.sort_by_cached_key(|id| {
        let file = file_of(&cluster, 1, id.0);
        named.iter().position(|name| *name == file).unwrap()
    });
    let lost = Vec::from_iter(chunks.iter().map(|id| copies_on(&cluster, &[7, 8], *id)));
    let endangered = lost.iter().take_while(|copies| **copies == 2).count();
    let others = &lost[endangered..];
    assert!(
        endangered >= 10 && others.len() >= 10 && !others.contains(&2),
        "lost copies, in order: {lost:?}"
    );
}
