//! What a site meets when it first tries hfcache: no root, a home on a network file system, and a repository manager.

use hfcache_tests::eventually;
use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::Site;

const FILES: [(&str, Pattern); 2] =
    [("config.json", Pattern::new(1, 70)), ("model.safetensors", Pattern::new(2, 9 << 20))];

#[test]
fn colleagues_find_a_node_without_root() {
    let Some(site) = Site::new("trial", 1, |repos| Hub::put(repos, "org/model", &FILES)) else { return };
    let root = site.login("root", 0);
    root.ok("mount -t tmpfs -o mode=755 covered /srv; install -d -o alice /srv/lab
         mknod -m 666 /srv/fuse c 10 229; mount --bind /srv/fuse /dev/fuse; echo user_allow_other >/etc/fuse.conf");
    let [alice, bob] = ["alice", "bob"].map(|user| site.login(user, 0));
    alice.refused("hfcache node init --data /srv/other --mount hf", "Nothing was created");
    let mut node =
        alice.start("hfcache node init --data /srv/lab/data --mount /srv/lab/hf --upstream $HUB >log 2>&1");
    eventually("the node runs", || alice.run("hfcache pull org/model").status.success());

    bob.job(Pins::Hub2).fetches("org/model", &FILES);
    for option in ["", "--mount /srv/lab/hf"] {
        bob.sees(&format!("hfcache ls {option}; hfcache pull org/model {option}"), "org/model");
        bob.sees(&format!("hfcache status {option}"), "HEALTHY");
        bob.sees(&format!("hfcache env --endpoint {option}"), "HF_ENDPOINT");
    }
    root.refused("hfcache ls", "no running node");
    root.sees("hfcache ls --mount /srv/lab/hf", "org/model");

    alice.ok("mkdir -p /srv/lab/models/lab/own; echo {} >/srv/lab/models/lab/own/config.json");
    alice.ok("hfcache import /srv/lab/models --in-place");
    assert_eq!(bob.ok("cat /srv/lab/hf/hub/.by-name/lab/own/config.json"), "{}");
    assert_eq!(bob.ok("cat /srv/lab/hf/imported/srv/lab/models/lab/own/config.json"), "{}");

    // The mount stands in for a network file system.
    let elsewhere = "--data /srv/lab/hf/data --mount other --listen 127.0.0.1:7956 --http off --no-run";
    alice.refused(&format!("hfcache node init {elsewhere}"), "locks and syncs are unreliable");
    alice.ok("test ! -e /srv/lab/hf/data; test ! -e other");
    node.kill().expect("end the node");
    node.wait().expect("wait for the node");
}

#[test]
fn a_gateway_works_through_repository_managers() {
    let publish = |repos: &std::path::Path| {
        ["nexus", "artifactory"].iter().for_each(|kind| Hub::put(repos, &format!("org/{kind}"), &FILES));
    };
    let Some(site) = Site::new("managers", 1, publish) else { return };
    site.start("");
    let root = site.login("root", 0);
    for (kind, port, path, token) in [
        ("nexus", 8081, "repository/huggingface", ""),
        ("artifactory", 8082, "artifactory/api/huggingfaceml/remote", "hub.upstream_token=identity-token"),
    ] {
        let mut manager = root
            .start(&format!("{} $TESTS/sites/repository_manager.py {kind} $HUB {port}", hf::system_python()));
        eventually("it listens", || root.run(&format!("curl -s 127.0.0.1:{port}")).status.success());
        site.configure(&format!("hub.upstream=http://127.0.0.1:{port}/{path} {token}"), true);
        // The user's token is one for the Hub.
        let alice = site.login("alice", 0).job(Pins::Hub2).after("export HF_TOKEN=hf_alice");
        alice.fetches(&format!("org/{kind}"), &FILES);
        alice.ok(&format!("python -c 'from huggingface_hub import *; list_repo_refs(\"org/{kind}\")'"));
        alice.refused("python $TESTS/fetch.py org/missing", "org/missing");
        root.ok(&format!("hfcache rm org/{kind} --yes --force; hfcache pull org/{kind}"));
        manager.kill().expect("end the manager");
        manager.wait().expect("wait for the manager");
    }
}
