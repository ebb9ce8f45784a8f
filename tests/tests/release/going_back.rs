//! While a node holds the cluster version, an upgrade can be taken back.

use hfcache_tests::pattern::Float;
use hfcache_tests::{Cluster, binary, day, eventually};
use std::fs;

#[test]
#[ignore = "daily upgrades: needs the released program"]
fn a_held_upgrade_is_taken_back() {
    let Some(release) = binary::previous() else { return };
    let mut cluster = Cluster::start_older("going-back", 3, Some(release.clone()));
    // A release with this cluster version leaves nothing to hold, but must still open what this program writes.
    let is_older = cluster.status(0)["cluster_version"] != hfcache_base::wire::VERSION;
    let raised = format!("cluster_version={}", hfcache_base::wire::VERSION);
    let has_risen =
        |cluster: &Cluster| is_older && (0..3).any(|node| cluster.node(node).log_text().contains(&raised));
    // In the metadata, as copies and erasure-coded.
    let files = |age: u64| {
        [100_u64, 100_000, 3 << 20]
            .map(|len| (format!("{age}-{len}"), Float::Bf16.weights(len + age, len as usize)))
    };
    let write = |cluster: &Cluster, age| {
        for (name, content) in files(age) {
            fs::write(cluster.path(0, &name), content).expect("write");
        }
    };
    write(&cluster, 0);

    cluster.node_mut(1).install(None);
    assert_eq!(cluster.node(1).json(&["node", "hold"])["held"], true);
    cluster.node_mut(0).switch_to(None);
    // These nodes still run the release.
    cluster.node(0).json(&["warm", cluster.path(0, "0-100000").to_str().expect("UTF-8"), "--nodes", "n2,n3"]);
    (1..3).for_each(|node| cluster.node_mut(node).switch_to(None));
    let is_recorded = |node| cluster.node(node).log_text().contains("members were upgraded");
    if is_older {
        eventually("the leader knows of upgraded members", || (0..3).any(is_recorded));
    }
    write(&cluster, 1);
    cluster.wait_healthy();
    assert!(!has_risen(&cluster));
    assert!(cluster.node(1).tell(&["doctor"]).1.contains("hfcache node hold --release"));

    (0..3).for_each(|node| cluster.node_mut(node).switch_to(Some(release.clone())));
    for (name, content) in [files(0), files(1)].concat() {
        assert!(fs::read(cluster.path(2, &name)).expect("read with the release") == content, "{name}");
    }

    (0..3).for_each(|node| cluster.node_mut(node).switch_to(None));
    assert!(!has_risen(&cluster));
    let advice = cluster.node(1).tell(&["doctor"]).1;
    let line = advice.split('`').find(|part| part.starts_with("hfcache node hold")).expect("a line");
    cluster.node(1).json(&Vec::from_iter(line.split(' ').skip(1)));
    if is_older {
        eventually("the cluster version rises", || has_risen(&cluster));
    }
    day::in_cluster(&mut cluster, 0);
}
