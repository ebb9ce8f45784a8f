//! Who gets space, who waits and who is refused, on one machine with the default protection of an hour.

use super::{COMMIT, Fault, MODEL_IN_PLACE, Node, QUOTA, SLOW_MODEL, TREE_FILES, found, managed_writer};
use bytes::Bytes;
use hfcache_base::access::User;
use hfcache_base::limits::MIB;
use hfcache_base::meta::{NewNode, SetAttr, SetTime, Timestamp};
use hfcache_base::seam::{Chunks, Clock};
use hfcache_base::{InodeId, Kind, Result};
use hfcache_cache::{ClusterCache, SpaceReason};
use hfcache_endpoint::{Hub, HubOptions};
use hfcache_files::Caller;
use hfcache_layout::{ManagedSettings, RepoId, RepoKind};
use http_body_util::{BodyExt, Full};
use hyper::Request;
use serde_json::{Value, json};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

impl Node {
    fn evicted(&self) -> String {
        self.sim.evicted.lock().join(" ")
    }

    async fn reserved(&self) -> u64 {
        let report = self.space.report().await.expect("get the report");
        report.reasons.get(&SpaceReason::Reserved).copied().unwrap_or(0)
    }

    /// Stores a model that was used so long ago that its protection ends after these seconds.
    async fn expires_in(&self, model: u64, size: u64, seconds: i64) -> Result<()> {
        let blob = self.load(model, size, false).await?;
        sleep(3 * SECOND).await;
        let age = ManagedSettings::default().protection().as_secs() as i64 - seconds;
        self.set_age(&blob, age).await?;
        self.set_age(&format!("hub/models--m{model}/.origins/{COMMIT}.json"), age).await
    }

    async fn set_age(&self, path: &str, seconds: i64) -> Result<()> {
        let used = Some(SetTime::To(Timestamp(self.clock.wall().0 - seconds * 1_000_000_000)));
        let ino = self.find(path).await?.ok_or(Kind::NotFound)?;
        self.files.set_attr(ino, SetAttr { atime: used, mtime: used, ..SetAttr::default() }).await.map(drop)
    }

    /// Stores a model whose origin and content were last used so many hours ago.
    async fn store_old(&self, model: u64, source: &str, size: u64, hours: (i64, i64)) -> Result<()> {
        let dir = format!("hub/models--m{model}");
        let (origin, blob) = (format!("{dir}/.origins/{COMMIT}.json"), format!("{dir}/blobs/{model:064}"));
        self.put(&origin, json!({ "source": source, "url": "", "time": 0 }).to_string().as_bytes()).await?;
        let file = json!({ "size": size, "blob_id": COMMIT, "lfs_sha256": format!("{model:064}") });
        let about = if source == "upload" { json!({ "commit": { "title": "" } }) } else { json!({}) };
        let tree = json!({ "format_version": 1, "files": { "weights": file }, "hfcache": about }).to_string();
        self.put(&format!("{dir}/trees/{COMMIT}.json"), tree.as_bytes()).await?;
        self.put(&blob, &vec![7; size as usize]).await?;
        self.set_age(&origin, hours.0 * 3_600).await?;
        self.set_age(&blob, hours.1 * 3_600).await
    }

    /// Stores a model of many files that was imported in place, and used before all others.
    async fn store_in_place(&self, size: u64) -> Result<()> {
        self.store_old(MODEL_IN_PLACE, "import", size, (900, 900)).await?;
        let dir = format!("hub/models--m{MODEL_IN_PLACE}");
        let file = json!({ "size": size, "blob_id": COMMIT, "lfs_sha256": format!("{MODEL_IN_PLACE:064}") });
        let files: serde_json::Map<_, _> = (0..TREE_FILES).map(|n| (n.to_string(), file.clone())).collect();
        let tree = json!({ "format_version": 1, "files": files });
        self.put(&format!("{dir}/trees/{COMMIT}.json"), tree.to_string().as_bytes()).await?;
        let origin =
            json!({ "source": "import", "path": "/t", "time": 0, "in_place": { "tree": "/t", "path": "" } });
        let path = format!("{dir}/.origins/{COMMIT}.json");
        self.put(&path, origin.to_string().as_bytes()).await?;
        self.set_age(&path, 900 * 3_600).await
    }

    /// Downloads a dataset with files of 1 MiB in their order, like a job.
    async fn load_dataset(&self, name: &str, files: u64) -> Result<()> {
        let id = RepoId::new(RepoKind::Dataset, name).expect("a name");
        let dir = format!("hub/datasets--{name}");
        let path = |n: u64| format!("data/train-{n:05}-of-{files:05}-{n:x}f.parquet");
        let file = |n: u64| json!({ "size": MIB, "blob_id": COMMIT, "lfs_sha256": format!("{n:064}") });
        let listed = serde_json::Map::from_iter((0..files).map(|n| (path(n), file(n))));
        let tree = json!({ "format_version": 1, "files": listed }).to_string();
        self.put(&format!("{dir}/trees/{COMMIT}.json"), tree.as_bytes()).await?;
        for n in 0..files {
            let _room = self.space.reserve_download(&id, COMMIT, &path(n), false).await?;
            self.put(&format!("{dir}/blobs/{n:064}"), &vec![7; MIB as usize]).await?;
            sleep(SECOND).await;
        }
        Ok(())
    }
}

async fn with_defaults(steps: impl AsyncFnOnce(&Node)) {
    let node = Box::pin(found(1, (1, 0), Fault::None)).await;
    managed_writer(&node.files).put_settings(&ManagedSettings::default()).await.expect("change the settings");
    tokio::select! {
        biased;
        () = Box::pin(steps(&node)) => {}
        () = Box::pin(node.renew()) => unreachable!("it never ends"),
    }
}

#[tokio::test(start_paused = true)]
async fn room_is_made_for_what_can_succeed() {
    with_defaults(async |node| {
        for model in 0..4 {
            node.expires_in(model, 3 * MIB, 0).await.unwrap();
        }
        assert_eq!(node.load(5, QUOTA + 1, false).await.unwrap_err().kind(), Kind::NoSpace);
        let error = node.load(4, 6 * MIB, true).await.unwrap_err().to_string();
        assert!(error.contains("updates may only evict 1.6 MiB"), "{error}");
        let outcome = timeout(100 * SECOND, node.load(8, 15 * MIB, false)).await;
        assert!(outcome.is_err(), "it fits once the Hub answers about m0: {outcome:?}");
        assert_eq!(node.evicted(), "");

        node.load(1, 3 * MIB, false).await.unwrap();
        node.load(4, 6 * MIB, false).await.unwrap();
        assert_eq!(node.evicted(), "m2", "the Hub says nothing about m0, and m1 was used again");
        node.load(6, 3 * MIB / 2, true).await.unwrap();
        assert_eq!(node.evicted(), "m2 m3");
        assert_eq!(node.load(7, MIB, true).await.unwrap_err().kind(), Kind::NoSpace, "the budget is spent");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_large_cache_evicts_in_the_order_of_use() {
    with_defaults(async |node| {
        // Only the content of this one shows that it was used later than all others.
        node.store_old(100, "upstream", 3 * MIB, (900, 2)).await.unwrap();
        node.store_old(101, "upstream", 3 * MIB, (800, 800)).await.unwrap();
        node.store_old(102, "upstream", 3 * MIB, (300, 300)).await.unwrap();
        node.store_old(103, "upstream", 3 * MIB, (10, 10)).await.unwrap();
        for model in 200..280 {
            let hours = 700 - 8 * (model as i64 - 200);
            node.store_old(model, "upload", 1, (hours, hours)).await.unwrap();
        }
        sleep(20 * SECOND).await;
        for (model, evicted) in [(1, "m101"), (2, "m101 m102"), (3, "m101 m102 m103")] {
            node.load(model, if model == 1 { 5 * MIB } else { 3 * MIB }, false).await.unwrap();
            assert_eq!(node.evicted(), evicted);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_gateway_gets_more_time_to_check_many_files() {
    with_defaults(async |node| {
        node.expires_in(SLOW_MODEL, 6 * MIB, -60).await.unwrap();
        node.expires_in(1, 6 * MIB, 0).await.unwrap();
        node.expires_in(2, 6 * MIB, 0).await.unwrap();
        assert_eq!(node.evicted(), "m1", "with few files, the answer comes too late");

        let snapshot = node.dir(&format!("hub/models--m{SLOW_MODEL}/snapshots/{COMMIT}")).await.unwrap();
        for name in 0..2_000 {
            let link = NewNode::Symlink(format!("../../blobs/{SLOW_MODEL:064}").into());
            node.files
                .make(Caller::default(), snapshot, name.to_string().as_bytes(), link, 0o777)
                .await
                .unwrap();
        }
        sleep(20 * SECOND).await;
        node.load(3, 6 * MIB, false).await.unwrap();
        assert_eq!(node.evicted(), format!("m1 m{SLOW_MODEL}"));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_download_gets_the_space_of_a_large_tree_after_one_check() {
    with_defaults(async |node| {
        node.store_in_place(12 * MIB).await.unwrap();
        sleep(20 * SECOND).await;
        node.load(1, 6 * MIB, false).await.unwrap();
        assert_eq!(node.evicted(), format!("m{MODEL_IN_PLACE}"));
        assert_eq!(node.sim.looks_at_tree.load(Ordering::Relaxed), TREE_FILES + 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn routine_eviction_waits_for_a_large_tree_and_holds_up_no_download() {
    with_defaults(async |node| {
        node.store_in_place(19 * MIB / 2).await.unwrap();
        node.store_old(101, "upstream", 2 * MIB, (20, 20)).await.unwrap();
        node.store_old(102, "upstream", 3 * MIB, (10, 10)).await.unwrap();
        sleep(20 * SECOND).await;
        let download = async {
            sleep(20 * SECOND).await;
            node.load(1, 2 * MIB, false).await.unwrap();
            assert_eq!(node.evicted(), "m101");
        };
        let (kept, ()) = tokio::join!(node.space.keep_level(), Box::pin(download));
        kept.unwrap();
        assert_eq!(node.evicted(), format!("m101 m{MODEL_IN_PLACE}"));
        assert_eq!(node.sim.looks_at_tree.load(Ordering::Relaxed), TREE_FILES + 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn room_that_comes_too_late_is_refused_at_once() {
    with_defaults(async |node| {
        node.expires_in(1, 2 * MIB, 0).await.unwrap();
        node.expires_in(2, 12 * MIB, 1_790).await.unwrap();
        let began = Instant::now();
        let error = node.load(3, 6 * MIB, false).await.unwrap_err().to_string();
        for part in ["needs 6.0 MiB", "MiB in use", "It fits in 30 min"] {
            assert!(error.contains(part), "{error}");
        }
        assert!(began.elapsed() < 2 * SECOND);
        assert_eq!(node.evicted(), "");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn small_downloads_pass_a_large_one_only_with_room_that_it_does_not_need() {
    with_defaults(async |node| {
        node.expires_in(1, 6 * MIB, 150).await.unwrap();
        node.expires_in(2, 4 * MIB, 2_000).await.unwrap();
        let began = Instant::now();
        let large = async {
            node.load(3, 19 * MIB / 2, false).await.unwrap();
            began.elapsed()
        };
        let small = async {
            let mut outcomes = Vec::new();
            for model in 4..9 {
                sleep(22 * SECOND).await;
                let outcome = timeout(6 * SECOND, node.load(model, MIB, false)).await;
                outcomes.push(outcome.is_ok_and(|loaded| loaded.is_ok()));
            }
            outcomes
        };
        let (waited, outcomes) = tokio::join!(Box::pin(large), Box::pin(small));
        assert_eq!(outcomes, [true, true, false, false, false]);
        assert!(waited > 140 * SECOND && waited < 165 * SECOND, "{waited:?}");
        assert_eq!(node.evicted(), "m1");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_wait_ends_when_the_model_in_its_way_is_used_again() {
    with_defaults(async |node| {
        node.expires_in(1, 12 * MIB, 300).await.unwrap();
        let mut waiting = Box::pin(node.load(2, 6 * MIB, false));
        assert!(timeout(20 * SECOND, &mut waiting).await.is_err());
        node.load(1, 12 * MIB, false).await.unwrap();
        assert_eq!(timeout(10 * SECOND, waiting).await.unwrap().unwrap_err().kind(), Kind::NoSpace);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_dataset_that_cannot_fit_fails_after_a_sample() {
    with_defaults(async |node| {
        node.expires_in(1, 6 * MIB, 0).await.unwrap();
        node.expires_in(2, 7 * MIB, 0).await.unwrap();
        let error = node.load_dataset("huge", 20).await.unwrap_err().to_string();
        assert!(error.contains("needs 19.0 MiB") && error.contains("data/train-*.parquet"), "{error}");
        assert_eq!(node.evicted(), "");
        node.load_dataset("fits", 6).await.unwrap();
        assert_eq!(node.evicted(), "m1");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_size_of_the_disks_stays_while_files_come_and_go() {
    let node = Box::pin(found(1, (1, 0), Fault::None)).await;
    let machine = &node.sim.world.machines[0];
    let store = machine.running().unwrap().store;
    machine.disk().leave_free(200 * MIB);
    sleep(10 * SECOND).await;
    let measure = async || {
        sleep(SECOND / 2).await;
        store.refresh_space().await;
        store.space()
    };
    let before = measure().await;
    let mut noise = vec![0; 16 << 20];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    node.put("other/file", &noise).await.unwrap();
    let dir = node.files.lookup(InodeId::ROOT, b"other").await.unwrap().attr.ino;
    node.files.unlink(Caller::default(), dir, b"file").await.unwrap();
    for _ in 0..25 {
        let now = measure().await;
        assert!(now.total.abs_diff(before.total) < 2 * MIB, "{before:?} became {now:?}");
    }
    assert!(measure().await.free.abs_diff(before.free) < 2 * MIB, "the space is back after 13 seconds");
}

#[tokio::test(start_paused = true)]
async fn a_finished_import_reserves_nothing() {
    with_defaults(async |node| {
        let id = super::repo(1);
        node.space.reserve_import(7, &id, 4 * MIB).await.unwrap();
        sleep(5 * SECOND).await;
        assert_eq!(node.reserved().await, 4 * MIB);
        node.space.finish_import(7, &id).await;
        assert_eq!(node.reserved().await, 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_upload_reserves_what_its_own_user_has_announced() {
    with_defaults(async |node| {
        let settings = ManagedSettings { curators: Some(100), ..ManagedSettings::default() };
        managed_writer(&node.files).put_settings(&settings).await.unwrap();
        let options = HubOptions { space: Some(node.space.clone()), ..HubOptions::new(node.clock.clone()) };
        let hub = Hub::new(&ClusterCache::new(&node.files, InodeId::ROOT), options);
        let post = async |uid, path: &str, body: Value| -> Value {
            let request = Request::post(path.trim_start_matches("http://node")).header("host", "node");
            let request = request.body(Full::new(Bytes::from(body.to_string()))).unwrap();
            let response = Box::pin(hub.answer(Some(&User { uid, gids: vec![100] }), request)).await;
            serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap()
        };
        post(1, "/api/repos/create", json!({ "name": "m", "organization": "lab" })).await;
        let object = |size| json!({ "oid": "5".repeat(64), "size": size });
        let mut addresses = Vec::new();
        for (uid, size) in [(1, 10 * MIB), (2, 2 * MIB)] {
            let batch = json!({ "operation": "upload", "objects": [object(size)] });
            let answer = post(uid, "/lab/m.git/info/lfs/objects/batch", batch).await;
            addresses.push(answer["objects"][0]["actions"]["verify"]["href"].as_str().unwrap().to_owned());
        }
        // The first request to the address of an upload reserves its space.
        post(2, &addresses[1], object(0)).await;
        assert_eq!(node.reserved().await, 2 * MIB);
        post(1, &addresses[0], object(0)).await;
        assert!(node.reserved().await >= 10 * MIB);
    })
    .await;
}
