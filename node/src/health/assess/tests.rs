use super::*;
use hfcache_base::meta::Timestamp;
use hfcache_base::{Epoch, SessionId};

fn seen(storage: u64, mount_only: u64) -> HealthInput {
    let mut map = ClusterMap::default();
    for i in 1..=storage + mount_only {
        let id = NodeId(i);
        let state = if i <= storage { NodeState::Active } else { NodeState::Joined };
        let addr = format!("10.0.0.{i}:7946").parse().unwrap();
        let name = format!("node{i}");
        let key = [0; 32];
        let domain = String::new();
        let storage = i <= storage;
        let capacity = 1 << 40;
        let node = Node { id, key, name, addr, domain, storage, capacity, state };
        map.nodes.insert(id, node);
    }
    map.rebuild();
    let info = (1..=storage).map(|i| {
        let shards =
            ShardStatus { held: 9, bytes: 900, checked: true, epoch: map.epoch, ..Default::default() };
        (
            NodeId(i),
            NodeInfo {
                mounted: true,
                session: Some(SessionId(i)),
                capacity: 1 << 40,
                shards: Some(shards),
                ..Default::default()
            },
        )
    });
    let info = info.collect();
    let raft = RaftStatus {
        leader: Some(NodeId(1)),
        voters: (1..=storage).map(NodeId).collect(),
        epoch: map.epoch,
        ..RaftStatus::default()
    };
    let health = map.nodes.keys().map(|n| (*n, Health::Up)).collect();
    HealthInput {
        cluster: "c".into(),
        me: NodeId(1),
        map: Arc::new(map),
        raft,
        quorum: true,
        facts: info,
        health,
        silence: BTreeMap::new(),
        totals: Totals { bytes: 1_800, ..Totals::default() },
        trash: 0,
        space: Space::default(),
        schemes: SchemeCounts::default(),
        quotas: Vec::new(),
        maintenance: BTreeMap::new(),
    }
}

#[test]
fn a_node_in_maintenance_is_no_problem_but_another_one_is() {
    let mut s = seen(4, 0);
    s.facts.remove(&NodeId(3));
    s.health.insert(NodeId(3), Health::Suspect);
    // The others keep new data for it.
    s.facts.get_mut(&NodeId(2)).unwrap().shards.as_mut().unwrap().checked = false;
    assert!(!assess(s.clone()).healthy);
    s.maintenance.insert(NodeId(3), Timestamp(1_709_164_799_000_000_000));
    let status = assess(s.clone());
    assert!(status.healthy && !status.redundancy.full, "{:?}", status.problems);
    assert!(status.problems.is_empty(), "{:?}", status.problems);
    assert!(
        status.notes[0].starts_with("node3 is in maintenance until 2024-02-28T23:59:59Z."),
        "{:?}",
        status.notes
    );
    s.facts.remove(&NodeId(4));
    let status = assess(s);
    assert!(!status.healthy && status.problems[0].starts_with("node4 ("), "{:?}", status.problems);
}

#[test]
fn another_mount_point_is_named() {
    let mut s = seen(3, 0);
    s.facts.values_mut().for_each(|info| info.mount = "/hf".into());
    assert_eq!(assess(s.clone()).notes, [""; 0]);
    s.facts.get_mut(&NodeId(3)).unwrap().mount = "/mnt/hf".into();
    assert!(assess(s).notes[0].ends_with("/hf on node1, /mnt/hf on node3"));
}

#[test]
fn a_drained_node_is_a_problem_until_it_is_empty() {
    let mut s = seen(5, 0);
    let mut map = ClusterMap::clone(&s.map);
    map.nodes.get_mut(&NodeId(5)).unwrap().state = NodeState::Leaving;
    s.map = Arc::new(map);
    let status = assess(s.clone());
    assert_eq!((status.healthy, status.nodes[4].state), (false, State::Drained));
    assert!(
        status.problems[0].starts_with("node5 is being drained: 9 shards left."),
        "{:?}",
        status.problems
    );
    s.facts.get_mut(&NodeId(5)).unwrap().shards.as_mut().unwrap().held = 0;
    let status = assess(s);
    assert!(status.healthy && status.notes[0].contains("hfcache node undrain node5"), "{status:?}");
}

#[test]
fn all_up_is_healthy_and_mount_only_nodes_do_not_count() {
    let status = assess(seen(3, 2));
    assert!(status.healthy && status.redundancy.full, "{:?}", status.problems);
    assert_eq!(status.redundancy.scheme, "2+1");
    assert_eq!(status.nodes[0].role, Role::Leader);
    assert_eq!(status.nodes[1].role, Role::Voter);
    assert_eq!((status.nodes[3].state, status.nodes[3].role), (State::Joined, Role::None));
}

#[test]
fn a_disk_that_is_not_mounted_is_named_with_what_to_do() {
    let mut s = seen(3, 0);
    let info = s.facts.get_mut(&NodeId(2)).unwrap();
    info.unusable_disks.insert("/disk1".into(), "no disk is mounted at /disk1".into());
    let status = assess(s);
    let said = &status.problems[0];
    assert!(!status.healthy && said.starts_with("node2: cannot use /disk1: no disk is mounted"), "{said}");
    assert!(said.contains("run on node2: hfcache disk add /disk1"), "{said}");
}

#[test]
fn the_node_with_different_metadata_is_named() {
    let mut s = seen(3, 0);
    let said = |s: &HealthInput| assess(s.clone()).problems.first().cloned().unwrap_or_default();
    s.facts.get_mut(&NodeId(3)).unwrap().metadata_differs = true;
    assert!(
        !assess(s.clone()).healthy && said(&s).starts_with("node3: its copy of the metadata differs"),
        "{}",
        said(&s)
    );
    // Both agree, so the leader is wrong.
    s.facts.get_mut(&NodeId(2)).unwrap().metadata_differs = true;
    assert!(said(&s).starts_with("node1: its copy"), "{}", said(&s));
}

#[test]
fn a_full_disk_is_named_with_what_to_do() {
    let shards = |s: &mut HealthInput, id, full, missing| {
        let shards = s.facts.get_mut(&NodeId(id)).unwrap().shards.as_mut().unwrap();
        shards.full = full;
        shards.missing = missing;
    };
    let mut s = seen(4, 0);
    shards(&mut s, 4, true, 48);
    let status = assess(s.clone());
    assert!(!status.healthy);
    assert_eq!(status.redundancy.scheme, "1+2", "three nodes have space, so two can be lost");
    let said = status.problems.join("\n");
    assert!(
        said.starts_with("node4: disk is full, so 48 shards cannot be stored there. Delete files"),
        "{said}"
    );
    assert!(!said.contains("rebuilding"), "{said}");
    shards(&mut s, 2, false, 3);
    assert!(assess(s.clone()).problems.contains(&"rebuilding 3 missing shards".into()));

    // A full disk of a learner affects only itself.
    let mut s = seen(3, 1);
    s.facts.insert(NodeId(4), NodeInfo { disk_full: true, ..s.facts[&NodeId(3)].clone() });
    let status = assess(s.clone());
    assert!(status.healthy && status.problems.is_empty(), "{:?}", status.problems);
    assert!(status.notes.iter().any(|n| n.starts_with("node4: disk is full")), "{:?}", status.notes);
    s.facts.get_mut(&NodeId(3)).unwrap().disk_full = true;
    let status = assess(s);
    assert!(!status.healthy && status.problems[0].starts_with("node3: disk is full, so no new files"));
}

#[test]
fn new_data_only_goes_to_other_nodes_if_enough_of_them_have_space() {
    let mut s = seen(3, 0);
    let mut fill = |id| {
        s.facts.get_mut(&NodeId(id)).unwrap().shards.as_mut().unwrap().full = true;
        assess(s.clone())
    };
    let one = fill(1);
    assert!(!one.writes_fail && one.to_string().contains("goes to other nodes"), "{one}");
    let two = fill(2);
    assert!(two.writes_fail && !two.healthy && !two.to_string().contains("other nodes"), "{two}");
    assert!(
        two.problems[2].starts_with("writes fail: ") && two.problems[2].contains("hfcache evict"),
        "{two}"
    );
}

#[test]
fn writes_that_fail_on_a_node_without_storage_are_only_its_own_problem() {
    let mut s = seen(3, 1);
    s.facts.insert(NodeId(4), NodeInfo { staging_full: true, ..NodeInfo::default() });
    let elsewhere = assess(s.clone());
    assert!(elsewhere.healthy && elsewhere.notes[0].contains("cannot write"), "{elsewhere}");
    s.me = NodeId(4);
    let here = assess(s);
    assert!(!here.healthy && here.problems[0].starts_with("writes fail on node4"), "{here}");
}

#[test]
fn shards_that_cannot_be_rebuilt_are_not_said_to_be() {
    for (change, reason) in [
        ((|s| s.no_disk = true) as fn(&mut ShardStatus), "node2 has no usable disk, so 5 shards"),
        (|s| s.lost = 5, "hfcache fsck"),
    ] {
        let mut s = seen(3, 0);
        let shards = s.facts.get_mut(&NodeId(2)).unwrap().shards.as_mut().unwrap();
        shards.missing = 5;
        change(shards);
        let text = assess(s).to_string();
        assert!(
            text.starts_with("DEGRADED") && text.contains(reason) && !text.contains("rebuilding"),
            "{text}"
        );
    }
}

#[test]
fn wrong_clocks_and_old_certificates_are_named_but_no_problem() {
    let mut s = seen(3, 0);
    let minute = 60 * 1_000_000_000;
    for info in s.facts.values_mut() {
        (info.wall, info.cluster_time) = (Timestamp(100 * minute), Timestamp(100 * minute));
    }
    let info = s.facts.get_mut(&NodeId(2)).unwrap();
    info.wall = Timestamp(95 * minute);
    info.certificate_expires = Some(Timestamp(90 * minute));
    let status = assess(s);
    assert!(status.healthy, "{:?}", status.problems);
    let offsets: Vec<_> = status.nodes.iter().map(|node| node.clock_offset_seconds).collect();
    assert_eq!(offsets, [Some(0.0), Some(-300.0), Some(0.0)]);
    assert!(
        status.notes[0].starts_with("node2: its clock is 5 minutes behind the others"),
        "{:?}",
        status.notes
    );
    assert!(status.notes[1].starts_with("node2: the certificate of its Hub endpoint expired 5 minutes ago"));
    assert_eq!(status.notes.len(), 2);
}

#[test]
fn one_node_alone_is_healthy_and_says_that_it_tolerates_nothing() {
    let status = assess(seen(1, 0));
    assert!(status.healthy && status.notes.is_empty());
    assert_eq!((status.redundancy.scheme.as_str(), status.redundancy.tolerates), ("1+0", 0));
}

#[test]
fn a_silent_storage_node_is_suspect_then_down_and_never_healthy() {
    let mut s = seen(3, 0);
    s.facts.remove(&NodeId(2));
    let status = assess(s.clone());
    assert!(!status.healthy && !status.redundancy.full);
    assert_eq!(status.nodes[1].state, State::Suspect);
    assert_eq!(status.redundancy.at_risk_bytes, 900);
    s.health.insert(NodeId(2), Health::Suspect);
    s.silence.insert(NodeId(2), Duration::from_secs(720));
    let status = assess(s);
    assert_eq!(status.nodes[1].state, State::Down);
    let text = |status: &Status, what: &str| status.problems.iter().any(|p| p.contains(what));
    assert!(text(&status, "hfcache node remove node2"), "{:?}", status.problems);
    assert!(text(&status, "node2 has not responded for 12 minutes. Start it again"), "{:?}", status.problems);
}

#[test]
fn no_leader_or_no_quorum_is_not_healthy() {
    let mut s = seen(3, 0);
    s.quorum = false;
    assert!(!assess(s.clone()).healthy);
    s.raft.leader = None;
    let recover = |status: &Status| status.problems.iter().any(|p| p.contains("run: hfcache recover"));
    let status = assess(s.clone());
    assert!(status.problems[0].contains("no leader") && !recover(&status), "{:?}", status.problems);
    s.facts.remove(&NodeId(2));
    s.facts.remove(&NodeId(3));
    let status = assess(s);
    assert!(recover(&status), "{:?}", status.problems);
    assert!(!status.problems.iter().any(|p| p.contains("node remove")), "{:?}", status.problems);
}

#[test]
fn three_nodes_are_healthy_only_if_any_one_may_fail() {
    let mut s = seen(4, 0);
    s.raft.voters = vec![NodeId(1), NodeId(2), NodeId(9)];
    let status = assess(s.clone());
    assert!(!status.healthy && status.problems.iter().any(|p| p.contains("only 2")), "{:?}", status.problems);
    s.raft.voters[2] = NodeId(4);
    assert!(assess(s.clone()).healthy);
    s.raft.changing_voters = true;
    assert!(!assess(s).healthy, "a majority of the old voters is needed, too");
    let mut s = seen(2, 0);
    s.raft.voters.truncate(1);
    let status = assess(s);
    assert!(status.healthy, "two nodes cannot do better");
    let text = status.to_string();
    assert!(text.contains("node1 is the only voter") && text.contains("`hfcache recover`"), "{text}");
}

#[test]
fn redundancy_is_full_only_when_every_node_has_compared_this_map_and_misses_nothing() {
    let change: [fn(&mut HealthInput); 7] = [
        |s| s.schemes.too_few_nodes = 2,
        |s| s.facts.get_mut(&NodeId(3)).unwrap().shards.as_mut().unwrap().missing = 1,
        |s| s.facts.get_mut(&NodeId(3)).unwrap().shards.as_mut().unwrap().checked = false,
        |s| s.facts.get_mut(&NodeId(3)).unwrap().shards.as_mut().unwrap().epoch = Epoch(77),
        |s| s.schemes.below_parity = 4,
        |s| s.schemes.fragile = 1,
        |s| s.schemes.older_scheme = 9,
    ];
    for change in change {
        let mut s = seen(3, 0);
        change(&mut s);
        let status = assess(s);
        assert!(!status.healthy && !status.redundancy.full);
        assert!(!status.problems.is_empty());
        // Unchecked data is no reason to worry.
        assert_eq!(status.checking, status.redundancy.unchecked_nodes > 0);
    }
}

#[test]
fn the_json_has_the_fields_that_scripts_rely_on() {
    let json = serde_json::to_value(assess(seen(3, 1))).unwrap();
    assert_eq!(json["healthy"], true);
    assert_eq!(json["leader"]["id"], 1);
    assert_eq!(json["leader"]["addr"], "10.0.0.1:7946");
    assert_eq!(json["nodes"][3]["state"], "joined");
    assert_eq!(json["nodes"][0]["role"], "leader");
    assert_eq!(json["redundancy"]["full"], true);
    assert_eq!(serde_json::from_value::<Status>(json).unwrap(), assess(seen(3, 1)));
}

#[test]
fn the_table_is_short_and_names_every_node() {
    let mut s = seen(3, 1);
    s.facts.remove(&NodeId(2));
    let text = assess(s).to_string();
    assert!(text.starts_with("DEGRADED"), "{text}");
    for i in 1..=4 {
        assert!(text.contains(&format!("node{i}")), "{text}");
    }
    assert!(text.lines().all(|l| l.chars().count() <= 110), "{text}");
}

#[test]
fn a_node_can_be_spared_while_the_others_have_everything() {
    fn shards(s: &mut HealthInput) -> &mut ShardStatus {
        s.facts.get_mut(&NodeId(3)).unwrap().shards.as_mut().unwrap()
    }
    let after = |spared, change: fn(&mut HealthInput)| {
        let mut s = seen(3, 1);
        change(&mut s);
        crate::health::spare::objection(&assess(s), Some(NodeId(spared))).unwrap_or_default()
    };
    assert_eq!(after(1, |s| shards(s).checked = false), "");
    assert_eq!(after(1, |s| shards(s).full = true), "");
    assert_eq!(after(3, |s| shards(s).missing = 8), "");
    assert_eq!(after(1, |s| shards(s).missing = 8), "node3 lacks 8 shards");
    assert_eq!(after(1, |s| shards(s).epoch = Epoch(99)), "node3 is checking its data");
    assert_eq!(after(1, |s| s.raft.applied = 5_000), "node2 is catching up");
    assert_eq!(after(1, |s| s.schemes.below_parity = 1), "1 chunk lacks redundancy");
    assert_eq!(after(1, |s| s.quorum = false), "there is no quorum");
    let in_maintenance = |s: &mut HealthInput| {
        s.facts.remove(&NodeId(3));
        s.maintenance.insert(NodeId(3), Timestamp(0));
    };
    assert_eq!(after(1, in_maintenance), "node3 does not respond");
}
