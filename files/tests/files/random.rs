//! Random writes, truncation, reads, flushes and reopens on two nodes, compared with a byte vector.

use hfcache_base::InodeId;
use hfcache_base::seam::Rng as _;
use hfcache_sim::mini::{Node, ROOT, World, noise};
use hfcache_sim::seeded_rng::SeededRng;
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering;

const FILE_MAX: u64 = 3 << 20;

/// A handle and its expected content: the file as of the last close on the other node, plus this node's own
/// writes. Only one node writes at a time, as close-to-open requires.
async fn run(seed: u64, steps: u64) {
    let rng = SeededRng::new(seed, "work");
    let world = World::empty();
    // Some nodes save open files in the background all the time.
    let node = || if seed.is_multiple_of(2) { world.node_that_writes_back(500) } else { world.node() };
    let nodes = [node(), node()];
    for node in &nodes {
        node.meta.leased.store(rng.within(0..4) > 0, Ordering::SeqCst);
    }
    let (attr, first) = nodes[0].create(ROOT, "f", libc::O_RDWR | libc::O_CREAT).await.expect("create");
    let ino = attr.ino;
    let mut model: Vec<u8> = Vec::new();
    let mut turn = 0;
    let mut handles = vec![first];
    let small = rng.within(0..3) == 0;
    let span = if small { 6000 } else { FILE_MAX };
    for step in 0..steps {
        let what = format!("seed {seed} step {step}");
        let node = &nodes[turn];
        let handle = handles[rng.within(0..handles.len() as u64) as usize];
        match rng.within(0..100) {
            0..7 => {
                let data = noise(rng.next_u64(), 1 + rng.within(0..5000) as usize);
                node.append(ino, handle, &data).await.expect(&what);
                model.extend(data);
            }
            7..35 => {
                let offset = rng.within(0..span);
                let most = if rng.within(0..4) == 0 { span / 2 } else { 5000 };
                let len = 1 + rng.within(0..most.min(1 << 20));
                let data = noise(rng.next_u64(), len as usize);
                node.write(ino, handle, offset, &data).await.expect(&what);
                let end = (offset + len) as usize;
                if model.len() < end {
                    model.resize(end, 0);
                }
                model[offset as usize..end].copy_from_slice(&data);
            }
            35..45 => {
                let size = rng.within(0..span);
                let attr = node.truncate(ino, size).await.expect(&what);
                model.resize(size as usize, 0);
                assert_eq!(attr.size, size, "{what}");
            }
            45..52 => {
                let offset = rng.within(0..span);
                let len = 1 + rng.within(0..span / 3);
                let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
                node.fallocate(ino, handle, offset, len, mode).await.expect(&what);
                let end = ((offset + len) as usize).min(model.len());
                if (offset as usize) < end {
                    model[offset as usize..end].fill(0);
                }
            }
            52..77 => check(node, ino, handle, &model, &rng, &what).await,
            77..85 => node.fsync(ino, handle).await.expect(&what),
            85..90 if handles.len() < 4 => {
                handles.push(node.open(ino, libc::O_RDWR).await.expect(&what).handle);
            }
            90..93 => {
                // Nobody flushes here, so put failures must not be visible.
                *node.chunks.put_fails.lock() = (1, None);
                node.meta.lose_answers.store(usize::from(rng.within(0..2) == 0), Ordering::SeqCst);
                let _ = node.fsync(ino, handle).await;
                *node.chunks.put_fails.lock() = (0, None);
                node.meta.lose_answers.store(0, Ordering::SeqCst);
            }
            93..100 => {
                for handle in handles.drain(..) {
                    node.close(ino, handle).await.expect(&what);
                }
                if rng.within(0..3) == 0 {
                    node.chunks.copies.lock().clear();
                }
                turn = rng.within(0..2) as usize;
                handles.push(nodes[turn].open(ino, libc::O_RDWR).await.expect(&what).handle);
                check(&nodes[turn], ino, handles[0], &model, &rng, &what).await;
            }
            _ => {}
        }
        let size = nodes[turn].getattr(ino).await.expect(&what).size;
        assert_eq!(size, model.len() as u64, "{what}");
    }
    for handle in handles {
        nodes[turn].close(ino, handle).await.expect("close");
    }
    for node in &nodes {
        assert!(node.get(ROOT, "f").await == Ok(model.clone()), "seed {seed} at the end");
    }
    let live: std::collections::BTreeSet<_> = world.cluster.chunks().iter().map(|c| c.id).collect();
    for id in live {
        assert!(world.store.chunks.lock().contains_key(&id), "seed {seed}: {id} was discarded");
    }
}

async fn check(node: &Node, ino: InodeId, handle: u64, model: &[u8], rng: &SeededRng, what: &str) {
    let (offset, size) = match rng.within(0..3) {
        0 => (0, FILE_MAX * 2),
        _ => (rng.within(0..model.len() as u64 + 10), 1 + rng.within(0..200_000)),
    };
    let read = node.read(ino, handle, offset, size as u32).await.expect(what);
    let end = (offset + size).min(model.len() as u64) as usize;
    let want = model.get(offset as usize..end).unwrap_or(&[]);
    if read != want {
        let at = read.iter().zip(want).position(|(a, b)| a != b);
        panic!("{what}: read {offset}+{size}: {} bytes for {}, differs at {at:?}", read.len(), want.len());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn random_work_matches_a_vector_of_bytes() {
    run_all(1..=12).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "daily simulation: tries more seeds"]
async fn random_work_matches_a_vector_of_bytes_with_more_seeds() {
    run_all(13..=40).await;
}

async fn run_all(seeds: RangeInclusive<u64>) {
    let seeds = match std::env::var("SEED") {
        Ok(seed) => vec![seed.parse().expect("SEED is a number")],
        Err(_) => seeds.collect::<Vec<u64>>(),
    };
    for seed in seeds {
        println!("seed {seed}");
        run(seed, 120).await;
    }
}
