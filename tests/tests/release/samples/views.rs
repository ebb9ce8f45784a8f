//! The sample of a cache in which users have downloaded parts of models and datasets through their views, and have saved
//! files there. It also has imported commits without a list of files.

use super::imports::read_as;
use super::{NODES, client, mounted};
use crate::released::COMMIT;
use hfcache_tests::hf::{self, Hub};
use hfcache_tests::pattern::{Pattern, hex};
use hfcache_tests::{Cluster, Node, eventually};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::fs;
use std::os::unix::fs::symlink;

const ALICE: u32 = 62011;
const BOB: u32 = 62012;
/// She has never used the cache.
const CAROL: u32 = 62013;

const EVICTED: &str = "acme/evicted";
const QUANTS: &str = "acme/quants";
const SHARDED: &str = "acme/sharded";
const PEEKED: &str = "acme/peeked";
const PULLED: &str = "acme/pulled";
const ROWS: &str = "datasets/acme/rows";
const MODEL: &[&str] = &["config.json", "generation_config.json", "tokenizer.json", "model.safetensors"];
const SHARDS: [&str; 2] = ["model-00001-of-00002.safetensors", "model-00002-of-00002.safetensors"];
const INDEX: &str = "model.safetensors.index.json";
const TABLES: [&str; 3] = [
    "data/train-00000-of-00003.parquet",
    "data/train-00001-of-00003.parquet",
    "data/train-00002-of-00003.parquet",
];

const ON_HUB: [(&str, &[&str]); 6] = [
    (EVICTED, MODEL),
    (QUANTS, &["README.md", "model-Q2_K.gguf", "model-Q4_0.gguf", "model-Q8_0.gguf"]),
    (SHARDED, &["config.json", "generation_config.json", INDEX, SHARDS[0], SHARDS[1], "pytorch_model.bin"]),
    (PEEKED, MODEL),
    (PULLED, MODEL),
    (ROWS, &["README.md", TABLES[0], TABLES[1], TABLES[2]]),
];

/// Who has downloaded which files. The release has evicted the first download.
const DOWNLOADS: [(u32, &str, &[&str]); 9] = [
    (ALICE, EVICTED, &["config.json", "model.safetensors"]),
    (ALICE, QUANTS, &["model-Q8_0.gguf"]),
    (BOB, QUANTS, &["model-Q2_K.gguf"]),
    (ALICE, SHARDED, &["config.json", INDEX, SHARDS[0], SHARDS[1]]),
    (BOB, SHARDED, &["config.json"]),
    (ALICE, PEEKED, &["config.json"]),
    (BOB, PULLED, &["config.json"]),
    (ALICE, ROWS, &["README.md", TABLES[0]]),
    (BOB, ROWS, &[TABLES[1]]),
];

/// Parts of repositories, from caches that have no list of files.
const UNLISTED: [(&str, &[&str]); 2] =
    [("lab/unlisted", &["config.json", "model.safetensors"]), ("datasets/lab/unlisted", &[TABLES[0]])];
/// The same, imported with `--complete`.
const COMPLETE: (&str, &[&str]) = ("datasets/lab/complete", &["README.md", "rows.parquet"]);

/// Writes its second argument to the path in its first.
const SAVE: &str = "import pathlib, sys
path = pathlib.Path(sys.argv[1])
path.parent.mkdir(exist_ok=True)
path.write_text(sys.argv[2])";

/// Each file has its own content.
fn content(repo: &str, file: &str) -> Vec<u8> {
    match file {
        INDEX => json!({ "weight_map": { "a": SHARDS[0], "b": SHARDS[1] } }).to_string().into_bytes(),
        _ if file.ends_with(".json") => json!({ "of": repo, "name": file }).to_string().into_bytes(),
        "README.md" => format!("About {repo}.\n").into_bytes(),
        _ => {
            let seed = [repo, file]
                .concat()
                .bytes()
                .fold(0, |seed: u64, byte| seed.rotate_left(5) ^ u64::from(byte));
            Pattern::new(seed, 5000).bytes()
        }
    }
}

/// The name of a repository's directory in a cache.
fn directory(repo: &str) -> String {
    format!("{}{repo}", if repo.starts_with("datasets/") { "" } else { "models/" }).replace('/', "--")
}

/// The snapshot of `main`, from the top of a cache.
fn snapshot(node: &Node, repo: &str) -> String {
    let branch = node.path(&format!("hub/{}/refs/main", directory(repo)));
    format!("{}/snapshots/{}", directory(repo), fs::read_to_string(branch).expect("read the branch"))
}

fn in_view(node: &Node, user: u32, path: &str) -> String {
    mounted(node, &format!("hub/.uid-{user}/{path}"))
}

/// What Alice has saved in her view. The content of each file is its path.
fn additions(node: &Node) -> [String; 5] {
    [
        format!("{}/converted/engine.plan", snapshot(node, SHARDED)),
        format!("{}/results.json", snapshot(node, QUANTS)),
        format!("{}/rows.idx", snapshot(node, ROWS)),
        format!("{}/notes.txt", directory(QUANTS)),
        "notes.txt".into(),
    ]
}

/// Starts the Hub, and makes it the upstream of the first node from its next start on.
fn start_hub(cluster: &Cluster) -> Hub {
    let repos = cluster.lab().dir("repos");
    for (repo, files) in ON_HUB {
        for file in files {
            let path = repos.join(repo).join(file);
            fs::create_dir_all(path.parent().expect("a directory")).expect("create a directory");
            fs::write(path, content(repo, file)).expect("write a file");
        }
    }
    let hub = Hub::start_in(&repos, cluster.node(0).namespace());
    cluster.node(0).set(&format!("hub.upstream={}", hub.endpoint()));
    hub
}

/// Imports a cache like those that `from_pretrained` and `load_dataset` leave.
fn import(cluster: &Cluster, (repo, files): (&str, &[&str]), options: &[&str]) {
    let cache = cluster.lab().dir(&format!("cache-{}", directory(repo)));
    let dir = cache.join(directory(repo));
    for part in ["refs", "blobs", &format!("snapshots/{COMMIT}/data")] {
        fs::create_dir_all(dir.join(part)).expect("create a directory");
    }
    fs::write(dir.join("refs/main"), COMMIT).expect("write the branch");
    for file in files {
        let blob = format!("blobs/{}", hex(&Sha256::digest(content(repo, file))));
        fs::write(dir.join(&blob), content(repo, file)).expect("write a blob");
        let target = "../".repeat(2 + file.matches('/').count()) + &blob;
        symlink(target, dir.join(format!("snapshots/{COMMIT}/{file}"))).expect("link a blob");
    }
    let (cache, hub) = (cache.display().to_string(), mounted(cluster.node(0), "hub"));
    // With the name of a repository, the import makes no mirror.
    cluster.node(0).call_ok(&[&["import", &cache, repo, "--public", "--cache", &hub], options].concat());
}

fn download(cluster: &Cluster, (user, repo, files): (u32, &str, &[&str])) {
    let fetch = hf::sources().join("fetch.py").display().to_string();
    let mut args = vec![fetch.as_str()];
    args.extend(repo.strip_prefix("datasets/").map_or(vec![repo], |name| vec![name, "--type", "dataset"]));
    args.extend(files.iter().flat_map(|file| ["--file", file]));
    let node = if user == ALICE { 1 } else { 2 };
    let seen = hf::json(client(cluster, node, user, "python", &args));
    let expected = in_view(cluster.node(node), user, &snapshot(cluster.node(node), repo));
    assert_eq!(seen["snapshot"], expected);
}

/// The record of use has each repository from which a user has downloaded.
fn assert_recorded(node: &Node, user: u32) {
    let usage = node.json(&["usage", "--user", &user.to_string(), "--by", "model", "--since", "2020-01-01"]);
    for (_, repo, _) in DOWNLOADS.iter().filter(|download| download.0 == user) {
        assert!(
            usage["rows"].as_array().expect("a list").iter().any(|row| row["repo"] == *repo),
            "{repo}: {usage}"
        );
    }
}

pub(super) fn store(cluster: &mut Cluster) -> Value {
    let _hub = start_hub(cluster);
    // Only a gateway could get the lists, and the node is not one yet.
    UNLISTED.into_iter().for_each(|part| import(cluster, part, &[]));
    import(cluster, COMPLETE, &["--complete"]);
    cluster.configure(0, &[]);
    cluster.wait_healthy();
    let old = cluster.node(0);
    old.json(&["managed", "set", "--keep-usage", "3650d"]);

    download(cluster, DOWNLOADS[0]);
    eventually("the model is evicted", || {
        old.tell(&["evict", "--unused-for", "1s", "--yes"]);
        !old.tell(&["ls", "--quiet"]).1.contains(EVICTED)
    });
    old.call_ok(&["pull", PULLED, "--endpoint", &format!("http://{}", old.hub())]);
    DOWNLOADS[1..].iter().for_each(|files| download(cluster, *files));
    for path in additions(old) {
        let args = ["-c", SAVE, &in_view(cluster.node(1), ALICE, &path), &path];
        hf::successful_output(&hf::end(hf::start(client(cluster, 1, ALICE, "python", &args))));
    }
    for file in UNLISTED[0].1 {
        assert_file(cluster.node(1), ALICE, UNLISTED[0].0, file);
    }
    cluster.settle();
    for (repo, _) in UNLISTED {
        assert_eq!(old.json(&["ls", repo])[0]["revisions"][0].get("complete"), Some(&Value::Null), "{repo}");
    }
    json!({})
}

/// Reads a file of a repository in a user's view.
#[track_caller]
fn assert_file(node: &Node, user: u32, repo: &str, file: &str) {
    let path = in_view(node, user, &format!("{}/{file}", snapshot(node, repo)));
    let read = read_as(node, user, &path, &json!({ "HF_HUB_OFFLINE": "1" }));
    assert!(read.stdout == content(repo, file), "{path}: {}", String::from_utf8_lossy(&read.stderr));
}

pub(super) fn check(cluster: &mut Cluster, _: &Value) {
    let hub = start_hub(cluster);
    cluster.start_all();
    [ALICE, BOB].into_iter().for_each(|user| assert_recorded(cluster.node(0), user));
    for node in (0..NODES).map(|node| cluster.node(node)) {
        for (user, repo, files) in DOWNLOADS {
            for file in files {
                assert_file(node, user, repo, file);
                let starts = hub.count(&format!("START {repo}/{file}"));
                assert!(starts == 0 || repo == EVICTED, "{repo}/{file} was downloaded again");
            }
        }
        // What others have brought loads offline, also for a user who has only looked at its settings.
        for user in [BOB, CAROL] {
            MODEL.iter().for_each(|file| assert_file(node, user, PULLED, file));
            SHARDS.iter().for_each(|file| assert_file(node, user, SHARDED, file));
        }
        for (repo, files) in UNLISTED.into_iter().chain([COMPLETE]) {
            for user in [ALICE, CAROL] {
                files.iter().for_each(|file| assert_file(node, user, repo, file));
            }
        }
        for path in additions(node) {
            let read = |user| read_as(node, user, &in_view(node, user, &path), &json!({}));
            assert!(read(ALICE).stdout == path.as_bytes(), "{path}: {:?}", read(ALICE));
            let error = String::from_utf8_lossy(&read(BOB).stderr).into_owned();
            assert!(error.contains("No such file"), "{path} in another view: {error}");
        }
    }
    assert_eq!(hub.count(&format!("START {EVICTED}/model.safetensors")), 1);
    assert_eq!(cluster.node(0).json(&["verify", "--ignore-missing"])["unlisted"], 1);

    cluster.node(0).set("hub.upstream=");
    cluster.configure(0, &[]);
    cluster.wait_healthy();
}
