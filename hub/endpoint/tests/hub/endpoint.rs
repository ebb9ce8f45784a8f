//! The endpoint on an in-memory cluster: what it answers, with which headers, and to whom.

use bytes::Bytes;
use hfcache_base::InodeId;
use hfcache_base::access::User;
use hfcache_base::meta::{Op, SetAttr, SetTime};
use hfcache_base::seam::{Chunks, Meta};
use hfcache_cache::ClusterCache;
use hfcache_endpoint::{Hub, HubOptions};
use hfcache_gateway::HubBody;
use hfcache_layout::git_oid;
use hfcache_sim::mini::{FastClock, Node, ROOT, World};
use http_body_util::{BodyExt, Full};
use hyper::{Request, Response, StatusCode};
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::Ordering;

const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";
const OLDER: &str = "0123456fffffffffffffffffffffffffffffffff";
const SHA256: &str = "a1feacf0d812ba4d0b0e463ed45bbd583cea1de55c54693116754b30b5794745";
const GIT: &str = "9e26dfeeb6e641a33dae4961196235bdb965b21b";

/// Has the hash [`SHA256`].
fn weights() -> Vec<u8> {
    (0..3u32 << 20).map(|at| (at % 251) as u8).collect()
}

struct Fixture {
    node: Node,
    hub: Arc<Hub>,
}

impl Fixture {
    /// A cache with one model: a large and a small file.
    async fn new() -> Self {
        let node = World::empty().node();
        let hub =
            Hub::new(&ClusterCache::new(&node.files, ROOT), HubOptions::new(Arc::new(FastClock::default())));
        let fixture = Self { node, hub };
        fixture.put("hub/models--acme--tiny/refs/main", COMMIT.as_bytes()).await;
        fixture.put(&format!("hub/models--acme--tiny/blobs/{SHA256}"), &weights()).await;
        fixture.put(&format!("hub/models--acme--tiny/blobs/{GIT}"), b"{}").await;
        fixture.link("model.safetensors", &format!("../../blobs/{SHA256}")).await;
        fixture.link("onnx/config.json", &format!("../../../blobs/{GIT}")).await;
        fixture
    }

    async fn dir(&self, path: &str) -> InodeId {
        let mut at = ROOT;
        for name in path.split('/') {
            at = match self.node.lookup(at, name).await {
                Ok(found) => found.attr.ino,
                Err(_) => self.node.mkdir(at, name).await.expect("make a directory"),
            };
        }
        at
    }

    async fn put(&self, path: &str, content: &[u8]) -> InodeId {
        let (dir, name) = path.rsplit_once('/').expect("a path");
        self.node.put(self.dir(dir).await, name, content).await
    }

    /// A link in the snapshot of the model.
    async fn link(&self, path: &str, target: &str) {
        let path = format!("hub/models--acme--tiny/snapshots/{COMMIT}/{path}");
        let (dir, name) = path.rsplit_once('/').expect("a path");
        self.node.symlink(self.dir(dir).await, name, target).await.expect("make a link");
    }

    /// Stores the complete list of files of the model: large ones with their hashes, and small ones with
    /// their content.
    async fn list(&self, large: &[(&str, &str)], small: &[(&str, &str)]) {
        let lfs =
            |hash: &str| json!({ "size": 3 << 20, "blob_id": GIT, "lfs_sha256": hash, "lfs_size": 3 << 20 });
        let git = |content: &str| json!({ "size": content.len(), "blob_id": git_oid(content.as_bytes()) });
        let large = large.iter().map(|(path, hash)| (*path, lfs(hash)));
        let files: Value = large.chain(small.iter().map(|(path, content)| (*path, git(content)))).collect();
        let tree = json!({ "format_version": 1, "files": files }).to_string();
        self.put(&format!("hub/models--acme--tiny/trees/{COMMIT}.json"), tree.as_bytes()).await;
    }

    /// The blob of the large file.
    async fn blob(&self) -> InodeId {
        let blobs = self.dir("hub/models--acme--tiny/blobs").await;
        self.node.lookup(blobs, SHA256).await.expect("find the blob").attr.ino
    }

    /// Moves the large file to another chunk, as compression does.
    async fn recode(&self) {
        let ino = self.blob().await;
        let (attr, content) = self.node.meta.read_stale().content(ino).expect("read extents");
        let id = self.node.meta.chunk_id().await.expect("allocate a chunk");
        let to = self.node.chunks.put(id, vec![weights().into()]).await.expect("store a chunk");
        let op = Op::Recode { from: content.extents[0].chunk.id, to, extents: vec![(ino, attr.size)] };
        self.node.meta.apply(op).expect("recode");
    }

    /// Changes the last byte of the large file. With `keeps_mtime`, only its ctime shows that.
    async fn overwrite(&self, keeps_mtime: bool) {
        let ino = self.blob().await;
        let before = self.node.getattr(ino).await.expect("stat");
        let handle = self.node.open(ino, libc::O_WRONLY).await.expect("open the blob").handle;
        self.node.write(ino, handle, before.size - 1, b"\xff").await.expect("write");
        self.node.close(ino, handle).await.expect("close the blob");
        let mtime = keeps_mtime.then_some(SetTime::To(before.mtime));
        self.node.setattr(ino, SetAttr { mtime, ..SetAttr::default() }).await.expect("set mtime");
    }

    async fn set_mode(&self, path: &str, mode: u32) {
        let (dir, name) = path.rsplit_once('/').expect("a path");
        let ino = self.node.lookup(self.dir(dir).await, name).await.expect("find the file").attr.ino;
        let set = SetAttr { mode: Some(mode), gid: Some(77), ..SetAttr::default() };
        self.node.setattr(ino, set).await.expect("change the mode");
    }

    async fn ask(
        &self,
        user: Option<&User>,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
    ) -> Response<HubBody> {
        self.send(user, method, path, headers, "").await
    }

    async fn send(
        &self,
        user: Option<&User>,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &'static str,
    ) -> Response<HubBody> {
        let mut request = Request::builder().method(method).uri(path).header("host", "node7:8610");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(Full::new(Bytes::from_static(body.as_bytes()))).expect("a request");
        let response = self.hub.answer(user, request).await;
        for (name, value) in response.headers() {
            let value = value.to_str().expect("headers are ASCII");
            assert!(!name.as_str().contains("xet") && !value.contains("xet"), "{name}: {value}");
        }
        response
    }

    async fn json(&self, path: &str) -> Value {
        let response = self.ask(None, "GET", path, &[]).await;
        assert_eq!(response.status(), StatusCode::OK, "{path}: {:?}", response.headers());
        serde_json::from_slice(&body(response).await).expect("JSON")
    }

    /// Status, code and commit of a refused request.
    async fn refused(&self, user: Option<&User>, path: &str) -> (u16, Option<String>, Option<String>) {
        let response = self.ask(user, "GET", path, &[]).await;
        assert!(header(&response, "x-error-message").is_some(), "{path}");
        (response.status().as_u16(), header(&response, "x-error-code"), header(&response, "x-repo-commit"))
    }
}

async fn body(response: Response<HubBody>) -> Vec<u8> {
    response.into_body().collect().await.expect("a whole body").to_bytes().to_vec()
}

fn header(response: &Response<HubBody>, name: &str) -> Option<String> {
    response.headers().get(name).map(|value| value.to_str().expect("ASCII").to_owned())
}

fn headers(response: &Response<HubBody>) -> Vec<(String, String)> {
    let mut all: Vec<(String, String)> = response
        .headers()
        .iter()
        .map(|(name, value)| (name.to_string(), value.to_str().expect("ASCII").into()))
        .collect();
    all.sort();
    all
}

fn pairs(wanted: &[(&str, &str)]) -> Vec<(String, String)> {
    wanted.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

const MODEL: &str = "/acme/tiny/resolve/main/model.safetensors";

#[tokio::test(flavor = "multi_thread")]
async fn a_file_has_the_headers_of_the_hub() {
    let fixture = Fixture::new().await;
    let quoted = format!("\"{SHA256}\"");
    let size = (3 << 20).to_string();
    for method in ["HEAD", "GET"] {
        let response = fixture.ask(None, method, MODEL, &[]).await;
        assert_eq!(response.status(), StatusCode::OK);
        let wanted = [
            ("accept-ranges", "bytes"),
            ("content-length", size.as_str()),
            ("content-type", "application/octet-stream"),
            ("etag", &quoted),
            ("x-linked-etag", &quoted),
            ("x-linked-size", &size),
            ("x-repo-commit", COMMIT),
        ];
        assert_eq!(headers(&response), pairs(&wanted));
        let sent = body(response).await;
        assert!(if method == "GET" { sent == weights() } else { sent.is_empty() }, "{method}");
    }
    let small = fixture.ask(None, "GET", "/acme/tiny/resolve/main/onnx/config.json", &[]).await;
    let wanted = [
        ("accept-ranges", "bytes"),
        ("content-length", "2"),
        ("content-type", "application/octet-stream"),
        ("etag", &format!("\"{GIT}\"")),
        ("x-repo-commit", COMMIT),
    ];
    assert_eq!(headers(&small), pairs(&wanted));
    assert_eq!(body(small).await, b"{}");
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_of_a_file_and_files_that_are_known() {
    let fixture = Fixture::new().await;
    let all = weights();
    let size = 3 << 20;
    for (range, from, to) in
        [("bytes=0-0", 0, 1), ("bytes=1048570-2000000", 1_048_570, 2_000_001), ("bytes=-5", size - 5, size)]
    {
        let response = fixture.ask(None, "GET", MODEL, &[("range", range)]).await;
        assert_eq!(response.status(), StatusCode::PARTIAL_CONTENT);
        assert_eq!(header(&response, "content-range"), Some(format!("bytes {from}-{}/{size}", to - 1)));
        assert_eq!(header(&response, "content-length"), Some((to - from).to_string()));
        assert!(body(response).await == all[from..to], "{range}");
    }
    let outside = fixture.ask(None, "GET", MODEL, &[("range", "bytes=3145728-")]).await;
    assert_eq!(outside.status(), StatusCode::RANGE_NOT_SATISFIABLE);
    assert_eq!(header(&outside, "content-range"), Some(format!("bytes */{size}")));
    let etag = format!("\"{SHA256}\"");
    let known = fixture.ask(None, "GET", MODEL, &[("if-none-match", &format!("\"x\", W/{etag}"))]).await;
    assert_eq!(
        (known.status(), header(&known, "x-repo-commit")),
        (StatusCode::NOT_MODIFIED, Some(COMMIT.into()))
    );
    for (before, status) in [(etag.as_str(), 206), ("\"older\"", 200)] {
        let response = fixture.ask(None, "GET", MODEL, &[("range", "bytes=5-"), ("if-range", before)]).await;
        assert_eq!(response.status().as_u16(), status, "{before}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn revisions_are_branches_tags_pull_requests_and_commits() {
    let fixture = Fixture::new().await;
    fixture.put("hub/models--acme--tiny/refs/refs/pr/1", COMMIT.as_bytes()).await;
    fixture.put("hub/models--acme--tiny/refs/release/v1", format!("{COMMIT}\n").as_bytes()).await;
    fixture.put("hub/models--acme--tiny/refs/0123456", COMMIT.as_bytes()).await;
    fixture.put("hub/models--acme--tiny/refs/torn", b"").await;
    for revision in
        ["main", "refs%2Fheads%2Fmain", "refs%2Fpr%2F1", "release%2Fv1", "0123456", "0123456789", COMMIT]
    {
        let info = fixture.json(&format!("/api/models/acme/tiny/revision/{revision}")).await;
        assert_eq!(info["sha"], COMMIT, "{revision}");
    }
    // Two commits begin like this one.
    fixture.dir(&format!("hub/models--acme--tiny/snapshots/{OLDER}")).await;
    let ambiguous = "/api/models/acme/tiny/revision/0123456";
    assert_eq!(fixture.json(ambiguous).await["sha"], COMMIT, "a client has stored what it means");
    for revision in ["gone", "torn", "..%2Frefs%2Fmain", "012345", &OLDER.replace('f', "e")] {
        let refused = fixture.refused(None, &format!("/api/models/acme/tiny/revision/{revision}")).await;
        assert_eq!(refused, (404, Some("RevisionNotFound".into()), None), "{revision}");
    }
    let refs = fixture.json("/api/models/acme/tiny/refs?include_prs=1").await;
    let branch =
        |name: &str| json!({ "name": name, "ref": format!("refs/heads/{name}"), "targetCommit": COMMIT });
    assert_eq!(refs["branches"], json!([branch("main"), branch("release/v1")]));
    assert_eq!(refs["pullRequests"], json!([{ "name": "1", "ref": "refs/pr/1", "targetCommit": COMMIT }]));
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_missing_is_refused_so_that_clients_draw_the_right_conclusion() {
    let fixture = Fixture::new().await;
    let none = |code: &str| (404, Some(code.to_owned()), None);
    let some = Some(COMMIT.to_owned());
    assert_eq!(fixture.refused(None, "/acme/gone/resolve/main/x").await, none("RepoNotFound"));
    assert_eq!(fixture.refused(None, "/api/datasets/acme/tiny").await, none("RepoNotFound"));
    assert_eq!(fixture.refused(None, "/acme/tiny/resolve/gone/x").await, none("RevisionNotFound"));
    // Nobody knows whether this one exists, so no client may conclude that it does not.
    let file = |name: &str| format!("/acme/tiny/resolve/main/{name}");
    assert_eq!(fixture.refused(None, &file("README.md")).await, (404, None, None));
    // Nor that the files here are all.
    assert_eq!(fixture.json("/api/models/acme/tiny").await.get("siblings"), None);
    // Its weights are here, so the error has no code that would keep a client from using its cache.
    assert_eq!(fixture.refused(None, "/api/models/acme/tiny/tree/main").await, (404, None, None));
    fixture.put(&format!("hub/models--acme--tiny/.no_exist/{COMMIT}/README.md"), b"").await;
    let sure = (404, Some("EntryNotFound".to_owned()), some);
    assert_eq!(fixture.refused(None, &file("README.md")).await, sure);
    // From now on, the list of all files is known.
    fixture
        .list(&[("big.bin", &"7".repeat(64)), ("model.safetensors", SHA256)], &[("modules.json", "[]")])
        .await;
    // They exist, and libraries do without them after any other answer.
    assert_eq!(fixture.refused(None, &file("big.bin")).await, none("RepoNotFound"));
    assert_eq!(fixture.refused(None, &file("modules.json")).await, none("RepoNotFound"));
    assert_eq!(fixture.refused(None, &file("other.bin")).await, sure);
    assert_eq!(fixture.json("/api/models/acme/tiny").await["siblings"].as_array().map(Vec::len), Some(3));
    for path in ["/", "/acme/tiny", "/api/downloads/x/xorbs/x/0", "/v1/xorbs/x", "/api/buckets/a/b"] {
        assert_eq!(fixture.refused(None, path).await, (404, None, None), "{path}");
    }
    assert_eq!(fixture.refused(None, "/api/whoami-v2").await, (401, None, None));
    assert_eq!(
        fixture.ask(None, "DELETE", "/api/models/acme/tiny", &[]).await.status(),
        StatusCode::NOT_FOUND
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn repositories_are_found_by_tag() {
    let fixture = Fixture::new().await;
    fixture.put("hub/models--acme--large/refs/main", COMMIT.as_bytes()).await;
    let tree = json!({ "format_version": 1, "files": {}, "hfcache": { "info": { "tags": ["gguf"] } } });
    fixture.put(&format!("hub/models--acme--tiny/trees/{COMMIT}.json"), tree.to_string().as_bytes()).await;
    let found = fixture.json("/api/models?filter=gguf").await;
    assert_eq!((&found[0]["id"], found.as_array().map(Vec::len)), (&json!("acme/tiny"), Some(1)));
    assert_eq!(fixture.json("/api/models?filter=gguf&filter=onnx").await, json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_search_goes_on_until_its_page_is_full() {
    let fixture = Fixture::new().await;
    let hub = fixture.dir("hub").await;
    for number in 0..30 {
        let alias = format!("models--acme--alias{number}");
        fixture.node.symlink(hub, &alias, "models--acme--tiny").await.expect("make a link");
    }
    for name in [
        "models--ACME--Zoo",
        "models--acme--closed",
        "models--acme2--x",
        "models--gpt",
        "datasets--acme--rows",
    ] {
        fixture.put(&format!("hub/{name}/refs/main"), COMMIT.as_bytes()).await;
    }
    fixture.set_mode("hub/models--acme--closed", 0o750).await;
    for (query, names, has_next) in [
        ("", &["acme/tiny", "ACME/Zoo", "acme2/x", "gpt"][..], false),
        ("limit=2", &["acme/tiny", "ACME/Zoo"], true),
        ("limit=2&cursor=2", &["acme2/x", "gpt"], false),
        ("author=Acme&limit=1", &["acme/tiny"], true),
        ("author=Acme&limit=2", &["acme/tiny", "ACME/Zoo"], false),
        ("search=GP&limit=1", &["gpt"], false),
        ("cursor=18446744073709551615", &[], false),
    ] {
        let response = fixture.ask(None, "GET", &format!("/api/models?{query}"), &[]).await;
        assert_eq!(header(&response, "link").is_some(), has_next, "{query}");
        let found: Vec<Value> = serde_json::from_slice(&body(response).await).expect("JSON");
        let found: Vec<&str> = found.iter().filter_map(|repo| repo["id"].as_str()).collect();
        assert_eq!(found, names, "{query}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pull_without_gateways_gets_no_warning() {
    let about = Fixture::new().await.json("/api/models/acme/tiny/revision/main?behind=true&fresh=true").await;
    assert_eq!((&about["sha"], about.get("unchecked")), (&json!(COMMIT), None));
}

/// In the order in which Ollama asks.
#[tokio::test(flavor = "multi_thread")]
async fn ollama_finds_a_model_with_its_template() {
    let fixture = Fixture::new().await;
    fixture.link("tiny-Q8_0.gguf", &format!("../../blobs/{SHA256}")).await;
    let template = git_oid(b"{{ .Prompt }}");
    fixture.put(&format!("hub/models--acme--tiny/blobs/{template}"), b"{{ .Prompt }}").await;
    fixture.link("template", &format!("../../blobs/{template}")).await;
    assert_eq!(fixture.refused(None, "/v2/acme/tiny/manifests/Q2_K").await.0, 404);
    let manifest = fixture.json("/v2/acme/tiny/manifests/latest").await;
    let layers = manifest["layers"].as_array().expect("layers").iter().chain([&manifest["config"]]);
    let layers: Vec<(&str, u64)> = layers
        .map(|layer| (layer["digest"].as_str().expect("a digest"), layer["size"].as_u64().expect("a size")))
        .collect();
    assert_eq!((layers.len(), layers[0]), (3, (format!("sha256:{SHA256}").as_str(), 3 << 20)));
    for (digest, size) in layers {
        let path = format!("/v2/acme/tiny/blobs/{digest}");
        let head = fixture.ask(None, "HEAD", &path, &[]).await;
        assert_eq!(header(&head, "content-length"), Some(size.to_string()));
        let first = fixture.ask(None, "GET", &path, &[]).await;
        let location = header(&first, "location").expect("Ollama needs it");
        let sent =
            body(fixture.ask(None, "GET", &location, &[("range", &format!("bytes=0-{}", size - 1))]).await)
                .await;
        assert_eq!(sent.len() as u64, size, "{digest}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn links_lead_out_of_no_repository() {
    let fixture = Fixture::new().await;
    fixture.put("outside/secret", b"s").await;
    fixture.put("hub/models--other--one/blobs/x", b"s").await;
    fixture.put("hub/blobs/ab/abcd", b"shared").await;
    let blob = git_oid(b"shared");
    let blobs = fixture.dir("hub/models--acme--tiny/blobs").await;
    fixture.node.symlink(blobs, &blob, "../../blobs/ab/abcd").await.expect("make a link");
    for (name, target) in [
        ("outside", "../../../../outside/secret"),
        ("absolute", "/hub/models--acme--tiny/refs/main"),
        ("other", "../../../models--other--one/blobs/x"),
        ("dangling", "../../blobs/gone"),
        ("directory", "../../blobs"),
        ("loop", "loop"),
        ("shared", &format!("../../blobs/{blob}")),
    ] {
        fixture.link(name, target).await;
        let response = fixture.ask(None, "GET", &format!("/acme/tiny/resolve/main/{name}"), &[]).await;
        if name == "shared" {
            assert_eq!(header(&response, "etag"), Some(format!("\"{blob}\"")));
            assert_eq!(body(response).await, b"shared");
        } else {
            assert_eq!(response.status(), StatusCode::NOT_FOUND, "{name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_content_is_served_under_a_hash_that_it_does_not_have() {
    let fixture = Fixture::new().await;
    let config = "/acme/tiny/resolve/main/onnx/config.json";
    assert_eq!(body(fixture.ask(None, "GET", config, &[]).await).await, b"{}");
    // The same size in the same inode, as after `open(path, "r+")`.
    let blobs = fixture.dir("hub/models--acme--tiny/blobs").await;
    let blob = fixture.node.lookup(blobs, GIT).await.expect("find the blob").attr.ino;
    let handle = fixture.node.open(blob, libc::O_WRONLY).await.expect("open the blob").handle;
    fixture.node.write_all(blob, handle, b"[]").await;
    fixture.node.close(blob, handle).await.expect("close the blob");
    for range in ["bytes=0-", "bytes=1-1"] {
        let response = fixture.ask(None, "GET", config, &[("range", range)]).await;
        assert!(!response.status().is_success(), "{range}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_outlasts_moved_chunks_but_not_other_bytes() {
    let fixture = Fixture::new().await;
    let begin = async || {
        let mut rest = fixture.ask(None, "GET", MODEL, &[]).await.into_body();
        let first = rest.frame().await.expect("a frame").expect("no error").into_data().expect("data");
        (first, rest)
    };
    let (first, rest) = begin().await;
    fixture.recode().await;
    assert!([first, rest.collect().await.expect("the whole file").to_bytes()].concat() == weights());

    let (_, rest) = begin().await;
    fixture.overwrite(true).await;
    assert!(rest.collect().await.is_err());
    assert!(!fixture.ask(None, "GET", MODEL, &[]).await.status().is_success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_of_root_is_not_hashed_again_after_its_chunks_have_moved() {
    let mut fixture = Fixture::new().await;
    let sealed = SetAttr { uid: Some(0), mode: Some(0o644), ..SetAttr::default() };
    fixture.node.setattr(fixture.blob().await, sealed).await.expect("give it to root");
    assert!(body(fixture.ask(None, "GET", MODEL, &[]).await).await == weights());
    fixture.recode().await;
    // It remembers no hashes, as after a restart.
    let options = HubOptions::new(Arc::new(FastClock::default()));
    fixture.hub = Hub::new(&ClusterCache::new(&fixture.node.files, ROOT), options);
    let read = fixture.node.chunks.gets.load(Ordering::SeqCst);
    assert_eq!(fixture.ask(None, "HEAD", MODEL, &[]).await.status(), StatusCode::OK);
    assert_eq!(fixture.node.chunks.gets.load(Ordering::SeqCst), read);

    fixture.overwrite(false).await;
    assert!(!fixture.ask(None, "GET", MODEL, &[]).await.status().is_success());
}

#[tokio::test(flavor = "multi_thread")]
async fn everybody_reads_what_they_may_read_on_the_mount() {
    let fixture = Fixture::new().await;
    let member = User { uid: 5, gids: vec![5, 77] };
    let other = User { uid: 5, gids: vec![5] };
    fixture.list(&[("model.safetensors", SHA256)], &[("onnx/config.json", "{}")]).await;
    // The repository of a group, then a single file.
    fixture.set_mode("hub/models--acme--tiny", 0o750).await;
    assert_eq!(fixture.refused(None, MODEL).await, (401, Some("GatedRepo".into()), None));
    assert_eq!(fixture.refused(Some(&other), MODEL).await, (403, Some("GatedRepo".into()), None));
    assert_eq!(fixture.ask(Some(&member), "GET", MODEL, &[]).await.status(), StatusCode::OK);
    assert_eq!(fixture.json("/api/models").await, json!([]));
    fixture.set_mode("hub/models--acme--tiny", 0o755).await;
    fixture.set_mode(&format!("hub/models--acme--tiny/blobs/{SHA256}"), 0o640).await;
    assert_eq!(fixture.refused(None, MODEL).await, (401, Some("RepoNotFound".into()), None));
    assert_eq!(fixture.ask(Some(&member), "GET", MODEL, &[]).await.status(), StatusCode::OK);
    let siblings = json!([{ "rfilename": "model.safetensors" }, { "rfilename": "onnx/config.json" }]);
    assert_eq!(fixture.json("/api/models/acme/tiny").await["siblings"], siblings, "a part is not the whole");
}

#[tokio::test(flavor = "multi_thread")]
async fn trees_and_searches_have_pages_on_the_host_that_was_asked() {
    let fixture = Fixture::new().await;
    fixture.dir("hub/models--acme--large").await;
    fixture.dir("hub/datasets--acme--rows").await;
    fixture.list(&[("model.safetensors", SHA256)], &[("onnx/config.json", "{}")]).await;
    let tree = fixture.json("/api/models/acme/tiny/tree/main?recursive=True&expand=True").await;
    let paths: Vec<&str> =
        tree.as_array().expect("a list").iter().map(|e| e["path"].as_str().expect("a path")).collect();
    assert_eq!(paths, ["onnx", "model.safetensors", "onnx/config.json"]);
    assert_eq!(tree[1]["lfs"], json!({ "oid": SHA256, "size": 3 << 20, "pointerSize": 132 }));
    assert_eq!((&tree[2]["oid"], &tree[0]["lastCommit"]["id"]), (&json!(GIT), &json!(COMMIT)));
    assert_eq!(fixture.json("/api/models/acme/tiny/tree/main/onnx").await[0]["path"], "onnx/config.json");
    let response = fixture.ask(None, "GET", "/api/models?search=ACME&limit=1", &[]).await;
    let link = "<http://node7:8610/api/models?search=ACME&limit=1&cursor=1>; rel=\"next\"";
    assert_eq!(header(&response, "link").as_deref(), Some(link));
    let found: Value = serde_json::from_slice(&body(response).await).expect("JSON");
    assert_eq!(found[0]["id"], "acme/large");
    let last = fixture.ask(None, "GET", "/api/models?search=ACME&limit=1&cursor=1", &[]).await;
    assert_eq!(header(&last, "link"), None);
    for (kind, sent) in [
        ("application/x-www-form-urlencoded", "paths=onnx&paths=gone&paths=onnx%2Fconfig.json&expand=False"),
        ("application/json", r#"{"paths":["onnx","gone","onnx/config.json"],"expand":false}"#),
    ] {
        let path = "/api/models/acme/tiny/paths-info/main";
        let response = fixture.send(None, "POST", path, &[("content-type", kind)], sent).await;
        let found: Value = serde_json::from_slice(&body(response).await).expect("JSON");
        assert_eq!((found.as_array().map(Vec::len), &found[1]["size"]), (Some(2), &json!(2)), "{kind}");
    }
}
