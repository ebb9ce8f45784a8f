//! What a release has stored opens whole. A *sample* is an archive with the data directories of a stopped
//! cluster, its bundles and backups, and the facts that it must show afterwards. `tests/released/samples` has
//! those of each release, so that CI need not build the older programs.

mod checkpoint;
mod imports;
mod names;
mod oversight;
mod together;
mod views;

use crate::released::{COMMIT, UPLOADER, curl_as_uploader, put_repository};
use crate::tidy::table;
use hfcache_base::wire;
use hfcache_tests::binary::{self, workspace};
use hfcache_tests::hf::Pins;
use hfcache_tests::netns::Network;
use hfcache_tests::pattern::{Float, Pattern};
use hfcache_tests::{Checks, Cluster, Lab, Node, day, eventually, require, upload, wait, xattr};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

const NODES: usize = 3;
/// The directory of a sample for what is not in the cluster.
const OUTSIDE: &str = "outside";
/// The cluster version of the first release.
const FIRST: u8 = 8;
/// The cluster version that brought managed caches, folders, aliases and imports of folders.
const MANAGED: u8 = 9;
/// The cluster version that brought `bundle create --backup`.
const BACKUPS: u8 = 12;

/// One kind of sample.
struct Scenario {
    name: &'static str,
    /// The first cluster version that has it.
    since: u8,
    /// Whether its cache is managed, if the release can do that.
    is_managed: bool,
    /// Fills a cluster of the release, and returns the facts.
    store: fn(&mut Cluster) -> Value,
    /// Starts the cluster with the program under test, and compares it with the facts.
    check: fn(&mut Cluster, &Value),
}

const SCENARIOS: [Scenario; 9] = [
    Scenario { name: "files", since: FIRST, is_managed: false, store: store_files, check: check_files },
    Scenario { name: "managed", since: 11, is_managed: true, store: store_upload, check: check_upload },
    Scenario {
        name: "recovered",
        since: 12,
        is_managed: false,
        store: store_recovered,
        check: check_recovered,
    },
    Scenario {
        name: "oversight",
        since: 13,
        is_managed: true,
        store: oversight::store,
        check: oversight::check,
    },
    Scenario {
        name: "together",
        since: FIRST,
        is_managed: true,
        store: together::store,
        check: together::check,
    },
    Scenario { name: "imports", since: 14, is_managed: true, store: imports::store, check: imports::check },
    Scenario { name: "views", since: 15, is_managed: true, store: views::store, check: views::check },
    Scenario { name: "names", since: 15, is_managed: true, store: names::store, check: names::check },
    Scenario {
        name: "checkpoint",
        since: 15,
        is_managed: true,
        store: checkpoint::store,
        check: checkpoint::check,
    },
];

/// The next test also opens the largest samples of the oldest releases.
#[test]
fn the_samples_of_all_releases_open_whole() {
    require!(Namespaces);
    let mut checks = Checks::default();
    for sample in samples().iter().filter(|sample| sample.age < 2 || sample.scenario.name != "together") {
        checks.run(&sample.name(), || {
            let mut cluster = sample.scenario.open(&sample.archive);
            if sample.has_day_in_ci() {
                day::in_cluster(&mut cluster, 1);
            }
        });
    }
    checks.finish();
}

#[test]
#[ignore = "daily cluster: takes minutes"]
fn an_ordinary_day_follows_the_other_samples() {
    require!(Namespaces);
    let mut checks = Checks::default();
    for sample in samples().iter().filter(|sample| !sample.has_day_in_ci()) {
        checks.run(&sample.name(), || day::in_cluster(&mut sample.scenario.open(&sample.archive), 1));
    }
    checks.finish();
}

struct Sample {
    /// That of the release.
    commit: String,
    scenario: &'static Scenario,
    archive: PathBuf,
    /// How many releases have followed it.
    age: usize,
}

impl Sample {
    /// A day takes longer than opening a sample, so it only follows the largest one of the latest release.
    fn has_day_in_ci(&self) -> bool {
        self.age == 0 && self.scenario.name == "together"
    }

    fn name(&self) -> String {
        format!("{}-{}", self.commit, self.scenario.name)
    }
}

fn samples() -> Vec<Sample> {
    let mut samples = Vec::new();
    // The first row is the coming release.
    for (age, release) in table("docs/upgrading.md", "Releases").iter().skip(1).enumerate() {
        let (commit, version) = (&release[1], release[2].parse::<u8>().expect("a cluster version"));
        for scenario in SCENARIOS.iter().filter(|scenario| scenario.since <= version) {
            let archive = scenario.path_of(commit);
            samples.push(Sample { commit: commit.clone(), scenario, archive, age });
        }
    }
    samples
}

/// With `HFCACHE_SAMPLES_OF=COMMIT`, the samples which that release lacks are made and kept.
#[test]
#[ignore = "daily upgrades: needs the released program"]
fn what_the_release_has_stored_opens_whole() {
    require!(Namespaces);
    let Some(release) = binary::previous() else { return };
    let make_and_check = |scenario: &Scenario, archive: &Path| {
        let version = scenario.make(&release, archive);
        day::in_cluster(&mut scenario.open(archive), 1);
        version
    };
    if let Ok(commit) = std::env::var("HFCACHE_SAMPLES_OF") {
        let of_release = Vec::from_iter(samples().into_iter().filter(|sample| sample.commit == commit));
        assert!(!of_release.is_empty(), "docs/upgrading.md lists no release {commit}");
        for sample in of_release.iter().filter(|sample| !sample.archive.exists()) {
            make_and_check(sample.scenario, &sample.archive);
        }
        return;
    }
    let scratch = tempfile::tempdir().expect("create a directory");
    let mut version = FIRST;
    for scenario in &SCENARIOS {
        if scenario.since <= version {
            version = make_and_check(scenario, &scratch.path().join("sample.tar.xz"));
        }
    }
}

impl Scenario {
    fn path_of(&self, commit: &str) -> PathBuf {
        workspace().join(format!("tests/released/samples/{commit}-{}.tar.xz", self.name))
    }

    /// In namespaces, the nodes have the same addresses each time.
    fn empty_cluster(&self) -> Cluster {
        Cluster::empty(&Arc::new(Lab::new(&format!("sample-{}", self.name))), "", Some(Network::new("r")))
    }

    /// Returns the cluster version of the release.
    fn make(&self, release: &Path, archive: &Path) -> u8 {
        let mut cluster = self.empty_cluster();
        cluster.add_with(Some(release.to_owned()));
        // The default depends on the release, and one that lacks the option has this kind by default or not at all.
        let kind = if self.is_managed { "--managed" } else { "--unmanaged" };
        let help = Command::new(release).args(["node", "init", "--help"]).output().expect("run hfcache");
        let kind = String::from_utf8_lossy(&help.stdout).contains(kind).then_some(kind);
        cluster.add_node(&[kind.as_slice(), &["--name", "node1"]].concat());
        for number in 2..=NODES {
            cluster.add_node(&["--name", &format!("node{number}")]);
        }
        cluster.wait_healthy();
        let facts = (self.store)(&mut cluster);
        fs::write(outside(&cluster, "facts.json"), facts.to_string()).expect("write the facts");
        cluster.wait_healthy();
        let version = version_of(&cluster);
        cluster.stop_all();
        let mut tar = tar_in(&cluster, "--create", archive);
        // The ballast only reserves space, and a node creates it again.
        tar.args(["--xz", "--sparse", "--exclude=ballast", OUTSIDE])
            .args((1..=NODES).map(|number| format!("n{number}/data")));
        assert!(tar.status().expect("run tar").success());
        version
    }

    /// Starts the cluster of a sample, and checks it.
    fn open(&self, archive: &Path) -> Cluster {
        let mut cluster = self.empty_cluster();
        let is_unpacked = tar_in(&cluster, "--extract", archive).status().expect("run tar").success();
        assert!(is_unpacked, "cannot unpack {}; docs/dev/testing.md says how to make it", archive.display());
        for _ in 0..NODES {
            cluster.adopt_node();
        }
        let facts = fs::read(outside(&cluster, "facts.json")).expect("read the facts");
        (self.check)(&mut cluster, &serde_json::from_slice(&facts).expect("the facts are JSON"));
        cluster
    }
}

fn tar_in(cluster: &Cluster, action: &str, archive: &Path) -> Command {
    let mut tar = Command::new("tar");
    tar.args([action, "--numeric-owner", "--file"]).arg(archive).current_dir(cluster.lab().root());
    tar
}

/// Whether a program has managed caches.
fn can_manage(mut program: Command) -> bool {
    program.args(["managed", "--help"]).output().expect("run hfcache").status.success()
}

/// The first two releases do not show their cluster version, but only the second one has managed caches.
fn version_of(cluster: &Cluster) -> u8 {
    match cluster.status(0)["cluster_version"].as_u64() {
        Some(version) => version as u8,
        None if can_manage(cluster.node(0).command(&[])) => MANAGED,
        None => FIRST,
    }
}

fn outside(cluster: &Cluster, name: &str) -> String {
    cluster.lab().dir(OUTSIDE).join(name).display().to_string()
}

fn mounted(node: &Node, name: &str) -> String {
    node.path(name).display().to_string()
}

/// A program of `huggingface_hub` that a user runs on a node, after the release's `hfcache env`.
fn client(cluster: &Cluster, node: usize, user: u32, program: &str, args: &[&str]) -> Command {
    let (node, home) = (cluster.node(node), cluster.lab().dir(&format!("home-{user}")));
    chown(&home, Some(user), None).expect("give the home to its user");
    let mut command = node.program(Path::new("setpriv"));
    command.args([&format!("--reuid={user}"), &format!("--regid={user}"), "--clear-groups", "sh", "-euc"]);
    command.arg(r#"eval "$("$0" env --mount "$1")"; shift; exec "$@""#);
    command.arg(binary::previous().expect("the release")).arg(node.mount());
    command.arg(Pins::Hub2.program(program)).args(args).current_dir(&home);
    command.env_clear().env("HOME", home).env("PATH", "/usr/bin:/bin:/usr/sbin");
    command
}

/// These repeat, which keeps the archives small.
fn weights(seed: u64) -> Vec<u8> {
    Float::Bf16.weights(seed, (3 << 20) + 2)
}

/// Fails unless each fact is as it was, apart from fields that were added since.
#[track_caller]
fn assert_facts(now: &Value, earlier: &Value) {
    for (name, value) in earlier.as_object().expect("an object") {
        assert!(contains(&now[name], value), "{name} was {value}, and is {}", now[name]);
    }
}

fn contains(now: &Value, earlier: &Value) -> bool {
    match (now, earlier) {
        (Value::Object(_), Value::Object(fields)) => {
            fields.iter().all(|(name, value)| contains(&now[name], value))
        }
        (Value::Array(now), Value::Array(earlier)) => {
            now.len() == earlier.len() && now.iter().zip(earlier).all(|(now, earlier)| contains(now, earlier))
        }
        _ => now == earlier,
    }
}

/// Imports a bundle into an empty cache, so that all content must come from it. Returns that cache.
fn import_elsewhere(cluster: &Cluster, bundle: &str) -> PathBuf {
    let cache = cluster.lab().dir(&format!("cache-for-{bundle}"));
    let (from, to) = (outside(cluster, bundle), cache.display().to_string());
    cluster.node(0).call_ok(&["bundle", "import", &from, "--cache", &to, "--unsigned"]);
    cache
}

/// In the metadata, as copies and erasure-coded.
fn team_files() -> [(&'static str, Vec<u8>); 3] {
    let random = |len| Pattern::new(len, len).bytes();
    [("team/tiny", random(100)), ("team/small", random(20_000)), ("team/large", weights(1))]
}

/// Checks the content of the files on a node, and returns their attributes.
fn read_team_files(node: &Node) -> Value {
    let mut attributes = Vec::new();
    for (name, content) in team_files() {
        let path = node.path(name);
        assert!(fs::read(&path).expect("read") == content, "{name} on {}", node.name());
        assert_eq!(xattr::get(&path, "user.name").expect("get an attribute"), name.as_bytes());
        let is = fs::metadata(path).expect("stat");
        attributes.push(json!([is.mode(), is.uid(), is.gid(), is.mtime(), is.mtime_nsec()]));
    }
    attributes.into()
}

fn settings(node: &Node) -> Value {
    let shared = node.json(&["share", "ls"])[0]["path"].as_str().expect("a path").to_owned();
    json!({
        "quota": node.json(&["quota", "get", &mounted(node, "team")])["bytes"],
        "shared": shared.trim_start_matches(&node.mount().display().to_string()),
        "trash": node.json(&["trash", "retention"]),
    })
}

fn store_files(cluster: &mut Cluster) -> Value {
    let old = cluster.node(0);
    let (cache, hub) = (cluster.lab().dir("cache"), mounted(old, "hub"));
    put_repository(&cache, "model", &weights(2));
    old.call_ok(&["import", &cache.display().to_string(), "--cache", &hub]);
    old.call_ok(&["bundle", "create", "org/model", "--cache", &hub, "-o", &outside(cluster, "bundle")]);
    fs::create_dir(old.path("team")).expect("mkdir");
    for (name, content) in team_files() {
        fs::write(old.path(name), content).expect("write");
        fs::set_permissions(old.path(name), fs::Permissions::from_mode(0o640)).expect("chmod");
        xattr::set(&old.path(name), "user.name", name.as_bytes()).expect("set an attribute");
    }
    old.json(&["trash", "retention", "1d"]);
    old.json(&["quota", "set", &mounted(old, "team"), "--bytes", "1GiB"]);
    old.json(&["share", "set", &hub]);
    old.json(&["meta", "backup"]);
    json!({ "files": read_team_files(old), "settings": settings(old), "after_backup": wait::moment() })
}

fn check_files(cluster: &mut Cluster, facts: &Value) {
    // Newer backups would replace that of the release.
    for node in 0..NODES {
        cluster.node(node).set("backup=off");
    }
    cluster.start_all();
    for node in 0..NODES {
        assert_eq!(read_team_files(cluster.node(node)), facts["files"]);
    }
    let new = cluster.node(0);
    assert_facts(&settings(new), &facts["settings"]);
    let model = format!("models--org--model/snapshots/{COMMIT}/model.gguf");
    assert!(fs::read(cluster.path(2, "hub").join(&model)).expect("read the model") == weights(2));
    new.json(&["verify"]);

    fs::remove_dir_all(new.path("team")).expect("remove");
    new.json(&["meta", "check"]);
    let after_backup = facts["after_backup"].as_str().expect("a time");
    new.json(&["meta", "restore", &mounted(new, "team"), "--at", after_backup]);
    assert_eq!(read_team_files(cluster.node(1)), facts["files"]);

    assert!(
        fs::read(import_elsewhere(cluster, "bundle").join(model)).expect("read the import") == weights(2)
    );
}

fn uploaded_repo() -> String {
    format!("uid-{UPLOADER}/model")
}

fn facts_of_upload(node: &Node) -> Value {
    json!({
        "log": node.json(&["log", &uploaded_repo()]),
        "quota": node.json(&["quota", "get", "--uid", &UPLOADER.to_string()])["bytes"],
        "settings": node.json(&["managed", "status"])["settings"],
        "saved": node.json(&["status", "--wait", "5m"])["totals"]["saved"],
    })
}

/// A managed cache with a user's upload in compressed chunks, a compressed bundle of it, and a backup.
fn store_upload(cluster: &mut Cluster) -> Value {
    eventually("data is compressed", || version_of(cluster) >= 11);
    let (old, repo, weights) = (cluster.node(0), uploaded_repo(), weights(3));
    old.json(&["quota", "set", "--default", "--bytes", "1GiB"]);
    old.json(&["managed", "set", "--evict-above", "80", "--evict-to", "78"]);
    upload::model(|| curl_as_uploader(old), &format!("http://{}", old.hub()), &repo, &weights);
    let created = old.json(&["bundle", "create", &repo, "--compress", "-o", &outside(cluster, "bundle")]);
    assert_eq!(created["compressed"], true);
    let mut bundles = vec!["bundle"];
    if version_of(cluster) >= BACKUPS {
        old.json(&["bundle", "create", "--backup", "-o", &outside(cluster, "backup")]);
        bundles.push("backup");
    }
    cluster.wait_healthy();
    let facts = facts_of_upload(old);
    assert!(facts["saved"].as_u64() > Some(weights.len() as u64 / 5), "{facts}");
    assert!(facts["quota"]["used"].as_u64() >= Some(weights.len() as u64), "{facts}");
    json!({ "upload": facts, "bundles": bundles })
}

fn check_upload(cluster: &mut Cluster, facts: &Value) {
    cluster.start_all();
    assert_facts(&facts_of_upload(cluster.node(0)), &facts["upload"]);
    let mut caches: Vec<PathBuf> = (0..NODES).map(|node| cluster.path(node, "hub")).collect();
    for bundle in facts["bundles"].as_array().expect("a list") {
        caches.push(import_elsewhere(cluster, bundle.as_str().expect("a name")));
    }
    for cache in caches {
        let repo = cache.join(format!("models--uid-{UPLOADER}--model"));
        let commit = fs::read_to_string(repo.join("refs/main")).expect("read the branch");
        let file = repo.join(format!("snapshots/{commit}/model.safetensors"));
        assert!(fs::read(&file).expect("read the upload") == weights(3), "{}", file.display());
    }
    cluster.node(0).json(&["verify"]);
}

/// The first node has recovered from a lost majority, and the others have rejoined.
fn store_recovered(cluster: &mut Cluster) -> Value {
    fs::write(cluster.path(0, "before"), weights(4)).expect("write");
    cluster.stop_all();
    cluster.node(0).json(&["recover", "--yes"]);
    cluster.node_mut(0).start();
    for node in 1..NODES {
        cluster.node_mut(node).spawn();
        assert!(!cluster.node_mut(node).wait_end().success());
        cluster.node(node).json(&["node", "rejoin"]);
        cluster.node_mut(node).start();
    }
    json!({ "cluster_version": version_of(cluster) })
}

/// The cluster must work as soon as its nodes are upgraded, and at full speed once its version has risen.
fn check_recovered(cluster: &mut Cluster, facts: &Value) {
    cluster.node(0).json(&["node", "hold"]);
    cluster.start_all();
    assert!(fs::read(cluster.path(2, "before")).expect("read") == weights(4));
    day::in_cluster(cluster, 1);
    // A hold only counts in a rolling upgrade.
    let is_held = facts["cluster_version"] == wire::PREVIOUS;
    assert_eq!(version_of(cluster), if is_held { wire::PREVIOUS } else { wire::VERSION });

    cluster.node(0).json(&["node", "hold", "--release"]);
    let mut attempt = 0;
    eventually("a node creates files without the log", || {
        attempt += 1;
        let dir = cluster.path(0, &format!("attempt-{attempt}"));
        fs::create_dir(&dir).expect("mkdir");
        cluster.settle();
        fs::write(dir.join("file"), "small").expect("write");
        // The log counts from 1, and sessions number their files far above that.
        fs::metadata(dir.join("file")).expect("stat").ino() >= 1 << 40
    });
    assert_eq!(fs::read(cluster.path(2, &format!("attempt-{attempt}/file"))).expect("read"), b"small");
}
