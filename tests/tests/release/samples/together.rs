//! The sample of a cache in which all features of its release meet: downloads, eviction, pins, uploads, readers,
//! the trash, imports, a bundle, limits and requests, and from later releases folders, an alias, a lock file and a
//! withdrawal. The cache is managed, unless it is that of the first release.

use super::imports::read_as;
use super::{MANAGED, NODES, contains, mounted, outside, version_of};
use crate::released::{UPLOADER, curl_as_uploader, put_repository};
use hfcache_tests::hf::Hub;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, Node, eventually, upload, wait};
use serde_json::{Value, json};
use std::fs;

/// The cluster version that brought withdrawals, lock files, `.by-name`, and paths that outlive an eviction.
const LASTING_PATHS: u8 = 13;
/// The cluster version since which an import stays closed if the Hub does not show its repository.
const CLOSED_IMPORTS: u8 = 13;
/// The cluster version since which a folder gets a generated name instead of one of the Hub.
const GENERATED_NAMES: u8 = 15;
const TEAM: u32 = 62001;
const OTHERS: u32 = 62002;
const JOB: &str = "4713";
const LOCK_FILE: &str = "models.lock";
const WEIGHTS: &str = "model.safetensors";
/// Models of the Hub with the seeds of their weights. The release evicts all of these. `twin` has the weights of `evil`.
const EVICTED: [(&str, u64); 6] =
    [("evicted", 1), ("folder", 2), ("locked", 3), ("returned", 4), ("wanted", 5), ("twin", 9)];
const OTHER_MODELS: [(&str, u64); 4] = [("pinned", 6), ("imported", 7), ("evil", 9), ("bundled", BUNDLED)];
/// What `main` of `imported` has in the end.
const NEWER: u64 = 8;
const TUNED: u64 = 10;
const UPLOADS: [(&str, u64); 2] = [("team", 11), ("removed", 12)];
const BUNDLED: u64 = 13;
/// The weights of `org/model`, which comes from the cache of a client.
const CACHED: u64 = 14;

/// All weights have one size, so that only a hash tells them from the withdrawn ones.
fn files(seed: u64) -> [(&'static str, Pattern); 4] {
    [
        (WEIGHTS, Pattern::new(seed, 12_000)),
        ("config.json", Pattern::new(100, 300)),
        ("copy/config.json", Pattern::new(100, 300)),
        ("empty.txt", Pattern::new(0, 0)),
    ]
}

fn weights(seed: u64) -> Vec<u8> {
    files(seed)[0].1.bytes()
}

/// Starts the Hub, and makes it the upstream of the first node from its next start on.
fn start_hub(cluster: &Cluster) -> Hub {
    let repos = cluster.lab().dir("repos");
    for (name, seed) in EVICTED.into_iter().chain(OTHER_MODELS) {
        Hub::put(&repos, &format!("acme/{name}"), &files(seed));
    }
    let hub = Hub::start_in(&repos, cluster.node(0).namespace());
    cluster.node(0).set(&format!("hub.upstream={}", hub.endpoint()));
    hub
}

fn pull(node: &Node, name: &str) {
    let endpoint = format!("http://{}", node.hub());
    eventually(&format!("{name} is pulled"), || {
        node.call(&["pull", &format!("acme/{name}"), "--endpoint", &endpoint]).status.success()
    });
}

/// Runs a command for the cache of a node.
fn on_cache(node: &Node, args: &[&str]) -> String {
    node.call_ok(&[args, &["--cache", &mounted(node, "hub")]].concat())
}

fn is_stored(node: &Node, name: &str) -> bool {
    on_cache(node, &["ls", "--quiet"]).lines().any(|line| line == format!("acme/{name}"))
}

fn evict(node: &Node, names: &[&str]) {
    eventually("the models are evicted", || {
        node.call(&["evict", "--unused-for", "1s", "--yes", "--cache", &mounted(node, "hub")]);
        names.iter().all(|name| !is_stored(node, name))
    });
}

/// The snapshot of `main`, from the top of the mount.
fn snapshot(node: &Node, repo: &str) -> String {
    let dir = format!("hub/models--{}", repo.replace('/', "--"));
    let commit = fs::read_to_string(node.path(&format!("{dir}/refs/main"))).expect("read the branch");
    format!("{dir}/snapshots/{commit}")
}

fn import(cluster: &Cluster, repo: &str, seed: u64) {
    let folders = cluster.lab().dir("folders");
    Hub::put(&folders, repo, &files(seed));
    on_cache(cluster.node(0), &["import", &folders.join(repo).display().to_string(), "--as", repo]);
}

fn wanted(node: &Node) -> Value {
    let list: Value = serde_json::from_str(&on_cache(node, &["wanted", "--json"])).expect("JSON");
    let rows = list.as_array().expect("a list").iter();
    rows.map(|row| json!([row["repo"], row["revision"]])).collect()
}

/// What a cluster knows besides the content of its files.
fn kept(node: &Node) -> Value {
    let pins = fs::read_dir(node.path("hub/models--acme--pinned/.pins")).expect("list the pins");
    json!({
        "pins": Value::from_iter(pins.map(|pin| pin.expect("a pin").file_name().display().to_string())),
        "quota": node.json(&["quota", "get", &mounted(node, "hub")])["bytes"]["limit"],
        "rate": node.json(&["rate", "get", "--uid", &TEAM.to_string()])["read"],
        "trash": node.json(&["trash", "retention"])["retention"],
        "wanted": wanted(node),
    })
}

/// Brings one model as a bundle and one from the cache of a client.
fn bring_from_elsewhere(cluster: &Cluster, version: u8) {
    let (old, cache) = (cluster.node(0), cluster.lab().dir("cache"));
    let bundle = cluster.lab().dir("bundles").join("bundle").display().to_string();
    pull(old, "bundled");
    on_cache(old, &["bundle", "create", "acme/bundled", "-o", &bundle]);
    on_cache(old, &["rm", "acme/bundled", "--yes"]);
    on_cache(old, &["bundle", "import", &bundle, "--unsigned"]);
    put_repository(&cache, "model", &weights(CACHED));
    let public = (version >= CLOSED_IMPORTS).then_some("--public");
    on_cache(old, &[&["import", &cache.display().to_string()], public.as_slice()].concat());
}

pub(super) fn store(cluster: &mut Cluster) -> Value {
    // A request is recorded while there is no gateway.
    let first = cluster.node(0);
    let missing = format!("http://{}/acme/missing/resolve/main/config.json", first.hub());
    assert_ne!(upload::ask(curl_as_uploader(first), "GET", &missing, b"").0, 200);
    eventually("the request is recorded", || wanted(first) == json!([["acme/missing", "main"]]));

    let hub = start_hub(cluster);
    cluster.configure(0, &[]);
    cluster.wait_healthy();
    let (old, version) = (cluster.node(0), version_of(cluster));
    // So that the trash of the sample does not expire for ten years.
    old.json(&["trash", "retention", "3650d"]);
    old.json(&["quota", "set", &mounted(old, "hub"), "--bytes", "1GiB"]);
    old.json(&["rate", "set", "--uid", &TEAM.to_string(), "--read", "500MiB"]);
    let mut paths = serde_json::Map::new();
    let mut note = |repo: &str| paths.insert(repo.into(), snapshot(old, repo).into());

    for name in EVICTED.map(|(name, _)| name).into_iter().chain(["pinned"]) {
        pull(old, name);
        note(&format!("acme/{name}"));
    }
    on_cache(old, &["pin", "acme/pinned"]);
    if version >= MANAGED {
        old.json(&["folder", "acme/folder"]);
        old.json(&["folder", "acme/pinned"]);
        on_cache(old, &["alias", "short", "acme/pinned"]);
        note("short");
    }
    let mut evicted = EVICTED.map(|(name, _)| name).to_vec();
    if version >= LASTING_PATHS {
        let locked = mounted(old, &format!("hub/.by-name/acme/locked/{WEIGHTS}"));
        assert!(read_as(old, TEAM, &locked, &json!({ "SLURM_JOB_ID": JOB })).stdout == weights(3));
        let lock_file = old.call_ok(&["usage", "--job", JOB, "--lock", "--data", &old.data_arg()]);
        fs::write(outside(cluster, LOCK_FILE), lock_file + "\n").expect("write the lock file");
        import(cluster, "acme/imported", 7);
    }
    // Later releases keep an imported folder like an upload.
    if version == LASTING_PATHS {
        old.json(&["managed", "set", "--evict", "imports"]);
        evicted.push("imported");
    }
    evict(old, &evicted);

    if version >= LASTING_PATHS {
        old.json(&["managed", "set", "--evict", "downloads", "--deny", "bad/*"]);
        fs::read(old.path("hub/.by-name/acme/returned/config.json")).expect("bring a file back");
        hub.commit("acme/imported", &files(NEWER));
        pull(old, "imported");
        pull(old, "evil");
        old.json(&["withdraw", "acme/evil", "--reason", "malware"]);
    }
    if version >= MANAGED {
        import(cluster, "lab/tuned", TUNED);
        note("lab/tuned");
    }
    bring_from_elsewhere(cluster, version);
    note("acme/bundled");
    note("org/model");
    for (name, seed) in UPLOADS {
        let repo = format!("uid-{UPLOADER}/{name}");
        upload::model(|| curl_as_uploader(old), &format!("http://{}", old.hub()), &repo, &weights(seed));
        note(&repo);
    }
    let team = mounted(old, &format!("hub/models--uid-{UPLOADER}--team"));
    old.json(&["share", "set", &team, "--group", &TEAM.to_string()]);
    on_cache(old, &["rm", &format!("uid-{UPLOADER}/removed"), "--yes"]);
    let names = on_cache(old, &["ls", "--quiet"]);
    let generated = names.lines().find(|name| name.starts_with("imported/"));
    assert_eq!(generated.is_some(), version >= GENERATED_NAMES, "{names}");
    json!({ "version": version, "snapshots": paths, "kept": kept(old), "generated": generated })
}

/// Compares all files of a model below a directory of the mount, in a program that starts with these variables.
#[track_caller]
fn assert_model(node: &Node, dir: &str, seed: u64, variables: &Value) {
    for (name, content) in files(seed) {
        let read = read_as(node, OTHERS, &mounted(node, &format!("{dir}/{name}")), variables);
        let error = String::from_utf8_lossy(&read.stderr);
        assert!(read.status.success() && read.stdout == content.bytes(), "{dir}/{name}: {error}");
    }
}

#[track_caller]
fn assert_refused(node: &Node, dir: &str) {
    let read = read_as(node, OTHERS, &mounted(node, &format!("{dir}/{WEIGHTS}")), &json!({}));
    assert!(String::from_utf8_lossy(&read.stderr).contains("Permission denied"), "{dir}: {read:?}");
}

/// Each kind of path leads to what was evicted, although weights of the same size are withdrawn.
fn check_evicted(cluster: &Cluster, facts: &Value, snapshot: impl Fn(&str) -> String) {
    let (plain, locked) = (json!({}), cluster.node(1).json(&["env", "--lock", &outside(cluster, LOCK_FILE)]));
    assert_model(cluster.node(1), "hub/.by-name/acme/evicted", 1, &plain);
    assert_model(cluster.node(2), &snapshot("acme/folder").replace("/snapshots/", "/folders/"), 2, &plain);
    assert_model(cluster.node(1), "hub/.by-name/acme/locked", 3, &locked);
    assert_model(cluster.node(0), &snapshot("acme/returned"), 4, &plain);
    let imported = facts["generated"].as_str().unwrap_or("acme/imported");
    assert_model(cluster.node(2), &format!("hub/.by-name/{imported}"), 7, &plain);
    assert_refused(cluster.node(1), &snapshot("acme/twin"));
    assert_refused(cluster.node(2), "hub/.by-name/acme/evil");
}

pub(super) fn check(cluster: &mut Cluster, facts: &Value) {
    let hub = start_hub(cluster);
    hub.commit("acme/imported", &files(NEWER));
    cluster.start_all();
    let (new, plain) = (cluster.node(0), json!({}));
    // First, because a load that fails can add a request.
    wait::until("all is kept, once the migration has converted the requests", || {
        let now = kept(new);
        if contains(&now, &facts["kept"]) {
            Ok(())
        } else {
            Err(format!("{now} instead of {}", facts["kept"]))
        }
    });
    let saved = |repo: &str| facts["snapshots"][repo].as_str().expect("a path").to_owned();
    let has = |repo: &str| facts["snapshots"][repo].is_string();
    let has_lasting_paths = facts["version"].as_u64() >= Some(LASTING_PATHS.into());
    if has_lasting_paths {
        check_evicted(cluster, facts, saved);
        assert_model(new, &snapshot(new, "acme/imported"), NEWER, &plain);
        on_cache(new, &["pin", "acme/wanted"]);
        assert_eq!(hub.count(&format!("START acme/wanted/{WEIGHTS}")), 1, "a pin brings its files back");
    }
    for (name, seed) in EVICTED.into_iter().filter(|(name, _)| *name != "twin") {
        if !has_lasting_paths {
            pull(new, name);
        }
        assert_model(new, &saved(&format!("acme/{name}")), seed, &plain);
    }

    let restore =
        || new.json(&["trash", "restore", &mounted(new, &format!("hub/models--uid-{UPLOADER}--removed"))]);
    restore();
    for node in (0..NODES).map(|node| cluster.node(node)) {
        for (repo, seed) in
            [("acme/pinned", 6), ("short", 6), ("lab/tuned", TUNED), ("acme/bundled", BUNDLED)]
        {
            if has(repo) {
                assert_model(node, &saved(repo), seed, &plain);
            }
        }
        if has("short") {
            assert_model(node, &saved("acme/pinned").replace("/snapshots/", "/folders/"), 6, &plain);
        }
        for name in ["model.gguf", "dir/copy"].iter().filter(|_| has("org/model")) {
            let path = mounted(node, &format!("{}/{name}", saved("org/model")));
            assert!(read_as(node, OTHERS, &path, &plain).stdout == weights(CACHED), "{path}");
        }
        for (name, seed) in UPLOADS {
            let path = mounted(node, &format!("{}/{WEIGHTS}", saved(&format!("uid-{UPLOADER}/{name}"))));
            assert!(read_as(node, TEAM, &path, &plain).stdout == weights(seed), "{path}");
        }
        assert_refused(node, &saved(&format!("uid-{UPLOADER}/team")));
    }
    new.json(&["verify"]);

    // The same holds for what the program under test removes and evicts.
    let removed = format!("uid-{UPLOADER}/removed");
    on_cache(new, &["rm", &removed, "--yes"]);
    restore();
    let path = mounted(new, &format!("{}/{WEIGHTS}", saved(&removed)));
    assert!(read_as(new, OTHERS, &path, &plain).stdout == weights(12), "{path}");
    evict(new, &["evicted", "folder", "locked", "returned"]);
    assert!(is_stored(new, "pinned"));
    if has_lasting_paths {
        check_evicted(cluster, facts, saved);
    }
    new.set("hub.upstream=");
    cluster.configure(0, &[]);
    cluster.wait_healthy();
}
