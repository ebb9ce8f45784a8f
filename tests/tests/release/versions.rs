//! An administrator sees which nodes an upgrade has reached.

use hfcache_base::wire;
use hfcache_tests::{Cluster, binary, eventually, http};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const NUMBER: &str = env!("CARGO_PKG_VERSION");
const SOON: Duration = Duration::from_secs(60);

fn version_of(program: &Path) -> String {
    let output = Command::new(program).arg("--version").output().expect("run hfcache");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

fn upgrade(cluster: &mut Cluster, node: usize) {
    let node = cluster.node_mut(node);
    node.install(None);
    node.make_way();
    node.start();
}

#[test]
fn each_node_shows_its_version_during_an_upgrade() {
    let Some(release) = binary::previous() else { return };
    let old = version_of(&release).split(' ').nth(1).expect("a number").to_owned();
    assert_ne!(old, NUMBER, "each release needs a version of its own");
    let mut cluster = Cluster::start_older("versions", 2, Some(release));
    let light = cluster.add_node(&["--light", "--name", "late"]);
    upgrade(&mut cluster, 0);
    let shown = |cluster: &Cluster| cluster.node(0).tell(&["status"]).1;
    eventually("the versions differ", SOON, || shown(&cluster).contains(&format!("1 node runs {old}")));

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

    // The new command may ask a node that has not been restarted yet.
    cluster.node_mut(1).install(None);
    assert_eq!(cluster.status(1)["version"], old);
    upgrade(&mut cluster, 1);
    if status["cluster_version"] != wire::VERSION {
        let note = "1 light member runs an older version: late";
        eventually("the light member is named", SOON, || shown(&cluster).contains(note));
    }
    upgrade(&mut cluster, light);
    eventually("the upgrade is complete", SOON, || {
        let text = shown(&cluster);
        text.contains(&format!("; cluster version {}", wire::VERSION)) && !text.contains(" runs ")
    });
}
