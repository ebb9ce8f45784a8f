//! What was released keeps working: the interface that `tests/released` lists, and what the released program
//! has stored. `scripts.rs` does the same for the fields of `--json`, and `node/tests/cli.rs` for commands
//! and options.

use hfcache_base::Feature;
use hfcache_tests::binary::{self, workspace};
use hfcache_tests::pattern::{Float, Pattern, sha256_file};
use hfcache_tests::{Checks, Cluster, Lab, Need, Node, http, released, require, wait, xattr};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

const COMMIT: &str = "1111111111111111111111111111111111111111";
const WEIGHTS: Pattern = Pattern::new(1, (5 << 20) + 3);
/// The user and group that upload. Without an account, their namespace is `uid-61001`.
const UPLOADER: u32 = 61_001;
/// The kinds of repositories, each with the prefix of its files.
const KINDS: [(&str, &str); 4] =
    [("model", ""), ("dataset", "datasets/"), ("space", "spaces/"), ("kernel", "kernels/")];

/// Requests in an order in which they work: method, path and body. The addresses for uploads are made up, so
/// the endpoint refuses them; without their routes, it would not find them.
const REQUESTS: &str = r#"
GET /
GET /status.css
GET /status.js
GET /status.json
GET /common.js
GET /catalogue
GET /catalogue.js
GET /catalogue.json
GET /space
GET /space.js
GET /metrics
GET /api/organizations/org/overview
GET /api/whoami-v2
GET /api/agent-harnesses
HEAD /api/telemetry/topic
POST /api/validate-yaml {"content":"---\nlicense: mit\n---\n"}
GET /v2/org/model/manifests/latest
GET /v2/org/model/blobs/sha256:{sha256}
POST /api/repos/create {"name":"new","organization":"org","type":"{type}"}
GET /api/{type}s
GET /api/{type}s/org/model
GET /api/{type}s/org/model/revision/main
GET /api/{type}s/org/model/tree/main
GET /api/{type}s/org/model/tree/main/dir
GET /api/{type}s/org/model/refs
GET /api/{type}s/org/model/commits/main
GET /api/{type}s/org/model/auth-check
GET /api/{type}s/org/model/xet-read-token/main
POST /api/{type}s/org/model/paths-info/main {"paths":["model.gguf"]}
POST /api/{type}s/org/model/reserve-space/main 11
POST /api/{type}s/org/model/pull/main/model.gguf
HEAD /{prefix}org/model/resolve/main/model.gguf
GET /{prefix}org/model/resolve/main/model.gguf
GET /-/mounted/api/{type}s/org/model
HEAD /-/mounted/{prefix}org/model/resolve/main/model.gguf
GET /api/{type}s/org/new/auth-check/write
GET /api/{type}s/org/new/xet-write-token/main
PUT /api/{type}s/org/new/settings {"private":false}
POST /api/{type}s/org/new/preupload/main {"files":[{"path":"a","sample":"","size":0}]}
POST /{prefix}org/new.git/info/lfs/objects/batch {"operation":"upload","objects":[]}
POST /api/{type}s/org/new/commit/main {"key":"header","value":{"summary":"Add a"}}{newline}{"key":"file","value":{"path":"a","content":"YQ==","encoding":"base64"}}
POST /api/{type}s/org/model/lfs-files/duplicate {"target":{"type":"{type}","name":"org/new"},"files":[]}
GET /api/{type}s/org/new/lfs-files
POST /api/{type}s/org/new/lfs-files/batch {"deletions":{"sha":[],"rewriteHistory":true}}
POST /api/{type}s/org/new/discussions {"title":"Change a","pullRequest":true}
GET /api/{type}s/org/new/discussions
GET /api/{type}s/org/new/discussions/1
POST /api/{type}s/org/new/discussions/1/comment {"comment":"Thanks"}
POST /api/{type}s/org/new/super-squash/main {"message":"Squash"}
POST /api/{type}s/org/new/branch/other {}
DELETE /api/{type}s/org/new/branch/other
POST /api/{type}s/org/new/tag/main {"tag":"v1"}
DELETE /api/{type}s/org/new/tag/v1
POST /api/repos/move {"fromRepo":"org/new","toRepo":"org/moved","type":"{type}"}
DELETE /api/repos/delete {"name":"moved","organization":"org","type":"{type}"}
GET /api/downloads/models--org--model.1.1.00/v2/reconstructions/{sha256}
GET /api/downloads/models--org--model.1.1.00/xorbs/{sha256}/0
PUT /api/uploads/models--org--model.1.1.00/lfs/{sha256}
POST /api/uploads/models--org--model.1.1.00/verify
POST /api/uploads/models--org--model.1.1.00/v1/xorbs/default/{sha256}
POST /api/uploads/models--org--model.1.1.00/v1/shards"#;

/// Requests about a gated repository, which only a user that the node can identify may send.
const GATE_REQUESTS: &str = r#"
POST /api/repos/create {"name":"gated","organization":"uid-61001","type":"{type}"}
PUT /api/{type}s/uid-61001/gated/settings {"gated":"manual"}
POST /{prefix}uid-61001/gated/ask-access
POST /api/{type}s/uid-61001/gated/user-access-request/grant {"user":"uid-61002"}
POST /api/{type}s/uid-61001/gated/user-access-request/handle {"user":"uid-61002","status":"rejected"}
GET /api/{type}s/uid-61001/gated/user-access-request/pending
GET /api/{type}s/uid-61001/gated/user-access-request/accepted
GET /api/{type}s/uid-61001/gated/user-access-request/rejected"#;

/// Writes `org/model` into a cache, like a client.
fn put_repository(cache: &Path, kind: &str) {
    let repo = cache.join(format!("{kind}s--org--model"));
    let snapshot = repo.join("snapshots").join(COMMIT);
    let blob = WEIGHTS.sha256();
    for dir in [repo.join("refs"), repo.join("blobs"), repo.join("trees"), snapshot.join("dir")] {
        fs::create_dir_all(dir).expect("create a directory of the cache");
    }
    WEIGHTS.write(&repo.join("blobs").join(&blob)).expect("write a blob");
    symlink(format!("../../blobs/{blob}"), snapshot.join("model.gguf")).expect("link a blob");
    symlink(format!("../../../blobs/{blob}"), snapshot.join("dir/copy")).expect("link a blob");
    let file = json!({ "size": WEIGHTS.len, "blob_id": COMMIT, "lfs_sha256": blob, "lfs_size": WEIGHTS.len });
    let tree = json!({ "format_version": 1, "files": { "model.gguf": file, "dir/copy": file } });
    fs::write(repo.join(format!("trees/{COMMIT}.json")), tree.to_string()).expect("write the list of files");
    fs::write(repo.join("refs/main"), COMMIT).expect("write the branch");
}

fn text(path: &str) -> String {
    fs::read_to_string(workspace().join(path)).unwrap_or_else(|error| panic!("read {path}: {error}"))
}

/// `tidy.rs` keeps the page equal to the code, which emits some metrics only after rare events.
#[test]
fn metrics_are_kept() {
    let page = text("docs/monitoring.md");
    let names = page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    released::check("metrics", &names.filter(|name| name.starts_with("hfcache_")).map(Into::into).collect());
}

#[test]
fn ansible_variables_are_kept() {
    let specs = text("deploy/ansible/roles/hfcache/meta/argument_specs.yml");
    let keys = specs.lines().filter_map(|line| line.trim().strip_suffix(':'));
    released::check("variables", &keys.filter(|key| key.starts_with("hfcache_")).map(Into::into).collect());
}

#[test]
fn keys_and_routes_are_kept() {
    let cluster = Cluster::start("interface", 1);
    let mut checks = Checks::default();
    checks.run("keys", || keys(&cluster));
    checks.run("routes", || routes(&cluster));
    checks.finish();
}

/// A key counts if `config set` accepts it with its present value.
fn keys(cluster: &Cluster) {
    let node = cluster.node(0);
    let mut present = BTreeSet::new();
    let mut todo = vec![(String::new(), node.json(&["config", "show"]))];
    while let Some((key, value)) = todo.pop() {
        if let Some(table) = value.as_object() {
            let inside = |name| format!("{key}.{name}").trim_start_matches('.').to_owned();
            todo.extend(table.iter().map(|(name, value)| (inside(name), value.clone())));
            continue;
        }
        let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let (code, _, output) = node.tell(&["config", "set", &format!("{key}={value}"), "--dry-run"]);
        assert_eq!(code, Some(0), "{key}={value}: {output}");
        present.insert(key);
    }
    released::check("keys", &present);
}

fn routes(cluster: &Cluster) {
    let node = cluster.node(0);
    let as_this_user = |method: &str, path: &str, body: &[u8]| {
        let reply = http::ask(node.hub(), method, path, "Content-Type: application/json\r\n", body);
        (reply.status, reply.body)
    };
    let as_uploader = |method: &str, path: &str, body: &[u8]| {
        ask_as_uploader(method, &format!("http://{}{path}", node.hub()), body)
    };
    for (kind, _) in KINDS {
        put_repository(&node.path("hub"), kind);
    }
    let mut present = send_all(REQUESTS, as_this_user);
    // Only a managed cache has a report of its space.
    node.json(&["managed", "on"]);
    present.extend(send_all("GET /space.json", as_this_user));
    let can_change_user = Need::Root.is_met();
    if can_change_user {
        present.extend(send_all(GATE_REQUESTS, as_uploader));
    }
    let is_skipped = |line: &str| !can_change_user && line.contains("/uid-61001/gated/");
    released::check_with("routes", &present, |line| present.contains(line) || is_skipped(line));
}

/// Sends the requests for each kind of repository. Returns each method and path with its status.
fn send_all(requests: &str, ask: impl Fn(&str, &str, &[u8]) -> (u16, Vec<u8>)) -> BTreeSet<String> {
    let mut present = BTreeSet::new();
    for (kind, prefix) in KINDS {
        for request in requests.trim().replace("{type}", kind).replace("{prefix}", prefix).lines() {
            let mut parts = request.splitn(3, ' ');
            let [method, path, body] = std::array::from_fn(|_| parts.next().unwrap_or_default());
            let asked = path.replace("{sha256}", &WEIGHTS.sha256());
            let (status, reply) = ask(method, &asked, body.replace("{newline}", "\n").as_bytes());
            assert_ne!(status, 404, "{request}: {}", String::from_utf8_lossy(&reply));
            present.insert(format!("{method} {path} {status}"));
        }
    }
    present
}

/// Sends a request as [`UPLOADER`]. Returns the status and the body of the reply.
fn ask_as_uploader(method: &str, url: &str, body: &[u8]) -> (u16, Vec<u8>) {
    let mut curl = Command::new("curl");
    curl.args(["-q", "-sS", "--noproxy", "*", "--max-time", "60", "-w", "%{http_code}", "-X", method, url]);
    curl.args(["-H", "Content-Type: application/json", "--data-binary", "@-"]).uid(UPLOADER).gid(UPLOADER);
    let mut curl = curl.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("start curl");
    curl.stdin.take().expect("a pipe").write_all(body).expect("pass the body to curl");
    let mut output = curl.wait_with_output().expect("wait for curl");
    assert!(output.status.success(), "{method} {url}: {}", output.status);
    let status = output.stdout.split_off(output.stdout.len() - 3);
    (String::from_utf8_lossy(&status).parse().expect("a status"), output.stdout)
}

#[test]
fn what_the_release_has_stored_opens_whole() {
    let Some(release) = binary::previous() else { return };
    let cluster = Cluster::start_older("release", 3, Some(release.clone()));
    // Releases that do not show their cluster version have neither compression nor payers.
    let version = cluster.status(0)["cluster_version"].as_u64();
    files_and_settings_open_whole(cluster);
    if version.is_some_and(|version| Feature::Compression.is_in(version as u8)) {
        compressed_uploads_open_whole(release);
    }
}

/// Stops all nodes, and starts them with the program under test.
fn replace_program(cluster: &mut Cluster) {
    cluster.stop_all();
    (0..cluster.len()).for_each(|node| cluster.node_mut(node).install(None));
    cluster.start_all();
}

fn files_and_settings_open_whole(mut cluster: Cluster) {
    let outside = cluster.lab().dir("outside");
    let [cache, bundle] = ["cache", "bundle"].map(|name| outside.join(name).display().to_string());
    let [hub, team] = ["hub", "team"].map(|name| cluster.path(0, name).display().to_string());
    // In the metadata, as copies and erasure-coded.
    let files = [100, 100_000, 3 << 20].map(|len| (format!("team/{len}"), Pattern::new(len, len)));
    let old = cluster.node(0);
    put_repository(Path::new(&cache), "model");
    old.call_ok(&["import", &cache, "--cache", &hub]);
    old.call_ok(&["bundle", "create", "org/model", "--cache", &hub, "-o", &bundle]);
    fs::create_dir(&team).expect("mkdir");
    for (name, content) in &files {
        content.write(&old.path(name)).expect("write");
        fs::set_permissions(old.path(name), fs::Permissions::from_mode(0o640)).expect("chmod");
        xattr::set(&old.path(name), "user.name", name.as_bytes()).expect("set an attribute");
    }
    old.json(&["trash", "retention", "1d"]);
    old.json(&["quota", "set", &team, "--bytes", "1GiB"]);
    old.json(&["share", "set", &hub]);
    old.json(&["meta", "backup"]);
    let settings = |cluster: &Cluster| {
        let node = cluster.node(0);
        let quota = node.json(&["quota", "get", &team])["bytes"].clone();
        (quota, node.json(&["share", "ls"])[0]["path"].clone(), node.json(&["trash", "retention"]))
    };
    let attributes = |path: &Path| {
        let found = fs::metadata(path).expect("stat");
        (found.mode(), found.uid(), found.gid(), found.mtime(), found.mtime_nsec())
    };
    let set = settings(&cluster);
    let had = files.each_ref().map(|(name, _)| attributes(&old.path(name)));

    replace_program(&mut cluster);
    let before_removal = wait::moment();

    let is_whole = |node: usize| {
        for ((name, content), had) in files.iter().zip(had) {
            let path = cluster.path(node, name);
            assert!(fs::read(&path).expect("read") == content.bytes(), "{name} on node {node}");
            assert_eq!(attributes(&path), had, "{name} on node {node}");
            assert_eq!(xattr::get(&path, "user.name").expect("get an attribute"), name.as_bytes());
        }
    };
    (0..3).for_each(is_whole);
    assert_eq!(settings(&cluster), set);
    let new = cluster.node(0);
    new.call_ok(&["verify", "--cache", &hub]);

    fs::remove_dir_all(&team).expect("remove");
    new.json(&["meta", "check"]);
    new.json(&["meta", "restore", &team, "--at", &before_removal]);
    is_whole(1);

    new.call_ok(&["rm", "org/model", "--cache", &hub, "--yes"]);
    new.call_ok(&["bundle", "import", &bundle, "--cache", &hub, "--unsigned"]);
    let weights = cluster.path(2, &format!("hub/models--org--model/snapshots/{COMMIT}/model.gguf"));
    assert!(fs::read(weights).expect("read the imported model") == WEIGHTS.bytes());
}

/// Creates a repository as [`UPLOADER`], with this file as `model.safetensors`.
fn upload(node: &Node, repo: &str, file: &Path) {
    let send = |method: &str, url: &str, body: &[u8]| -> Value {
        let (status, reply) = ask_as_uploader(method, url, body);
        assert_eq!(status, 200, "{method} {url}: {}", String::from_utf8_lossy(&reply));
        serde_json::from_slice(&reply).unwrap_or_default()
    };
    let post =
        |path: &str, body: String| send("POST", &format!("http://{}/{path}", node.hub()), body.as_bytes());
    let (owner, name) = repo.split_once('/').expect("a namespace");
    post("api/repos/create", json!({ "organization": owner, "name": name }).to_string());
    let oid = sha256_file(file).expect("hash the weights");
    let size = fs::metadata(file).expect("stat").len();
    let batch = json!({ "operation": "upload", "objects": [{ "oid": oid, "size": size }] });
    let batch = post(&format!("{repo}.git/info/lfs/objects/batch"), batch.to_string());
    let address = batch["objects"][0]["actions"]["upload"]["href"].as_str().expect("an address");
    send("PUT", address, &fs::read(file).expect("read the weights"));
    let header = json!({ "key": "header", "value": { "summary": "Add the weights" } });
    let added = json!({ "path": "model.safetensors", "algo": "sha256", "oid": oid, "size": size });
    let added = json!({ "key": "lfsFile", "value": added });
    post(&format!("api/models/{repo}/commit/main"), format!("{header}\n{added}"));
}

/// Covers a managed cache with a user's upload, its compressed chunks, and a compressed bundle of it.
fn compressed_uploads_open_whole(release: PathBuf) {
    require!(Root);
    let mut cluster = Cluster::empty(&Arc::new(Lab::new("release-managed")), "", None);
    cluster.add_with(Some(release));
    cluster.add_node(&["--managed"]);
    cluster.grow_to(3);
    let outside = cluster.lab().dir("outside");
    let bundle = outside.join("bundle").display().to_string();
    let hub = cluster.path(0, "hub").display().to_string();
    let uid = UPLOADER.to_string();
    let repo = format!("uid-{uid}/model");
    let weights = Float::Bf16.weights(1, 12 << 20);
    fs::write(outside.join("weights"), &weights).expect("write the weights");

    let old = cluster.node(0);
    old.json(&["quota", "set", "--default", "--bytes", "1GiB"]);
    old.json(&["managed", "set", "--evict-above", "80", "--evict-to", "78"]);
    upload(old, &repo, &outside.join("weights"));
    let created = old.json(&["bundle", "create", &repo, "--cache", &hub, "--compress", "-o", &bundle]);
    assert_eq!(created["compressed"], true);
    let recorded = |node: &Node| {
        json!({
            "log": node.json(&["log", &repo, "--cache", &hub]),
            "quota": node.json(&["quota", "get", "--uid", &uid])["bytes"],
            "settings": node.json(&["managed", "status"])["settings"],
            "saved": node.json(&["status"])["totals"]["saved"],
        })
    };
    cluster.wait_healthy();
    let before = recorded(old);
    assert!(before["saved"].as_u64() > Some(weights.len() as u64 / 5), "{before}");
    assert!(before["quota"]["used"].as_u64() >= Some(weights.len() as u64), "{before}");

    replace_program(&mut cluster);
    cluster.wait_healthy();

    let new = cluster.node(0);
    let after = recorded(new);
    for (name, value) in before.as_object().expect("an object") {
        assert!(contains(&after[name], value), "{name} was {value}, and is {}", after[name]);
    }
    let repo_dir = format!("hub/models--uid-{uid}--model");
    let commit = fs::read_to_string(new.path(&format!("{repo_dir}/refs/main"))).expect("read the branch");
    let file = format!("{repo_dir}/snapshots/{commit}/model.safetensors");
    for node in 0..3 {
        assert!(fs::read(cluster.path(node, &file)).expect("read the upload") == weights, "on node {node}");
    }
    new.call_ok(&["verify", "--cache", &hub]);

    // Another cache has none of the content, so all of it must come from the bundle.
    let empty = cluster.lab().dir("empty");
    fs::create_dir(empty.join("hub")).expect("mkdir");
    new.call_ok(&[
        "bundle",
        "import",
        &bundle,
        "--cache",
        &empty.join("hub").display().to_string(),
        "--unsigned",
    ]);
    assert!(fs::read(empty.join(&file)).expect("read the imported model") == weights);
}

/// Whether a value equals an earlier one, apart from fields that were added since.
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
