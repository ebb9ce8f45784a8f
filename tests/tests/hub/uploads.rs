//! Uploads to the Hub endpoint of real nodes: what is pushed on one node is on all of them, in the mount,
//! too. Unmodified clients know nothing but `HF_ENDPOINT`.

use hfcache_tests::hf::{self, Client, Pins};
use hfcache_tests::pattern::sha256_file;
use hfcache_tests::{Check, Checks, Cluster, http, require, upload};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Asks a node as root, and returns the status and the answer.
fn ask(cluster: &Cluster, node: usize, method: &str, path: &str, body: &str) -> (u16, Value) {
    let node = cluster.node(node);
    let reply = http::ask(node.hub(), method, &(node.endpoint_prefix() + path), "", body.as_bytes());
    (reply.status, serde_json::from_slice(&reply.body).expect("JSON"))
}

fn lines(lines: &[Value]) -> String {
    lines.iter().map(|line| format!("{line}\n")).collect()
}

#[test]
fn commits_are_on_every_node() {
    require!(Root);
    let mut cluster = Cluster::start("push", 3);
    let mut checks = Checks::default();
    checks.run("commits", || commits(&cluster));
    checks.run("private", || private(&cluster));
    checks.run("token", || token(&mut cluster));
    checks.finish();
}

fn commits(cluster: &Cluster) {
    let (status, made) =
        ask(cluster, 0, "POST", "/api/repos/create", r#"{"name":"tiny","organization":"acme"}"#);
    assert_eq!((status, &made["name"]), (200, &json!("acme/tiny")), "{made}");
    // At the same time on all nodes.
    std::thread::scope(|scope| {
        for node in 0..3 {
            scope.spawn(move || {
                for number in 0..2 {
                    let path = format!("from-{node}/{number}");
                    let commit = lines(&[
                        json!({ "key": "header", "value": { "summary": path } }),
                        json!({ "key": "file", "value": { "path": path, "content": "aGVsbG8=" } }),
                    ]);
                    let (status, answer) =
                        ask(cluster, node, "POST", "/api/models/acme/tiny/commit/main", &commit);
                    assert_eq!(status, 200, "{path}: {answer}");
                }
            });
        }
    });
    for node in 0..3 {
        let (_, info) = ask(cluster, node, "GET", "/api/models/acme/tiny", "");
        assert_eq!(info["siblings"].as_array().map(Vec::len), Some(7), "node {node}: {info}");
        let head = info["sha"].as_str().expect("a commit");
        let snapshot = cluster.path(node, &format!("hub/models--acme--tiny/snapshots/{head}"));
        assert_eq!(fs::read_to_string(snapshot.join("from-2/1")).expect("read a file in the mount"), "hello");
        let unknown = lines(&[
            json!({ "key": "header", "value": { "summary": "unknown content" } }),
            json!({ "key": "lfsFile", "value": { "path": "x", "oid": "5".repeat(64), "size": 5 } }),
        ]);
        assert_eq!(ask(cluster, node, "POST", "/api/models/acme/tiny/commit/main", &unknown).0, 422);
        assert_eq!(ask(cluster, node, "GET", "/api/models/acme/tiny", "").1["sha"], head);
    }
}

/// Asks as another user, whom the endpoint recognises by the connection.
const AS_USER: &str = "import json, sys, urllib.error, urllib.request as u
try: print(u.urlopen(u.Request(sys.argv[2], method=sys.argv[1], data=sys.argv[3].encode() or None)).status)
except urllib.error.HTTPError as e: print(e.code)";

fn private(cluster: &Cluster) {
    let as_user = |user: &str, node: usize, method: &str, path: &str, body: &str| {
        let mut command = std::process::Command::new("setpriv");
        command.args([&format!("--reuid={user}"), &format!("--regid={user}"), "--clear-groups"]);
        let url = format!("http://{}{path}", cluster.node(node).hub());
        command.args([hf::system_python(), "-c", AS_USER, method, &url, body]);
        hf::successful_output(&hf::end(hf::start(command))).trim().to_owned()
    };
    let create = r#"{"name":"secret","visibility":"private"}"#;
    assert_eq!(as_user("daemon", 0, "POST", "/api/repos/create", create), "200");
    let commit = lines(&[
        json!({ "key": "header", "value": { "summary": "s" } }),
        json!({ "key": "file", "value": { "path": "a/x", "content": "aGVsbG8=" } }),
    ]);
    // It is named like its owner.
    let repo = "/api/models/daemon/secret";
    assert_eq!(as_user("daemon", 1, "POST", &format!("{repo}/commit/main"), &commit), "200");
    let file = "/daemon/secret/resolve/main/a/x";
    let seen = |user: &str| as_user(user, 2, "GET", file, "");
    assert_eq!((seen("daemon").as_str(), seen("games").as_str()), ("200", "403"));
    assert_eq!(http::ask(cluster.node(2).hub(), "GET", "/api/models?search=secret", "", b"").body, b"[]");
    let dir = cluster.path(2, "hub/models--daemon--secret");
    let may_list = |user: &str| {
        let mut command = std::process::Command::new("setpriv");
        command
            .args([&format!("--reuid={user}"), "--clear-groups", &format!("--regid={user}"), "ls"])
            .arg(&dir);
        hf::end(hf::start(command)).status.success()
    };
    assert!(may_list("daemon") && !may_list("games"), "the mount has the same permissions");
    assert_eq!(as_user("games", 1, "PUT", &format!("{repo}/settings"), r#"{"visibility":"public"}"#), "403");
    assert_eq!(as_user("daemon", 1, "PUT", &format!("{repo}/settings"), r#"{"visibility":"public"}"#), "200");
    assert_eq!((seen("games").as_str(), may_list("games")), ("200", true));
}

/// Clients send no token with the content of files. Their addresses work without, but no others do.
fn token(cluster: &mut Cluster) {
    let config = cluster.node(1).data().join("hfcache.toml");
    let text = fs::read_to_string(&config).expect("read the configuration");
    fs::write(&config, text.replace("token = \"\"", "token = \"hf_secret\""))
        .expect("write the configuration");
    cluster.node_mut(1).stop();
    cluster.node_mut(1).start();
    // As an ordinary user, because root's address needs no token.
    let ask = |method: &str, url: &str, token: &[&str], body: &str| {
        let mut curl = std::process::Command::new("setpriv");
        curl.args(["--reuid=daemon", "--regid=daemon", "--clear-groups", "curl"]);
        let mut curl = upload::curl(curl);
        curl.args(token);
        upload::ask(curl, method, url, body.as_bytes())
    };
    let endpoint = format!("http://{}", cluster.node(1).hub());
    let create = format!("{endpoint}/api/repos/create");
    let right = &["--oauth2-bearer", "hf_secret"];
    assert_eq!(ask("POST", &create, &[], r#"{"name":"t"}"#).0, 401);
    for repo in [r#"{"name":"t"}"#, r#"{"name":"other"}"#] {
        assert_eq!(ask("POST", &create, right, repo).0, 200);
    }
    let oid = "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824";
    let batch = json!({ "operation": "upload", "objects": [{ "oid": oid, "size": 5 }] }).to_string();
    let (_, batch) = ask("POST", &format!("{endpoint}/daemon/t.git/info/lfs/objects/batch"), right, &batch);
    let batch: Value = serde_json::from_slice(&batch).expect("JSON");
    let url = batch["objects"][0]["actions"]["upload"]["href"].as_str().expect("an address");
    assert_eq!(ask("PUT", &url.replace("--t.", "--other."), &[], "hello").0, 401, "another repository");
    assert_eq!(ask("PUT", url, &[], "hello").0, 200);
}

// --- unmodified clients ---

struct World {
    cluster: Cluster,
    scratch: PathBuf,
    /// A directory with files of all kinds, and their sha256.
    files: PathBuf,
    hashes: BTreeMap<String, String>,
}

impl World {
    /// A client of root on a node, with an empty home of its own.
    fn client(&self, node: usize, pins: Pins, name: &str) -> Client {
        self.client_at(&self.cluster.node(node).endpoint(), pins, name)
    }

    /// A client of the second node that may only read.
    fn reader(&self, name: &str) -> Client {
        self.client_at(&format!("http://{}", self.cluster.node(1).hub()), Pins::Newest, name)
    }

    fn client_at(&self, endpoint: &str, pins: Pins, name: &str) -> Client {
        let home = self.scratch.join(name);
        // This machine may have turned it off.
        Client::at(pins, endpoint, &home.join("hub"), &home)
            .with_env("HF_HUB_DISABLE_XET", "0")
            .with_env("HTTPS_PROXY", "http://127.0.0.1:1")
    }

    fn files(&self) -> &str {
        self.files.to_str().expect("a UTF-8 path")
    }

    /// Reads a repository with a client on another node, and in the mount of a third.
    fn check(&self, repo: &str, name: &str) {
        let mut seen = self.reader(&format!("read-{name}")).fetch(&[repo]);
        seen["files"]
            .as_object_mut()
            .and_then(|files| files.remove(ATTRIBUTES))
            .expect("it is there from the start");
        assert_eq!(seen["files"], json!(self.hashes), "{name}");
        let dir = self.cluster.path(2, &format!("hub/models--{}", repo.replace('/', "--")));
        let head = fs::read_to_string(dir.join("refs/main")).expect("read the branch in the mount");
        for (path, sha256) in &self.hashes {
            let file = dir.join("snapshots").join(&head).join(path);
            assert_eq!(sha256_file(&file).expect("read a file in the mount"), *sha256, "{name}: {path}");
        }
    }
}

const ATTRIBUTES: &str = ".gitattributes";

const CLIENTS: &[Check<World>] = &[
    ("everything_that_a_client_can_do", everything_that_a_client_can_do),
    ("clients_of_four_generations", clients_of_four_generations),
    ("clients_without_xet", clients_without_xet),
    ("the_command_line_uploads", the_command_line_uploads),
    ("the_command_line_copies", the_command_line_copies),
    ("the_rust_client_uploads", the_rust_client_uploads),
    ("a_tokenizer_is_pushed", a_tokenizer_is_pushed),
    ("a_changed_file_is_uploaded_again", a_changed_file_is_uploaded_again),
    ("an_interrupted_upload_is_repeated", an_interrupted_upload_is_repeated),
];

#[test]
#[ignore = "daily clients: all clients with large files, some minutes"]
fn clients_upload() {
    require!(Root);
    for pins in [Pins::Newest, Pins::Hub2, Pins::Hub1, Pins::Hub0] {
        pins.program("python");
    }
    hf::hub_user();
    let cluster = Cluster::start("push-clients", 3);
    let scratch = cluster.lab().dir("client");
    let files = scratch.join("files");
    let mut make = hf::script(Pins::Newest, "push_user.py");
    make.arg("files").arg(&files);
    let hashes = serde_json::from_value(hf::json(make)).expect("paths and hashes");
    let mut results = Checks::default();
    results.run_each(&World { cluster, scratch, files, hashes }, CLIENTS);
    results.finish();
}

fn everything_that_a_client_can_do(world: &World) {
    let client = world.client(0, Pins::Newest, "all");
    let seen = hf::json(client.script("push_user.py", &["all", "acme/all", world.files()]));
    let mut all: Vec<&str> =
        [ATTRIBUTES].into_iter().chain(world.hashes.keys().map(String::as_str)).collect();
    assert_eq!(
        (&seen["empty"], &seen["old"], &seen["again"]),
        (&json!([ATTRIBUTES]), &json!(all), &json!(true)),
        "{seen}"
    );
    let kept = all.iter().filter(|path| !path.starts_with("notes/")).chain(&[".gitignore"]);
    let mut kept: Vec<&str> = kept.copied().collect();
    kept.sort_unstable();
    assert_eq!(seen["ignoring"], json!(kept));
    all.retain(|path| !["config.json", "onnx/small.onnx"].contains(path));
    all.extend(["added.txt", "copied.onnx", "notes/config.json"]);
    all.sort_unstable();
    assert_eq!((&seen["files"], &seen["late"]), (&json!(all), &json!(412)), "{seen}");
    assert_eq!((&seen["branches"], &seen["tags"]), (&json!(["main", "try/this"]), &json!(["v1"])));
    assert_eq!((&seen["branch"], &seen["left"]), (&json!(true), &json!(["main"])));
    assert_eq!(seen["commits"], json!(["changes", "all files", "initial commit"]));
    assert_eq!(
        (&seen["moved"], &seen["deleted"]),
        (&json!(["acme/all-moved", "acme/all-moved"]), &json!(true))
    );
}

fn clients_of_four_generations(world: &World) {
    for pins in [Pins::Newest, Pins::Hub2, Pins::Hub1, Pins::Hub0] {
        let name = format!("{pins:?}");
        let repo = format!("acme/by-{pins:?}");
        hf::json(world.client(0, pins, &name).script("push_user.py", &["upload", &repo, world.files()]));
        world.check(&repo, &name);
    }
}

fn clients_without_xet(world: &World) {
    for pins in [Pins::Newest, Pins::Hub0] {
        let name = format!("lfs-{pins:?}");
        let repo = format!("acme/lfs-{pins:?}");
        let client = world.client(2, pins, &name).with_env("HF_HUB_DISABLE_XET", "1");
        hf::json(client.script("push_user.py", &["upload", &repo, world.files()]));
        world.check(&repo, &name);
    }
}

fn the_command_line_uploads(world: &World) {
    let client = world.client(2, Pins::Newest, "command-line").with_token("hf_any");
    let output =
        hf::successful_output(&hf::end(hf::start(client.hf(&["upload", "acme/typed", world.files()]))));
    assert!(output.contains("/acme/typed"), "{output}");
    world.check("acme/typed", "typed");
}

/// From one repository to another, and in the same one. Large files are never sent.
fn the_command_line_copies(world: &World) {
    let client = world.client(0, Pins::Newest, "copies").with_token("hf_any");
    let run = |args: &[&str]| hf::successful_output(&hf::end(hf::start(client.hf(args))));
    run(&["upload", "acme/original", world.files()]);
    run(&["repos", "create", "acme/copied"]);
    run(&["cp", "hf://acme/original/", "hf://acme/copied/"]);
    run(&["repos", "delete", "acme/original", "--yes"]);
    world.check("acme/copied", "copied");
    run(&["cp", "hf://acme/copied/large.bin", "hf://acme/copied/again/large.bin"]);
    let seen = world.reader("read-again").fetch(&["acme/copied"]);
    assert_eq!(seen["files"]["again/large.bin"], world.hashes["large.bin"]);
}

fn the_rust_client_uploads(world: &World) {
    let client = world.client(0, Pins::Newest, "rust");
    hf::successful_output(&hf::end(hf::start(client.hub_user(&["upload", "acme/by-rust", world.files()]))));
    world.check("acme/by-rust", "rust");
}

fn a_tokenizer_is_pushed(world: &World) {
    let client = world.client(0, Pins::Newest, "tokenizer");
    let seen = hf::json(client.script("push_user.py", &["tokenizer", "acme/words"]));
    assert_eq!(seen["tokens"], json!([1, 2, 0]));
    // Without a namespace, it belongs to the user.
    let seen = hf::json(client.script("push_user.py", &["tokenizer", "words"]));
    assert_eq!((&seen["repo"], &seen["tokens"]), (&json!("root/words"), &json!([1, 2, 0])));
}

/// Clients remember which parts they have sent, and send only the others.
fn a_changed_file_is_uploaded_again(world: &World) {
    let client = world.client(0, Pins::Newest, "changed");
    let dir = world.scratch.join("changed-files");
    fs::create_dir_all(&dir).expect("create a directory");
    let mut content = fs::read(world.files.join("repeated.bin")).expect("read a file");
    for (at, repo) in [(0, "acme/changed"), (content.len() / 2, "acme/changed"), (7, "acme/changed-copy")] {
        content[at] ^= 1;
        fs::write(dir.join("repeated.bin"), &content).expect("write a file");
        let dir = dir.to_str().expect("a UTF-8 path");
        hf::json(client.script("push_user.py", &["upload", repo, dir]));
        let seen = world.reader(&format!("changed-{at}")).fetch(&[repo]);
        let sha256 = sha256_file(&Path::new(dir).join("repeated.bin")).expect("hash a file");
        assert_eq!(seen["files"]["repeated.bin"], sha256, "byte {at}");
    }
}

fn an_interrupted_upload_is_repeated(world: &World) {
    let client = world.client(0, Pins::Newest, "interrupted");
    let args = ["upload", "acme/interrupted", world.files()];
    let mut first = hf::start(client.script("push_user.py", &args));
    let unfinished = world.cluster.path(1, "hub/models--acme--interrupted/.uploads");
    let sent = || {
        let days = fs::read_dir(&unfinished).into_iter().flatten().flatten();
        let names = days.flat_map(|day| fs::read_dir(day.path()).into_iter().flatten().flatten());
        names.filter(|name| name.file_name().len() == 64).count()
    };
    hfcache_tests::eventually("a part was sent", || sent() > 0);
    first.kill().expect("kill the client");
    first.wait().expect("wait for the client");
    let refs = ask(&world.cluster, 1, "GET", "/api/models/acme/interrupted", "").1;
    assert_eq!(refs["siblings"], json!([{ "rfilename": ATTRIBUTES }]), "nothing was committed");
    hf::json(client.script("push_user.py", &args));
    world.check("acme/interrupted", "interrupted");
}
