//! Downloading and copying overlap, and one shard of a model brings the others.

use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Check, Checks, Cluster, Lab, eventually, node, require, wait};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

const MIB: u64 = 1 << 20;

fn shard(number: u64) -> String {
    format!("model-{number:05}-of-00005.safetensors")
}

fn content(model: &str, number: u64) -> Pattern {
    let seed = model.bytes().fold(number, |seed, byte| seed.wrapping_mul(31).wrapping_add(byte.into()));
    let size = match (model, number) {
        ("growing", 1) => 20 * MIB,
        // At most a quarter of its rest is in flight, and that has to fill the larger window.
        ("wide", 1) => 320 * MIB,
        ("wide", _) => 8 * MIB,
        ("cached", _) => 2 * MIB,
        _ => 70_000,
    };
    Pattern::new(seed, size)
}

/// A gateway, and a light member for the jobs.
struct World {
    hub: Hub,
    cluster: Cluster,
}

impl World {
    fn start(name: &str, models: &[&str]) -> Self {
        let lab = Arc::new(Lab::new(name));
        let repos = lab.dir("upstream").join("repos");
        for model in models {
            for number in 1..=5 {
                let weights = shard(number);
                let other = weights.replace("safetensors", "bin");
                let files =
                    [(weights.as_str(), content(model, number)), (other.as_str(), content("", number))];
                Hub::put(&repos, &format!("acme/{model}"), &files);
            }
        }
        let hub = Hub::start(&repos);
        let mut cluster = Cluster::empty(&lab, "", None);
        cluster.add_node(&["--upstream", &hub.endpoint()]);
        cluster.add_node(&["--light"]);
        Self { hub, cluster }
    }

    fn node(&self) -> &node::Node {
        self.cluster.node(1)
    }

    fn job(&self, model: &str, number: u64) -> Child {
        let args: [&str; 3] = [&format!("acme/{model}"), "--file", &shard(number)];
        hf::start(hf::job(self.node(), &self.cluster.lab().dir("home"), Pins::Hub2, "fetch.py", &args))
    }

    /// A user with a cache of their own.
    fn curl(&self, model: &str, number: u64, token: &str) -> Child {
        let mut curl = Command::new("setpriv");
        curl.args(["--reuid=1002", "curl", "-sf", "--noproxy", "*", "--oauth2-bearer", token]);
        curl.arg(format!("{}/acme/{model}/resolve/main/{}", self.node().hub(), shard(number)));
        curl.stdout(Stdio::null()).spawn().expect("start curl")
    }

    fn pull(&self, model: &str, include: &str) {
        let endpoint = format!("http://{}", self.node().hub());
        let args = ["pull", "--endpoint", &endpoint, &format!("acme/{model}"), "--include", include];
        hf::successful_output(
            &node::run(self.node().command(&args), wait::HANGS_AFTER).expect("the pull ends"),
        );
    }

    fn counts(&self, what: &str, model: &str) -> [u64; 5] {
        let counts = self.hub.counts();
        [1, 2, 3, 4, 5]
            .map(|number| counts[format!("{what} acme/{model}/{}", shard(number))].as_u64().unwrap_or(0))
    }

    fn blob(&self, model: &str, number: u64) -> std::path::PathBuf {
        self.node().path(&format!("hub/models--acme--{model}/blobs/{}", content(model, number).sha256()))
    }

    /// MiB that the jobs' node has fetched from the cluster since it had `before` bytes.
    fn fetched_since(&self, before: f64) -> u64 {
        (self.fetched() - before) as u64 / MIB
    }

    fn fetched(&self) -> f64 {
        self.node().metric("hfcache_fetch_bytes_total")
    }

    fn has_stalled(&self, connections: u64) {
        eventually(&format!("{connections} connections wait"), || self.hub.count("STALLED") == connections);
    }
}

fn gets(job: Child, model: &str, number: u64) {
    assert!(hf::successful_output(&hf::end(job)).contains(&content(model, number).sha256()));
}

fn kill(mut client: Child) {
    client.kill().and_then(|()| client.wait()).expect("stop the client");
}

fn the_copy_grows_before_the_file_has_its_name(world: &World) {
    world.pull("growing", "*[2-5]-of-*.safetensors");
    let before = world.fetched();
    let file = format!("file=acme/growing/{}&times=1", shard(1));
    world.hub.get(&format!("/_trouble?{file}&kind=whole"));
    world.hub.get(&format!("/_cut?{file}&after={}&then=status503", 17 * MIB));
    let job = world.job("growing", 1);
    eventually("the first chunk is copied", || world.fetched_since(before) >= 16);
    let blob = world.blob("growing", 1);
    let mut stored =
        std::fs::read_dir(blob.parent().expect("a blob has a directory")).expect("list the blobs");
    assert!(stored.all(|entry| entry.expect("read a name").path() != blob));
    world.hub.get("/_down");
    gets(job, "growing", 1);
    assert!(world.fetched_since(before) < 30, "the first chunk was fetched again");
}

fn one_shard_brings_the_others_of_its_format(world: &World) {
    world.hub.get("/_stall?on=1");
    let job = world.job("set", 3);
    world.has_stalled(4);
    assert_eq!(world.counts("START", "set"), [1, 0, 1, 1, 1]);
    world.hub.get("/_stall?on=0");
    gets(job, "set", 3);
    world.cluster.settle();
    assert!((1..=5).all(|number| world.blob("set", number).exists()));
    assert_eq!(world.counts("START", "set"), [1; 5]);
    assert!(!world.hub.counts().to_string().contains(".bin"));
}

fn gated_shards_come_with_the_token_of_their_user(world: &World) {
    world.hub.get("/_gate?repo=acme/gated&tokens=hf_good");
    assert!(!hf::end(world.curl("gated", 1, "hf_other")).status.success());
    assert_eq!(world.counts("RESOLVE", "gated"), [0; 5]);
    assert!(hf::end(world.curl("gated", 1, "hf_good")).status.success());
    world.cluster.settle();
    assert!((1..=5).all(|number| world.blob("gated", number).exists()));
}

fn the_node_stays_two_shards_ahead_of_a_loader(world: &World) {
    world.pull("cached", "*.safetensors");
    let before = world.fetched();
    for number in 1..=5 {
        std::fs::read(world.blob("cached", number)).expect("read a shard");
        let copied = 2 * (number + 2).min(5);
        eventually("the next two are copied", || world.fetched_since(before) >= copied);
        assert_eq!(world.fetched_since(before), copied);
    }
}

const CHECKS: &[Check<World>] = &[
    ("the_node_stays_two_shards_ahead_of_a_loader", the_node_stays_two_shards_ahead_of_a_loader),
    ("gated_shards_come_with_the_token_of_their_user", gated_shards_come_with_the_token_of_their_user),
    ("one_shard_brings_the_others_of_its_format", one_shard_brings_the_others_of_its_format),
    ("the_copy_grows_before_the_file_has_its_name", the_copy_grows_before_the_file_has_its_name),
];

#[test]
fn models_are_read_ahead() {
    require!(Root);
    let world = World::start("ahead", &["cached", "gated", "set", "growing", "pulled"]);
    world.pull("pulled", &shard(1));
    Checks::run_all(&world, CHECKS);
    assert_eq!(world.counts("START", "pulled"), [1, 0, 0, 0, 0]);
}

#[test]
#[ignore = "daily cluster: waits until downloads are given up"]
fn read_ahead_keeps_to_rules_and_windows_and_ends_with_its_client() {
    require!(Root);
    let mut world = World::start("ahead-limits", &["wide", "denied"]);
    // A gateway only asks for further ranges once the first one has begun to arrive.
    world.hub.get("/_stall?on=1&after=1");
    // The file that is asked for gets a window, and the next three a quarter of one. They are so short that
    // each has only one range in flight while the window is full.
    for (window, connections) in [(64, 8 + 2), (128, 16 + 3)] {
        world.cluster.node(0).json(&["config", "set", &format!("tuning.in_flight_mib={window}")]);
        world.cluster.configure(0, &[]);
        let job = world.job("wide", 1);
        wait::until(&format!("{connections} connections fill the window"), || {
            if world.hub.count("STALLED") >= connections {
                Ok(())
            } else {
                Err(world.hub.counts().to_string())
            }
        });
        // Read-ahead may have begun while the window was still empty.
        assert!(world.hub.count("STALLED") <= window / 8 + 6);
        kill(job);
        eventually("the downloads end", || world.node().json(&["top"])["downloads"] == serde_json::json!([]));
        world.has_stalled(0);
    }
    assert_eq!(world.counts("START", "wide")[4], 0);
    world.hub.get("/_stall?on=0");

    world.cluster.configure(0, &[("deny_files", "[\"*00005-of-*\"]")]);
    gets(world.job("denied", 1), "denied", 1);
    world.cluster.settle();
    assert!((1..=4).all(|number| world.blob("denied", number).exists()));

    let hub = world.cluster.node(0).path("hub").display().to_string();
    world.cluster.node(0).json(&["quota", "set", &hub, "--bytes", "100MiB"]);
    let before = world.counts("START", "wide");
    let refused = hf::end(world.job("wide", 2));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("the shared cache is full"), "{refused:?}");
    assert_eq!(world.counts("START", "wide"), before, "the set does not fit");
    assert_eq!(world.counts("START", "denied"), [1, 1, 1, 1, 0]);
}
