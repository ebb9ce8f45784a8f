//! A job gets its model whatever the upstream Hub, the gateways and other users do meanwhile, or learns why
//! not.

use hfcache_tests::hf::{self, Hub, Pins, TlsFront};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Check, Checks, Cluster, Lab, eventually, http, node, require, wait};
use std::collections::BTreeSet;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

const WEIGHTS: &str = "model.safetensors";
/// Three ranges.
const LARGE: u64 = 9 << 20;
/// More files than a gateway downloads at a time.
const MANY: u64 = 70;

/// Models whose name begins with `large` need several ranges.
fn model(name: &str) -> [(&'static str, Pattern); 2] {
    let seed = name.bytes().fold(0_u64, |seed, byte| seed.wrapping_mul(31).wrapping_add(byte.into()));
    let size = if name.starts_with("large") { LARGE } else { 100_000 };
    [("config.json", Pattern::new(seed, 70)), (WEIGHTS, Pattern::new(seed, size))]
}

/// The first node is a gateway. Jobs run on the last one.
struct World {
    hub: Hub,
    cluster: Cluster,
}

impl World {
    fn start(name: &str, nodes: usize, models: &[&str]) -> Self {
        let lab = Arc::new(Lab::new(name));
        let repos = lab.dir("upstream").join("repos");
        for name in models {
            Hub::put(&repos, &format!("acme/{name}"), &model(name));
        }
        let hub = Hub::start(&repos);
        let mut cluster = Cluster::empty(&lab, "", None);
        cluster.add_node(&["--upstream", &hub.endpoint()]);
        cluster.grow_to(nodes);
        Self { hub, cluster }
    }

    fn node(&self) -> &node::Node {
        self.cluster.node(self.cluster.len() - 1)
    }

    fn set(&mut self, node: usize, settings: &[&str]) {
        self.cluster.node(node).json(&[&["config", "set"], settings].concat());
        self.cluster.configure(node, &[]);
    }

    /// Asks for one file after the other, like `from_pretrained`.
    fn job(&self, name: &str) -> Command {
        self.fetch(&[&format!("acme/{name}"), "--file", "config.json", "--file", WEIGHTS])
    }

    fn fetch(&self, args: &[&str]) -> Command {
        hf::job(self.node(), &self.cluster.lab().dir("home"), Pins::Hub2, "fetch.py", args)
    }

    fn pull(&self, args: &[&str]) -> Command {
        let endpoint = format!("http://{}", self.node().hub());
        self.node().command(&[&["pull", "--endpoint", &endpoint], args].concat())
    }

    /// Returns the job's log.
    fn loads(&self, name: &str, files: &hf::Files<'_>) -> String {
        gets(hf::start(self.job(name)), files)
    }

    fn is_wanted(&self, name: &str) -> bool {
        self.node().path(&format!("hub/.wanted/models--acme--{name}")).exists()
    }

    fn count(&self, what: &str, name: &str) -> u64 {
        self.hub.count(&format!("{what} acme/{name}/{WEIGHTS}"))
    }
}

/// The output and the log of a program that must succeed.
fn succeeds(program: Child) -> (String, String) {
    let output = hf::end(program);
    (hf::successful_output(&output), String::from_utf8_lossy(&output.stderr).into_owned())
}

fn gets(job: Child, files: &hf::Files<'_>) -> String {
    let (output, log) = succeeds(job);
    let got: serde_json::Value = serde_json::from_str(&output).expect("JSON");
    for (path, content) in files {
        assert_eq!(got["files"][path], content.sha256(), "{path}: {log}");
    }
    log
}

fn fails(command: Command) -> String {
    let output = node::run(command, wait::HANGS_AFTER).expect("the program ends");
    assert!(!output.status.success());
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn ranges_go_to_one_signed_address_over_several_connections() {
    require!(Root);
    require!(Program("nginx"));
    let mut world = World::start("signed", 1, &["large", "large-shifted", "large-expired", "large-wrong"]);
    let front = TlsFront::start(&world.hub, &world.cluster.lab().dir("nginx"));
    world.set(0, &[&format!("hub.upstream={}", front.url), &format!("hub.ca={}", front.ca.display())]);
    world.hub.get("/_pace?repo=acme/large&bytes=4000000");
    world.loads("large", &model("large"));
    assert_eq!(["RESOLVE", "BYTES"].map(|what| world.count(what, "large")), [1, LARGE]);
    assert_eq!(front.requests("/api/")[0].1, "HTTP/2.0", "the server offers it");
    let connections = BTreeSet::from_iter(front.requests("/cdn/"));
    assert!(connections.len() > 1, "{connections:?}");

    let spoil = |name, how| world.hub.get(&format!("/_trouble?file=acme/{name}/{WEIGHTS}&kind={how}"));
    for (name, how) in [("large-shifted", "shifted&times=2"), ("large-expired", "status403&times=2")] {
        spoil(name, how);
        world.loads(name, &model(name));
    }
    assert_eq!(world.count("RESOLVE", "large-expired"), 3);
    spoil("large-wrong", "shifted&times=1000");
    assert!(fails(world.pull(&["acme/large-wrong"])).contains("other bytes of model.safetensors"));
    assert!(!world.node().log_text().contains("wrong hash"), "wrong bytes are never stored");
}

/// It begins in the middle of a file.
fn outlast(world: &World, name: &str, kind: &str, outage: Duration) {
    world.hub.get(&format!("/_cut?file=acme/{name}/{WEIGHTS}&after=1000000&times=1&then={kind}"));
    let before = world.hub.count("DOWN");
    let job = hf::start(world.job(name));
    eventually("the outage begins", || world.hub.count("DOWN") > before);
    let late = hf::start(world.job(kind));
    let pull = hf::start(world.pull(&[&format!("acme/{name}")]));
    world.loads("cached", &model("cached"));
    let unknown = http::ask(world.node().hub(), "GET", "/api/models/acme/unknown", "", b"");
    assert!([429, 503].contains(&unknown.status), "{unknown:?}");
    wait::let_pass(outage);
    world.hub.get("/_down");
    gets(job, &model(name));
    gets(late, &model(kind));
    let (_, log) = succeeds(pull);
    assert!(outage.is_zero() || log.contains("waiting, because 127.0.0.1"), "{log}");
    assert_eq!(world.count("BYTES", name), LARGE, "the download continues where it was");
}

/// A model, and how the Hub fails during its download.
const OUTAGES: [(&str, &str); 3] = [("large1", "status503"), ("large2", "drop"), ("large3", "page")];

fn outages(name: &str, kinds: &[(&str, &str)], length: Duration) -> World {
    let mut models = vec!["cached", "never"];
    models.extend(kinds.iter().flat_map(|&(name, kind)| [name, kind]));
    let mut world = World::start(name, 1, &models);
    world.set(0, &["hub.recheck=1s"]);
    world.loads("cached", &model("cached"));
    for (name, kind) in kinds {
        outlast(&world, name, kind, length);
    }
    world
}

#[test]
fn jobs_outlast_outages_of_the_hub_until_their_deadline() {
    require!(Root);
    let mut world = outages("hub-outages", &OUTAGES[..1], Duration::ZERO);
    world.set(0, &["hub.timeout=2s"]);
    world.hub.get("/_down?kind=drop");
    let log = fails(world.job("never"));
    assert!(log.contains("after 2 s without progress, because 127.0.0.1 cannot be reached"), "{log}");
    assert!(!log.contains("RepositoryNotFound"), "{log}");
    world.cluster.settle();
    assert!(world.is_wanted("never"));
    assert!(fails(world.pull(&["acme/never"])).contains("waiting, because 127.0.0.1 cannot be reached"));
}

#[test]
fn pull_always_asks_the_hub_about_a_branch() {
    require!(Root);
    let world = World::start("pull-asks", 1, &["moving"]);
    let pull = |repo: &str| {
        let (output, log) = succeeds(hf::start(world.pull(&[repo, "--json"])));
        let pulled: serde_json::Value = serde_json::from_str(&output).expect("JSON");
        (pulled[0]["commit"].as_str().expect("a commit").to_owned(), log)
    };
    let (old, _) = pull("acme/moving");
    world.hub.commit("acme/moving", &[(WEIGHTS, model("new")[1].1)]);
    let known = http::ask(world.node().hub(), "GET", "/api/models/acme/moving?behind=true", "", b"").body;
    assert!(String::from_utf8_lossy(&known).contains(&old), "other clients do not cause a question");
    let (new, log) = pull("acme/moving");
    assert!(new != old && log.is_empty(), "{log}");
    let main = std::fs::read_to_string(world.node().path("hub/models--acme--moving/refs/main"));
    assert_eq!(main.expect("read the branch"), new);

    world.hub.get("/_down?kind=drop");
    let (cached, log) = pull("acme/moving");
    assert_eq!(cached, new);
    assert!(log.contains("may not be the newest: 127.0.0.1 cannot be reached"), "{log}");
    assert_eq!(pull(&format!("acme/moving@{new}")), (new.clone(), String::new()));

    // The failure is not remembered.
    world.hub.get("/_down");
    world.hub.commit("acme/moving", &[(WEIGHTS, model("newer")[1].1)]);
    let (newest, log) = pull("acme/moving");
    assert!(newest != new && log.is_empty(), "{log}");
}

#[test]
#[ignore = "daily cluster: waits for three minutes"]
fn jobs_outlast_outages_of_45_seconds() {
    require!(Root);
    outages("long-outages", &OUTAGES, Duration::from_secs(45));
}

#[test]
fn jobs_outlast_gateways_and_the_majority() {
    require!(Root);
    let others = ["a", "b", "c", "d", "e", "f"];
    let mut world = World::start("away", 3, &[&["cached", "new", "later"][..], &others].concat());
    world.loads("cached", &model("cached"));

    // A node that has not seen the gateway since its own start knows about it, too.
    world.cluster.node_mut(0).stop();
    world.cluster.configure(2, &[]);
    let job = hf::start(world.job("new"));
    eventually("the job waits", || world.is_wanted("new"));
    let status = world.node().json(&["managed", "status"]);
    assert_eq!(status["gateways_away"].as_array().map(Vec::len), Some(1), "{status}");
    world.loads("cached", &model("cached"));

    world.cluster.node_mut(1).kill();
    let later = hf::start(world.job("later"));
    world.loads("cached", &model("cached"));
    world.cluster.start_all();
    gets(job, &model("new"));
    gets(later, &model("later"));

    // A second gateway, which cannot reach its Hub, is responsible for about half of these.
    let cut_off = Hub::start(&world.cluster.lab().dir("cut-off").join("repos"));
    cut_off.get("/_down?kind=drop");
    world.set(1, &[&format!("hub.upstream={}", cut_off.endpoint())]);
    world.cluster.configure(2, &[]);
    let names = others.map(|name| format!("acme/{name}"));
    let args = [&names.each_ref().map(String::as_str)[..], &["--include", "config.json"]].concat();
    succeeds(hf::start(world.pull(&args)));
    assert!(cut_off.count("DOWN") > 0);
}

#[test]
#[ignore = "daily cluster: waits for longer than a session lasts"]
fn a_download_outlasts_the_majority_and_its_gateway() {
    require!(Root);
    let mut world = World::start("interrupted", 3, &["large1", "large2"]);
    // It has no vote, so the job's node runs all the while.
    world.cluster.add_node(&["--light"]);
    for (name, victims) in [("large1", &[1, 2][..]), ("large2", &[0])] {
        world.hub.get("/_pace?bytes=200000");
        let job = hf::start(world.job(name));
        eventually("the download has begun", || world.count("BYTES", name) > 0);
        victims.iter().for_each(|node| world.cluster.node_mut(*node).kill());
        world.hub.get("/_pace?bytes=0");
        wait::let_pass(Duration::from_secs(70));
        world.cluster.start_all();
        gets(job, &model(name));
    }
}

#[test]
fn a_restarted_gateway_does_not_wait_for_its_own_old_locks() {
    require!(Root);
    let mut world = World::start("old-locks", 1, &["planned", "crash"]);
    world.cluster.add_node(&["--light"]);
    let ends: [fn(&mut node::Node); 2] = [node::Node::make_way, node::Node::kill];
    for (name, end) in ["planned", "crash"].into_iter().zip(ends) {
        world.hub.get("/_pace?bytes=1000");
        let job = hf::start(world.job(name));
        eventually("the download has begun", || world.count("BYTES", name) > 0);
        end(world.cluster.node_mut(0));
        world.hub.get("/_pace?bytes=0");
        world.cluster.node_mut(0).start();
        gets(job, &model(name));
    }
}

fn a_small_model_passes_the_downloads_of_another_user(world: &World) {
    // The last one is so small that it arrives as soon as it is its turn.
    let content = |number| Pattern::new(number, if number == MANY { 5 } else { 60_000 });
    let names = Vec::from_iter((1..=MANY).map(|number| number.to_string()));
    let files = Vec::from_iter(names.iter().map(String::as_str).zip((1..).map(content)));
    world.hub.commit("acme/many", &files);
    world.hub.get("/_pace?repo=acme/many&bytes=20");
    let hog = |files: String| {
        let mut curl = Command::new("setpriv");
        curl.args(["--reuid=1002", "curl", "-s", "--noproxy", "*", "-Z", "--parallel-immediate"]);
        curl.args([
            "--parallel-max",
            "99",
            &format!("{}/acme/many/resolve/main/{files}", world.node().hub()),
        ]);
        curl.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("start curl")
    };
    let queued = |count: u64| {
        let downloads = || world.node().json(&["top"])["downloads"].as_array().map(Vec::len);
        eventually("the downloads are queued", || downloads() == Some(count as usize));
    };
    let first = hog(format!("[1-{}]", MANY - 1));
    queued(MANY - 1);
    let last = hog(MANY.to_string());
    queued(MANY);
    world.loads("small", &model("small"));
    gets(hf::start(world.fetch(&["acme/many", "--file", &MANY.to_string()])), &files[files.len() - 1..]);
    for mut curl in [first, last] {
        curl.kill().and_then(|()| curl.wait()).expect("stop curl");
    }
}

fn new_weights(name: &str) -> Pattern {
    model(&format!("new {name}"))[1].1
}

/// Publishes a commit with new weights and another file, after a job has loaded all of the old one.
fn publish(world: &World, name: &str, added: &str) {
    world.loads(name, &model(name));
    world
        .hub
        .commit(&format!("acme/{name}"), &[(WEIGHTS, new_weights(name)), (added, Pattern::new(7, 70_000))]);
}

/// Waits until the node has forgotten the Hub's last answer, and knows the new commit. Returns its weights.
fn learn_of_commit(world: &World, name: &str) -> Pattern {
    let path = format!("/api/models/acme/{name}");
    let newest: serde_json::Value = serde_json::from_str(&world.hub.get(&path)).expect("JSON");
    eventually("the new commit is known", || {
        let known = http::ask(world.node().hub(), "GET", &path, "", b"").body;
        String::from_utf8_lossy(&known).contains(newest["sha"].as_str().expect("a commit"))
    });
    new_weights(name)
}

fn a_branch_does_not_wait_for_what_cannot_come(world: &World) {
    let weights = learn_of_commit(world, "denied");
    succeeds(hf::start(world.pull(&["acme/denied", "--exclude", "*.bin"])));
    let mut offline = world.job("denied");
    offline.env("HF_HUB_OFFLINE", "1");
    gets(hf::start(offline), &[(WEIGHTS, weights)]);

    world.hub.get("/_trouble?file=acme/refused/extra.onnx&kind=status403&times=1000");
    let weights = learn_of_commit(world, "refused");
    world.loads("refused", &[(WEIGHTS, weights)]);
}

fn a_branch_that_is_behind_says_why(world: &World) {
    let weights = learn_of_commit(world, "stuck");
    let spoil =
        |times| world.hub.get(&format!("/_trouble?file=acme/stuck/{WEIGHTS}&kind=status403&times={times}"));
    let ls = |more: &[&str]| {
        let cache = world.node().path("hub").display().to_string();
        let (list, notes) =
            succeeds(hf::start(world.node().command(&[&["ls", "--cache", &cache], more].concat())));
        list + &notes
    };
    spoil(1000);
    let job = world.loads("stuck", &model("stuck"));
    let (_, pull) = succeeds(hf::start(world.pull(&["acme/stuck", "--include", "*.json"])));
    for output in [job, pull, ls(&[]), ls(&["acme/stuck"]), ls(&["--json"])] {
        assert!(output.contains("acme/stuck@main is behind the Hub"), "{output}");
        assert!(output.contains("model.safetensors: 127.0.0.1 says: Forbidden"), "{output}");
    }
    spoil(0);
    succeeds(hf::start(world.pull(&["acme/stuck", "--exclude", "*.bin"])));
    assert!(!(world.loads("stuck", &[(WEIGHTS, weights)]) + &ls(&[])).contains("behind"));
}

const CHECKS: &[Check<World>] = &[
    ("a_branch_does_not_wait_for_what_cannot_come", a_branch_does_not_wait_for_what_cannot_come),
    ("a_branch_that_is_behind_says_why", a_branch_that_is_behind_says_why),
    (
        "a_small_model_passes_the_downloads_of_another_user",
        a_small_model_passes_the_downloads_of_another_user,
    ),
];

#[test]
fn nobody_waits_in_vain() {
    require!(Root);
    let mut world = World::start("in-vain", 1, &["denied", "refused", "stuck", "many", "small"]);
    world.cluster.configure(0, &[("recheck", "\"1s\""), ("deny_files", "[\"*.bin\"]")]);
    for (name, added) in [("denied", "training_args.bin"), ("refused", "extra.onnx"), ("stuck", "extra.bin")]
    {
        publish(&world, name, added);
    }
    Checks::run_all(&world, CHECKS);
}
