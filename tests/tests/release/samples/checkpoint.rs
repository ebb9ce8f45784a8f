//! The sample of a cache with an uploaded checkpoint, and a backup of it. Release 0.6.0 has left the state of the training out
//! of that backup.

use super::{NODES, client, import_elsewhere, outside};
use crate::released::UPLOADER;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, hf};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;

/// The files that the backup has.
const SAVED: [&str; 3] = ["config.json", "trainer_state.json", "model.safetensors"];
/// The files that it lacks.
const LEFT_OUT: [&str; 4] = ["optimizer.pt", "scheduler.pt", "rng_state.pth", "training_args.bin"];

fn content(file: &str) -> Vec<u8> {
    if file.ends_with(".json") {
        return json!({ "name": file }).to_string().into_bytes();
    }
    Pattern::new(file.bytes().map(u64::from).sum(), 20_000).bytes()
}

fn directory() -> String {
    format!("models--uid-{UPLOADER}--run")
}

/// The files of the checkpoint that a cache has with the right content.
fn files_in(cache: &Path) -> Vec<&'static str> {
    let repo = cache.join(directory());
    let commit = fs::read_to_string(repo.join("refs/main")).expect("read the branch");
    let is_there =
        |file: &&str| fs::read(repo.join("snapshots").join(&commit).join(file)).ok() == Some(content(file));
    SAVED.into_iter().chain(LEFT_OUT).filter(is_there).collect()
}

pub(super) fn store(cluster: &mut Cluster) -> Value {
    let source = cluster.lab().dir("checkpoint");
    for file in SAVED.into_iter().chain(LEFT_OUT) {
        fs::write(source.join(file), content(file)).expect("write a file");
    }
    let args = ["upload", &format!("uid-{UPLOADER}/run"), &source.display().to_string()];
    hf::successful_output(&hf::end(hf::start(client(cluster, 1, UPLOADER, "hf", &args))));
    cluster.node(0).json(&["bundle", "create", "--backup", "-o", &outside(cluster, "backup")]);
    assert_eq!(files_in(&import_elsewhere(cluster, "backup")), SAVED);
    json!({})
}

pub(super) fn check(cluster: &mut Cluster, _: &Value) {
    cluster.start_all();
    for node in (0..NODES).map(|node| cluster.node(node)) {
        assert_eq!(files_in(&node.path("hub")), [&SAVED[..], &LEFT_OUT].concat(), "{}", node.name());
    }
    cluster.node(0).json(&["verify"]);
    assert_eq!(files_in(&import_elsewhere(cluster, "backup")), SAVED);

    let (node, backup) = (cluster.node(0), outside(cluster, "backup"));
    let checked = node.call(&["bundle", "verify", &backup]);
    let said = String::from_utf8_lossy(&checked.stdout);
    assert!(checked.status.code() == Some(1) && LEFT_OUT.iter().all(|file| said.contains(file)), "{said}");
    node.json(&["bundle", "create", "--backup", "-o", &backup]);
    node.call_ok(&["bundle", "verify", &backup]);
    assert_eq!(files_in(&import_elsewhere(cluster, "backup")), [&SAVED[..], &LEFT_OUT].concat());
}
