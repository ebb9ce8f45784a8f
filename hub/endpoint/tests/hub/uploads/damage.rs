//! The hash of an upload is checked while it arrives. What the disk does to it afterwards must be noticed, too.

use super::{Desk, large, sha256};
use hfcache_base::seeded_rng::SeededRng;
use hfcache_sim::SimDisk;
use hfcache_sim::mini::noise;

#[tokio::test(start_paused = true)]
async fn an_upload_fails_if_its_staging_file_is_damaged() {
    let desk = Desk::new().await;
    let disk = SimDisk::default();
    desk.node.chunks.use_disk(&disk);
    desk.create().await;
    let mut failures = 0;
    for seed in 0..12 {
        let weights = noise(seed, 300_000);
        let oid = sha256(&weights);
        disk.set_staging_damage(Some(SeededRng::seeded(seed)));
        let status = desk.upload(&oid, &weights).await;
        disk.set_staging_damage(None);
        if status != 200 {
            failures += 1;
            assert_eq!((status, desk.upload(&oid, &weights).await), (500, 200));
        }
        desk.must_commit("Add a checkpoint", &[large("model.bin", &oid, Some(weights.len()))]).await;
        assert!(desk.read("main/model.bin").await == Some(weights), "seed {seed}");
    }
    assert!(failures > 0, "the disk has damaged nothing");
}
