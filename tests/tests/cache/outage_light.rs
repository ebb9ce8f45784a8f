//! An outage does not spread to compute nodes: not at its beginning, by their health check, or when they
//! boot.

use super::outage::restart_in_outage;
use hfcache_base::seam::lists::LISTED_NUMBERS;
use hfcache_tests::hf::Hub;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Checks, Cluster, Node, eventually, http, require, wait};
use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;
use std::time::{Duration, Instant};

const SIZE: usize = 2 << 20;
const LOOKUPS: &str = r#"hfcache_request_seconds_count{call="lookup"}"#;
/// Longer than a starting node waits for a majority, and then for a replica.
const BOOT_GAP: Duration = Duration::from_secs(11);
/// A light member drops metadata that changes after it has not been used for two seconds.
const IDLE: Duration = Duration::from_secs(4);

/// With one attempt, because not all clients try again.
fn serves(node: &Node) {
    let commit = fs::read(node.path("hub/models--acme--warm/refs/main")).expect("read the branch");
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
    let mut cluster = Cluster::start_with_gateway("outage-light", 3, &hub.endpoint());
    let light = cluster.add_node(&["--light"]);
    let mount = cluster.node(0).mount();
    cluster.node(0).call_ok(&["pull", "acme/warm", "--mount", mount.to_str().expect("a UTF-8 path")]);
    cluster.node(light).json(&["warm", "acme/warm"]);
    let newcomer = cluster.add_node(&["--light"]);
    cluster.node_mut(newcomer).stop();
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
        let took = began.elapsed(); // tidy-allow: no speed; a write that is awaited only fails after 30 seconds
        assert!(took < Duration::from_secs(25), "the requests have waited for a write");
    });
    checks.run("a running member", || {
        let node = cluster.node(light);
        eventually("the health check notices", || !node.tell(&["status", "--nhc"]).1.starts_with("OK"));
        serves(node);
    });

    cluster.node_mut(light).stop();
    cluster.node_mut(2).stop();
    cluster.node_mut(light).spawn();
    cluster.node_mut(newcomer).spawn();
    wait::let_pass(BOOT_GAP);
    cluster.node_mut(2).spawn();
    checks.run("it boots before the replica", || {
        let node = cluster.node(light);
        eventually("it is ready", || node.is_ready() && node.path("hub").exists());
        serves(node);
    });
    checks.run("it has only had a majority for a moment", || {
        let branch = cluster.path(newcomer, "hub/models--acme--warm/refs/main");
        eventually("it reads the branch", || fs::read(&branch).is_ok_and(|commit| commit.len() == 40));
    });
    cluster.node(light).json(&["config", "set", "mount.squash=root"]);
    restart_in_outage(cluster.node_mut(light));
    checks.run("it boots after the replica, and squashes root", || serves(cluster.node(light)));
    checks.finish();
}

#[test]
fn a_withdrawal_holds_in_an_outage_and_after_a_restart() {
    require!(Root);
    let repos = tempfile::tempdir().expect("create a directory");
    let published = repos.path().join("repos");
    for (seed, repo) in [(1, "acme/good"), (2, "acme/evil")] {
        Hub::put(&published, repo, &[("model.bin", Pattern::new(seed, SIZE as u64))]);
    }
    let hub = Hub::start(&published);
    let mut cluster = Cluster::start_with_gateway("outage-withdrawal", 3, &hub.endpoint());
    let light = cluster.add_node(&["--light"]);
    let mount = cluster.node(0).mount();
    cluster.node(0).call_ok(&[
        "pull",
        "acme/good",
        "acme/evil",
        "--mount",
        mount.to_str().expect("a UTF-8 path"),
    ]);
    cluster.node(light).json(&["warm", "acme/good", "acme/evil"]);
    let [good, evil] = ["good", "evil"].map(|name| {
        let repo = cluster.path(light, &format!("hub/models--acme--{name}"));
        let commit = fs::read_to_string(repo.join("refs/main")).expect("read the branch");
        repo.join("snapshots").join(commit).join("model.bin")
    });
    let only_opens_good = |node: &Node| {
        eventually("the health check notices", || !node.tell(&["status", "--nhc"]).1.starts_with("OK"));
        wait::until("it serves its copies", || fs::read(&good).map_err(|error| error.to_string()));
        assert_eq!(fs::read(&evil).map(drop).map_err(|error| error.kind()), Err(ErrorKind::PermissionDenied));
    };
    cluster.settle();
    assert!(fs::read(&good).is_ok() && fs::read(&evil).is_ok());

    // The only replica that will be left never hears of it.
    cluster.node_mut(2).stop();
    wait::let_pass(IDLE);
    let (status, said, _) = cluster.node(0).tell(&["withdraw", "acme/evil", "--reason", "malicious"]);
    assert!(status == Some(1) && said.contains("There was no answer from"), "{status:?}: {said}");
    let (status, _, noted) = cluster.node(0).tell(&["usage"]);
    assert!(status == Some(1) && noted.contains("may be missing"), "{status:?}: {noted}");
    // Without `settle`, to see that the worker `keep-last-known` runs by itself.
    let saved = cluster.node(light).data().join("last-known.json");
    eventually("the member has saved it", || {
        fs::read_to_string(&saved).is_ok_and(|text| text.contains("malicious"))
    });
    // The member can get what it has dropped from the leader, which is not behind it.
    let leader = cluster.leader();
    cluster.node_mut(1 - leader).kill();
    only_opens_good(cluster.node(light));
    // It does not follow a replica that is behind, so now it only has its cache.
    cluster.node_mut(leader).kill();
    cluster.node_mut(2).spawn();
    only_opens_good(cluster.node(light));
    eventually("its log says why", || cluster.node(light).log_text().contains("has missed changes"));
    restart_in_outage(cluster.node_mut(light));
    only_opens_good(cluster.node(light));
}

/// The kernel keeps published names for almost five minutes. After that, any change would show.
#[track_caller]
fn before_names_expire(what: &str, condition: impl Fn() -> bool) {
    let limit = Duration::from_secs(200);
    wait::poll(what, limit, || if condition() { Ok(()) } else { Err("the kernel has the old state".into()) });
}

#[test]
fn published_content_is_cached_until_it_changes() {
    require!(Root);
    let repos = tempfile::tempdir().expect("create a directory");
    let published = repos.path().join("repos");
    let names = ["removed", "private", "renamed", "missed"];
    let files = names.map(|name| (name, Pattern::new(name.bytes().map(u64::from).sum(), 9_000)));
    Hub::put(&published, "acme/warm", &files);
    let hub = Hub::start(&published);
    let mut cluster = Cluster::start_with_gateway("published", 1, &hub.endpoint());
    let light = cluster.add_node(&["--light"]);
    let mount = cluster.node(0).mount();
    cluster.node(0).call_ok(&["pull", "acme/warm", "--mount", mount.to_str().expect("a UTF-8 path")]);
    let commit = fs::read_to_string(cluster.path(0, "hub/models--acme--warm/refs/main")).expect("read");
    let snapshot = format!("models--acme--warm/snapshots/{commit}");
    let [there, here] = [0, light].map(|node| cluster.path(node, "hub").join(&snapshot));
    let in_view = cluster.path(light, "hub/.uid-0").join(&snapshot);
    let load = |name: &str| [&here, &in_view].map(|dir| fs::read(dir.join(name)).is_ok());
    // The list of the commit still has the name of a file that is no longer stored.
    let is_stored =
        |path: PathBuf| path.symlink_metadata().is_ok_and(|it| !LISTED_NUMBERS.contains(&it.ino()));
    let is_gone = |name: &str| [&here, &in_view].iter().all(|dir| !is_stored(dir.join(name)));

    let lookups = || cluster.node(light).metric(LOOKUPS);
    eventually("only the name of the cache is looked up again", || {
        assert_eq!(names.map(load), [[true; 2]; 4]);
        // Other names have expired by then.
        wait::let_pass(Duration::from_secs(1));
        let before = lookups();
        fs::read(here.join("removed")).expect("read");
        before > 0.0 && lookups() - before <= 1.0
    });
    fs::remove_file(there.join("removed")).expect("remove");
    before_names_expire("a removal shows", || is_gone("removed"));
    // Root can only change a blob while that has another name.
    let blob = there.join("private").canonicalize().expect("find the blob");
    let aside = blob.with_extension("x");
    fs::rename(&blob, &aside).expect("rename");
    fs::set_permissions(&aside, Permissions::from_mode(0o400)).expect("chmod");
    fs::rename(&aside, &blob).expect("rename");
    before_names_expire("a mode shows", || {
        here.join("private").metadata().is_ok_and(|it| it.mode() & 0o44 == 0)
    });
    fs::rename(here.join("renamed"), here.join("other")).expect("rename");
    wait::let_pass(Duration::from_secs(2));
    fs::remove_file(there.join("other")).expect("remove");
    before_names_expire("both names are gone", || is_gone("renamed") && is_gone("other"));

    cluster.node_mut(light).kill();
    fs::remove_file(there.join("missed")).expect("remove");
    cluster.node_mut(light).spawn();
    before_names_expire("the next process tells the kernel", || here.exists() && is_gone("missed"));
}
