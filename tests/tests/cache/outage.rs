//! A managed cache while the cluster has no majority.

use hfcache_tests::hf::{self, Client, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Checks, Cluster, Node, eventually, http, require};
use std::fs::{self, File};

const WARM: [(&str, Pattern); 3] = [
    ("config.json", Pattern::new(1, 70)),
    ("tokenizer.json", Pattern::new(2, 300_000)),
    ("model.safetensors", Pattern::new(3, 5 << 20)),
];
/// Small enough to have a whole copy on each storage node.
const COLD: [(&str, Pattern); 1] = [("model.safetensors", Pattern::new(4, 20_000))];

fn restart_with(cluster: &mut Cluster, node: usize, setting: &str) {
    cluster.node(node).json(&["config", "set", setting]);
    cluster.node_mut(node).stop();
    cluster.node_mut(node).start();
}

/// Does not wait for a majority, as [`Node::start`] does.
pub fn restart_in_outage(node: &mut Node) {
    node.stop();
    node.spawn();
    eventually("the node is ready", || node.is_ready() && node.path("hub").exists());
}

#[test]
fn models_load_without_a_majority() {
    require!(Root);
    let repos = tempfile::tempdir().expect("create a directory");
    let published = repos.path().join("repos");
    Hub::put(&published, "acme/warm", &WARM);
    Hub::put(&published, "acme/cold", &COLD);
    let hub = Hub::start(&published);
    let mut cluster = Cluster::start_with_gateway("outage", 3, &hub.endpoint());
    let [reader, squashing, strict] = [(); 3].map(|()| cluster.add_node(&["--no-storage"]));
    restart_with(&mut cluster, squashing, "mount.squash=root");
    restart_with(&mut cluster, strict, "hub.outage=5s");
    let mount = cluster.node(0).mount();
    cluster.node(0).call_ok(&[
        "pull",
        "acme/warm",
        "acme/cold",
        "--mount",
        mount.to_str().expect("a UTF-8 path"),
    ]);
    cluster.node(0).json(&["warm", "acme/warm", "--nodes", "all"]);
    fs::write(cluster.path(reader, "notes.txt"), "may change").expect("write a file");
    let home = cluster.lab().dir("home");
    let fetch = |node: &Node, repo, files: &hf::Files<'_>| {
        hf::check_snapshot(&hf::json(hf::job(node, &home, Pins::Hub2, "fetch.py", &[repo])), files);
    };
    let branch = "hub/models--acme--warm/refs/main";
    let mut checks = Checks::default();

    [0, 1].into_iter().for_each(|voter| cluster.node_mut(voter).kill());
    checks.run("a running node", || fetch(cluster.node(reader), "acme/warm", &WARM));
    checks.run("a mount that squashes root", || {
        fs::read(cluster.path(squashing, branch)).expect("read as root");
        fetch(cluster.node(squashing), "acme/warm", &WARM);
    });
    checks.run("only for the configured time", || {
        eventually("the node refuses", || fs::read(cluster.path(strict, branch)).is_err());
    });
    restart_in_outage(cluster.node_mut(reader));
    let node = cluster.node(reader);
    checks.run("after a restart", || fetch(node, "acme/warm", &WARM));
    checks.run("a client that writes to its cache", || {
        let job = hf::job(node, &home, Pins::Hub0_26, "fetch.py", &["acme/warm", "--force"]);
        hf::check_snapshot(&hf::json(job), &WARM);
    });
    checks.run("from the holder that is left", || fetch(node, "acme/cold", &COLD));
    checks.run("through the endpoint", || {
        let client =
            Client::at(Pins::Hub2, &format!("http://{}", node.hub()), &home.join("own"), &home.join("h"));
        hf::check_snapshot(&client.fetch(&["acme/warm"]), &WARM);
        assert_eq!(http::ask(node.hub(), "GET", "/api/models/acme/other", "", b"").status, 503);
    });
    checks.run("everything else fails", || {
        std::thread::scope(|all| {
            all.spawn(|| fs::read(node.path("notes.txt")).expect_err("this may have changed"));
            all.spawn(|| fs::write(node.path("hub/models--acme--warm/new"), "x").expect_err("no writes"));
            all.spawn(|| {
                File::open(node.path(branch)).expect("open a file").lock_shared().expect_err("no locks")
            });
        });
    });

    let open = File::open(node.path(branch)).expect("open a file");
    cluster.start_all();
    checks.run("the cluster is back", || {
        eventually("the node writes again", || fs::write(cluster.path(reader, "notes.txt"), "new").is_ok());
        assert_eq!(fs::read(cluster.path(strict, "notes.txt")).expect("read a file"), b"new");
        assert_eq!(std::io::read_to_string(&open).expect("read the open file").len(), 40);
    });
    checks.finish();
}
