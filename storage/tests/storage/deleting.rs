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
    delete(70_000, Duration::from_secs(5)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn speed() {
    let took = delete(70_000, Duration::from_secs(20)).await;
    println!("removed {:.0} shards a second", 70_000.0 / took.as_secs_f64());
}
