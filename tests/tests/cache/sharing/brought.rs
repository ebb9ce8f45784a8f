//! A command that says that a model is here has brought it, whatever others have done to the cache before.

use hfcache_tests::hf::Hub;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks, eventually};
use std::path::Path;

const FIRST: &str = "model-00001-of-00002.safetensors";
const SECOND: &str = "model-00002-of-00002.safetensors";
const INDEX: &str = "model.safetensors.index.json";
const OTHER_FORMAT: &str = "pytorch_model.bin";
/// What a job needs of a model, as [`stored`] lists it.
const USABLE: [&str; 5] = ["config.json", FIRST, SECOND, INDEX, "tokenizer.json"];
/// These are pulled without their other format, and evicted.
const EVICTED: [&str; 5] = ["pinned", "warmed", "packed", "popular", "gone"];
const OTHERS: [&str; 6] = ["seen", "described", "cancelled", "gated", "ordered", "filtered"];

/// Each model has files of its own, which the cache cannot take from another.
fn files(name: &str) -> Vec<(&'static str, Pattern)> {
    let seed = name.bytes().fold(0, |seed: u64, byte| seed * 31 + u64::from(byte)) * 8;
    let size = |path: &str| if path.ends_with(".json") { 70 } else { 100_000 };
    let paths = USABLE.into_iter().chain([OTHER_FORMAT]);
    (seed..).zip(paths).map(|(seed, path)| (path, Pattern::new(seed, size(path)))).collect()
}

/// The files of a model whose content the cluster has. Listings leave out absent blobs.
fn stored(site: &Site, name: &str) -> Vec<&'static str> {
    let root = site.login("root", 0);
    let hashes =
        root.ok(&format!("cd /hf/hub/models--acme--{name}; find blobs -type f -exec sha256sum {{}} +"));
    let here = files(name).into_iter().filter(|(_, content)| hashes.contains(&content.sha256()));
    here.map(|(path, _)| path).collect()
}

fn look(login: &Login<'_>, name: &str) {
    login.ok(&format!("curl -sSf http://127.0.0.1:8610/api/models/acme/{name}"));
}

fn read_configuration(site: &Site, name: &str) {
    site.login("bob", 0).ok(&format!("cat /hf/hub/.by-name/acme/{name}/config.json >/dev/null"));
}

fn lock_file(name: &str) -> String {
    format!("echo acme/{name}@main $(cat /hf/hub/models--acme--{name}/refs/main) >models.lock")
}

fn a_model_that_is_partly_back_comes_back(site: &Site) {
    for (name, command) in [("pinned", "pin"), ("warmed", "warm")] {
        read_configuration(site, name);
        site.login("alice", 0).ok(&format!("hfcache {command} acme/{name}"));
        assert_eq!(stored(site, name), USABLE, "{command}");
    }
}

fn a_model_in_place_is_copied_for_a_pin(site: &Site) {
    let root = site.login("root", 0);
    root.ok(
        "cat /hf/hub/.by-name/lab/placed/config.json; hfcache pin lab/placed; rm -r /var/models/lab/placed",
    );
    assert_eq!(root.ok("cat /hf/hub/.by-name/lab/placed/model.safetensors"), "placed");
}

fn a_model_that_nobody_has_loaded_gets_one_format(site: &Site) {
    let alice = site.login("alice", 0);
    look(&alice, "described");
    alice.ok("hfcache pull acme/ordered --include config.json");
    site.login("root", 0).refused("hfcache warm acme/ordered --keep", "files are not in the cache");
    alice.ok("hfcache pin acme/described; hfcache warm acme/ordered");
    assert_eq!([stored(site, "described"), stored(site, "ordered")], [USABLE; 2]);
}

fn a_cancelled_download_is_finished(site: &Site) {
    let alice = site.login("alice", 0);
    alice.ok(&format!("hfcache pull acme/cancelled acme/filtered --include {SECOND}"));
    alice.ok("hfcache pin acme/cancelled@main; hfcache warm acme/filtered --include '*.safetensors'");
    assert_eq!(stored(site, "cancelled"), USABLE);
    assert_eq!(stored(site, "filtered"), [FIRST, SECOND]);
}

fn the_node_uses_the_token_of_the_command(site: &Site) {
    site.login("alice", 0).ok("HF_TOKEN=hf_alice hfcache pull acme/gated --include config.json");
    site.login("alice", 1).ok("HF_TOKEN=hf_alice hfcache pin acme/gated");
    assert_eq!(stored(site, "gated"), USABLE);
}

fn the_bundle_of_a_lock_file_has_the_weights(site: &Site) {
    read_configuration(site, "packed");
    let alice = site.login("alice", 0).after(&lock_file("packed"));
    alice.ok("hfcache bundle create --lock models.lock -o packed");
    let size: u64 = alice.ok("cat packed/part-* | wc -c").parse().expect("a number");
    assert!((200_000..300_000).contains(&size), "{size} bytes are not one format");
}

fn what_cannot_come_back_fails_each_command(site: &Site) {
    read_configuration(site, "gone");
    site.hub.get("/_hide?repo=acme/gone&tokens=hf_other");
    let alice = site.login("alice", 0).after(&lock_file("gone"));
    alice.refused("hfcache pin acme/gone", "it is pinned, but files are missing");
    alice.refused("hfcache warm acme/gone", "are missing");
    alice.refused("hfcache bundle create --lock models.lock -o gone", "--partial");
    alice.ok("hfcache bundle create --lock models.lock --partial -o gone");
}

fn a_look_is_no_part_of_a_bundle_or_backup(site: &Site) {
    let root = site.login("root", 0);
    root.ok("hfcache pull acme/cancelled");
    look(&site.login("bob", 0), "seen");
    for (options, dir) in [("--all --partial", "all"), ("--backup", "backup")] {
        let manifest =
            root.ok(&format!("hfcache bundle create {options} -o {dir} >&2; cat {dir}/manifest.json"));
        assert!(
            manifest.contains("acme/cancelled") && !manifest.contains("acme/seen"),
            "{options}: {manifest}"
        );
    }
}

fn a_withdrawal_names_absent_repositories(site: &Site) {
    let preview = site.login("root", 0).json("hfcache withdraw evil/clone --reason test --dry-run --json");
    assert_eq!(preview["same_weights"], serde_json::json!(["acme/popular", "lab/copy"]));
}

const CHECKS: &[Check<Site>] = &[
    ("a_withdrawal_names_absent_repositories", a_withdrawal_names_absent_repositories),
    ("a_model_that_is_partly_back_comes_back", a_model_that_is_partly_back_comes_back),
    ("a_model_in_place_is_copied_for_a_pin", a_model_in_place_is_copied_for_a_pin),
    ("a_model_that_nobody_has_loaded_gets_one_format", a_model_that_nobody_has_loaded_gets_one_format),
    ("a_cancelled_download_is_finished", a_cancelled_download_is_finished),
    ("the_node_uses_the_token_of_the_command", the_node_uses_the_token_of_the_command),
    ("the_bundle_of_a_lock_file_has_the_weights", the_bundle_of_a_lock_file_has_the_weights),
    ("a_look_is_no_part_of_a_bundle_or_backup", a_look_is_no_part_of_a_bundle_or_backup),
    ("what_cannot_come_back_fails_each_command", what_cannot_come_back_fails_each_command),
];

#[test]
fn commands_bring_what_they_report() {
    let publish = |repos: &Path| {
        for name in EVICTED.into_iter().chain(OTHERS) {
            Hub::put(repos, &format!("acme/{name}"), &files(name));
        }
        Hub::put(repos, "evil/clone", &files("popular"));
    };
    let Some(site) = Site::new("brought", 2, publish) else { return };
    site.start("--upstream $HUB");
    site.hub.get("/_gate?repo=acme/gated&tokens=hf_alice");
    let root = site.login("root", 0);
    root.ok("hfcache managed set --unused-for 10s");
    for name in EVICTED {
        root.ok(&format!("hfcache pull acme/{name} --exclude {OTHER_FORMAT}"));
    }
    eventually("all is evicted", || {
        root.run("hfcache evict --unused-for 1s --yes");
        root.ok("ls /hf/hub | grep models-- || true").is_empty()
    });
    let popular = site.dir("upstream").join("repos/acme/popular");
    root.ok(&format!(
        "mkdir -p /var/models/lab/placed; cd /var/models/lab; cp -r {} copy
         echo '{{}}' >placed/config.json; echo placed >placed/model.safetensors
         hfcache import /var/models --in-place",
        popular.display()
    ));
    Checks::run_all(&site, CHECKS);
}

#[test]
fn one_whole_format_is_enough_without_a_gateway() {
    let publish = |repos: &Path| {
        for name in ["whole", "halved"] {
            Hub::put(repos, &format!("acme/{name}"), &files(name));
        }
    };
    let Some(site) = Site::new("brought-apart", 1, publish) else { return };
    site.start("");
    let root = site.login("root", 0);
    for (name, shards) in [("whole", "'*.safetensors'"), ("halved", FIRST)] {
        root.ok(&format!(
            "HF_ENDPOINT=$HUB hfcache bundle create acme/{name} --download --cache laptop --include config.json \
             --include {shards} -o {name}; hfcache bundle import {name} --unsigned --public"
        ));
    }
    root.sees(
        "hfcache pin acme/whole",
        "leaves out model.safetensors.index.json, pytorch_model.bin, tokenizer.json",
    );
    root.after(&lock_file("whole"))
        .ok("hfcache warm acme/whole; hfcache bundle create --lock models.lock -o onward");
    root.refused("hfcache pin acme/halved", SECOND);
    root.refused("hfcache warm acme/halved", SECOND);
    root.after(&lock_file("halved"))
        .refused("hfcache bundle create --lock models.lock -o halved-again", SECOND);
}
