//! Only the list of a commit says whether a file exists. What cannot come fails, and bundles and backups say what they
//! lack.

use hfcache_tests::hf::{Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks};
use std::path::Path;

const TOP: &str = "/hf/hub/.by-name";
const NEWER: &str = "model.safetensors";
const OLDER: &str = "pytorch_model.bin";
const HEAD: &str = "sparse_linear.pt";
const SETTINGS: &str = "generation_config.json";
/// A gateway stores no list of so many files by itself.
const MANY_FILES: u64 = 4_100;
const TRAINING_STATE: [&str; 4] = ["optimizer.pt", "rng_state.pth", "scheduler.pt", "training_args.bin"];
const TOKENIZER: &str = r#"{"version": "1.0", "added_tokens": [],
    "model": {"type": "BPE", "vocab": {"h": 0, "i": 1, "hi": 2, "<|endoftext|>": 3}, "merges": ["h i"]}}"#;

fn publish(repos: &Path) {
    let models: [(&str, &[&str]); 5] = [
        ("trained", &[&[NEWER][..], &TRAINING_STATE].concat()),
        ("formats", &[NEWER, OLDER]),
        ("pinned", &[NEWER, OLDER]),
        ("headed", &[NEWER, HEAD]),
        ("worded", &[NEWER]),
    ];
    let mut seeds = 1..;
    for (name, paths) in models {
        let mut file = |path| (path, Pattern::new(seeds.next().expect("a seed"), 100_000));
        Hub::put(repos, &format!("acme/{name}"), &paths.iter().copied().map(&mut file).collect::<Vec<_>>());
        let config = format!(r#"{{"model_type": "gpt2", "name": "{name}"}}"#);
        std::fs::write(repos.join(format!("acme/{name}/config.json")), config).expect("write a file");
    }
    Hub::put(
        repos,
        "acme/translating",
        &[(NEWER, Pattern::new(100, 100_000)), (SETTINGS, Pattern::new(101, 50))],
    );
    for number in 0..MANY_FILES {
        Hub::put(
            repos,
            "datasets/acme/many",
            &[(&format!("{number}.txt"), Pattern::new(1_000 + number, 20))],
        );
    }
    // The spaces make it a large file, which nothing fetches ahead.
    let tokenizer = format!("{TOKENIZER}{}", " ".repeat(100_000));
    for (path, text) in [
        ("tokenizer.json", &*tokenizer),
        ("tokenizer_config.json", r#"{"tokenizer_class": "GPT2Tokenizer"}"#),
    ] {
        std::fs::write(repos.join("acme/worded").join(path), text).expect("write a file");
    }
}

fn python(code: &str) -> String {
    format!("python -c 'import os; from huggingface_hub import *; {code}'")
}

/// A job whose cache is its view, and one that has its own.
fn jobs(site: &Site) -> [Login<'_>; 2] {
    let own_cache = "export HF_ENDPOINT=http://127.0.0.1:8610";
    [site.login("alice", 0).job(Pins::Newest), site.login("bob", 0).using(Pins::Newest).after(own_cache)]
}

fn carry_in(site: &Site, name: &str, options: &str) {
    let root = site.login("root", 0);
    root.ok(&format!(
        "HF_ENDPOINT=$HUB hfcache bundle create --download acme/{name} {options} --cache $PWD/{name} -o {name}.bundle
         hfcache bundle import {name}.bundle --unsigned"
    ));
}

/// Every way to ask says that the file exists, and no way to load it goes on without it.
fn exists_but_fails(site: &Site, name: &str, path: &str) {
    let alice = site.login("alice", 0);
    alice.sees(&format!("ls {TOP}/acme/{name}/"), path);
    alice.ok(&format!(
        "test -f {TOP}/acme/{name}/{path}; test -f /hf/hub/models--acme--{name}/snapshots/*/{path}"
    ));
    alice.refused(&format!("cat {TOP}/acme/{name}/{path}"), "Input/output error");
    let look = format!(
        "assert \"{path}\" in list_repo_files(\"acme/{name}\"); assert file_exists(\"acme/{name}\", \"{path}\"); \
         assert os.path.isfile(\"{TOP}/acme/{name}/{path}\")"
    );
    // With these options, transformers asks for weights and for the files of a tokenizer.
    let load = format!(
        "from transformers.utils import cached_file; cached_file(\"acme/{name}\", \"{path}\", \
         _raise_exceptions_for_gated_repo=False, _raise_exceptions_for_missing_entries=False, \
         _raise_exceptions_for_connection_errors=False)"
    );
    for job in jobs(site) {
        job.ok(&python(&look));
        job.refused(&python(&load), &format!("{path} of acme/{name}"));
    }
    site.settle();
    site.login("root", 0).sees("hfcache wanted --json", path);
}

fn a_tokenizer_never_lacks_its_vocabulary(site: &Site) {
    let load = python(
        "import transformers; print(transformers.AutoTokenizer.from_pretrained(\"acme/worded\")(\"hi\"))",
    );
    jobs(site)[0].refused(&load, "tokenizer.json of acme/worded");
}

fn a_bundle_has_the_state_of_training(site: &Site) {
    carry_in(site, "trained", "");
    let bob = site.login("bob", 0).job(Pins::Newest);
    let same = format!(
        "diff -r $(hf download -q acme/trained) {}/repos/acme/trained",
        site.dir("upstream").display()
    );
    bob.ok(&same);
    bob.after("export HF_HUB_OFFLINE=1").ok(&same);
}

fn older_weights_never_stand_in(site: &Site) {
    carry_in(site, "formats", "--exclude '*.safetensors'");
    exists_but_fails(site, "formats", NEWER);
    site.login("root", 0).sees("hfcache pin acme/formats@main", &format!("the pin leaves out {NEWER}"));
}

fn a_tokenizer_that_was_left_out_fails(site: &Site) {
    carry_in(site, "worded", "--exclude tokenizer.json");
    a_tokenizer_never_lacks_its_vocabulary(site);
}

fn weights_only_load_with_their_settings(site: &Site) {
    carry_in(site, "translating", &format!("--include {NEWER}"));
    let (root, alice) = (site.login("root", 0), site.login("alice", 0));
    alice.ok(&format!("wc -c {TOP}/acme/translating/{SETTINGS}"));

    // Nothing in this commit says that it generates text.
    root.ok(&format!(
        "hfcache rm acme/translating --force --yes; rm $(realpath translating/*/snapshots/*/{SETTINGS}) translating/*/snapshots/*/{SETTINGS}
         HF_ENDPOINT=$HUB hfcache bundle create acme/translating --partial --cache $PWD/translating -o bare
         hfcache bundle import bare --unsigned"
    ));
    alice.refused(&format!("cat {TOP}/acme/translating/{NEWER}"), "Input/output error");
    root.refused("hfcache pin acme/translating@main", SETTINGS);
}

fn an_upload_keeps_the_state_of_training(site: &Site) {
    let source = format!("{}/repos/acme/trained", site.dir("upstream").display());
    site.login("alice", 0).job(Pins::Newest).ok(&format!(
        "hf upload alice/run {source}; diff -r -x .gitattributes {source} $(hf download -q alice/run)
         cp -rL {TOP}/alice/run/ copy; diff -r -x .gitattributes {source} copy"
    ));
    let root = site.login("root", 0);
    root.ok(&format!(
        "hfcache verify alice/run; hfcache bundle create --backup -o backup; hfcache bundle verify backup
         hfcache bundle import backup --unsigned --cache unpacked; cd unpacked/models--alice--run
         diff -r -x .gitattributes {source} snapshots/$(cat refs/main)"
    ));
    root.ok(
        "link=$(echo /hf/hub/models--alice--run/snapshots/*/optimizer.pt); blob=$(realpath $link); rm $link
         hfcache bundle create --backup -o unlinked; rm $blob",
    );
    root.refused("hfcache bundle create --backup -o second", "could not save optimizer.pt of alice/run");
    root.refused("hfcache bundle verify second", "lacks these files:\n  optimizer.pt of alice/run");
    root.refused("hfcache bundle create alice/run -o run.bundle", "not in the cache: optimizer.pt");
}

fn a_bundle_names_what_it_lacks(site: &Site) {
    let carol = site.login("carol", 0).outside(Pins::Newest);
    carol.sees("hfcache bundle create --download acme/formats --cache chosen -o one", OLDER);
    carol.ok(&python("hf_hub_download(\"acme/headed\", \"model.safetensors\")"));
    let pack = "hfcache bundle create acme/headed --cache .cache/huggingface/hub";
    carol.refused(&format!("{pack} -o unnoticed"), HEAD);
    carol.sees(&format!("{pack} --partial -o accepted"), HEAD);
}

const WITHOUT_GATEWAY: &[Check<Site>] = &[
    ("a_bundle_has_the_state_of_training", a_bundle_has_the_state_of_training),
    ("older_weights_never_stand_in", older_weights_never_stand_in),
    ("a_tokenizer_that_was_left_out_fails", a_tokenizer_that_was_left_out_fails),
    ("weights_only_load_with_their_settings", weights_only_load_with_their_settings),
    ("an_upload_keeps_the_state_of_training", an_upload_keeps_the_state_of_training),
    ("a_bundle_names_what_it_lacks", a_bundle_names_what_it_lacks),
];

#[test]
fn no_file_is_hidden_without_a_gateway() {
    let Some(site) = Site::new("listed", 1, publish) else { return };
    site.start("");
    Checks::run_all(&site, WITHOUT_GATEWAY);
}

#[test]
fn no_file_is_hidden_while_the_hub_is_down() {
    let Some(site) = Site::new("listed-outage", 1, publish) else { return };
    site.start_with("--upstream $HUB", "hub.timeout=3s");
    let root = site.login("root", 0);
    root.ok(&format!("hfcache pull acme/headed acme/worded --exclude {HEAD} --exclude tokenizer.json"));
    root.ok(&format!("hfcache pull acme/pinned --include {OLDER}; hfcache pin acme/pinned@main"));
    assert_eq!(site.hub.count(&format!("GET acme/pinned/{NEWER}")), 1, "a pin has what loaders try first");
    root.ok(&format!("hfcache pull acme/translating --include {NEWER}"));
    let alice = site.login("alice", 0).job(Pins::Newest);
    alice.ok("hf download acme/many 7.txt --repo-type dataset");
    site.settle();
    site.hub.get("/_down?kind=drop");
    alice.ok(&format!("wc -c {TOP}/acme/translating/{SETTINGS}"));
    alice.refused("ls /hf/hub/datasets--acme--many/snapshots/*", "Input/output error");
    exists_but_fails(&site, "headed", HEAD);
    a_tokenizer_never_lacks_its_vocabulary(&site);
}
