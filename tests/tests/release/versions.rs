//! Clusters in the middle of an upgrade: an administrator sees which nodes it has reached, and either version
//! takes over from a leader of the other.

use hfcache_base::wire;
use hfcache_tests::{Cluster, binary, day, eventually, http};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

const NUMBER: &str = env!("CARGO_PKG_VERSION");

fn version_of(program: &Path) -> String {
    let output = Command::new(program).arg("--version").output().expect("run hfcache");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

fn upgrade(cluster: &mut Cluster, node: usize) {
    cluster.node_mut(node).switch_to(None);
}

#[test]
#[ignore = "daily upgrades: needs the released program"]
fn each_node_shows_its_version_during_an_upgrade() {
    let Some(release) = binary::previous() else { return };
    let old = version_of(&release).split(' ').nth(1).expect("a number").to_owned();
    assert_ne!(old, NUMBER, "each release needs a version of its own");
    let mut cluster = Cluster::start_older("versions", 2, Some(release.clone()));
    let light = cluster.add_node(&["--light", "--name", "late"]);
    upgrade(&mut cluster, 0);
    let shown = |cluster: &Cluster| cluster.node(0).tell(&["status"]).1;
    eventually("the versions differ", || shown(&cluster).contains(&format!("1 node runs {old}")));

    let status = cluster.status(0);
    let commit = status["commit"].as_str().expect("a commit");
    assert!(commit.len() == 8 && commit.chars().all(|c| c.is_ascii_hexdigit()), "{commit}");
    let line = format!("hfcache {NUMBER} (commit {commit}, cluster version {})", wire::VERSION);
    assert_eq!(version_of(binary::hfcache()), line);
    let text = shown(&cluster);
    println!("{text}");
    let row = |id: &str| text.lines().find(|row| row.starts_with(id)).expect("a row");
    assert!(row("n1 ").contains(&format!(" {NUMBER} ({commit})")) && row("n2 ").contains(&format!(" {old}")));
    assert!(cluster.node(0).tell(&["doctor"]).1.contains(&format!(") runs {old}")));
    let metrics = http::ask(cluster.node(0).hub(), "GET", "/metrics", "", b"").body;
    for line in [
        format!("hfcache_build_info{{version=\"{NUMBER}\",commit=\"{commit}\"}} 1"),
        format!("hfcache_cluster_version {}", status["cluster_version"]),
        format!("hfcache_max_cluster_version {}", wire::VERSION),
    ] {
        assert!(String::from_utf8_lossy(&metrics).lines().any(|found| found == line), "{line}");
    }

    // The old command may ask an upgraded node, and a new node may join through an old one.
    cluster.node_mut(0).install(Some(release));
    assert_eq!(cluster.status(0)["version"], NUMBER);
    cluster.node_mut(0).install(None);
    cluster.add_with(None);
    let token = cluster.node(1).token(&[]);
    cluster.add_node_with(&token, &["--no-storage"]);

    // The new command may ask a node that has not been restarted yet.
    cluster.node_mut(1).install(None);
    assert_eq!(cluster.status(1)["version"], old);
    upgrade(&mut cluster, 1);
    if status["cluster_version"] != wire::VERSION {
        let note = "1 light member runs an older version: late";
        eventually("the light member is named", || shown(&cluster).contains(note));
    }
    upgrade(&mut cluster, light);
    eventually("the upgrade is complete", || {
        let text = shown(&cluster);
        text.contains(&format!("; cluster version {}", wire::VERSION)) && !text.contains(" runs ")
    });
    day::in_cluster(&mut cluster, 0);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Leaves {
    HandsOver,
    IsKilled,
}

/// The successor is always the only node with its version, so it needs a vote from the other version.
#[test]
#[ignore = "daily upgrades: needs the released program"]
fn either_version_takes_over_from_a_leader_of_the_other() {
    let Some(release) = binary::previous() else { return };
    let mut cluster = Cluster::start_older("mixed-leaders", 3, Some(release.clone()));
    // So that nodes can go back to the release.
    for node in 0..3 {
        cluster.node_mut(node).install(None);
        cluster.node(node).json(&["node", "hold"]);
        cluster.node_mut(node).install(Some(release.clone()));
    }
    let term = |cluster: &Cluster, node| cluster.status(node)["term"].as_u64().expect("a term");
    let mut is_old = [true; 3];
    let mut made = Vec::new();
    let mut make = |cluster: &Cluster, node| {
        let name = format!("made-{}", made.len());
        fs::create_dir(cluster.path(node, &name)).expect("mkdir");
        made.push(name);
    };
    // Whether the leader is old, and how it leaves.
    let mut unseen = BTreeSet::from_iter(
        [true, false].into_iter().flat_map(|old| [(old, Leaves::HandsOver), (old, Leaves::IsKilled)]),
    );
    // A busy machine may cause an election of its own. That round does not count.
    for round in 0.. {
        let Some(&(_, any)) = unseen.first() else { break };
        assert!(round < 12, "the other version never took over in these cases: {unseen:?}");
        let leader = cluster.leader();
        let old = is_old[leader];
        let leaves = unseen.iter().find(|case| case.0 == old).map_or(any, |case| case.1);
        // A leader hands over to the voter with the lowest id.
        let [successor, third] = [[1, 2], [0, 2], [0, 1]][leader];
        for (node, old) in [(successor, !old), (third, old)] {
            if std::mem::replace(&mut is_old[node], old) != old {
                cluster.node_mut(node).switch_to(old.then(|| release.clone()));
            }
        }
        cluster.wait_healthy();
        let before = term(&cluster, leader);
        let mut is_as_planned = cluster.leader() == leader;
        match leaves {
            Leaves::HandsOver => {
                let logged = cluster.node(leader).log_text().len();
                cluster.node_mut(leader).make_way();
                let log = cluster.node(leader).log_text().split_off(logged);
                make(&cluster, third);
                is_as_planned &= !log.contains("leadership") && term(&cluster, third) == before + 1;
            }
            Leaves::IsKilled => {
                // The third node misses an entry, so it cannot win.
                cluster.node_mut(third).make_way();
                make(&cluster, successor);
                cluster.node_mut(leader).kill();
                cluster.node_mut(third).start();
                make(&cluster, third);
            }
        }
        is_as_planned &= cluster.leader() == successor;
        println!("  round {round}: old leader: {old}, {leaves:?}, as planned: {is_as_planned}");
        if is_as_planned {
            unseen.remove(&(old, leaves));
        }
        cluster.node_mut(leader).start();
        make(&cluster, leader);
    }
    cluster.wait_healthy();
    for node in 0..3 {
        assert!(made.iter().all(|name| cluster.path(node, name).is_dir()), "node {node}");
    }
    for (node, is_old) in is_old.into_iter().enumerate() {
        if is_old {
            cluster.node_mut(node).switch_to(None);
            cluster.wait_healthy();
        }
        cluster.node(node).json(&["node", "hold", "--release"]);
    }
    cluster.finish_upgrade();
    day::in_cluster(&mut cluster, 0);
    cluster.stop_all();
}
