//! Gateways: what the cluster does not have is downloaded from another Hub, once for everybody, and checked
//! before anybody can take it for complete. The other Hub is `tests/hf/hub.py`, which can misbehave in many
//! ways.

use hfcache_tests::hf::{self, Client, Hub, Pins};
use hfcache_tests::http::{self, Reply};
use hfcache_tests::node::run;
use hfcache_tests::pattern::{Pattern, hex};
use hfcache_tests::two::names;
use hfcache_tests::{Check, Checks, Cluster, Lab, Need, eventually, require, wait};
use sha2::{Digest, Sha256};
use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

const SMALL: Pattern = Pattern::new(2, 700);
/// Large enough that clients get its bytes while it arrives.
const MODEL: Pattern = Pattern::new(4, 2 << 20);
const FILES: &hf::Files<'_> = &[("model.bin", MODEL), ("config.json", SMALL)];
// A gateway does not download content that another repository has here, so each check has its own.
const PULLED: Pattern = Pattern::new(6, MODEL.len);
const SECRET: Pattern = Pattern::new(7, MODEL.len);
/// A gateway asks for a file of this size in three ranges.
const RANGES: u64 = 9 << 20;
const ROUGH: [(&str, Pattern); 2] =
    [("status503", Pattern::new(11, RANGES)), ("status429", Pattern::new(12, RANGES))];
const WHOLE: Pattern = Pattern::new(13, RANGES);
const ON_CDN: Pattern = Pattern::new(14, RANGES);
/// It is stored in two chunks.
const LARGE: Pattern = Pattern::new(1, (17 << 20) + 77);
/// Large enough that what is lost with a gateway is a small part.
const HUGE: Pattern = Pattern::new(3, 320 << 20);

/// The first two nodes are gateways; the third one has to ask them.
struct World {
    hub: Hub,
    cluster: Cluster,
    scratch: PathBuf,
}

impl World {
    fn start(name: &str, repos: &[(&str, &hf::Files<'_>)]) -> Self {
        let lab = Arc::new(Lab::new(name));
        let scratch = lab.dir("client");
        let source = scratch.join("repos");
        for (repo, files) in repos {
            Hub::put(&source, repo, files);
        }
        let hub = Hub::start(&source);
        let url = hub.endpoint();
        let mut cluster = Cluster::empty(&lab, "", None);
        for extra in [&["--upstream", &url][..], &["--upstream", &url], &[]] {
            cluster.add_node(extra);
        }
        cluster.wait_healthy();
        let world = Self { hub, cluster, scratch };
        // Nodes ask each other only after all have said which version they have.
        let info = format!("/api/models/{}", repos[0].0);
        for node in 0..3 {
            eventually("a gateway is found", || world.ask(node, &info, "").status == 200);
        }
        world
    }

    fn ask(&self, node: usize, path: &str, headers: &str) -> Reply {
        http::ask(self.cluster.node(node).hub(), "GET", path, headers, b"")
    }

    /// Bytes of a file that the other Hub has sent.
    fn sent(&self, file: &str) -> u64 {
        self.hub.count(&format!("BYTES {file}"))
    }
}

fn sha256(bytes: &[u8]) -> String {
    hex(&Sha256::digest(bytes))
}

const CHECKS: &[Check<World>] = &[
    ("only_gateways_are_called_gateways", only_gateways_are_called_gateways),
    ("everybody_at_once_causes_one_download", everybody_at_once_causes_one_download),
    ("a_damaged_download_reaches_nobody", a_damaged_download_reaches_nobody),
    ("interruptions_are_not_seen_by_clients", interruptions_are_not_seen_by_clients),
    (
        "files_on_another_host_are_fetched_without_the_token",
        files_on_another_host_are_fetched_without_the_token,
    ),
    ("a_whole_repository_is_pulled", a_whole_repository_is_pulled),
    (
        "who_may_use_a_gated_repository_there_may_do_so_here",
        who_may_use_a_gated_repository_there_may_do_so_here,
    ),
    ("what_the_hub_restricts_is_closed", what_the_hub_restricts_is_closed),
];

#[test]
fn what_is_missing_is_downloaded() {
    let repos = [
        ("acme/damaged", FILES),
        ("acme/all", &[("model.bin", LARGE)]),
        ("acme/status503", &[("model.bin", ROUGH[0].1)]),
        ("acme/status429", &[("model.bin", ROUGH[1].1)]),
        ("acme/whole", &[("model.bin", WHOLE)]),
        ("acme/cdn", &[("model.bin", ON_CDN)]),
        ("acme/pulled", &[("model.bin", PULLED), ("config.json", SMALL)]),
        ("acme/gated", &[("model.bin", SECRET), ("config.json", SMALL)]),
        ("acme/opened", FILES),
    ];
    let world = World::start("gateway", &repos);
    let mut checks = Checks::default();
    checks.run_each(&world, CHECKS);
    checks.run("without the other Hub", || without_the_other_hub(world));
    checks.finish();
}

#[test]
fn gateways_follow_branches_and_rules() {
    let repos = ["acme/one", "acme/moving", "acme/clients", "evil/model"].map(|repo| (repo, FILES));
    let mut world = World::start("gateway-rules", &repos);
    let mut checks = Checks::default();
    checks.run("branches", || a_branch_moves_when_it_is_checked_again(&world));
    checks.run("clients", || clients_of_two_generations_download_by_name(&world));
    checks.run("rules", || rules(&mut world));
    checks.finish();
}

/// Reads the first byte of a file. Returns the rest of the response.
fn first_byte(world: &World, path: &str) -> impl Read + use<> {
    let mut reader = BufReader::new(http::send(
        world.cluster.node(2).hub(),
        "localhost",
        "GET",
        path,
        "Connection: close\r\n",
        &[],
    ));
    let mut line = String::new();
    while line != "\r\n" {
        line.clear();
        assert!(reader.read_line(&mut line).expect("read a header") > 0);
    }
    reader.read_exact(&mut [0]).expect("read the first byte");
    reader
}

fn only_gateways_are_called_gateways(world: &World) {
    let is_gateway = |node: usize| world.cluster.status(node)["nodes"][node]["facts"]["gateway"].as_bool();
    assert_eq!([0, 1, 2].map(is_gateway), [Some(true), Some(true), Some(false)]);
}

/// Prints how long clients wait. The other Hub is slow, so that it decides, and not this machine.
#[test]
#[ignore = "measures how long one client and twelve wait"]
fn many_clients_wait_no_longer_than_one() {
    const SIZE: u64 = 40 << 20;
    let [one, moving, many] = [1, 2, 3].map(|seed| [("model.bin", Pattern::new(seed, SIZE))]);
    let world =
        &World::start("gateway-waits", &[("acme/one", &one), ("acme/moving", &moving), ("acme/many", &many)]);
    world.hub.get("/_pace?bytes=2500000");
    first_byte(world, "/acme/one/resolve/main/model.bin");
    let came = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis() as u64;
    println!("first byte after {} ms", came.saturating_sub(world.hub.count("FIRST acme/one/model.bin")));
    let time = |repo: &str, clients: usize| {
        let began = Instant::now();
        std::thread::scope(|scope| {
            for client in 0..clients {
                let path = format!("/{repo}/resolve/main/model.bin");
                scope.spawn(move || assert_eq!(world.ask(client % 3, &path, "").body.len() as u64, SIZE));
            }
        });
        began.elapsed().as_secs_f64() // tidy-allow: a measurement
    };
    let one = time("acme/moving", 1);
    let many = time("acme/many", 12);
    println!("one client: {one:.2} s, 12 clients: {many:.2} s, ratio {:.2}", many / one);
}

fn everybody_at_once_causes_one_download(world: &World) {
    let path = "/acme/all/resolve/main/model.bin";
    let (wanted, bytes) = (&LARGE.sha256(), &LARGE.bytes());
    std::thread::scope(|scope| {
        for client in 0..6 {
            scope.spawn(move || {
                let reply = world.ask(client % 3, path, "");
                assert_eq!(
                    (reply.status, reply.headers["x-linked-etag"].trim_matches('"')),
                    (200, wanted.as_str())
                );
                assert!(reply.body == *bytes, "client {client}");
            });
        }
    });
    assert_eq!(world.sent("acme/all/model.bin"), LARGE.len, "the other Hub sends each byte once");
    assert_eq!(world.hub.count("API tree acme/all"), 1);
    // It is an ordinary file of the cache now, on every node.
    for node in 0..3 {
        let refs = fs::read_to_string(world.cluster.path(node, "hub/models--acme--all/refs/main"));
        let commit = refs.expect("read the branch");
        let file = format!("hub/models--acme--all/snapshots/{commit}/model.bin");
        LARGE.check(&world.cluster.path(node, &file)).expect("the file is right");
    }
}

/// The client gets neither a complete file nor a chance to continue a damaged one.
fn a_damaged_download_reaches_nobody(world: &World) {
    world.hub.get("/_trouble?file=acme/damaged/model.bin&kind=corrupt&times=1");
    let path = "/acme/damaged/resolve/main/model.bin";
    // The damage comes after the stall, so the client has begun by then.
    world.hub.get("/_stall?on=1&after=100000");
    let mut first = first_byte(world, path);
    world.hub.get("/_stall?on=0");
    let mut rest = Vec::new();
    // The node may break the connection.
    let _ = first.read_to_end(&mut rest);
    let received = 1 + rest.len() as u64;
    assert!(received < MODEL.len, "{received} bytes");
    let again = world.ask(2, path, &format!("Range: bytes={received}-\r\n"));
    assert_eq!((again.status, sha256(&again.body)), (200, MODEL.sha256()), "the whole file");
    // Who sends damaged files again and again is not asked for ever.
    world.hub.get("/_trouble?file=acme/damaged/config.json&kind=corrupt&times=9");
    let config = || world.ask(0, "/acme/damaged/resolve/main/config.json", "").status;
    eventually("the file is refused", || config() == 502);
    assert_eq!(world.hub.count("START acme/damaged/config.json"), 2);
    let blobs =
        fs::read_dir(world.cluster.path(0, "hub/models--acme--damaged/blobs")).expect("list the blobs");
    assert_eq!(blobs.count(), 1, "nothing is left of it");
    let trash = world.cluster.node(0).json(&["trash", "ls"]).to_string();
    assert!(!trash.contains("/blobs/"), "{trash}");
}

fn interruptions_are_not_seen_by_clients(world: &World) {
    for (kind, content) in ROUGH {
        let file = format!("acme/{kind}/model.bin");
        world.hub.get(&format!("/_trouble?file={file}&kind={kind}&times=2"));
        world.hub.get(&format!("/_cut?file={file}&after=100000&times=3"));
        let reply = world.ask(2, &format!("/acme/{kind}/resolve/main/model.bin"), "");
        assert_eq!(
            (reply.status, sha256(&reply.body)),
            (200, content.sha256()),
            "{kind}: {:?}",
            reply.headers
        );
        assert!(world.sent(&file) >= RANGES, "{kind}: the file has come from the other Hub");
    }
    // Some servers ignore ranges.
    world.hub.get("/_trouble?file=acme/whole/model.bin&kind=whole&times=100");
    world.hub.get("/_cut?file=acme/whole/model.bin&after=5000000&times=2");
    let reply = world.ask(1, "/acme/whole/resolve/main/model.bin", "Range: bytes=7-\r\n");
    assert_eq!((reply.status, reply.body.len() as u64), (206, RANGES - 7));
    assert!(reply.body == WHOLE.bytes()[7..]);
}

fn files_on_another_host_are_fetched_without_the_token(world: &World) {
    world.hub.get("/_cdn");
    let reply = world.ask(2, "/acme/cdn/resolve/main/model.bin", "Authorization: Bearer hf_secret\r\n");
    assert_eq!((reply.status, sha256(&reply.body)), (200, ON_CDN.sha256()), "{:?}", reply.headers);
    assert_eq!((world.sent("acme/cdn/model.bin"), world.hub.count("TOKENS")), (RANGES, 0));
}

fn a_branch_moves_when_it_is_checked_again(world: &World) {
    let commit = |reply: Reply| reply.headers["x-repo-commit"].clone();
    let path = "/acme/moving/resolve/main/config.json";
    let old = commit(world.ask(2, path, ""));
    let new = Pattern::new(9, 900);
    world.hub.commit("acme/moving", &[("config.json", new)]);
    assert_eq!(commit(world.ask(2, path, "")), old, "branches are valid for some minutes");
    // As if it had been checked long ago.
    let branch = world.cluster.path(0, "hub/models--acme--moving/refs/main");
    let branch = fs::File::options().write(true).open(branch).expect("open the branch");
    branch.set_modified(std::time::SystemTime::now() - Duration::from_secs(3_600)).expect("set its time");
    eventually("the branch moves", || commit(world.ask(2, path, "")) != old);
    assert_eq!(sha256(&world.ask(2, path, "").body), new.sha256());
}

fn clients_of_two_generations_download_by_name(world: &World) {
    for (node, pins) in [(2, Pins::Newest), (1, Pins::Hub0)] {
        let home = world.scratch.join(format!("{pins:?}"));
        let endpoint = format!("http://{}", world.cluster.node(node).hub());
        let client = Client::at(pins, &endpoint, &home.join("hub"), &home);
        let seen = client.fetch(&["acme/clients"]);
        hf::check_snapshot(&seen, FILES);
    }
    assert_eq!(world.sent("acme/clients/model.bin"), MODEL.len);
}

/// Also a file with the same content as another one.
fn a_whole_repository_is_pulled(world: &World) {
    world.hub.commit("acme/pulled", &[("copy/model.bin", PULLED)]);
    let node = world.cluster.node(2);
    let endpoint = format!("http://{}", node.hub());
    let output =
        node.call_ok(&["pull", "acme/pulled", "--exclude", "*.json", "--endpoint", &endpoint, "--json"]);
    let pulled: serde_json::Value = serde_json::from_str(&output).expect("JSON");
    assert_eq!((&pulled[0]["files"], &pulled[0]["bytes"]), (&2.into(), &(2 * PULLED.len).into()));
    let snapshot =
        format!("hub/models--acme--pulled/snapshots/{}", pulled[0]["commit"].as_str().expect("a commit"));
    for path in ["model.bin", "copy/model.bin"] {
        PULLED.check(&world.cluster.path(1, &format!("{snapshot}/{path}"))).expect("the file is right");
    }
    // The snapshot shows all files of the commit.
    assert_eq!(names(&world.cluster.path(1, "hub/models--acme--pulled/blobs")), [PULLED.sha256()]);
    assert_eq!(world.sent("acme/pulled/model.bin") + world.sent("acme/pulled/copy/model.bin"), PULLED.len);
}

/// Asks for a file as a user of this machine, and prints status, code and sha256.
const AS_USER: &str = "import hashlib, sys, urllib.error, urllib.request
request = urllib.request.Request(sys.argv[1])
if sys.argv[2]:
    request.add_header('Authorization', 'Bearer ' + sys.argv[2])
try:
    response = urllib.request.urlopen(request)
except urllib.error.HTTPError as error:
    response = error
print(response.status, response.headers['X-Error-Code'] or hashlib.sha256(response.read()).hexdigest())";

fn as_user(uid: u32, command: &[&str]) -> String {
    let mut run_as = Command::new("setpriv");
    run_as.args([&format!("--reuid={uid}"), &format!("--regid={uid}"), "--clear-groups"]).args(command);
    let output = run(run_as, wait::HANGS_AFTER).expect("the command finishes");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

fn ask_as(cluster: &Cluster, node: usize, uid: u32, token: &str, path: &str) -> String {
    let url = format!("http://{}{path}", cluster.node(node).hub());
    as_user(uid, &[hf::system_python(), "-c", AS_USER, &url, token])
}

const GATED: &str = "/acme/gated/resolve/main/model.bin";
const ALICE: u32 = 2001;
const BOB: u32 = 2002;

/// Also on the mount, and until the other Hub says no.
fn who_may_use_a_gated_repository_there_may_do_so_here(world: &World) {
    require!(Root);
    let ask = |node, uid, token| ask_as(&world.cluster, node, uid, token, GATED);
    let whole = format!("200 {}", SECRET.sha256());
    world.hub.get("/_gate?repo=acme/gated&tokens=hf_alice,hf_bob");
    world.hub.get("/_gate?repo=acme/gated&tokens=hf_alice");
    assert_eq!(ask(2, ALICE, ""), "401 GatedRepo", "nobody knows who asks");
    assert_eq!(ask(2, ALICE, "hf_alice"), whole);
    assert_eq!((ask(2, BOB, "hf_bob"), ask(0, BOB, "")), ("403 GatedRepo".into(), "403 GatedRepo".into()));
    assert_eq!(world.ask(2, GATED, "Authorization: Bearer hf_alice\r\n").status, 401, "root may be a proxy");
    let repo = world.cluster.path(1, "hub/models--acme--gated");
    let main = fs::read_to_string(repo.join("refs/main")).expect("read the branch");
    let file = repo.join("snapshots").join(main).join("model.bin").display().to_string();
    let on_mount = |uid| as_user(uid, &["sha256sum", &file]).starts_with(&SECRET.sha256());
    assert!(on_mount(ALICE) && !on_mount(BOB));

    world.hub.get("/_gate?repo=acme/gated&tokens=hf_bob");
    assert_eq!(ask(2, BOB, "hf_bob"), whole);
    assert!(on_mount(BOB));
    // This node has not asked for her yet. The others do so after some minutes.
    assert_eq!(ask(1, ALICE, "hf_alice"), "403 GatedRepo");
    assert!(!on_mount(ALICE));
    assert_eq!((ask(2, ALICE, ""), ask(0, BOB, "")), ("403 GatedRepo".into(), whole));
    assert_eq!(world.sent("acme/gated/model.bin"), SECRET.len, "it was downloaded once");
    assert_eq!(world.hub.count("TOKENS"), 0, "no token goes to the host for content");
    let log = world.cluster.node(2).log_text();
    for wanted in [format!("uid={ALICE}"), format!("uid={BOB}")] {
        let is_wanted = |line: &str| line.contains("hfcache_audit") && line.contains(&wanted);
        assert!(log.lines().any(is_wanted), "{wanted}");
    }
    assert!(!log.contains("hf_alice") && !log.contains("hf_bob"), "tokens are never logged");
}

/// The users whom the Hub admits get the new commit.
fn what_the_hub_restricts_is_closed(world: &World) {
    require!(Root);
    let path = |revision: &str| format!("/acme/opened/resolve/{revision}/config.json");
    let old = world.ask(2, &path("main"), "").headers["x-repo-commit"].clone();
    world.hub.commit("acme/opened", &[("config.json", Pattern::new(8, 800))]);
    let info = world.hub.get("/api/models/acme/opened/revision/main");
    let info: serde_json::Value = serde_json::from_str(&info).expect("JSON");
    world.hub.get("/_gate?repo=acme/opened&tokens=hf_alice");
    let new = path(info["sha"].as_str().expect("a commit"));
    assert!(ask_as(&world.cluster, 2, ALICE, "hf_alice", &new).starts_with("200 "));
    for path in [new, path(&old)] {
        assert_eq!(ask_as(&world.cluster, 2, BOB, "", &path), "403 GatedRepo");
    }
}

fn rules(world: &mut World) {
    for node in [0, 1] {
        let settings =
            [("deny", "[\"evil/*\"]"), ("deny_files", "[\"*.pkl\"]"), ("contact", "\"hpc@example.org\"")];
        world.cluster.configure(node, &settings);
    }
    world.hub.commit("acme/one", &[("x.pkl", Pattern::new(9, 700)), ("x.txt", Pattern::new(10, 700))]);
    let commit = world.hub.get("/api/models/acme/one/revision/main");
    let commit: serde_json::Value = serde_json::from_str(&commit).expect("JSON");
    let file = |name: &str| format!("/acme/one/resolve/{}/{name}", commit["sha"].as_str().expect("a commit"));
    eventually("the gateways are back", || world.ask(2, &file("x.txt"), "").status == 200);
    for path in [file("x.pkl").as_str(), "/api/models/evil/model"] {
        let refused = world.ask(2, path, "");
        assert_eq!(refused.status, 451, "{path}: {:?}", refused.headers);
        assert!(
            refused.headers["x-error-message"].ends_with("please ask hpc@example.org"),
            "{:?}",
            refused.headers
        );
    }
}

fn without_the_other_hub(world: World) {
    let World { hub, cluster, .. } = world;
    drop(hub);
    let ask = |node: usize, path: &str| http::ask(cluster.node(node).hub(), "GET", path, "", b"");
    // What is unknown is refused, so that clients look into their own cache. It may well exist.
    let missing = ask(2, "/api/models/acme/never");
    assert_eq!((missing.status, missing.headers.get("x-error-code")), (503, None));
    assert!(missing.headers["x-error-message"].contains("cannot be reached"), "{:?}", missing.headers);
    let held = ask(2, "/acme/all/resolve/main/model.bin");
    assert_eq!((held.status, sha256(&held.body)), (200, LARGE.sha256()));
    assert!(held.headers["x-hf-warning"].starts_with("offline; "), "{:?}", held.headers);
    if Need::Root.is_met() {
        let gated = |uid, token| ask_as(&cluster, 1, uid, token, GATED);
        assert_eq!(gated(BOB, "hf_bob"), format!("200 {}", SECRET.sha256()));
        assert_eq!(gated(ALICE, "hf_alice"), "403 GatedRepo");
    }
    cluster.settle();
    assert!(cluster.path(0, "hub/.wanted/models--acme--never").is_dir());
}

#[test]
fn a_range_far_ahead_does_not_wait_for_the_download() {
    let world = World::start("far-range", &[("acme/slow", &[("huge.bin", HUGE)])]);
    world.hub.get("/_pace?bytes=500000");
    let mut wanted = vec![0; 2 << 20];
    let start = HUGE.len - wanted.len() as u64;
    HUGE.fill(start, &mut wanted);
    let range = format!("Range: bytes={start}-{}\r\n", HUGE.len - 1);
    let reply = world.ask(2, "/acme/slow/resolve/main/huge.bin", &range);
    assert!(reply.status == 206 && reply.body == wanted);
    assert!(world.sent("acme/slow/huge.bin") < start);
}

#[test]
fn another_gateway_takes_over() {
    let mut world = World::start("takeover", &[("acme/slow", &[("huge.bin", HUGE)])]);
    for gateway in [0, 1] {
        // The default depends on the machine.
        world.cluster.node(gateway).json(&["config", "set", "tuning.in_flight_mib=64"]);
        world.cluster.configure(gateway, &[]);
    }
    world.hub.get("/_pace?bytes=4000000");
    let address = world.cluster.node(2).hub();
    let client =
        std::thread::spawn(move || http::ask(address, "GET", "/acme/slow/resolve/main/huge.bin", "", b""));
    let half = HUGE.len / 2;
    eventually("half of the file has arrived", || world.sent("acme/slow/huge.bin") > half);
    // A download does not wait for its saves, so on a busy machine these are behind.
    world.hub.get("/_stall?on=1");
    let draft = format!("hub/models--acme--slow/blobs/{}.gateway.incomplete", HUGE.sha256());
    eventually("the complete chunks are saved", || {
        let saved = std::fs::metadata(world.cluster.node(2).path(&draft)).map_or(0, |file| file.len());
        world.sent("acme/slow/huge.bin") < saved + (46 << 20)
    });
    let downloaded = |node: usize| -> u64 {
        let (_, metrics, _) = world.cluster.node(node).tell(&["status", "--metrics"]);
        let line = metrics.lines().find_map(|line| line.strip_prefix("hfcache_hub_downloaded_bytes_total "));
        line.map_or(0, |number| number.parse().expect("a number"))
    };
    let gateway = if downloaded(0) > downloaded(1) { 0 } else { 1 };
    world.cluster.node_mut(gateway).kill();
    world.hub.get("/_stall?on=0");
    world.hub.get("/_pace?bytes=0");
    let reply = client.join().expect("the client finishes");
    assert_eq!((reply.status, sha256(&reply.body)), (200, HUGE.sha256()));
    let twice = world.sent("acme/slow/huge.bin") - HUGE.len;
    println!("{twice} of {} bytes were downloaded twice", HUGE.len);
    // Dirty bytes and ranges in flight: at most 48 MiB for a file of this size.
    assert!(twice < 48 << 20);
}
