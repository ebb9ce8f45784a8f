//! The interface that `tests/released` lists keeps working. `scripts.rs` checks the fields of `--json`, and
//! `cli/tests/cli.rs` the commands and options.

use hfcache_tests::binary::workspace;
use hfcache_tests::pattern::{Pattern, hex};
use hfcache_tests::{Checks, Cluster, Need, Node, http, released, upload};
use serde_json::json;
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

pub const COMMIT: &str = "1111111111111111111111111111111111111111";
const WEIGHTS: Pattern = Pattern::new(1, (5 << 20) + 3);
/// The user and group that upload. Without an account, their namespace is `uid-61001`.
pub const UPLOADER: u32 = 61_001;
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
GET /usage
GET /usage.js
GET /preview.txt
GET /verdict.json
GET /saving.json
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
GET /{prefix}org/model/raw/main/model.gguf
GET /{prefix}org/model.git/info/refs?service=git-upload-pack
POST /{prefix}org/model.git/git-upload-pack 0014command=ls-refs{newline}0000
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
pub fn put_repository(cache: &Path, kind: &str, weights: &[u8]) {
    let repo = cache.join(format!("{kind}s--org--model"));
    let snapshot = repo.join("snapshots").join(COMMIT);
    let blob = hex(&Sha256::digest(weights));
    for dir in [repo.join("refs"), repo.join("blobs"), repo.join("trees"), snapshot.join("dir")] {
        fs::create_dir_all(dir).expect("create a directory of the cache");
    }
    fs::write(repo.join("blobs").join(&blob), weights).expect("write a blob");
    symlink(format!("../../blobs/{blob}"), snapshot.join("model.gguf")).expect("link a blob");
    symlink(format!("../../../blobs/{blob}"), snapshot.join("dir/copy")).expect("link a blob");
    let file =
        json!({ "size": weights.len(), "blob_id": COMMIT, "lfs_sha256": blob, "lfs_size": weights.len() });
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
    let page = text("docs/reference/metrics.md");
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
    // The routes were recorded in a shared directory, which is then converted.
    let cluster = Cluster::start_with("interface", 1, &["--unmanaged"]);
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
        let headers = "Content-Type: application/json\r\nGit-Protocol: version=2\r\n";
        let reply = http::ask(node.hub(), method, path, headers, body);
        (reply.status, reply.body)
    };
    let as_uploader = |method: &str, path: &str, body: &[u8]| {
        upload::ask(curl_as_uploader(node), method, &format!("http://{}{path}", node.hub()), body)
    };
    for (kind, _) in KINDS {
        put_repository(&node.path("hub"), kind, &WEIGHTS.bytes());
    }
    let mut present = send_all(REQUESTS, as_this_user);
    // Only a managed cache has reports of its space and its use.
    node.json(&["managed", "on"]);
    present.extend(send_all("GET /space.json\nGET /usage.json", as_this_user));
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
    let sha256 = WEIGHTS.sha256();
    for (kind, prefix) in KINDS {
        for request in requests.trim().replace("{type}", kind).replace("{prefix}", prefix).lines() {
            let mut parts = request.splitn(3, ' ');
            let [method, path, body] = std::array::from_fn(|_| parts.next().unwrap_or_default());
            let asked = path.replace("{sha256}", &sha256);
            let (status, reply) = ask(method, &asked, body.replace("{newline}", "\n").as_bytes());
            assert_ne!(status, 404, "{request}: {}", String::from_utf8_lossy(&reply));
            present.insert(format!("{method} {path} {status}"));
        }
    }
    present
}

/// `curl` on the machine of a node, as [`UPLOADER`].
pub fn curl_as_uploader(node: &Node) -> Command {
    let mut command = node.program(Path::new("setpriv"));
    command
        .args([format!("--reuid={UPLOADER}"), format!("--regid={UPLOADER}")])
        .args(["--clear-groups", "curl"]);
    upload::curl(command)
}
