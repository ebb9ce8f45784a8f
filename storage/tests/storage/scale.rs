//! A node does work in proportion to what has changed, not to what exists.

use crate::harness::{Cluster, FullableDisk};
use hfcache_base::meta::Op;
use hfcache_base::seam::{Call, Chunks, ServiceId};
use hfcache_base::{ChunkId, Kind, NodeId, Result, wire};
use hfcache_sim::net::Fault;
use hfcache_storage::{Reply, Request, SchemeCounts, ShardKey, UpkeepThrottle};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;

const HOUR: Duration = Duration::from_secs(3_600);

/// Starts a storage node with a throttle of its own.
async fn start(cluster: &mut Cluster, node: u64, throttle: impl FnOnce(&mut UpkeepThrottle)) {
    let store = cluster.open(node, |options| throttle(&mut options.throttle)).await;
    cluster.attach(node, store, true);
}

/// Unlike [`Cluster::settle`], this asks for no pass.
async fn until_idle(cluster: &Cluster) {
    cluster
        .until("all are idle", |c| {
            c.stores.values().filter(|store| store.scrubbed().is_some()).all(|store| store.redundancy().idle)
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_change_of_the_map_only_concerns_the_partitions_that_move() {
    let mut cluster = Cluster::new(0).await;
    for node in 1..=12 {
        start(&mut cluster, node, |throttle| throttle.full_pass = HOUR).await;
    }
    let mut chunks = Vec::new();
    for _ in 0..100 {
        chunks.push(cluster.put(1, 300).await);
    }
    until_idle(&cluster).await;
    let effort = |cluster: &Cluster| {
        let all = (1..=12).map(|node| cluster.stores[&node].effort());
        all.fold((0, 0), |(read, compared), one| (read + one.read, compared + one.compared))
    };
    let before = effort(&cluster);
    cluster.start(13, false).await;
    cluster.state.run(Op::RemoveNode(NodeId(13)));
    cluster.kill(13).await;
    until_idle(&cluster).await;
    assert_eq!(effort(&cluster), before);

    start(&mut cluster, 14, |throttle| throttle.full_pass = HOUR).await;
    until_idle(&cluster).await;
    let compared = effort(&cluster).1 - before.1;
    assert!((1..12 * 100 / 4).contains(&compared), "{compared}");
    let map = cluster.state.map();
    for chunk in chunks {
        let mut assigned_nodes = map.assigned_nodes(chunk.id)[..4].to_vec();
        assigned_nodes.sort();
        let holders = map.nodes.keys().filter(|node| !cluster.files(node.0, chunk.id.0).is_empty());
        assert_eq!(Vec::from_iter(holders.copied()), assigned_nodes);
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_node_checks_a_slice_at_a_time_and_finds_all_garbage_in_the_end() {
    let mut cluster = Cluster::new(1).await;
    let every = Duration::from_secs(10);
    cluster.start(2, false).await;
    let chunks = cluster.fill(3_500, 100).await;
    cluster.free(chunks[3_400].id);
    cluster.end_session(1);
    start(&mut cluster, 1, |throttle| {
        throttle.full_pass = every;
        throttle.slice = 1_000;
    })
    .await;
    until_idle(&cluster).await;
    let orphan = cluster.store(2, 300).await.unwrap();
    cluster.end_session(2);
    sleep(every / 2).await;
    let mut seen = Vec::new();
    for _ in 0..5 {
        let store = &cluster.stores[&1];
        let has_orphan = !cluster.files(1, orphan.id.0).is_empty();
        seen.push((store.effort().read, store.redundancy().passes, store.redundancy().shards, has_orphan));
        sleep(every).await;
    }
    // What was deleted while it was off does not wait for its slice.
    let expected = [
        (3_400, 1, 3_401, true),
        (4_400, 1, 3_401, true),
        (5_400, 1, 3_401, true),
        (6_400, 1, 3_401, true),
        (6_800, 2, 3_400, false),
    ];
    assert_eq!(seen, expected);
}

#[tokio::test(start_paused = true)]
async fn schemes_are_only_counted_again_near_chunks_that_have_changed() {
    let mut cluster = Cluster::new(1).await;
    let chunks = cluster.fill(5_000, 100).await;
    // It is not attached, so nothing counts in the background.
    let store = cluster.open(1, |_| ()).await;
    let meta = cluster.meta(1);
    let count = async || {
        let before = store.effort().counted;
        (store.schemes(meta.as_ref()).await.unwrap(), store.effort().counted - before)
    };
    let low = |below_parity, widest| SchemeCounts { below_parity, widest, ..SchemeCounts::default() };
    assert_eq!(count().await.0, low(0, 1));
    cluster.join(2).await;
    cluster.kill(2).await;
    assert_eq!(count().await, (low(5_000, 1), 0));
    cluster.state.run(Op::RaiseParity { chunks: vec![chunks[1_500].id], parity: 1 });
    let (counts, read) = count().await;
    assert!(counts == low(4_999, 2) && read < 1_100, "{counts:?} after {read}");
    // A whole run, and parts of its neighbours.
    chunks[1_000..2_100].iter().step_by(100).for_each(|first| cluster.free(first.id));
    assert_eq!(count().await.0, low(3_900, 1));
    assert_eq!(count().await, (low(3_900, 1), 0));
}

/// Lets the listing go on, also if the test fails.
struct Release(Arc<FullableDisk>);

impl Drop for Release {
    fn drop(&mut self) {
        self.0.lists_slowly.store(false, Ordering::Relaxed);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_serves_its_shards_before_it_has_listed_them() {
    let mut cluster = Cluster::new(1).await;
    cluster.start(2, false).await;
    let mut chunks = Vec::new();
    // None of the first five is in the first partition.
    for _ in 0..4 {
        chunks.push(cluster.put(1, 3_000).await);
    }
    cluster.kill(1).await;
    let release = Release(cluster.disks[&1].clone());
    release.0.lists_slowly.store(true, Ordering::Relaxed);
    cluster.start(1, true).await;
    let store = &cluster.stores[&1];
    let net = cluster.net(2);
    let ask = async |request: Request| -> Result<Reply> {
        let call = Call::new(ServiceId::Shards, wire::encode(&request));
        wire::decode(&net.call(NodeId(1), call, HOUR).await?.head)
    };
    assert_eq!(store.redundancy().shards, 0);
    cluster.check(1, chunks[0]).await;
    cluster.check(2, chunks[1]).await;
    let has = ask(Request::Has(vec![ShardKey::at(chunks[2].id, chunks[2].scheme, 0)])).await;
    assert!(matches!(&has, Ok(Reply::Has(has)) if *has == [true]), "{has:?}");
    let new = cluster.put(2, 3_000).await;
    // A part of the list would make the other shards look lost.
    let list = ask(Request::List { after: None, upto: ChunkId(u64::MAX), limit: 10 }).await;
    assert_eq!(list.unwrap_err().kind(), Kind::Unavailable);
    let meanwhile = store.redundancy();
    assert_eq!((meanwhile.shards, meanwhile.missing, meanwhile.idle), (4, 0, false));

    drop(release);
    until_idle(&cluster).await;
    let all = store.redundancy();
    assert_eq!((all.shards, all.bytes, all.rebuilt), (5, 15_000, 0));
    cluster.check(2, new).await;
}

#[tokio::test(start_paused = true)]
async fn only_one_of_many_nodes_asks_all_others_for_their_free_space() {
    let mut cluster = Cluster::new(0).await;
    for node in 1..=14 {
        start(&mut cluster, node, |throttle| {
            throttle.full_pass = HOUR;
            throttle.probe = HOUR;
        })
        .await;
    }
    cluster.start(15, false).await;
    cluster.disks.values().for_each(|disk| *disk.left.lock() = Some((1 << 30) + (2 << 20)));
    until_idle(&cluster).await;
    // As `statfs` does. Returns the bytes that fit, and the calls in the whole cluster.
    let ask = async |nodes: std::ops::RangeInclusive<u64>| {
        sleep(Duration::from_secs(45)).await;
        cluster.wires.script.take_calls(ServiceId::Shards);
        for node in nodes {
            cluster.stores[&node].refresh_space().await;
        }
        (cluster.stores[&15].space().free, cluster.wires.script.take_calls(ServiceId::Shards))
    };
    let fitting = |nodes: u64| (nodes << 30) / 11 * 8;
    assert_eq!(ask(1..=15).await, (fitting(14), 13 + 14));
    // The next one takes over.
    cluster.wires.script.inject(1, Fault::Dead);
    for _ in 0..3 {
        ask(2..=15).await;
    }
    assert_eq!(ask(2..=15).await, (fitting(13), 12 + 13));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_stores_nothing_asks_only_one() {
    let mut cluster = Cluster::new(0).await;
    for node in 1..=3 {
        start(&mut cluster, node, |throttle| throttle.full_pass = HOUR).await;
    }
    sleep(Duration::from_secs(1)).await;
    cluster.wires.script.take_calls(ServiceId::Shards);
    cluster.start(4, false).await;
    cluster.stores[&4].refresh_space().await;
    assert!(cluster.stores[&4].space().free > 0);
    assert_eq!(cluster.wires.script.take_calls(ServiceId::Shards), 1);
}
