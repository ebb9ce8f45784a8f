//! Chunks stay readable and writable whatever single fault occurs.

use crate::harness::{Cluster, bytes};
use hfcache_base::limits::{CELL, PARTITIONS};
use hfcache_base::seam::{Chunks, ServiceId};
use hfcache_base::{Kind, NodeId, Scheme};
use hfcache_sim::net::Fault;
use hfcache_tests::skip;
use std::time::Duration;

const MIB: usize = 1 << 20;

/// With real threads, which a paused clock does not allow.
#[tokio::test(flavor = "multi_thread")]
async fn every_range_on_every_node() {
    for nodes in [1, 2, 3, 5] {
        let cluster = Cluster::new(nodes).await;
        for (id, len) in [(1, 1), (2, 16_384), (3, MIB - 1), (4, MIB), (5, 3 * MIB + 17), (6, 5 * MIB)] {
            let chunk = cluster.put(1 + id % nodes, len).await;
            assert_eq!(chunk.scheme, Scheme::choose(nodes as usize, len as u32));
            let all = bytes(id, len);
            for at in 1..=nodes {
                cluster.check(at, chunk).await;
                for (a, b) in
                    [(0, 0), (0, 1), (len / 3, len / 2), (len - 1, len), (MIB - 1, MIB + 1), (MIB, 2 * MIB)]
                {
                    let a = a.min(len);
                    let b = b.min(len);
                    let got = cluster.stores[&at].get(chunk, a as u32..b as u32).await.unwrap().data;
                    assert!(got == all[a..b], "{chunk:?} {a}..{b} on {at}");
                }
            }
            let bad = cluster.stores[&1].get(chunk, 0..chunk.len + 1).await;
            assert_eq!(bad.unwrap_err().kind(), Kind::Invalid);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn reads_survive_any_one_node() {
    let cluster = Cluster::new(3).await;
    let big = cluster.put(1, 7 * MIB + 5).await;
    let small = cluster.put(1, 20_000).await;
    let faults = [Fault::Dead, Fault::Mute, Fault::Slow(Duration::from_secs(60)), Fault::Flip];
    for node in 1..=3 {
        for fault in faults {
            cluster.wires.script.inject(node, fault);
            for at in (1..=3).filter(|at| *at != node) {
                for chunk in [big, small] {
                    tokio::time::timeout(Duration::from_secs(30), cluster.check(at, chunk)).await.unwrap();
                }
                // One of several files in a chunk. Each holder gets its turn.
                for _ in 0..2 {
                    let part = cluster.stores[&at].get(small, 5_000..9_000).await.unwrap().data;
                    assert!(part == bytes(small.id.0, 20_000)[5_000..9_000]);
                }
            }
            cluster.wires.script.repair(node);
            // Failed nodes are avoided for a while. Wait until that is over.
            tokio::time::sleep(Duration::from_millis(2_050)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn too_few_shards_is_an_error_that_names_the_chunk() {
    let mut cluster = Cluster::new(3).await;
    let chunk = cluster.put(1, 3 * MIB).await;
    cluster.kill(2).await;
    cluster.kill(3).await;
    let error = cluster.stores[&1].get(chunk, 0..chunk.len).await.unwrap_err();
    assert_eq!(error.kind(), Kind::Unavailable);
    assert!(error.to_string().contains(&format!("chunk {}", chunk.id)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn writes_survive_any_one_node() {
    for fault in [Fault::Dead, Fault::Mute, Fault::MuteAfter(1)] {
        let cluster = Cluster::new(3).await;
        cluster.wires.script.inject(3, fault);
        for _ in 0..4 {
            let put = cluster.put(1, 3 * MIB + 1);
            let chunk = tokio::time::timeout(Duration::from_secs(30), put).await.unwrap();
            cluster.check(1, chunk).await;
            cluster.check(2, chunk).await;
        }
        // Written while one of three nodes was down: copies on the remaining two.
        assert_eq!(cluster.state.chunks()[3].scheme, Scheme { data: 1, parity: 1 });
        cluster.wires.script.repair(3);
        cluster.settle().await;
        // Abandoned attempts left nothing behind, and any one node can now be lost.
        for chunk in cluster.state.chunks() {
            let files: usize = (1..=3).map(|node| cluster.files(node, chunk.id.0).len()).sum();
            assert_eq!(files, usize::from(chunk.scheme.total()), "{chunk:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_disks_reads_and_writes() {
    let mut cluster = Cluster::new(3).await;
    cluster.start(4, false).await;
    let chunk = cluster.put(4, 4 * MIB).await;
    assert_eq!(chunk.scheme, Scheme { data: 2, parity: 1 });
    cluster.check(4, chunk).await;
    assert!(!cluster.dir(4).join("shards").exists());
    // 1 GiB on each of three nodes, plus the reserve; two thirds can hold data.
    for disk in cluster.disks.values() {
        *disk.left.lock() = Some((1 << 30) + (2 << 20));
    }
    cluster.stores[&4].ask_space().await;
    let space = cluster.stores[&4].space();
    assert_eq!(space.free, 2 << 30);
    assert_eq!(space.total - space.free, 4 << 20);
    // Two nodes with space can still store copies.
    *cluster.disks[&2].left.lock() = Some(0);
    cluster.stores[&4].ask_space().await;
    assert_eq!(cluster.stores[&4].space().free, 1 << 30);
}

#[tokio::test(start_paused = true)]
async fn full_disks() {
    use std::sync::atomic::Ordering::Relaxed;
    let mut cluster = Cluster::new(3).await;
    let old = cluster.put(1, 3 * MIB).await;
    // One of three is full: the others can still survive one loss.
    cluster.disks[&2].full.store(true, Relaxed);
    let chunk = cluster.put(1, 3 * MIB).await;
    assert_eq!(chunk.scheme, Scheme { data: 1, parity: 1 });
    cluster.check(3, chunk).await;
    // Two of three are full: one alone cannot.
    cluster.disks[&3].full.store(true, Relaxed);
    let error = cluster.store(1, 3 * MIB).await.unwrap_err();
    assert_eq!(error.kind(), Kind::NoSpace);
    // Reading and deleting still work.
    cluster.check(2, old).await;
    cluster.free(old.id);
    cluster.until("freed chunks are deleted", |c| (1..=3).all(|n| c.files(n, 1).is_empty())).await;
    cluster.disks[&2].full.store(false, Relaxed);
    cluster.disks[&3].full.store(false, Relaxed);
    let chunk = cluster.put(1, 3 * MIB).await;
    assert_eq!(chunk.scheme, Scheme { data: 2, parity: 1 });
    // One of four is full: three copies survive two losses, as expected from four nodes.
    cluster.join(4).await;
    cluster.disks[&1].full.store(true, Relaxed);
    let chunk = cluster.put(2, 3 * MIB).await;
    assert_eq!(chunk.scheme, Scheme { data: 1, parity: 2 });
    cluster.check(1, chunk).await;
}

/// A small separate file system, if the test is allowed to mount one.
struct SmallDisk(std::path::PathBuf);

impl SmallDisk {
    fn mount(at: &std::path::Path, bytes: usize) -> Option<Self> {
        use rustix::mount::{MountFlags, mount};
        let options = std::ffi::CString::new(format!("size={bytes}")).ok()?;
        mount("tmpfs", at, "tmpfs", MountFlags::empty(), options.as_c_str()).ok()?;
        Some(Self(at.to_owned()))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(&self.0, rustix::mount::UnmountFlags::DETACH);
    }
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_really_fills_up() {
    let outer = crate::harness::temp_dir();
    let Some(_disk) = SmallDisk::mount(outer.path(), 24 * MIB) else {
        skip!("not allowed to mount");
    };
    let cluster = Cluster::within(tempfile::tempdir_in(outer.path()).unwrap(), 1).await;
    let store = cluster.stores[&1].clone();
    let key =
        |version| hfcache_base::seam::LocalKey { ino: hfcache_base::InodeId(2), version, fingerprint: 0 };
    store.local(key(1), 8 << 20).unwrap().fill_at(&vec![1; 8 * MIB], 0).unwrap();
    assert_eq!(store.copy_store().usage(), (1, 8 << 20));
    let mut chunks = Vec::new();
    let error = loop {
        match cluster.store(1, 3 * MIB).await {
            Ok(chunk) => {
                cluster.commit(1, chunk);
                chunks.push(chunk);
            }
            Err(e) => break e,
        }
    };
    assert_eq!(error.kind(), Kind::NoSpace);
    // Shards used the space of the local copy before the disk counted as full.
    assert_eq!(store.copy_store().usage().0, 0);
    assert!(chunks.len() >= 6, "{} chunks of 3 MiB on 24 MiB", chunks.len());
    for chunk in &chunks {
        cluster.check(1, *chunk).await;
    }
    cluster.free(chunks[0].id);
    cluster.until("the freed chunk is deleted", |c| c.files(1, 1).is_empty()).await;
    cluster.put(1, 2 * MIB).await;
}

#[tokio::test(start_paused = true)]
async fn one_cell_is_read_without_its_neighbours() {
    let cluster = Cluster::new(3).await;
    let chunk = cluster.put(1, 8 * MIB).await;
    cluster.wires.script.take_calls(ServiceId::Shards);
    cluster.stores[&1].get(chunk, 3 * CELL..4 * CELL).await.unwrap();
    let calls = cluster.wires.script.take_calls(ServiceId::Shards);
    assert!(calls <= 1, "{calls} calls");
}

/// Measures throughput and CPU cost. Run it with `--release -- --ignored --nocapture`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn speed() {
    let cpu = || {
        let usage = std::fs::read_to_string("/proc/self/stat").unwrap();
        let fields: Vec<&str> = usage.rsplit(") ").next().unwrap().split(' ').collect();
        [11, 12].map(|at: usize| fields[at].parse::<u64>().unwrap() as f64 / 100.0)
    };
    let report = |what: &str, bytes: usize, began: std::time::Instant, before: [f64; 2]| {
        let wall = began.elapsed().as_secs_f64();
        let gib = bytes as f64 / (1u64 << 30) as f64;
        let spent = cpu();
        println!(
            "{what:28} {:6.2} GB/s {:6.2} user + {:.2} system CPU-s/GiB",
            bytes as f64 / wall / 1e9,
            (spent[0] - before[0]) / gib,
            (spent[1] - before[1]) / gib
        );
    };
    for (k, m) in [(2, 1), (4, 2), (8, 3)] {
        let data = [bytes::Bytes::from(bytes(1, 16 * MIB))];
        let began = std::time::Instant::now();
        let before = cpu();
        for _ in 0..64 {
            hfcache_storage::encode(Scheme { data: k, parity: m }, &data).unwrap();
        }
        report(&format!("encode {k}+{m}"), 64 * 16 * MIB, began, before);
    }
    let cluster = Cluster::new(3).await;
    let data = crate::harness::pieces(1, 16 * MIB);
    let began = std::time::Instant::now();
    let before = cpu();
    let mut chunks = Vec::new();
    for _ in 0..32 {
        let chunk = cluster.stores[&1].put(cluster.chunk_id(1).await, data.clone()).await.unwrap();
        cluster.commit(1, chunk);
        chunks.push(chunk);
    }
    report("put 2+1, all three nodes", 32 * 16 * MIB, began, before);
    let began = std::time::Instant::now();
    let before = cpu();
    for chunk in &chunks {
        cluster.stores[&1].get(*chunk, 0..chunk.len).await.unwrap();
    }
    report("get 2+1, both ends", 32 * 16 * MIB, began, before);
    cluster.wires.script.inject(2, Fault::Dead);
    let began = std::time::Instant::now();
    let before = cpu();
    for chunk in &chunks {
        cluster.stores[&1].get(*chunk, 0..chunk.len).await.unwrap();
    }
    report("get 2+1, one node dead", 32 * 16 * MIB, began, before);
    cluster.wires.script.repair(2);
    tokio::time::sleep(Duration::from_secs(3)).await;
    cluster.wires.script.inject(2, Fault::MuteAfter(2));
    let mut longest = Duration::ZERO;
    for _ in 0..8 {
        let began = std::time::Instant::now();
        cluster.stores[&1].put(cluster.chunk_id(1).await, data.clone()).await.unwrap();
        longest = longest.max(began.elapsed());
    }
    println!("longest put while a cable is cut {longest:?}");
    cluster.wires.script.repair(2);
    tokio::time::sleep(Duration::from_secs(3)).await;
    let mut longest = Duration::ZERO;
    for (n, chunk) in chunks.iter().enumerate() {
        if n == 3 {
            cluster.wires.script.inject(2, Fault::Mute);
        }
        let began = std::time::Instant::now();
        cluster.stores[&1].get(*chunk, 0..chunk.len).await.unwrap();
        longest = longest.max(began.elapsed());
    }
    println!("longest get while a cable is cut {longest:?}");
}

#[tokio::test(start_paused = true)]
async fn a_missing_partition_directory_is_created_when_it_is_needed() {
    let cluster = Cluster::new(1).await;
    let partitions = cluster.dir(1).join("shards");
    // All exist from the start, unless the disk was full.
    assert_eq!(std::fs::read_dir(&partitions).unwrap().count(), usize::from(PARTITIONS));
    for partition in std::fs::read_dir(&partitions).unwrap() {
        std::fs::remove_dir(partition.unwrap().path()).unwrap();
    }
    let chunk = cluster.put(1, 20_000).await;
    cluster.check(1, chunk).await;
    assert_eq!(std::fs::read_dir(&partitions).unwrap().count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_failed_call_costs_the_next_chunk_no_parity() {
    let cluster = Cluster::new(3).await;
    let script = &cluster.wires.script;
    for node in [2, 3] {
        script.inject(node, Fault::Mute);
    }
    // The others consider these nodes dead, too.
    [2, 3].into_iter().for_each(|node| cluster.end_session(node));
    assert_eq!(cluster.put(1, 20_000).await.scheme.parity, 0);
    for node in [2, 3] {
        script.repair(node);
    }
    assert_eq!(cluster.put(1, 20_000).await.scheme.parity, 1);
}

#[tokio::test(start_paused = true)]
async fn a_node_counts_for_parity_until_it_is_declared_dead() {
    let mut cluster = Cluster::new(2).await;
    cluster.kill(2).await;
    assert_eq!(cluster.store(1, 20_000).await.unwrap_err().kind(), Kind::Unavailable);
    cluster.end_session(2);
    assert_eq!(cluster.put(1, 20_000).await.scheme.parity, 0);
}

#[tokio::test(start_paused = true)]
async fn a_slow_holder_is_passed_over_until_it_is_needed() {
    pass_over_a_slow_holder(&[]).await;
}

#[tokio::test(start_paused = true)]
async fn earlier_readers_that_send_nothing_do_not_hide_a_slow_holder() {
    pass_over_a_slow_holder(&[5, 6]).await;
}

async fn pass_over_a_slow_holder(earlier_readers: &[u64]) {
    let mut cluster = Cluster::new(3).await;
    cluster.start(4, false).await;
    let mut chunks = Vec::new();
    for _ in 0..6 {
        chunks.push(cluster.put(1, 2 * MIB).await);
    }
    for &reader in earlier_readers {
        cluster.start(reader, false).await;
        for chunk in &chunks {
            cluster.check(reader, *chunk).await;
        }
    }
    cluster.wires.script.inject(3, Fault::Slow(Duration::from_secs(2)));
    let calls = || cluster.wires.script.calls(ServiceId::Shards, NodeId(3));
    let before = calls();
    for chunk in chunks.iter().cycle().take(30) {
        cluster.check(4, *chunk).await;
    }
    // Upkeep may ask it something, too.
    assert!(calls() - before < 12, "{} calls", calls() - before);
    cluster.wires.script.inject(2, Fault::Dead);
    cluster.check(4, chunks[0]).await;
}
