//! `hfcache ls`, `import`, `verify`, `rm`, `pin` and `evict` with caches that real clients have written, in
//! the mount of a cluster and in ordinary directories.

use hfcache_tests::hf::{self, Client, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, binary, node, require, wait};
use serde_json::Value;
use std::fs::{self, File, FileTimes};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

fn files(seed: u64) -> Vec<(&'static str, Pattern)> {
    vec![
        ("config.json", Pattern::new(seed, 700)),
        ("onnx/model.onnx", Pattern::new(seed + 1, 300_000)),
        ("model.safetensors", Pattern::new(seed + 2, 3 << 20)),
    ]
}

/// A cache with one repository from each generation of clients.
struct Clients {
    hub: Hub,
    cache: PathBuf,
    home: PathBuf,
}

const REPOS: [(&str, Pins, u64); 3] =
    [("acme/v0", Pins::Hub0, 10), ("acme/v1", Pins::Hub1, 20), ("acme/v2", Pins::Newest, 30)];

impl Clients {
    fn new(scratch: &Path) -> Self {
        let repos = scratch.join("repos");
        for (repo, _, seed) in REPOS {
            Hub::put(&repos, repo, &files(seed));
        }
        let cache = scratch.join("cache");
        let home = scratch.join("home");
        let clients = Self { hub: Hub::start(&repos), cache, home };
        for (repo, pins, seed) in REPOS {
            hf::check_snapshot(&clients.with(pins, &clients.cache).fetch(&[repo]), &files(seed));
        }
        clients
    }

    fn with(&self, pins: Pins, cache: &Path) -> Client {
        Client::new(pins, &self.hub, cache, &self.home)
    }
}

/// Runs a command on a cache. Returns its exit status and output, and what it said on stderr.
fn run(mut command: Command, cache: &Path, args: &[&str]) -> (Option<i32>, String, String) {
    command.args(args).arg("--cache").arg(cache).stdin(Stdio::null());
    let output = node::run(command, wait::HANGS_AFTER).unwrap_or_else(|| panic!("{args:?} hangs"));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

/// Runs a command with `--json`.
#[track_caller]
fn json(status: i32, cache: &Path, args: &[&str]) -> Value {
    let (code, out, err) = run(Command::new(binary::hfcache()), cache, &[args, &["--json"]].concat());
    assert_eq!(code, Some(status), "{args:?}: {out}{err}");
    serde_json::from_str(&out).unwrap_or_else(|error| panic!("{args:?}: {error}: {out}{err}"))
}

/// The files with the content of a repository.
fn blobs(cache: &Path, repo: &str) -> Vec<PathBuf> {
    let dir = cache.join(format!("models--{}", repo.replace('/', "--"))).join("blobs");
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
    entries.map(|entry| entry.expect("list the blobs").path()).collect()
}

/// The size of all content.
fn held(cache: &Path) -> u64 {
    let all = REPOS.iter().flat_map(|(repo, ..)| blobs(cache, repo));
    all.map(|blob| fs::metadata(blob).expect("get the size of a blob").len()).sum()
}

fn names(listed: &Value) -> Vec<&str> {
    listed.as_array().expect("a list").iter().map(|repo| repo["repo"].as_str().expect("a name")).collect()
}

fn flip_a_byte(path: &Path) {
    let file = File::options().read(true).write(true).open(path).expect("open a blob");
    let mut byte = [0];
    file.read_exact_at(&mut byte, 100).expect("read a byte");
    file.write_all_at(&[byte[0] ^ 1], 100).expect("change the byte");
}

/// The blob of the only file in a subdirectory.
fn model(cache: &Path, repo: &str) -> PathBuf {
    let snapshots = cache.join(format!("models--{}/snapshots", repo.replace('/', "--")));
    let commit = fs::read_dir(snapshots)
        .expect("list snapshots")
        .next()
        .expect("there is one")
        .expect("list snapshots");
    fs::canonicalize(commit.path().join("onnx/model.onnx")).expect("follow the link")
}

#[test]
fn a_cache_moves_into_a_cluster() {
    require!(Root);
    let mut cluster = Cluster::start("cache", 2);
    let clients = Clients::new(&cluster.lab().dir("client"));
    let [hub, other] = [0, 1].map(|node| cluster.path(node, "hub"));
    let from = clients.cache.to_str().expect("a UTF-8 path");

    // Two nodes run on this machine, so the command cannot know which one is meant.
    let asked = cluster.node(0).call(&["ls"]);
    let reason = String::from_utf8_lossy(&asked.stderr).into_owned();
    assert!(!asked.status.success() && reason.contains("choose one with --mount"), "{reason}");

    let imported = json(0, &hub, &["import", from]);
    assert_eq!(names(&imported), REPOS.map(|(repo, ..)| repo));
    assert_eq!(held(&other), held(&clients.cache));
    assert!(
        json(0, &hub, &["import", from]).as_array().expect("a list").iter().all(|repo| repo["copied"] == 0)
    );
    for (repo, _, seed) in REPOS {
        for pins in [Pins::Hub0, Pins::Newest] {
            let seen = clients.with(pins, &other).offline().fetch(&[repo]);
            hf::check_snapshot(&seen, &files(seed));
        }
    }

    other_nodes_have_copies_before_a_job_starts(&mut cluster);

    assert_eq!(json(0, &other, &["verify"])["files"], 9);
    // Root can only change a blob while that has another name.
    let blob = model(&hub, "acme/v1");
    let aside = blob.with_extension("x");
    fs::rename(&blob, &aside).expect("rename a blob");
    flip_a_byte(&aside);
    fs::rename(&aside, &blob).expect("rename a blob");
    let found = json(1, &other, &["verify", "--remove"]);
    let [damaged] = found["defective"].as_array().expect("a list").as_slice() else { panic!("{found}") };
    assert_eq!((&damaged["repo"], &damaged["path"]), (&"acme/v1".into(), &"onnx/model.onnx".into()));
    assert_eq!(json(1, &hub, &["verify", "acme/v1"])["defective"][0]["defect"], "missing");

    // In a shared directory, the commands work on the files, and the next job downloads only this one.
    cluster.node(0).json(&["managed", "off"]);
    hf::check_snapshot(&clients.with(Pins::Hub1, &hub).fetch(&["acme/v1"]), &files(20));
    assert_eq!(clients.hub.count("START acme/v1/onnx/model.onnx"), 2);
    assert_eq!(clients.hub.count("START acme/v1/model.safetensors"), 1);

    let before = held(&other);
    let removed = json(0, &hub, &["rm", "acme/v0", "--yes"]);
    assert_eq!(removed[0]["bytes"].as_u64(), Some(before - held(&other)));
    assert_eq!(names(&json(0, &other, &["ls"])), ["acme/v1", "acme/v2"]);

    // Both were not used for long, but one is pinned on the other node.
    let then = SystemTime::now() - Duration::from_secs(10 * 86_400);
    for blob in ["acme/v1", "acme/v2"].iter().flat_map(|repo| blobs(&hub, repo)) {
        let file = File::open(blob).expect("open a blob");
        file.set_times(FileTimes::new().set_accessed(then)).expect("set the access time");
    }
    json(0, &other, &["pin", "acme/v1@main"]);
    let before = held(&other);
    let removed = json(0, &hub, &["evict", "--unused-for", "5d", "--yes"]);
    assert_eq!(
        (names(&removed), removed[0]["bytes"].as_u64()),
        (vec!["acme/v2"], Some(before - held(&other)))
    );
    assert_eq!(names(&json(0, &other, &["ls"])), ["acme/v1"]);
}

fn other_nodes_have_copies_before_a_job_starts(cluster: &mut Cluster) {
    let model = model(&cluster.path(1, "hub"), REPOS[0].0);
    let size = fs::metadata(&model).expect("get the size of a model").len();
    cluster.make_cold(1);
    let fetched = |cluster: &Cluster| {
        let metrics =
            cluster.node(1).call_ok(&["status", "--metrics", "--data", &cluster.node(1).data_arg()]);
        let line = metrics.lines().find_map(|line| line.strip_prefix("hfcache_fetch_bytes_total "));
        line.map_or(0, |value| value.parse::<u64>().expect("a number"))
    };
    let start = fetched(cluster);
    let copied = |cluster: &Cluster| {
        let listed = json(0, &cluster.path(0, "hub"), &["ls", REPOS[0].0, "--copies"]);
        let copies = listed[0]["copies"].as_array().expect("a list").clone();
        copies.iter().find(|copy| copy["node"] == 2).and_then(|copy| copy["bytes"].as_u64())
    };
    assert_eq!(copied(cluster), None);
    let args = ["warm", REPOS[0].0, "--nodes", "all", "--include", "*.onnx"];
    let warmed = cluster.node(0).json(&args);
    assert!(warmed.as_array().is_some_and(|nodes| nodes.len() == 2), "{warmed}");
    assert_eq!(copied(cluster), Some(size));
    let warm = fetched(cluster);
    assert!(warm >= start + size, "fetched {start}, then {warm}");
    assert_eq!(fs::read(&model).expect("read a model").len() as u64, size);
    assert_eq!(fetched(cluster), warm, "nothing is left to fetch");
    let (status, _, reason) = cluster.node(0).tell(&["warm", "acme/unknown"]);
    assert!(status == Some(1) && reason.contains("hfcache ls"), "{reason}");
}

#[test]
fn caches_of_all_clients_are_understood() {
    let temporary = tempfile::tempdir().expect("create a directory");
    let scratch = temporary.path().to_owned();
    let clients = Clients::new(&scratch);
    let cache = &clients.cache;
    let listed = json(0, cache, &["ls"]);
    assert_eq!(names(&listed), REPOS.map(|(repo, ..)| repo));
    for repo in listed.as_array().expect("a list") {
        let size: u64 = files(0).iter().map(|(_, content)| content.len).sum();
        assert_eq!(
            (repo["size"].as_u64(), &repo["revisions"][0]["refs"][0]),
            (Some(size), &"main".into()),
            "{repo}"
        );
    }
    assert_eq!(listed[2]["revisions"][0]["complete"], true);
    assert_eq!(json(0, cache, &["verify"])["files"], 9);

    // A second commit shares most of its content with the first one.
    clients.hub.commit("acme/v2", &[("config.json", Pattern::new(99, 701))]);
    let client = clients.with(Pins::Newest, cache);
    client.fetch(&["acme/v2"]);
    let revisions = json(0, cache, &["ls", "acme/v2"])[0]["revisions"].clone();
    let old = revisions.as_array().expect("a list").iter().find(|of| of["refs"] == serde_json::json!([]));
    let old =
        format!("acme/v2@{}", old.expect("the old one has no branch")["commit"].as_str().expect("a commit"));
    assert_eq!(json(0, cache, &["rm", &old, "--yes"])[0]["bytes"], 700);
    client.offline().fetch(&["acme/v2"]);
    let known = hf::successful_output(&hf::end(hf::start(client.hf(&["cache", "ls", "--format", "json"]))));
    assert!(REPOS.iter().all(|(repo, ..)| known.contains(repo)), "{known}");

    left_out_for_others(cache);
}

/// What others keep private is no error.
fn left_out_for_others(cache: &Path) {
    require!(Root);
    let private = cache.join("models--acme--v0");
    fs::set_permissions(&private, fs::Permissions::from_mode(0o700)).expect("make a repository private");
    // Others cannot reach the build directory.
    let program = cache.join("../hfcache");
    fs::copy(binary::hfcache(), &program).expect("copy the program");
    let mut command = Command::new("setpriv");
    command.args(["--reuid=1001", "--regid=1001", "--clear-groups"]).arg(&program);
    let (code, out, err) = run(command, cache, &["ls", "-q"]);
    assert_eq!((code, out.as_str()), (Some(0), "acme/v1\nacme/v2\n"), "{err}");
    assert_eq!(err, "");
}
