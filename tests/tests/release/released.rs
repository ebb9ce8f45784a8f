//! What was released keeps working: the interface that `tests/released` lists, and what the released program
//! has stored. `scripts.rs` does the same for the fields of `--json`, and `node/tests/cli.rs` for commands
//! and options.

use hfcache_tests::binary::{self, workspace};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Checks, Cluster, http, released, xattr};
use serde_json::json;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;

const COMMIT: &str = "1111111111111111111111111111111111111111";
const WEIGHTS: Pattern = Pattern::new(1, (5 << 20) + 3);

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
POST /api/{type}s/org/model/pull/main/model.gguf
HEAD /{prefix}org/model/resolve/main/model.gguf
GET /{prefix}org/model/resolve/main/model.gguf
GET /api/{type}s/org/new/auth-check/write
GET /api/{type}s/org/new/xet-write-token/main
PUT /api/{type}s/org/new/settings {"private":false}
POST /api/{type}s/org/new/preupload/main {"files":[{"path":"a","sample":"","size":0}]}
POST /{prefix}org/new.git/info/lfs/objects/batch {"operation":"upload","objects":[]}
POST /api/{type}s/org/new/commit/main {"key":"header","value":{"summary":"Add a"}}{newline}{"key":"file","value":{"path":"a","content":"YQ==","encoding":"base64"}}
POST /api/{type}s/org/model/lfs-files/duplicate {"target":{"type":"{type}","name":"org/new"},"files":[]}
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
    let mut present = BTreeSet::new();
    for (kind, prefix) in
        [("model", ""), ("dataset", "datasets/"), ("space", "spaces/"), ("kernel", "kernels/")]
    {
        put_repository(&cluster.path(0, "hub"), kind);
        for request in REQUESTS.trim().replace("{type}", kind).replace("{prefix}", prefix).lines() {
            let mut parts = request.splitn(3, ' ');
            let [method, path, body] = std::array::from_fn(|_| parts.next().unwrap_or_default());
            let asked = path.replace("{sha256}", &WEIGHTS.sha256());
            let body = body.replace("{newline}", "\n");
            let headers = "Content-Type: application/json\r\n";
            let reply = http::ask(cluster.node(0).hub(), method, &asked, headers, body.as_bytes());
            assert_ne!(reply.status, 404, "{request}: {}", String::from_utf8_lossy(&reply.body));
            present.insert(format!("{method} {path} {}", reply.status));
        }
    }
    released::check("routes", &present);
}

#[test]
fn what_the_release_has_stored_opens_whole() {
    let Some(release) = binary::previous() else { return };
    let mut cluster = Cluster::start_older("release", 3, Some(release));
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

    cluster.stop_all();
    (0..3).for_each(|node| cluster.node_mut(node).install(None));
    cluster.start_all();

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
    new.json(&["meta", "restore", &team, "--at", "1s"]);
    is_whole(1);

    new.call_ok(&["rm", "org/model", "--cache", &hub, "--yes"]);
    new.call_ok(&["bundle", "import", &bundle, "--cache", &hub, "--unsigned"]);
    let weights = cluster.path(2, &format!("hub/models--org--model/snapshots/{COMMIT}/model.gguf"));
    assert!(fs::read(weights).expect("read the imported model") == WEIGHTS.bytes());
}
