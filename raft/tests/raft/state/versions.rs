//! The cluster version: what all members support.

#![expect(clippy::unwrap_used, reason = "a failure ends the test")]

use super::support::*;
use hfcache_base::meta::*;
use hfcache_base::seam::MetaView;
use hfcache_base::{Feature, InodeId, Kind, NodeId, Scheme, SessionId};
use hfcache_raft::kv::{Read as _, Table};
use std::collections::BTreeMap;

const CLUSTER: SessionId = SessionId(0);

fn supports(versions: &[(u64, u8)]) -> Op {
    Op::UpdateVersions(versions.iter().map(|(id, version)| (NodeId(*id), *version)).collect())
}

/// With this many nodes that support version 4.
fn upgraded(nodes: u8) -> World {
    let mut world = World::empty();
    let mut versions = Vec::new();
    for n in 1..=nodes {
        world.join(n);
        versions.push((u64::from(n), 4));
    }
    world.run(CLUSTER, supports(&versions)).unwrap();
    world
}

/// `Ok` if all members have this feature, else the error.
fn require(world: &World, feature: Feature) -> Result<(), String> {
    let required = world.view().map().unwrap().require(feature);
    required.map_err(|e| {
        assert_eq!(e.kind(), Kind::Version);
        e.to_string()
    })
}

#[test]
fn one_older_member_holds_the_cluster_back_until_it_is_upgraded_or_removed() {
    for removed in [false, true] {
        let mut world = upgraded(3);
        world.run(CLUSTER, supports(&[(1, 5), (3, 5)])).unwrap();
        assert_eq!(world.view().map().unwrap().version(), 4);
        assert_eq!(require(&world, Feature::MemberVersions), Ok(()));
        let error = require(&world, Feature::OwnShare).unwrap_err();
        assert!(error.contains("node2") && !error.contains("node1") && !error.contains("node3"), "{error}");
        let next = if removed { Op::RemoveNode(NodeId(2)) } else { supports(&[(2, 5)]) };
        assert!(world.changes(CLUSTER, next).contains(&Change::Map));
        assert_eq!(require(&world, Feature::OwnShare), Ok(()));
        assert_eq!(world.view().map().unwrap().version(), 5);
    }
}

#[test]
fn the_cluster_version_never_falls() {
    let mut world = upgraded(2);
    world.run(CLUSTER, supports(&[(1, 6), (2, 5)])).unwrap();
    let map = world.view().map().unwrap();
    assert_eq!(map.version(), 5);
    assert_eq!(world.run(CLUSTER, supports(&[(2, 4)])), Err(Kind::Version));
    let error = map.admit(4).unwrap_err();
    assert!(
        error.kind() == Kind::Version && error.to_string().contains("too old for the cluster"),
        "{error}"
    );
    // Back to an older program that is still new enough.
    world.run(CLUSTER, supports(&[(1, 5)])).unwrap();
    // Nor does a new member lower it, or one that is unknown.
    world.join(3);
    world.run(CLUSTER, supports(&[(9, 3)])).unwrap();
    let map = world.view().map().unwrap();
    assert_eq!((map.version(), map.versions.len()), (5, 3));
}

#[test]
fn domains_and_capacities_count_once_all_members_support_it() {
    let mut world = World::empty();
    let sessions = [1, 2, 3, 4, 5, 6].map(|node| world.join(node));
    for (node, session) in (1..).zip(sessions) {
        let domain = if node <= 3 { "a" } else { "b" };
        world.run(session, Op::SetDomain { node: NodeId(node), domain: domain.into() }).unwrap();
    }
    // The first three of each row hold small files.
    let is_apart = |world: &World| {
        let map = world.view().map().unwrap();
        let in_one = |row: &Vec<NodeId>| row[..3].iter().all(|node| map.nodes[node].domain == "a");
        (!map.table.iter().any(in_one), map.epoch)
    };
    let (apart, before) = is_apart(&world);
    assert!(!apart);
    world.run(CLUSTER, supports(&[1, 2, 3, 4, 5, 6].map(|node| (node, 6)))).unwrap();
    let (apart, after) = is_apart(&world);
    assert!(apart && after > before);
    // Node 1 gets larger disks, and more of the small files.
    let share = |world: &World| {
        let map = world.view().map().unwrap();
        map.table.iter().filter(|row| row[..3].contains(&NodeId(1))).count()
    };
    let before = share(&world);
    for (node, capacity) in [(1, 8), (2, 1), (3, 1), (4, 1), (5, 1), (6, 1)] {
        let capacity = Some(capacity << 40);
        world
            .run(sessions[0], Op::UpdateNode { id: NodeId(node), addr: None, capacity, state: None })
            .unwrap();
    }
    assert!(share(&world) > before * 3 / 2, "{before}, then {}", share(&world));
}

#[test]
fn the_map_is_written_so_that_the_oldest_member_can_read_it() {
    let layout = |world: &World| world.store.get(Table::Single, b"map").unwrap().unwrap()[0];
    let mut world = World::empty();
    world.join(1);
    world.join(2);
    assert_eq!(layout(&world), 3);
    // Node 2 could not read what this would write.
    assert_eq!(world.run(CLUSTER, supports(&[(1, 4)])), Err(Kind::Version));
    assert_eq!((layout(&world), world.view().map().unwrap().versions), (3, BTreeMap::new()));
    let epoch = world.view().map().unwrap().epoch;
    world.run(CLUSTER, supports(&[(1, 4), (2, 4)])).unwrap();
    assert_eq!((layout(&world), world.view().map().unwrap().version()), (4, 4));
    assert_eq!(world.view().map().unwrap().epoch, epoch, "neither members nor placement have changed");
}

#[test]
fn erasure_coded_chunks_get_more_parity_once_all_members_do_the_same() {
    let mut world = upgraded(2);
    let session = world.join(3);
    world.run(CLUSTER, supports(&[(3, 4)])).unwrap();
    let file = world.file(session, InodeId::ROOT, "f");
    let chunk = ChunkRef { scheme: Scheme { data: 2, parity: 1 }, ..world.chunk(session, 10) };
    world.run(session, commit(file, vec![piece(chunk, 0, 0, 10)], 0)).unwrap();
    let raise = Op::RaiseParity { chunks: vec![chunk.id], parity: 2 };
    assert_eq!(world.run(CLUSTER, raise.clone()), Ok(Reply::Count(0)));
    world.run(CLUSTER, supports(&[(1, 5), (2, 5), (3, 5)])).unwrap();
    assert_eq!(world.run(CLUSTER, raise), Ok(Reply::Count(1)));
    assert_eq!(world.view().chunk(chunk.id).unwrap().unwrap().scheme, Scheme { data: 2, parity: 2 });
}
