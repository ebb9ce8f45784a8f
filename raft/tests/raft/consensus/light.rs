//! A light member whose serving replica is slow, silent or restarted. The time is simulated.

#![expect(clippy::unwrap_used, reason = "a test may fail")]

use super::harness::{Cluster, DIR, NEXT_VERSION, create};
use futures::future::join_all;
use hfcache_base::meta::{Op, Reply, SetAttr, TokenUse};
use hfcache_base::seam::{Disk, Meta};
use hfcache_base::{InodeId, Kind, NodeId, wire};
use hfcache_raft::light::{Light, LightOptions};
use hfcache_sim::SimDisk;
use hfcache_sim::net::Fault;
use hfcache_sim::power::Power;
use hfcache_sim::seeded_rng::SeededRng;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

async fn admit_light_member(cluster: &Cluster, key: u8) -> NodeId {
    cluster.wait("the cluster version", || cluster.node(1).map().version() == cluster.version).await;
    let join = Op::AddLight {
        name: "light".into(),
        addr: ([127, 0, 0, 1], 7100).into(),
        domain: String::new(),
        key: [key; 32],
        token: TokenUse { id: "t".into(), secret_hash: [9; 32] },
    };
    let Reply::Count(id) = cluster.node(1).commit(join).await.unwrap() else { panic!("no ID") };
    NodeId(id)
}

pub async fn add_light_member(cluster: &Cluster) -> (NodeId, Arc<Light>) {
    let id = admit_light_member(cluster, 100).await;
    (id, start_light_member(cluster, id, SimDisk::default(), 1).await)
}

/// Each process needs a seed of its own.
pub async fn start_light_member(cluster: &Cluster, id: NodeId, disk: SimDisk, seed: u64) -> Arc<Light> {
    start_with_replica(cluster, id, disk, seed, NodeId(1)).await
}

async fn start_with_replica(
    cluster: &Cluster,
    id: NodeId,
    disk: SimDisk,
    seed: u64,
    replica: NodeId,
) -> Arc<Light> {
    disk.create_dir(DIR.as_ref()).unwrap();
    let net = cluster.wires.plug(id, Power::default());
    let rng = Arc::new(SeededRng::new(seed, "light"));
    let options =
        LightOptions::new(DIR.into(), Arc::new(disk), net, cluster.clock.clone(), rng, vec![replica]);
    let light = Light::start(LightOptions { version: cluster.version, ..options });
    light.member.open_session().await.unwrap();
    light
}

async fn find(meta: &dyn Meta, name: &str) -> Result<(), Kind> {
    let found = meta.read(Duration::from_secs(25), |view| view.lookup(InodeId::ROOT, name.as_bytes())).await;
    found.map(drop).map_err(|e| e.kind())
}

#[tokio::test(start_paused = true)]
async fn slow_reads_see_every_finished_write_and_keep_the_home() {
    let cluster = Cluster::founded(3).await;
    let (id, light) = add_light_member(&cluster).await;
    // From now on, the cache says that the names do not exist.
    assert_eq!(find(&*light, "absent").await, Err(Kind::NotFound));
    let serving_replica = light.status().serving_replica;
    for round_trip in 1..=3 {
        cluster.wires.script.inject(id.0, Fault::Distant(Duration::from_secs(round_trip) / 2));
        // Some reads begin while a reply from before their write is on its way.
        let write_and_read = async |step: u64| {
            sleep(Duration::from_millis(370 * step)).await;
            let name = format!("{round_trip}-{step}");
            cluster.node(1).commit(create(&name)).await.unwrap();
            assert_eq!(find(&*light, &name).await, Ok(()), "{name}");
            assert_eq!(light.status().serving_replica, serving_replica);
        };
        join_all((0..30).map(write_and_read)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_leaves_a_silent_home_for_one_that_responds() {
    let cluster = Cluster::founded(3).await;
    let (id, light) = add_light_member(&cluster).await;
    cluster.wires.isolate(id, light.status().serving_replica);
    cluster.node(1).commit(create("file")).await.unwrap();
    assert_eq!(tokio::time::timeout(Duration::from_secs(3), find(&*light, "file")).await, Ok(Ok(())));
}

#[tokio::test(start_paused = true)]
async fn a_machine_that_joins_again_after_a_quick_reboot_counts_once() {
    let cluster = Cluster::founded(3).await;
    let members = || -> Vec<NodeId> {
        cluster.node(1).read_stale().light_members().unwrap().iter().map(|light| light.member.id).collect()
    };
    let has_no_session = |id| cluster.node(1).read_stale().sessions().unwrap().iter().all(|s| s.node != id);
    let cut_off = |id| cluster.wires.isolate(id, (1..=3).map(NodeId));
    let (old, _before) = add_light_member(&cluster).await;
    cut_off(old);
    let new = admit_light_member(&cluster, 101).await;
    assert_eq!(members(), [old, new]);
    let _after = start_light_member(&cluster, new, SimDisk::default(), 2).await;
    cluster.wait("the end of the old session", || has_no_session(old)).await;
    assert_eq!(members(), [new]);
    cut_off(new);
    cluster.wait("the end of the new session", || has_no_session(new)).await;
    assert_eq!(members(), [new]);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_moves_keeps_what_has_not_changed() {
    let cluster = Cluster::founded(3).await;
    let (id, light) = add_light_member(&cluster).await;
    let mut inodes = Vec::new();
    for name in ["kept", "changed"] {
        cluster.node(1).commit(create(name)).await.unwrap();
        find(&*light, name).await.unwrap();
        inodes.push(light.read_stale().lookup(InodeId::ROOT, name.as_bytes()).unwrap().ino);
    }
    let chmod = |ino| Op::SetAttr { ino, set: SetAttr { mode: Some(0o400), ..SetAttr::default() } };
    let cached_mode = |ino| light.read_stale().attr(ino).map(|attr| attr.mode & 0o777).map_err(|e| e.kind());
    let serving_replica = light.status().serving_replica;
    cluster.wires.isolate(id, serving_replica);
    cluster.node(1).commit(chmod(inodes[1])).await.unwrap();
    cluster.wait("the move", || light.status().serving_replica != serving_replica).await;
    assert!(cached_mode(inodes[0]).is_ok_and(|mode| mode != 0o400));
    assert_eq!(cached_mode(inodes[1]), Err(Kind::Uncached));

    // The new replica knows what the member has brought along.
    cluster.node(1).commit(chmod(inodes[0])).await.unwrap();
    light.read_point(Duration::from_secs(25)).await.unwrap();
    assert_eq!(cached_mode(inodes[0]), Ok(0o400));
}

/// The state is written to the disk later than the log, so a crash can take it back to before the first join.
#[tokio::test(start_paused = true)]
async fn a_replica_that_has_crashed_waits_out_the_leases_that_it_has_forgotten() {
    let mut cluster = Cluster::founded(3).await;
    let id = admit_light_member(&cluster, 100).await;
    let replica = NodeId(2);
    let light = start_with_replica(&cluster, id, SimDisk::default(), 1, replica).await;
    assert_eq!(find(&*light, "file").await, Err(Kind::NotFound));
    assert_eq!(light.status().serving_replica, Some(replica));
    assert!(light.read_local().is_some());

    cluster.wires.isolate(id, cluster.nodes.keys().copied());
    let state = cluster.read(replica.0, "state.redb");
    cluster.kill(replica).await;
    cluster.write(replica.0, "state.redb", &state);
    cluster.open(replica.0).await;
    cluster.node(1).commit(create("file")).await.unwrap();
    assert!(light.read_local().is_none(), "the member may still say that the file does not exist");
}

#[tokio::test(start_paused = true)]
async fn an_older_member_holds_the_version_back_while_it_changes_its_serving_replica() {
    let mut cluster = Cluster::new();
    cluster.version = wire::PREVIOUS;
    cluster.found(3).await;
    let (id, light) = add_light_member(&cluster).await;
    cluster.version = NEXT_VERSION;
    let last = light.status().serving_replica.unwrap();
    for node in [1, 2, 3].map(NodeId).into_iter().filter(|node| *node != last).chain([last]) {
        cluster.kill(node).await;
        if node == last {
            // The member is slow to find another one.
            cluster.wires.isolate(id, [1, 2, 3].map(NodeId));
        }
        cluster.open(node.0).await.member.open_session().await.unwrap();
        sleep(Duration::from_secs(4)).await;
        cluster.wires.heal();
        sleep(Duration::from_secs(30)).await;
    }
    assert_eq!(cluster.node(1).map().version(), wire::PREVIOUS);
    light.commit(create("after")).await.unwrap();
}
