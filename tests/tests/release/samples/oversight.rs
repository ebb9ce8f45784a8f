//! The sample of a managed cache with a record of use, a lock file, a withdrawal, rules and a pin that ends.

use super::{NODES, assert_facts, mounted, outside, weights};
use crate::released::{UPLOADER, curl_as_uploader};
use hfcache_tests::netns::Network;
use hfcache_tests::{Cluster, Node, upload};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;
use std::process::Output;

const JOB: &str = "4711";
const LOCK_FILE: &str = "models.lock";
const REASON: &str = "it steals tokens";
/// The weights that `main` has after the job.
const NEWER: &[u8] = b"newer";

fn repo(name: &str) -> String {
    format!("uid-{UPLOADER}/{name}")
}

/// Reads the weights of a repository below `.by-name`, in a program that starts with these variables.
fn load(node: &Node, name: &str, variables: &Value) -> Output {
    let mut cat = node.program(Path::new("cat"));
    cat.arg(mounted(node, &format!("hub/.by-name/{}/model.safetensors", repo(name))));
    for (name, value) in variables.as_object().expect("variables") {
        cat.envs(value.as_str().map(|value| (name, value)));
    }
    cat.output().expect("run cat")
}

fn replace_weights(node: &Node) {
    let header = json!({ "key": "header", "value": { "summary": "Replace the weights" } });
    let file = json!({ "path": "model.safetensors", "encoding": "base64", "content": "bmV3ZXI=" });
    let commit = format!("{header}\n{}", json!({ "key": "file", "value": file }));
    let url = format!("http://{}/api/models/{}/commit/main", node.hub(), repo("good"));
    assert_eq!(upload::ask(curl_as_uploader(node), "POST", &url, commit.as_bytes()).0, 200);
}

/// What a backup has, too.
fn decisions(node: &Node) -> Value {
    let pins =
        fs::read_dir(node.path(&format!("hub/models--uid-{UPLOADER}--good/.pins"))).expect("list the pins");
    let pins: Vec<String> = pins.map(|pin| pin.expect("a pin").file_name().display().to_string()).collect();
    json!({
        "withdrawn": node.json(&["withdraw"]),
        "rules": node.json(&["managed", "status"])["settings"]["rules"],
        "pins": pins,
    })
}

fn record(node: &Node) -> Value {
    json!({ "rows": node.json(&["usage", "--job", JOB, "--by", "job"])["rows"] })
}

pub(super) fn store(cluster: &mut Cluster) -> Value {
    let old = cluster.node(0);
    // The longest retention, so that the rows of the sample do not expire for ten years.
    old.json(&["managed", "set", "--keep-usage", "3650d"]);
    for (name, seed) in [("good", 5), ("evil", 6)] {
        let endpoint = format!("http://{}", old.hub());
        upload::model(|| curl_as_uploader(old), &endpoint, &repo(name), &weights(seed));
    }
    assert!(load(cluster.node(1), "good", &json!({ "SLURM_JOB_ID": JOB })).stdout == weights(5));
    let lock_file = old.call_ok(&["usage", "--job", JOB, "--lock", "--data", &old.data_arg()]);
    fs::write(outside(cluster, LOCK_FILE), lock_file + "\n").expect("write the lock file");
    replace_weights(old);
    old.json(&["pin", "--lock", &outside(cluster, LOCK_FILE), "--until", "2100-01-01"]);
    old.json(&["withdraw", &repo("evil"), "--reason", REASON]);
    old.json(&["managed", "set", "--deny", "bad/*", "--contact", "hpc@example.org"]);
    old.json(&["bundle", "create", "--backup", "-o", &outside(cluster, "backup")]);
    let facts = json!({ "decisions": decisions(old), "record": record(old) });
    assert_eq!(facts["record"]["rows"].as_array().map(Vec::len), Some(1), "{facts}");
    assert!(facts["decisions"]["pins"].to_string().contains("@0@4102531199"), "{facts}");
    facts
}

fn check_loads(node: &Node, lock_file: &str) {
    assert_eq!(load(node, "good", &json!({})).stdout, NEWER);
    assert!(load(node, "good", &node.json(&["env", "--lock", lock_file])).stdout == weights(5));
    let refused = load(node, "evil", &json!({}));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("Permission denied"), "{}", refused.status);
}

pub(super) fn check(cluster: &mut Cluster, facts: &Value) {
    cluster.start_all();
    let lock_file = outside(cluster, LOCK_FILE);
    assert_facts(&decisions(cluster.node(0)), &facts["decisions"]);
    assert_facts(&record(cluster.node(0)), &facts["record"]);
    for node in 0..NODES {
        check_loads(cluster.node(node), &lock_file);
    }

    let mut restored = Cluster::empty(cluster.lab(), "restored-", Some(Network::new("o")));
    restored.add_node(&[]);
    let new = restored.node(0);
    new.json(&["bundle", "import", &outside(cluster, "backup"), "--unsigned"]);
    assert_facts(&decisions(new), &facts["decisions"]);
    check_loads(new, &lock_file);
}
