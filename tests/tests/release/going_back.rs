//! While a node holds the cluster version, an upgrade can be taken back.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, binary, eventually};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

const SOON: Duration = Duration::from_secs(60);

fn restart_with(cluster: &mut Cluster, node: usize, program: Option<PathBuf>) {
    let node = cluster.node_mut(node);
    node.install(program);
    node.make_way();
    node.start();
}

#[test]
fn a_held_upgrade_is_taken_back() {
    let Some(release) = binary::previous() else { return };
    let mut cluster = Cluster::start_older("going-back", 3, Some(release.clone()));
    let raised = format!("cluster_version={}", hfcache_base::wire::VERSION);
    let has_risen = |cluster: &Cluster| (0..3).any(|node| cluster.node(node).log_text().contains(&raised));
    // In the metadata, as copies and erasure-coded.
    let files =
        |age| [100, 100_000, 3 << 20].map(|len| (format!("{age}-{len}"), Pattern::new(len + age, len)));
    let write = |cluster: &Cluster, age| {
        for (name, content) in files(age) {
            content.write(&cluster.path(0, &name)).expect("write");
        }
    };
    write(&cluster, 0);

    cluster.node_mut(1).install(None);
    assert_eq!(cluster.node(1).json(&["node", "hold"])["held"], true);
    restart_with(&mut cluster, 0, None);
    // These nodes still run the release.
    cluster.node(0).json(&["warm", cluster.path(0, "0-100000").to_str().expect("UTF-8"), "--nodes", "n2,n3"]);
    (1..3).for_each(|node| restart_with(&mut cluster, node, None));
    let is_recorded = |node| cluster.node(node).log_text().contains("members were upgraded");
    eventually("the leader knows of upgraded members", SOON, || (0..3).any(is_recorded));
    write(&cluster, 1);
    cluster.wait_healthy();
    assert!(!has_risen(&cluster));
    assert!(cluster.node(1).tell(&["doctor"]).1.contains("hfcache node hold --release"));

    (0..3).for_each(|node| restart_with(&mut cluster, node, Some(release.clone())));
    for (name, content) in [files(0), files(1)].concat() {
        assert!(
            fs::read(cluster.path(2, &name)).expect("read with the release") == content.bytes(),
            "{name}"
        );
    }

    (0..3).for_each(|node| restart_with(&mut cluster, node, None));
    assert!(!has_risen(&cluster));
    cluster.node(1).json(&["node", "hold", "--release"]);
    eventually("the cluster version rises", SOON, || has_risen(&cluster));
}
