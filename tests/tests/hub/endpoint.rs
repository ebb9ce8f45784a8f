//! The Hub endpoint of real nodes: what one node has put into the cache is served by every node, to
//! plain requests and to unmodified clients that know nothing but `HF_ENDPOINT`.

use hfcache_tests::certificates::Authority;
use hfcache_tests::hf::{self, Client, Hub, Pins};
use hfcache_tests::http::{self, Reply};
use hfcache_tests::node::run;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Check, Checks, Cluster, eventually, require, wait};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";
/// The git id of `{}`.
const CONFIG: &str = "9e26dfeeb6e641a33dae4961196235bdb965b21b";
const LARGE: Pattern = Pattern::new(1, (20 << 20) + 77);
const SMALL: Pattern = Pattern::new(2, 2 << 20);

fn ask(cluster: &Cluster, node: usize, method: &str, path: &str, more: &str) -> Reply {
    http::ask(cluster.node(node).hub(), method, path, more, b"")
}

/// Imports a model on the first node, from a cache like that of a client.
fn put_model(cluster: &Cluster, name: &str, content: Pattern) -> String {
    let source = cluster.lab().dir(&format!("cache-of-{name}"));
    let model = source.join(format!("models--acme--{name}"));
    let snapshot = model.join("snapshots").join(COMMIT);
    for dir in [&model.join("refs"), &model.join("blobs"), &model.join("trees"), &snapshot] {
        fs::create_dir_all(dir).expect("create a directory of the cache");
    }
    let sha256 = content.sha256();
    content.write(&model.join("blobs").join(&sha256)).expect("write a blob");
    fs::write(model.join("blobs").join(CONFIG), "{}").expect("write a blob");
    symlink(format!("../../blobs/{sha256}"), snapshot.join("model.safetensors")).expect("link a blob");
    symlink(format!("../../blobs/{CONFIG}"), snapshot.join("config.json")).expect("link a blob");
    let weights =
        json!({ "size": content.len, "blob_id": COMMIT, "lfs_sha256": sha256, "lfs_size": content.len });
    let files = json!({ "config.json": { "size": 2, "blob_id": CONFIG }, "model.safetensors": weights });
    let tree = json!({ "format_version": 1, "files": files }).to_string();
    fs::write(model.join(format!("trees/{COMMIT}.json")), tree).expect("write the list of files");
    fs::write(model.join("refs/main"), COMMIT).expect("write the branch");
    cluster.node(0).json(&["import", source.to_str().expect("a UTF-8 path"), "--public"]);
    sha256
}

#[test]
fn every_node_serves_the_cache() {
    require!(Root);
    let mut cluster = Cluster::start("hub", 3);
    let mut checks = Checks::default();
    checks.run("files", || files(&cluster));
    checks.run("settings", || settings(&cluster));
    checks.run("websites", || websites(&mut cluster));
    checks.run("users", || users(&mut cluster));
    checks.run("encryption", || encryption(&mut cluster));
    checks.finish();
}

fn files(cluster: &Cluster) {
    let sha256 = put_model(cluster, "tiny", LARGE);
    let bytes = LARGE.bytes();
    let path = "/acme/tiny/resolve/main/model.safetensors";
    for node in [1, 2, 0] {
        let head = ask(cluster, node, "HEAD", path, "");
        let mut headers = head.headers;
        assert!(headers.remove("date").is_some());
        let etag = format!("\"{sha256}\"");
        let size = LARGE.len.to_string();
        let wanted = [
            ("accept-ranges", "bytes"),
            ("connection", "close"),
            ("content-length", &size),
            ("content-type", "application/octet-stream"),
            ("etag", &etag),
            ("x-linked-etag", &etag),
            ("x-linked-size", &size),
            ("x-repo-commit", COMMIT),
        ];
        let wanted = wanted.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!((head.status, headers), (200, BTreeMap::from(wanted)), "node {node}");
        assert!(head.body.is_empty());
        assert!(ask(cluster, node, "GET", path, "").body == bytes, "node {node}");
        let part = ask(cluster, node, "GET", path, "Range: bytes=1048570-20971526\r\n");
        assert_eq!((part.status, part.body.len()), (206, 19_922_957));
        assert!(part.body == bytes[1_048_570..20_971_527], "node {node}");
    }
    let info = ask(cluster, 2, "GET", "/api/models/acme/tiny", "");
    let info: Value = serde_json::from_slice(&info.body).expect("JSON");
    assert_eq!((&info["sha"], &info["siblings"][0]["rfilename"]), (&json!(COMMIT), &json!("config.json")));
    let gone = ask(cluster, 1, "GET", "/acme/gone/resolve/main/x", "");
    assert_eq!((gone.status, gone.headers["x-error-code"].as_str()), (404, "RepoNotFound"));
    // A branch that moves on one node has moved on all.
    let moved = COMMIT.replace("0123", "3210");
    let main = "hub/models--acme--tiny/refs/main";
    fs::write(cluster.path(0, main), &moved).expect("move the branch");
    for node in 0..3 {
        let refs = ask(cluster, node, "GET", "/api/models/acme/tiny/refs", "");
        let refs: Value = serde_json::from_slice(&refs.body).expect("JSON");
        assert_eq!(refs["branches"][0]["targetCommit"], moved, "node {node}");
    }
}

fn settings(cluster: &Cluster) {
    let node = cluster.node(1);
    let url = format!("http://{}", node.hub());
    let (_, output, _) = node.tell(&["status"]);
    assert!(output.contains(&format!("endpoint    {url}\n")), "{output}");
    assert_eq!(node.json(&["env", "--endpoint"])["HF_ENDPOINT"], url);
    let (_, output, _) = node.tell(&["env", "--endpoint"]);
    assert!(output.contains(&format!("export HF_ENDPOINT='{url}';")), "{output}");
}

/// What browsers on this machine send for pages of other websites.
fn websites(cluster: &mut Cluster) {
    let repo = "/api/models/acme/website";
    let ask = |cluster: &Cluster, host: &str, method: &str, path: &str, more: &str, body: &str| {
        http::ask_as(cluster.node(0).hub(), host, method, path, more, body.as_bytes()).status
    };
    let create = |cluster: &Cluster, host: &str, prefix: &str, more: &str| {
        let repo = r#"{"name":"website","organization":"acme"}"#;
        ask(
            cluster,
            host,
            "POST",
            &format!("{prefix}/api/repos/create"),
            &format!("Content-Type: text/plain\r\n{more}"),
            repo,
        )
    };
    let own = cluster.node(0).hub().to_string();
    let evil = "Origin: https://evil.example\r\n";
    for (host, more) in [
        (own.as_str(), evil),
        (&own, "Sec-Fetch-Site: cross-site\r\n"),
        (&own, "Sec-Fetch-Site: same-site\r\nOrigin: http://127.0.0.1:3000\r\n"),
        // The owner of this name lets it lead to 127.0.0.1.
        ("evil.example:8610", "Sec-Fetch-Site: same-origin\r\nOrigin: http://evil.example:8610\r\n"),
    ] {
        assert_eq!(create(cluster, host, "", more), 403, "{host} {more}");
        assert_eq!(ask(cluster, &own, "GET", repo, "", ""), 404, "{host} {more}");
    }
    assert_eq!(ask(cluster, "evil.example:8610", "GET", "/api/models", "", ""), 403);
    // Without these headers, root only has to prove who it is.
    assert_eq!(create(cluster, &own, "", ""), 401);
    assert_eq!(create(cluster, &own, &cluster.node(0).endpoint_prefix(), ""), 200);
    let delete = r#"{"name":"website","organization":"acme"}"#;
    assert_eq!(ask(cluster, &own, "DELETE", "/api/repos/delete", evil, delete), 403);
    for host in [own.as_str(), "localhost:8610"] {
        assert_eq!(ask(cluster, host, "GET", repo, "", ""), 200, "{host}");
        // Links from other websites lead to the web page.
        assert_eq!(ask(cluster, host, "GET", "/", "Sec-Fetch-Site: cross-site\r\n", ""), 200, "{host}");
    }
    // A proxy may pass on the name by which clients know it.
    assert_eq!(ask(cluster, "hub.example.org", "GET", repo, "", ""), 403);
    cluster.configure(0, &[("url", "\"https://hub.example.org\"")]);
    assert_eq!(ask(cluster, "hub.example.org", "GET", repo, "", ""), 200);
    cluster.configure(0, &[("url", "\"\"")]);
}

/// Clients need a certificate that they trust. It can be renewed while the node runs.
fn encryption(cluster: &mut Cluster) {
    let authority = Authority::new(&cluster.lab().dir("certificates"));
    let address = cluster.node(2).hub();
    let [used, renewed] = ["used", "renewed"].map(|name| authority.issue(name, address.ip()));
    let [certificate, key] = [&used.certificate, &used.key].map(|path| format!("{path:?}"));
    cluster.configure(2, &[("certificate", &certificate), ("key", &key)]);
    let node = cluster.node(2);
    let url = format!("https://{address}");
    assert_eq!(node.json(&["env", "--endpoint"])["HF_ENDPOINT"], url);
    // The certificate is valid for two days.
    let (_, output, _) = node.tell(&["status"]);
    assert!(output.contains("the certificate of its Hub endpoint expires in 47 hours"), "{output}");
    let (_, output, _) = node.tell(&["doctor"]);
    assert!(output.contains("its certificate expires in 47 hours"), "{output}");
    assert!(
        node.tell(&["status", "--metrics"]).1.contains("\nhfcache_certificate_expiry_timestamp_seconds ")
    );
    put_model(cluster, "small", SMALL);
    let fetch = |pins: Pins, name: &str| {
        let home = cluster.lab().dir(name);
        let client = Client::at(pins, &url, &home.join("hub"), &home);
        let variables = authority.variables().into_iter();
        let client = variables.fold(client, |client, (name, value)| client.with_env(name, value));
        let seen = client.fetch(&["acme/small"]);
        assert_eq!(seen["files"]["model.safetensors"], SMALL.sha256(), "{pins:?}");
    };
    fetch(Pins::Hub2, "hub2");
    fetch(Pins::Hub0, "hub0");
    let mut pull = node.command(&["pull", &format!("acme/tiny@{COMMIT}"), "--endpoint", &url]);
    pull.env("SSL_CERT_FILE", authority.file());
    hf::successful_output(&run(pull, wait::HANGS_AFTER).expect("the command finishes"));

    let served = || {
        let mut ask = Command::new(hf::system_python());
        let script = "import ssl, sys; print(ssl.get_server_certificate((sys.argv[1], int(sys.argv[2]))))";
        ask.args(["-c", script, &address.ip().to_string(), &address.port().to_string()]);
        hf::successful_output(&run(ask, wait::HANGS_AFTER).expect("the script finishes")).trim().to_owned()
    };
    let is_served = |certificate: &Path| served() == fs::read_to_string(certificate).expect("read it").trim();
    assert!(is_served(&used.certificate));
    // The key follows later. Until then, the old certificate stays.
    let old = fs::read(&used.certificate).expect("read the certificate");
    fs::copy(&renewed.certificate, &used.certificate).expect("renew the certificate");
    let warning = "the old one stays in use";
    eventually("the node refuses the certificate without its key", || {
        let now = served();
        assert_eq!(now.as_bytes(), old.trim_ascii());
        node.log_text().contains(warning)
    });
    fs::copy(&renewed.key, &used.key).expect("renew the key");
    eventually("the new certificate is used", || is_served(&renewed.certificate));
    fetch(Pins::Hub2, "renewed");
}

/// The endpoint starts after the mount, because its files may be there. Here, one of them is a named pipe.
#[test]
fn a_node_is_not_ready_before_its_endpoint() {
    let repos = tempfile::tempdir().expect("create a directory");
    let upstream = Hub::start(&repos.path().join("repos"));
    let mut cluster = Cluster::start_with_gateway("late-endpoint", 1, &upstream.endpoint());
    let node = cluster.node_mut(0);
    eventually("the gateway is known", || node.json(&["managed", "status"])["gateway"] == true);
    let authorities = node.path("ca.pem");
    assert!(Command::new("mkfifo").arg(&authorities).status().expect("run mkfifo").success());
    node.stop();
    node.set(&format!("hub.ca={}", authorities.display()));
    node.spawn();
    eventually("the node has mounted", || authorities.exists());
    let pipe = fs::File::options().write(true).open(&authorities).expect("open the pipe");

    let hub = node.hub();
    std::net::TcpStream::connect(hub).expect("a client that has waited for the mount is not refused");
    let (status, code) = node.status().expect("a status");
    assert_eq!((&status["mount"]["ready"], code), (&json!(false), 1), "{status}");
    std::thread::scope(|scope| {
        let early = scope.spawn(|| node.json(&["managed", "status"]));
        wait::let_pass(Duration::from_secs(1));
        drop(pipe);
        assert_eq!(early.join().expect("the command ends")["gateway"], true, "it waits for the endpoint");
    });
    node.wait_up();
    assert_eq!(node.status().expect("a status").0["mount"]["ready"], true);
    assert_eq!(ask(&cluster, 0, "GET", "/api/models", "").status, 200);
}

/// Asks over a Unix socket and prints the status.
const BY_SOCKET: &str = "import socket, sys
s = socket.socket(socket.AF_UNIX)
s.connect(sys.argv[1])
s.sendall(f'HEAD {sys.argv[2]} HTTP/1.0\\r\\n\\r\\n'.encode())
print(s.makefile().readline().split()[1])";

/// A repository of a group is served to its members only, whom the Unix socket can tell from others.
fn users(cluster: &mut Cluster) {
    put_model(cluster, "gated", SMALL);
    let gated = cluster.path(0, "hub/models--acme--gated");
    let (code, _, printed) =
        cluster.node(0).tell(&["share", "set", gated.to_str().expect("a UTF-8 path"), "--group", "3000"]);
    assert_eq!(code, Some(0), "{printed}");

    // Other users cannot access the data directory.
    let socket = cluster.lab().dir("sockets").join("hub.sock");
    cluster.configure(1, &[("socket", &format!("{socket:?}")), ("token", "\"hf_secret\"")]);

    let path = "/acme/gated/resolve/main/config.json";
    let anybody = ask(cluster, 2, "GET", path, "");
    assert_eq!((anybody.status, anybody.headers["x-error-code"].as_str()), (401, "GatedRepo"));
    let by_socket = |groups: &str| {
        let mut command = Command::new("setpriv");
        command.args(["--reuid=1003", "--regid=1003", &format!("--groups={groups}"), hf::system_python()]);
        command.args(["-c", BY_SOCKET]).arg(&socket).arg(path);
        let output = run(command, wait::HANGS_AFTER).expect("the script finishes");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    };
    assert_eq!((by_socket("1003,3000").as_str(), by_socket("1003").as_str()), ("200", "403"));
    // The token is for TCP.
    let path = "/acme/tiny/resolve/main/config.json";
    for (token, status) in
        [("", 401), ("Authorization: Bearer hf_other\r\n", 401), ("Authorization: Bearer hf_secret\r\n", 404)]
    {
        // The branch was moved to a commit without files.
        assert_eq!(ask(cluster, 1, "GET", path, token).status, status, "{token}");
    }
}

// --- unmodified clients ---

/// By clients of different generations, which leave different traces in the cache.
const BY_OLD: &str = "acme/by-old";
const BY_NEW: &str = "acme/by-new";

fn model(seed: u64) -> Vec<(&'static str, Pattern)> {
    vec![
        ("config.json", Pattern::new(seed, 600)),
        ("onnx/model.onnx", Pattern::new(seed + 1, 200_000)),
        ("model.safetensors", Pattern::new(seed + 2, (9 << 20) + 77)),
    ]
}

struct World {
    endpoints: [String; 3],
    scratch: PathBuf,
}

impl World {
    /// A client on a node, with an empty cache of its own.
    fn client(&self, node: usize, pins: Pins, name: &str) -> Client {
        let home = self.scratch.join(name);
        Client::at(pins, &self.endpoints[node], &home.join("hub"), &home)
    }

    /// A client in Python, for which requests to any real host fail at once.
    fn python(&self, node: usize, pins: Pins, name: &str) -> Client {
        let datasets = self.scratch.join(name).join("datasets");
        let client = self.client(node, pins, name).with_env("HF_DATASETS_CACHE", datasets);
        client.with_env("HTTPS_PROXY", "http://127.0.0.1:1")
    }
}

const OF_CLIENTS: &[Check<World>] = &[
    ("python_clients_of_three_generations", python_clients_of_three_generations),
    ("the_command_line_downloads", the_command_line_downloads),
    ("transformers_and_datasets_load_by_name", transformers_and_datasets_load_by_name),
    ("both_rust_clients", both_rust_clients),
];

#[test]
#[ignore = "daily clients: takes minutes"]
fn clients_need_nothing_but_the_endpoint() {
    for pins in [Pins::Newest, Pins::Hub2, Pins::Hub0] {
        pins.program("python");
    }
    hf::hub_user();
    let cluster = Cluster::start("hub-clients", 3);
    let scratch = cluster.lab().dir("client");
    let repos = scratch.join("repos");
    Hub::put(&repos, BY_OLD, &model(10));
    Hub::put(&repos, BY_NEW, &model(20));
    let mut make = hf::script(Pins::Newest, "endpoint_user.py");
    make.arg("make").arg(&repos);
    hf::successful_output(&hf::end(hf::start(make)));
    // Somebody downloads everything into a cache of their own. Then that Hub is gone.
    let hub = Hub::start(&repos);
    let cache = scratch.join("cache");
    let home = scratch.join("home");
    let [old, new] = [Pins::Hub0, Pins::Newest].map(|pins| Client::new(pins, &hub, &cache, &home));
    old.fetch(&[BY_OLD]);
    old.fetch(&["acme/lines", "--type", "dataset"]);
    new.fetch(&[BY_NEW]);
    new.fetch(&["acme/words"]);
    drop(hub);
    let import = |from: &Path, more: &[&str]| {
        cluster.node(0).json(&[&["import", from.to_str().expect("a UTF-8 path"), "--public"], more].concat())
    };
    // The old client has left no lists of files.
    for repo in ["models--acme--by-old", "datasets--acme--lines"] {
        import(&cache.join(repo), &["--complete"]);
    }
    import(&cache, &[]);
    let endpoints = [0, 1, 2].map(|node| format!("http://{}", cluster.node(node).hub()));
    let mut results = Checks::default();
    results.run_each(&World { endpoints, scratch }, OF_CLIENTS);
    results.finish();
}

fn python_clients_of_three_generations(world: &World) {
    for (node, pins) in [(1, Pins::Newest), (2, Pins::Hub2), (1, Pins::Hub0)] {
        let client = world.python(node, pins, &format!("{pins:?}"));
        for (repo, seed) in [(BY_OLD, 10), (BY_NEW, 20)] {
            hf::check_snapshot(&client.fetch(&[repo]), &model(seed));
            // The second time, everything is in the client's own cache.
            hf::check_snapshot(&client.offline().fetch(&[repo]), &model(seed));
        }
    }
}

fn the_command_line_downloads(world: &World) {
    let client = world.python(2, Pins::Newest, "command-line");
    let to = world.scratch.join("downloaded");
    let to = to.to_str().expect("a UTF-8 path");
    hf::successful_output(&hf::end(hf::start(client.hf(&["download", BY_NEW, "--local-dir", to]))));
    for (path, content) in model(20) {
        content.check(&Path::new(to).join(path)).expect("the downloaded file is right");
    }
    let listed = hf::json(client.hf(&["models", "ls", "--search", "by-", "--format", "json"]));
    assert_eq!(listed.as_array().map(Vec::len), Some(2), "{listed}");
}

fn transformers_and_datasets_load_by_name(world: &World) {
    let seen = hf::json(world.python(1, Pins::Newest, "libraries").script("endpoint_user.py", &["use"]));
    assert_eq!(seen["tokens"], json!([5, 6, 0, 8, 9]), "{seen}");
    assert_eq!(seen["rows"].as_array().map(Vec::len), Some(100));
    assert_eq!(seen["first"], json!({ "id": 0, "word": "a" }));
    assert_eq!(seen["models"], json!([BY_NEW, BY_OLD, "acme/words"]));
    assert_eq!((&seen["datasets"], &seen["branches"]), (&json!(["acme/lines"]), &json!(["main"])));
    assert_eq!((&seen["exist"], &seen["repos"]), (&json!([true, false]), &json!([true, false])));
    assert_eq!(seen["glob"], json!(["datasets/acme/lines/data/train.jsonl"]));
    assert_eq!(seen["user"], "hfcache");
}

fn both_rust_clients(world: &World) {
    for (version, repo, seed) in
        [("older", BY_OLD, 10), ("newer", BY_OLD, 10), ("older", BY_NEW, 20), ("newer", BY_NEW, 20)]
    {
        let client = world.client(2, Pins::Newest, &format!("rust-{version}-{seed}"));
        let mut args = vec![version, repo];
        let files = model(seed);
        args.extend(files.iter().map(|(name, _)| *name));
        hf::check_snapshot(&hf::json(client.hub_user(&args)), &files);
    }
}
