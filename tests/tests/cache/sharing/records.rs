//! What the cache remembers about its commits, with real nodes: in listings, in backups, after an eviction and
//! after an upgrade.

use hfcache_tests::hf::Hub;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::Site;
use hfcache_tests::{Cluster, Lab, binary, day, eventually, require, upload, wait, xattr};
use serde_json::Value;
use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const ALICE: u32 = 2001;
const BOB: u32 = 2002;
const CAROL: u32 = 2003;
const ANSWER: &str = "trusted.hfcache.answer";

/// Each model has weights in two formats, and a configuration.
fn start_hub(lab: &Lab, names: &[String]) -> Hub {
    let repos = lab.dir("upstream").join("repos");
    for (seed, name) in (0..).step_by(3).zip(names) {
        let files = [("config.json", 300), ("model.onnx", 70_000), ("model.safetensors", 100_000)];
        let files =
            Vec::from_iter((seed..).zip(files).map(|(seed, (path, len))| (path, Pattern::new(seed, len))));
        Hub::put(&repos, name, &files);
    }
    Hub::start(&repos)
}

fn start_cluster(lab: &Arc<Lab>, hub: &Hub, program: Option<std::path::PathBuf>) -> Cluster {
    let mut cluster = Cluster::empty(lab, "", None);
    cluster.add_with(program);
    cluster.add_node(&["--upstream", &hub.endpoint()]);
    eventually("the endpoint listens", || TcpStream::connect(cluster.node(0).hub()).is_ok());
    cluster
}

fn as_user(uid: u32, program: &str) -> Command {
    let mut command = Command::new("setpriv");
    command.args([&format!("--reuid={uid}"), &format!("--regid={uid}"), "--clear-groups", program]);
    command
}

/// The status with which a user gets a file.
fn load(endpoint: SocketAddr, uid: u32, token: &str, repo: &str, file: &str) -> u16 {
    let mut curl = upload::curl(as_user(uid, "curl"));
    if !token.is_empty() {
        curl.args(["--header", &format!("Authorization: Bearer {token}")]);
    }
    upload::ask(curl, "GET", &format!("http://{endpoint}/{repo}/resolve/main/{file}"), b"").0
}

/// `Null` if there is none.
fn record(file: &Path) -> Value {
    serde_json::from_slice(&xattr::get(file, "trusted.hfcache.record").unwrap_or_default())
        .unwrap_or_default()
}

fn main_of(repo: &Path) -> String {
    fs::read_to_string(repo.join("refs/main")).expect("read the branch")
}

/// The rows of `hfcache ls`, without the last use.
fn table(cluster: &Cluster, cache: &Path) -> Vec<String> {
    let text = cluster.node(0).call_ok(&["ls", "--cache", &cache.to_string_lossy()]);
    let row = |line: &str| {
        let cells =
            line.split("  ").map(str::trim).filter(|cell| !cell.is_empty() && !cell.ends_with(" ago"));
        Vec::from_iter(cells).join(" | ")
    };
    text.lines().map(row).collect()
}

#[test]
fn the_table_says_what_the_files_say_whatever_root_changes() {
    require!(Root);
    let lab = Arc::new(Lab::new("records-ls"));
    let hub = start_hub(&lab, &["acme/part".into(), "acme/whole".into()]);
    let cluster = start_cluster(&lab, &hub, None);
    let (node, cache) = (cluster.node(0), cluster.path(0, "hub"));
    assert_eq!(load(node.hub(), BOB, "", "acme/part", "model.safetensors"), 200);
    node.json(&["pull", "acme/whole"]);
    node.json(&["pin", "acme/whole"]);
    let curl = || upload::curl(as_user(ALICE, "curl"));
    upload::model(curl, &format!("http://{}", node.hub()), &format!("uid-{ALICE}/run"), &[0; 5_000]);
    let compare = |name: &str| {
        let copy = lab.dir(name).join("hub");
        assert!(Command::new("cp").arg("-a").arg(&cache).arg(&copy).status().expect("run cp").success());
        let rows = table(&cluster, &cache);
        assert_eq!(rows, table(&cluster, &copy));
        rows.join("\n")
    };
    let first = compare("first");
    assert!(first.contains("1 of 3 files (safetensors)") && first.contains("download | pinned"), "{first}");

    // One repository loses a blob, and another appears without any attribute.
    let whole = cache.join("models--acme--whole");
    let copy = cache.join("models--acme--copy");
    assert!(Command::new("cp").arg("-r").arg(&whole).arg(&copy).status().expect("run cp").success());
    let blob =
        whole.join("snapshots").join(main_of(&whole)).join("model.onnx").canonicalize().expect("a blob");
    fs::remove_file(blob).expect("remove a blob");
    let second = compare("second");
    assert!(
        second.contains("acme/copy") && second.contains("damaged, 2 of 3 files (safetensors)"),
        "{second}"
    );
    let list = copy.join(format!("trees/{}.json", main_of(&copy)));
    assert_eq!(record(&list)["files"], 3);
    assert_eq!(node.json(&["verify", "acme/copy"])["mended"], Value::Null);
    node.json(&["rm", "acme/whole", "--yes", "--force"]);
    assert_eq!(node.json(&["verify", "--ignore-missing"])["mended"], 0);
}

#[test]
fn a_backup_goes_by_all_answers_of_the_hub() {
    require!(Root);
    let lab = Arc::new(Lab::new("records-backup"));
    let names = Vec::from_iter((0..14).map(|number| format!("acme/model{number}")));
    let hub = start_hub(&lab, &names);
    let cluster = start_cluster(&lab, &hub, None);
    let node = cluster.node(0);
    for name in &names {
        assert_eq!(load(node.hub(), BOB, "", name, "config.json"), 200);
    }
    let target = lab.dir("target").join("backup");
    let saved = || {
        let created = node.json(&["bundle", "create", "--backup", "-o", &target.to_string_lossy()]);
        let has = |list: &str, name: &String| created[list].to_string().contains(&format!("\"{name}\""));
        assert!(names.iter().all(|name| has("repositories", name) != has("left_out", name)), "{created}");
        Vec::from_iter(names.iter().filter(|name| has("repositories", name)).cloned())
    };
    let origin = |number: u32| {
        let repo = cluster.path(0, &format!("hub/models--acme--model{number}"));
        repo.join(format!(".origins/{}.json", main_of(&repo)))
    };
    let described = || {
        let counts = hub.counts();
        let counts =
            counts.as_object().expect("counts").iter().filter(|(what, _)| what.starts_with("RESOLVE"));
        counts.filter_map(|(_, count)| count.as_u64()).sum::<u64>()
    };
    hub.get("/_limit?requests=1000&seconds=600");
    let before = described();
    assert!(saved().is_empty());
    assert_eq!(described() - before, 0, "a download is an answer");

    hub.get("/_hide?repo=acme/model3&tokens=hf_other");
    node.tell(&["pull", "acme/model3"]);
    assert_eq!(saved(), ["acme/model3"], "the Hub has refused somebody else");
    // Nobody asks about this one, and its answer gets old.
    hub.get("/_hide?repo=acme/model5&tokens=hf_other");
    xattr::sets(&origin(5), ANSWER, br#"{"offer":"site","time":1}"#);
    hub.get("/_down?kind=status503");
    assert_eq!(saved(), ["acme/model3"], "no answer changes nothing");
    hub.get("/_down");
    eventually("a run asks about it", || saved() == ["acme/model3", "acme/model5"]);

    let repo = cluster.path(0, "hub/models--acme--model1");
    let added = repo.join("snapshots").join(main_of(&repo)).join("converted.gguf");
    fs::write(&added, "only here").expect("add a file");
    let (status, _, said) = node.tell(&["bundle", "create", "--backup", "-o", &target.to_string_lossy()]);
    assert!(status == Some(1) && said.contains("could not save converted.gguf of acme/model1"), "{said}");
    fs::remove_file(added).expect("remove the file");

    cluster.settle();
    wait::let_pass(Duration::from_secs(1));
    node.tell(&["evict", "--unused-for", "1s", "--yes"]);
    assert!(!node.call_ok(&["ls", "--quiet", "--data", &node.data_arg()]).contains("acme/model0"));
    let answer = xattr::get(&origin(0), ANSWER).expect("the record outlives the eviction");
    assert!(String::from_utf8_lossy(&answer).contains("site"));
    let before = described();
    assert_eq!(saved(), ["acme/model3", "acme/model5"]);
    assert_eq!(described(), before, "a backup downloads nothing");
    assert_eq!(load(node.hub(), BOB, "", "acme/model0", "config.json"), 200);
}

#[test]
fn a_backup_saves_the_commit_of_a_revision_that_the_hub_has_lost() {
    let weights = |seed| [("model.bin", Pattern::new(seed, 70_000))];
    let models = ["acme/kept", "acme/loaded", "acme/pulled"];
    let publish =
        |repos: &Path| (1..).zip(models).for_each(|(seed, repo)| Hub::put(repos, repo, &weights(seed)));
    let Some(site) = Site::new("records-lost", 1, publish) else { return };
    site.start_with("--upstream $HUB", "hub.recheck=1s");
    let root = site.login("root", 0);
    for repo in models {
        site.hub.commit(repo, &weights(8));
        root.ok(&format!("hfcache pull {repo}@v2"));
    }
    let saved = || {
        let created = root.json("hfcache bundle create --backup -o backup --json");
        let repos = created["repositories"].as_array().expect("a list").iter();
        Vec::from_iter(repos.map(|repo| repo["repository"].as_str().expect("a name").to_owned()))
    };
    assert!(saved().is_empty());
    for repo in &models[1..] {
        site.hub.commit(repo, &weights(9));
        site.hub.get(&format!("/_reload?repo={repo}&squash=1"));
    }
    eventually("the Hub has refused a command and a job", || {
        root.run("hfcache pull acme/pulled@v2");
        root.run("curl -s http://127.0.0.1:8610/acme/loaded/resolve/v2/model.bin");
        saved() == models[1..]
    });
}

#[test]
#[ignore = "daily upgrades: needs the released program"]
fn an_upgrade_under_load_keeps_readers_pins_and_payers() {
    require!(Root);
    let lab = Arc::new(Lab::with_timeout("records-upgrade", Duration::from_secs(900)));
    let hub = start_hub(&lab, &["acme/open".into(), "acme/gated".into(), "acme/private".into()]);
    hub.get("/_gate?repo=acme/gated&tokens=hf_alice,hf_bob");
    hub.get("/_hide?repo=acme/private&tokens=hf_alice");
    let mut cluster = start_cluster(&lab, &hub, binary::previous());
    cluster.grow_to(3);
    let endpoint = cluster.node(1).hub();
    for (uid, token, repo) in [
        (CAROL, "", "open"),
        (ALICE, "hf_alice", "gated"),
        (BOB, "hf_bob", "gated"),
        (ALICE, "hf_alice", "private"),
    ] {
        assert_eq!(load(endpoint, uid, token, &format!("acme/{repo}"), "model.safetensors"), 200, "{repo}");
    }
    let curl = || upload::curl(as_user(CAROL, "curl"));
    upload::model(curl, &format!("http://{endpoint}"), &format!("uid-{CAROL}/run"), &[0; 5_000]);
    // Other users cannot reach the program where it is built.
    let program = lab.dir("bin").join("hfcache");
    fs::copy(binary::previous().expect("the released program"), &program).expect("copy the program");
    let mut pin = as_user(BOB, &program.to_string_lossy());
    pin.args(["pin", "acme/gated", "--cache"]).arg(cluster.path(1, "hub"));
    assert!(pin.status().expect("pin").success());

    let state = |cluster: &Cluster| {
        let mut found = Vec::new();
        for uid in [ALICE, BOB, CAROL] {
            let quota = cluster.node(1).json(&["quota", "get", "--uid", &uid.to_string()]);
            found.push(format!("{uid} pays for {}", quota["bytes"]["used"]));
            for repo in ["open", "gated", "private"] {
                let mut list = as_user(uid, "ls");
                let listed =
                    list.arg(cluster.path(1, &format!("hub/models--acme--{repo}"))).output().expect("run ls");
                found.push(format!("{uid} reads {repo}: {}", listed.status.success()));
            }
        }
        let pins = cluster.node(1).json(&["ls", "acme/gated"])[0]["revisions"][0]["pinned_by"].to_string();
        (found, pins)
    };
    let before = state(&cluster);
    assert!(
        before.0.contains(&format!("{BOB} pays for 100000")) && before.1 == format!("[{BOB}]"),
        "{before:?}"
    );
    let gated = cluster.path(1, "hub/models--acme--gated");
    let origin = gated.join(format!(".origins/{}.json", main_of(&gated)));
    let audience = record(&origin)["audience"].clone();
    assert_eq!(audience, serde_json::json!({ "users": [ALICE] }), "she has downloaded the commit");

    for upgraded in 0..3 {
        let other = cluster.node((upgraded + 1) % 3).hub();
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    assert_eq!(load(other, CAROL, "", "acme/open", "model.safetensors"), 200);
                    assert_eq!(load(other, BOB, "hf_bob", "acme/gated", "model.safetensors"), 200);
                    std::thread::sleep(Duration::from_millis(200)); // tidy-allow: limits the load
                }
            });
            cluster.node_mut(upgraded).switch_to(None);
            cluster.wait_healthy();
            is_done.store(true, Ordering::Relaxed);
        });
    }
    assert_eq!(record(&origin)["audience"], audience);
    let mended = || cluster.node(2).json(&["verify", "--ignore-missing"])["mended"].clone();
    eventually("the index is complete and right", || mended() == 0);
    assert_eq!(state(&cluster), before);
    day::in_cluster(&mut cluster, 0);
}
