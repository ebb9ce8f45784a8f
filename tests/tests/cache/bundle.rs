//! Bundles with the real program: packed from caches that real clients have written, interrupted, damaged,
//! and imported into the mount of a cluster, where clients load everything by name.

use hfcache_tests::hf::{self, Client, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::two::names;
use hfcache_tests::{Cluster, Lab, binary, node, require, sys, wait};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

fn bundle(args: &[&str]) -> Output {
    let mut command = Command::new(binary::hfcache());
    command.arg("bundle").args(args).env("HF_HUB_OFFLINE", "1").stdin(Stdio::null());
    node::run(command, wait::HANGS_AFTER).expect("the command finishes")
}

#[track_caller]
fn succeed(args: &[&str]) -> Value {
    let output = bundle(&[args, &["--json"]].concat());
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).expect("the output is JSON")
}

/// What the command says when it fails.
#[track_caller]
fn fail(args: &[&str]) -> String {
    let output = bundle(args);
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{args:?}: {printed}");
    printed
}

/// Stores a model with one file in a cache, like a client.
fn put_model(cache: &Path, content: Pattern) {
    let model = cache.join("models--acme--big");
    let snapshot = model.join("snapshots").join(COMMIT);
    for dir in [&model.join("refs"), &model.join("blobs"), &snapshot] {
        fs::create_dir_all(dir).expect("create a directory of the cache");
    }
    let sha256 = content.sha256();
    content.write(&model.join("blobs").join(&sha256)).expect("write a blob");
    std::os::unix::fs::symlink(format!("../../blobs/{sha256}"), snapshot.join("model.safetensors"))
        .expect("link a blob");
    fs::write(model.join("refs/main"), COMMIT).expect("write the branch");
}

/// Runs a command under a program that kills it on its way.
fn kill_with(killer: &[&str], args: &[&str]) {
    let mut command = Command::new(killer[0]);
    command.args(&killer[1..]).arg(binary::hfcache()).arg("bundle").args(args).env("HF_HUB_OFFLINE", "1");
    let output = node::run(command, wait::HANGS_AFTER).expect("the command ends");
    assert!(output.status.signal().is_some(), "{output:?}");
}

#[test]
fn killed_commands_are_continued() {
    let lab = Lab::new("bundle-killed");
    let dir = lab.dir("files");
    let [laptop, usb, cluster] = ["laptop", "usb", "cluster"].map(|name| dir.join(name));
    let content = Pattern::new(1, 200 << 20);
    put_model(&laptop, content);
    let create =
        ["create", "acme/big", "--cache", text(&laptop), "--split", "64MiB", "-o", text(&usb), "--quiet"];
    let second = usb.join("part-0002.tar.incomplete");
    kill_with(
        &["strace", "-f", "-P", text(&second), "-e", "inject=write,pwrite64:signal=KILL:when=2"],
        &create,
    );
    assert!(fail(&["inspect", text(&usb)]).contains("manifest.json"));
    let first = fs::metadata(usb.join("part-0001.tar")).expect("the first part is complete").modified();
    let created = succeed(&create[..create.len() - 1]);
    assert_eq!(created["parts"].as_array().map(Vec::len), Some(4), "{created}");
    let kept = fs::metadata(usb.join("part-0001.tar")).expect("the first part is still there").modified();
    assert_eq!(kept.expect("a time"), first.expect("a time"), "the first part was written again");

    let model = cluster.join("models--acme--big");
    let import = ["import", text(&usb), "--unsigned", "--cache", text(&cluster)];
    kill_with(&["prlimit", "--core=0", "--fsize=10000000"], &import);
    assert_eq!(fs::read_dir(model.join("blobs")).expect("list the blobs").count(), 1, "it had begun");
    assert!(!model.join("snapshots").exists() && !model.join("refs").exists());
    succeed(&import);
    let file = model.join("snapshots").join(COMMIT).join("model.safetensors");
    content.check(&file).expect("the imported file is right");
    assert_eq!(fs::read_dir(model.join("blobs")).expect("list the blobs").count(), 1, "leftovers");
}

#[test]
fn a_full_disk_is_reported_with_what_is_missing() {
    require!(Root);
    let lab = Lab::new("bundle-full");
    let dir = lab.dir("files");
    let [laptop, usb, small] = ["laptop", "usb", "small"].map(|name| dir.join(name));
    put_model(&laptop, Pattern::new(2, 20 << 20));
    let create = |to: &Path| {
        let laptop = text(&laptop).to_owned();
        let to = text(to).to_owned();
        ["create", "--all", "--cache", &laptop, "-o", &to].map(str::to_owned)
    };
    fs::create_dir(&small).expect("create a mount point");
    sys::mount_tmpfs(&small, 8 << 20).expect("mount a small disk");
    let args = create(&small.join("usb"));
    let output = fail(&args.each_ref().map(String::as_str));
    assert!(output.contains("MiB more are needed"), "{output}");
    succeed(&create(&usb).each_ref().map(String::as_str));
    let output = fail(&["import", text(&usb), "--unsigned", "--cache", text(&small.join("hub"))]);
    assert!(
        output.contains("12 MiB more are needed") || output.contains("13 MiB more are needed"),
        "{output}"
    );
}

// --- real clients ---

const MODEL: &str = "acme/tiny";
const DATA: &str = "acme/rows";

fn model() -> Vec<(&'static str, Pattern)> {
    vec![
        ("config.json", Pattern::new(1, 600)),
        ("onnx/model.onnx", Pattern::new(2, 200_000)),
        ("pytorch_model.bin", Pattern::new(3, (9 << 20) + 77)),
    ]
}

/// A cache on a laptop, filled by real clients of two generations from a Hub that is gone then.
fn laptop(scratch: &Path) -> PathBuf {
    let repos = scratch.join("repos");
    let cache = scratch.join("laptop");
    Hub::put(&repos, MODEL, &model());
    Hub::put(&repos, &format!("datasets/{DATA}"), &[("data/train.csv", Pattern::new(4, 5_000))]);
    let hub = Hub::start(&repos);
    Client::new(Pins::Hub2, &hub, &cache, &scratch.join("home")).fetch(&[MODEL]);
    Client::new(Pins::Hub0, &hub, &cache, &scratch.join("home")).fetch(&[DATA, "--type", "dataset"]);
    cache
}

#[test]
#[ignore = "daily clients: takes minutes"]
fn clients_load_by_name_what_a_bundle_has_brought() {
    for pins in [Pins::Hub2, Pins::Hub0] {
        pins.program("python");
    }
    let cluster = Cluster::start("bundle", 2);
    let scratch = cluster.lab().dir("client");
    let laptop = laptop(&scratch);
    let [usb, key] = ["usb", "bundle.key"].map(|name| scratch.join(name));
    let public = succeed(&["keygen", "-o", text(&key)])["key"].as_str().expect("a key").to_owned();
    succeed(&["create", "--all", "--cache", text(&laptop), "--sign", text(&key), "-o", text(&usb)]);

    let seen = succeed(&["inspect", text(&usb.join("manifest.json"))]);
    assert_eq!(seen["repositories"][1]["can_run_code"], json!(["pytorch_model.bin"]), "{seen}");
    assert_eq!((&seen["signed"], &seen["repositories"][0]["complete_list"]), (&json!(true), &json!(false)));

    let hub = cluster.path(0, "hub");
    let import = ["import", text(&usb), "--public", "--cache", text(&hub)];
    assert!(fail(&import).contains("--key"));
    let import = [import.as_slice(), &["--key", &public]].concat();
    let before = names(&hub);
    let planned = succeed(&[import.as_slice(), &["--dry-run"]].concat());
    assert_eq!((&planned["files"], names(&hub)), (&json!(4), before));
    damage(&usb, &public, &import);
    succeed(&import);
    let again = succeed(&import);
    assert_eq!((&again["files"], &again["refs"]), (&json!(0), &json!([])));

    // A client of the other node's endpoint, with an empty cache, and one of its mount.
    let endpoint = format!("http://{}", cluster.node(1).hub());
    for pins in [Pins::Hub2, Pins::Hub0] {
        let home = scratch.join(format!("{pins:?}"));
        let client = Client::at(pins, &endpoint, &home.join("hub"), &home);
        hf::check_snapshot(&client.fetch(&[MODEL]), &model());
        let told = hf::json(client.script("api_user.py", &[MODEL]));
        let files = model().iter().map(|(path, _)| json!(path)).collect::<Vec<_>>();
        assert_eq!((&told["files"], &told["branches"]), (&json!(files), &json!(["main"])), "{told}");
        assert_eq!(told["sizes"]["pytorch_model.bin"], (9 << 20) + 77);
        let on_mount = Client::at(pins, &endpoint, &cluster.path(1, "hub"), &home).offline();
        hf::check_snapshot(&on_mount.fetch(&[MODEL]), &model());
        on_mount.fetch(&[DATA, "--type", "dataset"]);
    }
}

/// A wrong byte in a part, then in the manifest.
fn damage(usb: &Path, key: &str, import: &[&str]) {
    for (name, expected) in
        [("part-0001.tar", "part-0001.tar is damaged"), ("manifest.json", "changed after")]
    {
        let path = usb.join(name);
        let right = fs::read(&path).expect("read a file of the bundle");
        let mut wrong = right.clone();
        let middle = wrong.len() / 2;
        wrong[middle] ^= 1;
        fs::write(&path, wrong).expect("damage the bundle");
        let output = fail(import);
        assert!(output.contains(expected), "{output}");
        let verify = ["verify", text(usb), "--key", key];
        assert_eq!(bundle(&verify).status.code(), Some(1), "{name}");
        fs::write(&path, right).expect("repair the bundle");
    }
}
