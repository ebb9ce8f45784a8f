//! In a managed cache, an upload outlasts disks that are full until the next eviction.

use super::{Desk, large, sha256, small};
use hfcache_base::Kind;
use hfcache_sim::mini::noise;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::{sleep, timeout};

type Failures = Mutex<(usize, Option<Kind>)>;

const FULL: (usize, Option<Kind>) = (usize::MAX, Some(Kind::NoSpace));

impl Desk {
    /// The failures of the disk of this node, and those of the disks that store the shards.
    fn disk_failures(&self) -> [&Failures; 2] {
        [&self.node.chunks.stage_fails, &self.node.chunks.put_fails]
    }
}

async fn while_full<T>(failures: &Failures, request: impl Future<Output = T>) -> T {
    *failures.lock() = FULL;
    let eviction = async {
        sleep(Duration::from_secs(40)).await;
        let left = std::mem::take(&mut *failures.lock());
        assert_ne!(left, FULL, "the request has not needed these disks");
    };
    tokio::join!(request, eviction).0
}

#[tokio::test(start_paused = true)]
async fn an_upload_waits_for_eviction() {
    let desk = Desk::of_lab().await;
    for (seed, failures) in (1..).zip(desk.disk_failures()) {
        // The larger file has a chunk that is stored before its end arrives.
        for size in [2 << 20, 17 << 20] {
            let weights = noise(seed, size);
            let oid = sha256(&weights);
            assert_eq!(while_full(failures, desk.upload(&oid, &weights)).await, 200);
            let words = noise(seed, size / 16);
            let changes = [large("model.bin", &oid, Some(size)), small("vocab.txt", &words)];
            let commit = desk.must_commit("Add a checkpoint", &changes);
            // A small file does not pass through the disk of this node.
            if words.len() < 1 << 20 && std::ptr::eq(failures, desk.disk_failures()[0]) {
                *failures.lock() = FULL;
                commit.await;
                *failures.lock() = (0, None);
            } else {
                while_full(failures, commit).await;
            }
            assert!(desk.read("main/model.bin").await == Some(weights));
            assert!(desk.read("main/vocab.txt").await == Some(words));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_upload_fails_if_the_disks_stay_full() {
    let managed = Desk::of_lab().await;
    // Here, nothing is evicted that would be worth waiting for.
    let shared = Desk::new().await;
    shared.create().await;
    let weights = noise(1, 2 << 20);
    let oid = sha256(&weights);
    for (desk, seconds) in [(managed, 70), (shared, 10)] {
        for failures in desk.disk_failures() {
            *failures.lock() = FULL;
            assert_eq!(timeout(Duration::from_secs(seconds), desk.upload(&oid, &weights)).await, Ok(507));
            *failures.lock() = (0, None);
        }
    }
}
