//! Uploads to the endpoint on an in-memory cluster: what takes effect, and what is refused.

mod damage;
mod full_disks;
mod senders;
mod upkeep;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use data_encoding::BASE64;
use hfcache_base::access::User;
use hfcache_base::meta::{SetAttr, SetTime, Timestamp};
use hfcache_cache::ClusterCache;
use hfcache_endpoint::{CacheUpkeep, Hub, HubOptions};
use hfcache_gateway::HubBody;
use hfcache_sim::mini::{FastClock, Node, ROOT, World, noise};
use http_body_util::{BodyExt, Full};
use hyper::{Request, Response};
use serde_json::{Value, json};
use std::sync::Arc;

const REPO: &str = "/api/models/acme/tiny";

fn sha256(content: &[u8]) -> String {
    digest(&SHA256, content).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A user at a node.
struct Desk {
    node: Node,
    hub: Arc<Hub>,
    user: Option<User>,
}

impl Desk {
    /// With an empty cache that all users may write.
    async fn new() -> Self {
        let node = World::empty().node();
        let hub =
            Hub::new(&ClusterCache::new(&node.files, ROOT), HubOptions::new(Arc::new(FastClock::default())));
        let cache = node.mkdir(ROOT, "hub").await.expect("make the cache");
        let set = SetAttr { mode: Some(0o777), ..SetAttr::default() };
        node.setattr(cache, set).await.expect("open the cache to all users");
        Self { node, hub, user: Some(User { uid: 1000, gids: vec![100] }) }
    }

    async fn send(&self, method: &str, path: &str, body: impl Into<Bytes>) -> Response<HubBody> {
        let path = path.strip_prefix("http://node7:8610").unwrap_or(path);
        let request = Request::builder().method(method).uri(path).header("host", "node7:8610");
        let request = request.body(Full::new(body.into())).expect("a request");
        self.hub.answer(self.user.as_ref(), request).await
    }

    /// Status and answer.
    async fn ask(&self, method: &str, path: &str, body: impl Into<Bytes>) -> (u16, Value) {
        let response = self.send(method, path, body).await;
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.expect("a whole body").to_bytes();
        (status, serde_json::from_slice(&body).expect("JSON"))
    }

    async fn must(&self, method: &str, path: &str, body: Value) -> Value {
        let (status, answer) = self.ask(method, path, body.to_string()).await;
        assert_eq!(status, 200, "{method} {path}: {answer}");
        answer
    }

    async fn commit(&self, branch: &str, header: Value, changes: &[Value]) -> (u16, Value) {
        let header = json!({ "key": "header", "value": header });
        let lines = std::iter::once(&header).chain(changes);
        let body: String = lines.map(|line| format!("{line}\n")).collect();
        self.ask("POST", &format!("{REPO}/commit/{branch}"), body).await
    }

    /// Commits to `main` and returns the id of the commit.
    async fn must_commit(&self, title: &str, changes: &[Value]) -> String {
        let (status, answer) =
            self.commit("main", json!({ "summary": title, "description": "" }), changes).await;
        assert_eq!(status, 200, "{answer}");
        let id = answer["commitOid"].as_str().expect("an id").to_owned();
        assert_eq!(answer["commitUrl"], format!("http://node7:8610/acme/tiny/commit/{id}"));
        id
    }

    async fn create(&self) {
        let answer =
            self.must("POST", "/api/repos/create", json!({ "name": "tiny", "organization": "acme" })).await;
        assert_eq!(answer["url"], "http://node7:8610/acme/tiny");
    }

    /// Uploads a large file, and returns the status.
    async fn upload(&self, oid: &str, content: &[u8]) -> u16 {
        let asked = json!({ "operation": "upload", "objects": [{ "oid": oid, "size": content.len() }] });
        let batch = self.must("POST", "/acme/tiny.git/info/lfs/objects/batch", asked).await;
        let actions = &batch["objects"][0]["actions"];
        let url = |action: &str| actions[action]["href"].as_str().expect("an address").to_owned();
        let (status, _) = self.ask("PUT", &url("upload"), content.to_vec()).await;
        let size = json!({ "oid": oid, "size": content.len() });
        let (verified, _) = self.ask("POST", &url("verify"), size.to_string()).await;
        assert_eq!(status == 200, verified == 200);
        status
    }

    async fn read(&self, path: &str) -> Option<Vec<u8>> {
        let response = self.send("GET", &format!("/acme/tiny/resolve/{path}"), "").await;
        let found = response.status() == 200;
        let body = response.into_body().collect().await.expect("a whole body").to_bytes();
        found.then(|| body.to_vec())
    }

    async fn clean_up(&self) {
        let upkeep = CacheUpkeep::new(&ClusterCache::new(&self.node.files, ROOT));
        upkeep.clean_up().await.expect("clean up");
    }

    async fn head(&self) -> String {
        let info = self.must("GET", REPO, json!({})).await;
        info["sha"].as_str().expect("a commit").to_owned()
    }
}

fn small(path: &str, content: &[u8]) -> Value {
    json!({ "key": "file", "value": { "path": path, "content": BASE64.encode(content), "encoding": "base64" } })
}

fn large(path: &str, oid: &str, size: Option<usize>) -> Value {
    json!({ "key": "lfsFile", "value": { "path": path, "algo": "sha256", "oid": oid, "size": size } })
}

fn deleted(key: &str, path: &str) -> Value {
    json!({ "key": key, "value": { "path": path } })
}

#[tokio::test(flavor = "multi_thread")]
async fn files_of_all_sizes_are_committed_and_read() {
    let desk = Desk::new().await;
    desk.create().await;
    let empty = desk.head().await;
    let (status, again) =
        desk.ask("POST", "/api/repos/create", r#"{"name":"tiny","organization":"acme"}"#).await;
    assert_eq!((status, &again["url"]), (409, &json!("http://node7:8610/acme/tiny")));

    let weights = noise(2, 3 << 20);
    let oid = sha256(&weights);
    let sample = BASE64.encode(&weights[..512]);
    let asked = json!({ "files": [
        { "path": "config.json", "size": 2, "sample": BASE64.encode(b"{}") },
        { "path": "a/model.bin", "size": weights.len(), "sample": sample },
    ] });
    let modes = desk.must("POST", &format!("{REPO}/preupload/main"), asked.clone()).await;
    assert_eq!(
        (&modes["files"][0]["uploadMode"], &modes["files"][1]["uploadMode"]),
        (&json!("regular"), &json!("lfs"))
    );
    assert_eq!(desk.upload(&oid, &weights).await, 200);
    let changes =
        [small("config.json", b"{}"), small("empty", b""), large("a/model.bin", &oid, Some(weights.len()))];
    let first = desk.must_commit("first", &changes).await;
    assert_eq!(desk.head().await, first);
    assert_eq!(desk.read("main/config.json").await, Some(b"{}".to_vec()));
    assert_eq!(desk.read("main/empty").await, Some(Vec::new()));
    assert!(desk.read("main/a/model.bin").await == Some(weights));
    // Whoever repeats a request changes nothing.
    assert_eq!(desk.must_commit("first", &changes).await, first);
    let modes = desk.must("POST", &format!("{REPO}/preupload/main"), asked).await;
    assert_eq!(
        (&modes["files"][0]["oid"], &modes["files"][1]["oid"]),
        (&json!("9e26dfeeb6e641a33dae4961196235bdb965b21b"), &json!(oid))
    );

    let copy = large("b/copy.bin", &oid, None);
    let second = desk
        .must_commit("second", &[deleted("deletedFolder", "a"), copy, deleted("deletedFile", "empty")])
        .await;
    let info = desk.must("GET", REPO, json!({})).await;
    assert_eq!(
        info["siblings"],
        json!([".gitattributes", "b/copy.bin", "config.json"].map(|name| json!({ "rfilename": name })))
    );
    assert!(desk.read(&format!("{first}/a/model.bin")).await.is_some(), "older commits stay");
    let commits = desk.must("GET", &format!("{REPO}/commits/main"), json!({})).await;
    let seen: Vec<_> =
        commits.as_array().expect("a list").iter().map(|commit| (&commit["id"], &commit["title"])).collect();
    let second = json!(second);
    let first = json!(first);
    let empty = json!(empty);
    assert_eq!(
        seen,
        [(&second, &json!("second")), (&first, &json!("first")), (&empty, &json!("initial commit"))]
    );
    assert_eq!(commits[0]["authors"][0]["user"], "hfcache");
}

#[tokio::test(flavor = "multi_thread")]
async fn large_files_are_copied_to_another_repository() {
    let desk = Desk::new().await;
    desk.create().await;
    let weights = noise(3, 3 << 20);
    let oid = sha256(&weights);
    let unknown = "5".repeat(64);
    assert_eq!(desk.upload(&oid, &weights).await, 200);
    desk.must_commit("first", &[large("model.bin", &oid, None), small("config.json", b"{}")]).await;
    let paths = json!({ "paths": ["model.bin", "config.json"] }).to_string();
    let asked = Request::post(format!("{REPO}/paths-info/main")).header("content-type", "application/json");
    let asked = asked.body(Full::new(Bytes::from(paths))).expect("a request");
    let described = desk.hub.answer(desk.user.as_ref(), asked).await.into_body().collect().await;
    let described: Value = serde_json::from_slice(&described.expect("a body").to_bytes()).expect("JSON");
    assert_eq!((&described[0]["xetHash"], &described[1]["xetHash"]), (&json!(oid), &Value::Null));

    desk.must(
        "POST",
        "/api/repos/create",
        json!({ "name": "rows", "organization": "acme", "type": "dataset" }),
    )
    .await;
    let copy = |files: &[&str], target: &str| {
        let files: Vec<Value> =
            files.iter().map(|sha256| json!({ "xetHash": sha256, "sha256": sha256 })).collect();
        json!({ "target": { "type": "dataset", "name": target }, "files": files }).to_string()
    };
    let url = format!("{REPO}/lfs-files/duplicate");
    assert_eq!(desk.ask("POST", &url, copy(&[&oid], "acme/gone")).await.0, 404);
    for _ in 0..2 {
        let (status, answer) = desk.ask("POST", &url, copy(&[&oid, &unknown, "../x"], "acme/rows")).await;
        let failed = answer["failed"].as_array().expect("a list");
        assert_eq!((status, failed.len(), &failed[0]["sha256"]), (200, 2, &json!(unknown)), "{answer}");
    }
    let lines = [json!({ "key": "header", "value": { "summary": "copy" } }), large("rows.bin", &oid, None)];
    let lines: String = lines.iter().map(|line| format!("{line}\n")).collect();
    let (status, answer) = desk.ask("POST", "/api/datasets/acme/rows/commit/main", lines).await;
    assert_eq!(status, 200, "{answer}");
    desk.must("DELETE", "/api/repos/delete", json!({ "name": "tiny", "organization": "acme" })).await;
    let copied = desk.send("GET", "/datasets/acme/rows/resolve/main/rows.bin", "").await;
    assert!(copied.into_body().collect().await.expect("a whole body").to_bytes() == weights);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_commit_changes_nothing() {
    let desk = Desk::new().await;
    desk.create().await;
    let head = desk.must_commit("first", &[small("x", b"1")]).await;
    let unknown = "5".repeat(64);
    let content = noise(2, 70_000);
    assert_eq!(desk.upload(&unknown, &content).await, 400, "another hash");
    let oid = sha256(&content);
    assert_eq!(desk.upload(&oid, &content).await, 200);
    let header = json!({ "summary": "s", "description": "" });
    for (changes, status) in [
        (vec![small("y", b"2"), large("z", &unknown, Some(5))], 422),
        (vec![large("z", &oid, Some(5))], 422),
        (vec![small("../y", b"2")], 422),
        (vec![small("..\\y", b"2")], 422),
        (vec![small("x/y", b"2")], 422),
        (vec![deleted("deletedFile", "y")], 404),
        (vec![json!({ "key": "file", "value": { "path": "y", "content": "***" } })], 400),
        (vec![json!({ "key": "rename", "value": {} })], 400),
    ] {
        let (refused, answer) = desk.commit("main", header.clone(), &changes).await;
        assert_eq!(refused, status, "{answer}");
        assert!(answer["error"].as_str().is_some_and(|reason| !reason.is_empty()));
    }
    let stale = json!({ "summary": "s", "parentCommit": "0".repeat(40) });
    assert_eq!(desk.commit("main", stale, &[small("y", b"2")]).await.0, 412);
    assert_eq!(desk.commit("gone", header, &[small("y", b"2")]).await.0, 404);
    assert_eq!((desk.head().await, desk.read("main/y").await), (head, None));
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_commits_are_all_kept() {
    let desk = Desk::new().await;
    desk.create().await;
    let names: Vec<String> = (0..12).map(|number| format!("{number:02}")).collect();
    let commits =
        names.iter().map(|name| async { desk.must_commit(name, &[small(name, name.as_bytes())]).await });
    futures::future::join_all(commits).await;
    let info = desk.must("GET", REPO, json!({})).await;
    let files: Vec<Value> =
        [".gitattributes".to_owned()].iter().chain(&names).map(|name| json!({ "rfilename": name })).collect();
    assert_eq!(info["siblings"], json!(files));
    let commits = desk.must("GET", &format!("{REPO}/commits/main"), json!({})).await;
    assert_eq!(commits.as_array().map(Vec::len), Some(13));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repository_exists_whole_or_not_at_all() {
    let desk = Desk::new().await;
    let rank = async |_| {
        let (status, _) =
            desk.ask("POST", "/api/repos/create", r#"{"name":"tiny","organization":"acme"}"#).await;
        assert!(desk.read("main/.gitattributes").await.is_some(), "after {status}");
        status
    };
    let cache = desk.node.lookup(ROOT, "hub").await.expect("find the cache").attr.ino;
    let onlooker = async {
        while desk.node.lookup(cache, "models--acme--tiny").await.is_err() {
            tokio::task::yield_now().await;
        }
        assert!(desk.read("main/.gitattributes").await.is_some());
    };
    let (mut statuses, ()) = tokio::join!(futures::future::join_all((0..8).map(rank)), onlooker);
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 409, 409, 409, 409, 409, 409, 409]);

    // Another node is at work on the first, and has crashed over the second.
    desk.node.mkdir(cache, ".new-1").await.expect("make a directory");
    let left = desk.node.mkdir(cache, ".new-2").await.expect("make a directory");
    let set = SetAttr { mtime: Some(SetTime::To(Timestamp(1))), ..SetAttr::default() };
    desk.node.setattr(left, set).await.expect("make it old");
    desk.clean_up().await;
    assert!(desk.node.lookup(cache, ".new-1").await.is_ok());
    assert!(desk.node.lookup(cache, ".new-2").await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_file_is_deleted_unless_it_is_pinned() {
    let desk = Desk::new().await;
    desk.create().await;
    let oid = sha256(b"weights");
    assert_eq!(desk.upload(&oid, b"weights").await, 200);
    let old = desk.must_commit("first", &[large("model.bin", &oid, None), small("x", b"1")]).await;
    let dir = async |parent, name| desk.node.lookup(parent, name).await.expect("find a directory").attr.ino;
    let repo = dir(dir(ROOT, "hub").await, "models--acme--tiny").await;
    let delete = async || {
        let asked = json!({ "deletions": { "sha": [oid], "rewriteHistory": true } });
        desk.ask("POST", &format!("{REPO}/lfs-files/batch"), asked.to_string()).await.0
    };
    assert_eq!(delete().await, 200);
    assert!(desk.node.lookup(dir(repo, "blobs").await, &oid).await.is_err());
    assert_eq!(desk.read(&format!("{old}/x")).await, None);
    assert_eq!(desk.read("main/x").await, Some(b"1".to_vec()));

    assert_eq!(desk.upload(&oid, b"weights").await, 200);
    let pinned = desk.must_commit("again", &[large("model.bin", &oid, None)]).await;
    let pins = desk.node.mkdir(repo, ".pins").await.expect("make a directory");
    desk.node.put(pins, &pinned, b"").await;
    assert_eq!(delete().await, 409);
    assert_eq!(desk.read("main/model.bin").await, Some(b"weights".to_vec()));
}

#[tokio::test(flavor = "multi_thread")]
async fn branches_and_tags() {
    let desk = Desk::new().await;
    desk.create().await;
    let first = desk.must_commit("first", &[small("x", b"1")]).await;
    desk.must("POST", &format!("{REPO}/branch/try%2Fa"), json!({})).await;
    desk.must("POST", &format!("{REPO}/tag/main"), json!({ "tag": "v1" })).await;
    let second = desk.must_commit("second", &[small("x", b"2")]).await;
    desk.must("POST", &format!("{REPO}/branch/old"), json!({ "startingPoint": first })).await;
    let refs = desk.must("GET", &format!("{REPO}/refs"), json!({})).await;
    let named = |kind: &str| {
        let all = refs[kind].as_array().expect("a list").iter();
        all.map(|one| (one["name"].clone(), one["targetCommit"].clone())).collect::<Vec<_>>()
    };
    let first = json!(first);
    let second = json!(second);
    let branches = [(json!("main"), second), (json!("old"), first.clone()), (json!("try/a"), first.clone())];
    assert_eq!(named("branches"), branches);
    assert_eq!(
        (named("tags"), &refs["tags"][0]["ref"]),
        (vec![(json!("v1"), first)], &json!("refs/tags/v1"))
    );
    assert_eq!(desk.read("v1/x").await, Some(b"1".to_vec()));
    for (method, path, status) in [
        ("POST", "branch/old", 409),
        ("POST", "branch/v1", 200),
        ("POST", "branch/v1", 409),
        ("DELETE", "branch/v1", 200),
        ("POST", "branch/try", 409),
        ("DELETE", "branch/main", 403),
        ("DELETE", "branch/v1", 404),
        ("DELETE", "tag/old", 404),
        ("DELETE", "branch/try%2Fa", 200),
        ("POST", "branch/try", 200),
        ("DELETE", "tag/v1", 200),
        ("DELETE", "tag/v1", 404),
    ] {
        assert_eq!(desk.ask(method, &format!("{REPO}/{path}"), "").await.0, status, "{method} {path}");
    }
    assert_eq!(desk.read("v1/x").await, None);
    let header = json!({ "summary": "s" });
    let (_, asked) = desk.commit("main?create_pr=1", header.clone(), &[small("x", b"3")]).await;
    assert_eq!(asked["pullRequestUrl"], "http://node7:8610/acme/tiny/discussions/1");
    assert_eq!(desk.commit("refs%2Fpr%2F1", header, &[small("y", b"4")]).await.0, 200);
    let read = |revision: &'static str| desk.read(revision);
    assert_eq!(
        (read("refs%2Fpr%2F1/x").await, read("main/x").await),
        (Some(b"3".to_vec()), Some(b"2".to_vec()))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn repositories_move_and_go() {
    let desk = Desk::new().await;
    desk.create().await;
    desk.must_commit("first", &[small("x", b"1")]).await;
    let to = |to: &str| json!({ "fromRepo": "acme/tiny", "toRepo": to, "type": "model" });
    desk.must("POST", "/api/repos/move", to("acme/small")).await;
    assert_eq!(desk.read("main/x").await, Some(b"1".to_vec()), "the old name leads to the new one");
    assert_eq!(desk.must("GET", REPO, json!({})).await["id"], "acme/small");
    let listed = desk.must("GET", "/api/models", json!({})).await;
    assert_eq!((listed.as_array().map(Vec::len), &listed[0]["id"]), (Some(1), &json!("acme/small")));
    desk.create().await;
    assert_eq!(desk.ask("POST", "/api/repos/move", to("acme/small").to_string()).await.0, 409);
    assert_eq!(desk.read("main/x").await, None, "the old name is in use again");
    let named = json!({ "name": "small", "organization": "acme" }).to_string();
    assert_eq!(desk.ask("DELETE", "/api/repos/delete", named.clone()).await.0, 200);
    assert_eq!(desk.ask("DELETE", "/api/repos/delete", named).await.0, 404);
    let cache = desk.node.lookup(ROOT, "hub").await.expect("find the cache").attr.ino;
    let left = desk.node.list(cache, 100, false).await;
    let left: Vec<_> = left
        .iter()
        .map(|row| String::from_utf8_lossy(&row.name))
        .filter(|name| !name.starts_with('.'))
        .collect();
    assert_eq!(left, ["models--acme--tiny"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_uploads_are_removed_after_some_time() {
    let desk = Desk::new().await;
    desk.create().await;
    let token = desk.must("GET", &format!("{REPO}/xet-write-token/main"), json!({})).await;
    let xorb = format!("{}{XORB}", token["casUrl"].as_str().expect("an address"));
    assert_eq!(desk.ask("POST", &xorb, recorded(XORB_SENT)).await.0, 200);
    let dir = async |parent, name| desk.node.lookup(parent, name).await.expect("find a directory").attr.ino;
    let cache = dir(ROOT, "hub").await;
    let unfinished = dir(dir(cache, "models--acme--tiny").await, ".uploads").await;
    // Those of the second day were still used a moment ago, and the third is a removal that was interrupted.
    for (name, is_idle) in [("20000", true), ("20001", false)] {
        let day = desk.node.mkdir(unfinished, name).await.expect("make a directory");
        desk.node.put(day, "part", b"x").await;
        if is_idle {
            let set = SetAttr { mtime: Some(SetTime::To(Timestamp(1))), ..SetAttr::default() };
            desk.node.setattr(day, set).await.expect("make it old");
        }
    }
    let removed = desk.node.mkdir(cache, ".removed-5").await.expect("make a directory");
    desk.node.put(removed, "part", b"x").await;
    desk.clean_up().await;
    let names = async |dir| -> Vec<String> {
        let rows = desk.node.list(dir, 100, false).await;
        let names = rows.iter().map(|row| String::from_utf8_lossy(&row.name).into_owned());
        names.filter(|name| !matches!(name.as_str(), "." | "..")).collect()
    };
    let today = token["casUrl"].as_str().and_then(|url| url.rsplit('.').nth(1)).expect("a day");
    let mut left = names(unfinished).await;
    left.sort();
    assert_eq!(left, ["20001", today]);
    assert!(!names(cache).await.contains(&".removed-5".to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
async fn others_may_not_write() {
    let mut desk = Desk::new().await;
    desk.create().await;
    desk.must_commit("first", &[small("x", b"1")]).await;
    for (user, status) in [(Some(User { uid: 7, gids: vec![7] }), 403), (None, 401)] {
        desk.user = user;
        let header = json!({ "summary": "s", "description": "" });
        let (refused, answer) = desk.commit("main", header, &[small("x", b"2")]).await;
        assert_eq!(refused, status, "{answer}");
        assert_eq!(desk.ask("GET", &format!("{REPO}/auth-check/write"), "").await.0, status);
        assert_eq!(desk.read("main/x").await, Some(b"1".to_vec()));
    }
}

// --- Xet: what `hf_xet` 1.8.2 has sent for two small files ---

const XORB: &str = "/v1/xorbs/default/8141d3aad4c58083c5930551e4ec5c9b139a92d3d095a90362f7bbd1f9da032e";
const XORB_SENT: &str = "AAABAAAAAQAAAIA/AACCPwAAhD8AAIY/AACIPwAAij8AAIw/AACOPwAAkD8AAJI/AACUPwAAlj8AAJg/AACaPwAAnD8AAJ4/AACgPwAA\
oj8AAKQ/AACmPwAAqD8AAKo/AACsPwAArj8AALA/AACyPwAAtD8AALY/AAC4PwAAuj8AALw/AAC+PwAAwD8AAMI/AADEPwAAxj8AAMg/AADKPwAAzD8AAM4/AADQ\
PwAA0j8AANQ/AADWPwAA2D8AANo/AADcPwAA3j8AAOA/AADiPwAA5D8AAOY/AADoPwAA6j8AAOw/AADuPwAA8D8AAPI/AAD0PwAA9j8AAPg/AAD6PwAA/D8AAP4/\
AB8AAAFRAAAEIk0YYECCEAAAAF8AWGV0IAQAM2B0IFhldCAAAAAA";
const SHARD_SENT: &str = "SEZSZXBvTWV0YURhdGEAVWlnRWp7gVeDpb3ZXM3RSqkCAAAAAAAAAAAAAAAAAAAAqR1u6vcK9aOx4F9j3oguvy7yF326pw1F/hMg\
kqrO5XgAAADAAQAAAAAAAAAAAAAAg4DF1KrTQYGbXOzkUQWTxQOpldDTkpoTLgPa+dG792IAAAAAAAEAAAAAAAABAAAAMddT3CszSLyY3kJIb0aX50qucHk1NrcD\
oYLIUiJpXWwAAAAAAAAAAAAAAAAAAAAAIE0DvXb4ouqQaw1IPYM7sl0Dug/oCdSl7U7bhJLlJBEAAAAAAAAAAAAAAAAAAAAAtCshCJsVWsV9JvSgU4Mm5WUJ+TTd\
wORhOUREtofcF2YAAADAAQAAAAAAAAAAAAAAg4DF1KrTQYGbXOzkUQWTxQOpldDTkpoTLgPa+dG792IAAAAAUQAAAAEAAAACAAAAsUh4SuQYziQMHcjiuHa+WBRu\
I/rdpvPj18J0FYJWp/cAAAAAAAAAAAAAAAAAAAAAXgSYmlLCXhK4qWuVBjz3HqIoDdwqEIywSaI6jdjdsqAAAAAAAAAAAAAAAAAAAAAA////////////////////\
//////////////////////8AAAAAAAAAAAAAAAAAAAAA";

fn recorded(text: &str) -> Vec<u8> {
    BASE64.decode(text.as_bytes()).expect("base64")
}

#[tokio::test(flavor = "multi_thread")]
async fn files_in_parts_are_joined() {
    let desk = Desk::new().await;
    desk.create().await;
    let token = desk.must("GET", &format!("{REPO}/xet-write-token/main"), json!({})).await;
    let url = token["casUrl"].as_str().expect("an address").to_owned();
    assert!(url.starts_with("http://node7:8610/api/uploads/models--acme--tiny."), "{url}");
    let xorb = format!("{url}{XORB}");
    let shards = format!("{url}/v1/shards");
    let grants = xorb.replace("/xorbs/", "/xorb-grants/");
    // Clients then send the bytes here; after any other answer they would lose them.
    assert_eq!(desk.ask("POST", &grants, "{}").await.0, 404);
    assert_eq!(desk.ask("POST", &format!("{url}/v2/shards"), recorded(SHARD_SENT)).await.0, 404);
    assert_eq!(desk.ask("POST", &shards, recorded(SHARD_SENT)).await.0, 409, "its parts are missing");

    for at in [0, 8, 100, 302] {
        let mut damaged = recorded(XORB_SENT);
        damaged[at] ^= 1;
        assert_eq!(desk.ask("POST", &xorb, damaged).await.0, 400, "byte {at}");
    }
    for inserted in [true, false] {
        assert_eq!(
            desk.ask("POST", &xorb, recorded(XORB_SENT)).await,
            (200, json!({ "was_inserted": inserted }))
        );
    }
    let mut damaged = recorded(SHARD_SENT);
    // The last chunk of the first file.
    damaged[140] = 2;
    assert_eq!(desk.ask("POST", &shards, damaged).await.0, 400);
    for _ in 0..2 {
        assert_eq!(desk.ask("POST", &shards, recorded(SHARD_SENT)).await, (200, json!({ "result": 1 })));
    }

    let numbers: Vec<u8> = (0..64u8).flat_map(|i| (1.0 + f32::from(i) / 64.0).to_le_bytes()).collect();
    let text = [b"\0".as_slice(), &b"Xet ".repeat(20)].concat();
    let put = |path: &str, content: &[u8]| large(path, &sha256(content), Some(content.len()));
    desk.must_commit("by Xet", &[put("a.bin", &text), put("b.bin", &numbers)]).await;
    assert_eq!((desk.read("main/a.bin").await, desk.read("main/b.bin").await), (Some(text), Some(numbers)));
    let asked = json!({ "operation": "upload", "transfers": ["basic", "xet"], "objects": [{ "oid": "5".repeat(64), "size": 5 }] });
    let batch = desk.must("POST", "/acme/tiny.git/info/lfs/objects/batch", asked).await;
    assert_eq!(
        (&batch["transfer"], &batch["objects"][0]["actions"]["upload"]["header"]["x-xet-cas-url"]),
        (&json!("xet"), &json!(url))
    );
}
