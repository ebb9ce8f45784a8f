//! The shards of deleted files are removed right away, however many there are.

use crate::harness::Cluster;
use std::time::{Duration, Instant};

const PER_FILE: usize = 250;

/// Deletes files with so many chunks at once. Returns how long it took to remove their shards.
async fn delete(count: usize, delay: Duration) -> Duration {
    let mut cluster = Cluster::new(1).await;
    let chunks = cluster.fill(count, PER_FILE).await;
    let store = cluster.open(1, |options| {
        // No full pass comes to the rescue.
        options.throttle.grace = Duration::from_secs(3_600);
        options.throttle.full_pass = Duration::from_secs(3_600);
        options.throttle.freed_delay = delay;
        options.threads = 8;
    });
    let store = store.await;
    cluster.attach(1, store.clone(), true);
    cluster.settle().await;
    let left = || store.redundancy().shards;
    assert_eq!(left(), count as u64);
    chunks.chunks(PER_FILE).for_each(|file| cluster.free(file[0].id));
    while !cluster.state.chunks().is_empty() {
        cluster.state.reap();
    }
    cluster.until("the first shard is removed", |_| left() < count as u64).await;
    let began = Instant::now();
    while let before @ 1.. = left() {
        cluster.until("more shards are removed", |_| left() < before).await;
    }
    began.elapsed()
}

/// With a single thread, all are freed before the first one is removed.
#[tokio::test(start_paused = true)]
async fn no_shard_of_a_large_deletion_has_to_wait_for_the_grace_period() {
    delete(3_000, Duration::from_secs(5)).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "daily simulation: deletes 70,000 shards"]
async fn no_shard_of_a_huge_deletion_has_to_wait_for_the_grace_period() {
    delete(70_000, Duration::from_secs(5)).await;
}

/// In a full cache, it needs that space for the shards that it has missed.
#[tokio::test(start_paused = true)]
async fn a_node_that_returns_removes_what_was_deleted_meanwhile() {
    let mut cluster = Cluster::new(3).await;
    let deleted = cluster.put(1, 2 << 20).await;
    let kept = cluster.put(1, 2 << 20).await;
    let uncommitted = cluster.store(1, 2 << 20).await.unwrap();
    cluster.kill(3).await;
    cluster.free(deleted.id);
    cluster.grace = Duration::from_secs(3_600);
    cluster.start(3, true).await;
    cluster.settle().await;
    assert_eq!([deleted, kept, uncommitted].map(|chunk| cluster.files(3, chunk.id.0).len()), [0, 1, 1]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn speed() {
    let took = delete(70_000, Duration::from_secs(20)).await;
    println!("removed {:.0} shards a second", 70_000.0 / took.as_secs_f64());
}
