//! An outage does not spread to compute nodes: not at its beginning, by their health check, or when they boot.

use super::outage::restart_in_outage;
use hfcache_tests::hf::Hub;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Checks, Cluster, Node, eventually, http, require};
use std::time::{Duration, Instant};

const SOON: Duration = Duration::from_secs(90);
const SIZE: usize = 2 << 20;
/// Longer than a starting node waits for a majority, and then for a replica.
const BOOT_GAP: Duration = Duration::from_secs(11);

/// With one attempt, because not all clients try again.
fn serves(node: &Node) {
    let commit = std::fs::read(node.path("hub/models--acme--warm/refs/main")).expect("read the branch");
    assert_eq!(commit.len(), 40);
    let reply = http::ask(node.hub(), "GET", "/acme/warm/resolve/main/model.bin", "", b"");
    assert_eq!((reply.status, reply.body.len()), (200, SIZE));
    let (code, line, _) = node.tell(&["status", "--nhc"]);
    assert!(code == Some(0) && line.starts_with("WARNING: "), "{line}");
    assert_eq!(node.tell(&["status", "--nhc", "--strict"]).0, Some(1));
}

#[test]
fn a_light_member_stays_in_service() {
    require!(Root);
    let repos = tempfile::tempdir().expect("create a directory");
    let published = repos.path().join("repos");
    Hub::put(&published, "acme/warm", &[("model.bin", Pattern::new(1, SIZE as u64))]);
    let hub = Hub::start(&published);
    let mut cluster = Cluster::start_managed("outage-light", 3, &hub.endpoint());
    let light = cluster.add_node(&["--light"]);
    let mount = cluster.node(0).mount();
    cluster.node(0).call_ok(&["pull", "acme/warm", "--mount", mount.to_str().expect("a UTF-8 path")]);
    cluster.node(light).json(&["warm", "acme/warm"]);
    let mut checks = Checks::default();

    [0, 1].into_iter().for_each(|voter| cluster.node_mut(voter).kill());
    let began = Instant::now();
    checks.run("a job in the first second", || {
        // For these, a node would write a mark and another name of the branch.
        let requests = [("main/absent.json", 404), ("refs%2Fheads%2Fmain/model.bin", 200)];
        std::thread::scope(|all| {
            for address in [2, light].map(|node| cluster.node(node).hub()) {
                for (path, status) in requests {
                    let path = format!("/-/mounted/acme/warm/resolve/{path}");
                    all.spawn(move || {
                        assert_eq!(http::ask(address, "HEAD", &path, "", b"").status, status, "{path}")
                    });
                }
            }
        });
        // Not a measure of speed: a write that is awaited only fails after 30 seconds.
        assert!(began.elapsed() < Duration::from_secs(25), "the requests have waited for a write");
    });
    checks.run("a running member", || {
        let node = cluster.node(light);
        eventually("the health check notices", SOON, || !node.tell(&["status", "--nhc"]).1.starts_with("OK"));
        serves(node);
    });

    cluster.node_mut(light).stop();
    cluster.node_mut(2).stop();
    cluster.node_mut(light).spawn();
    std::thread::sleep(BOOT_GAP);
    cluster.node_mut(2).spawn();
    checks.run("it boots before the replica", || {
        eventually("it has mounted", SOON, || cluster.node(light).path("hub").exists());
        serves(cluster.node(light));
    });
    cluster.node(light).json(&["config", "set", "mount.squash=root"]);
    restart_in_outage(cluster.node_mut(light));
    checks.run("it boots after the replica, and squashes root", || serves(cluster.node(light)));
    checks.finish();
}
