//! After one bundle, every job works that has failed for a missing model.

use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use serde_json::json;
use std::path::Path;

const FILES: &hf::Files<'_> = &[
    ("config.json", Pattern::new(1, 70)),
    ("model.safetensors", Pattern::new(2, 70_000)),
    ("m-Q8_0-00001-of-00002.gguf", Pattern::new(3, 70_000)),
    ("m-Q8_0-00002-of-00002.gguf", Pattern::new(4, 70_000)),
    ("m Q4 #1.gguf", Pattern::new(5, 70_000)),
    ("m-F16.gguf", Pattern::new(6, 70_000)),
    ("pytorch_model.bin", Pattern::new(7, 70_000)),
    ("onnx/model.onnx", Pattern::new(8, 70_000)),
    ("onnx/model.onnx_data", Pattern::new(9, 70_000)),
];

/// Who runs `fetch.py`, with which arguments, and what it must get.
type Job<'a> = (&'a Login<'a>, String, &'a hf::Files<'a>);

/// Asks for one file after the other, and ends at the first that is missing.
fn in_turn<'a>(user: &'a Login<'a>, repo: &str, files: &'a hf::Files<'a>) -> Job<'a> {
    (user, files.iter().fold(repo.to_owned(), |args, (path, _)| format!("{args} --file '{path}'")), files)
}

fn site(name: &str, nodes: usize, repos: &[&str]) -> Option<Site> {
    let site = Site::new(name, nodes, |dir| repos.iter().for_each(|repo| Hub::put(dir, repo, FILES)))?;
    site.start("");
    Some(site)
}

fn export(site: &Site) -> String {
    site.login("root", 0).ok("hfcache wanted --export list >/dev/null; cat list")
}

/// Carries a bundle whose list must have all of these words.
fn cross(site: &Site, words: &[&str], options: &str) {
    site.settle();
    let list = export(site);
    assert!(words.iter().all(|word| list.contains(word)), "{words:?}: {list}");
    site.login("root", 0).ok(&format!(
        "rm -rf disk; HF_ENDPOINT=$HUB hfcache bundle create --from list -o disk {options}; \
         hfcache bundle import disk --unsigned"
    ));
    assert_eq!(export(site), "");
}

fn one_trip(site: &Site, jobs: &[Job<'_>], words: &[&str], options: &str) {
    for (user, args, _) in jobs {
        user.refused(&format!("python $TESTS/fetch.py {args}"), "hfcache wanted");
    }
    cross(site, words, options);
    for (user, args, files) in jobs {
        user.fetches(args, files);
    }
}

#[test]
fn one_bundle_brings_each_revision_and_quantisation() {
    let Some(site) = site("one-trip", 1, &["acme/steps", "acme/quantised"]) else { return };
    let later = [2, 3].map(|step| [FILES[0], ("model.safetensors", Pattern::new(10 * step, 70_000))]);
    for files in &later {
        site.hub.commit("acme/steps", files);
    }
    let [alice, bob] = ["alice", "bob"].map(|user| site.login(user, 0).job(Pins::Hub2));
    let jobs = [
        in_turn(&alice, "acme/steps --revision v1", &FILES[..2]),
        in_turn(&alice, "acme/steps --revision v2", &later[0]),
        in_turn(&alice, "acme/quantised", &FILES[2..4]),
        in_turn(&bob, "acme/quantised", &FILES[4..5]),
    ];
    one_trip(&site, &jobs, &["acme/steps@v1", "acme/steps@v2", "Q8_0", "Q4"], "");
    for unwanted in ["steps/pytorch_model.bin", "quantised/m-F16.gguf", "quantised/model.safetensors"] {
        assert_eq!(site.hub.count(&format!("BYTES acme/{unwanted}")), 0, "{unwanted}");
    }
}

#[test]
fn an_update_downloads_only_what_the_cluster_lacks() {
    let Some(site) = site("air-gap-update", 1, &["acme/model"]) else { return };
    let root = site.login("root", 0).after("export HF_ENDPOINT=$HUB");
    let carry = |name: &str, options: &str| {
        root.ok(&format!(
            "hfcache bundle create {options} --cache cache-{name} -o {name}; \
             hfcache bundle import {name} --unsigned --update-refs"
        ));
    };
    carry("first", "acme/model --download");
    let files = [("config.json", Pattern::new(10, 80)), FILES[1]];
    site.hub.commit("acme/model", &files[..1]);
    root.ok("hfcache ls -q >models.txt; hfcache bundle have >have.txt");
    carry("update", "--from models.txt --have have.txt");
    assert_eq!(site.hub.count("BYTES acme/model/model.safetensors"), 70_000);
    let alice = site.login("alice", 0).job(Pins::Hub2);
    alice.fetches(&in_turn(&alice, "acme/model", &files).1, &files);
}

#[test]
fn a_trip_shows_one_row_for_a_job_and_leaves_no_trash() {
    let Some(site) = site("tidy-trip", 1, &["acme/model"]) else { return };
    let [root, alice] = ["root", "alice"].map(|user| site.login(user, 0));
    root.ok("hfcache trash retention 1d");
    for file in ["config.json", "adapter_config.json"] {
        alice
            .job(Pins::Hub2)
            .refused(&format!("python $TESTS/fetch.py acme/model --file {file}"), "hfcache wanted");
        site.settle();
        root.sees("hfcache wanted --json", file);
    }
    let table = root.ok("hfcache wanted | tr -s ' '");
    let [head, row] = table.lines().collect::<Vec<_>>()[..] else { panic!("{table}") };
    assert_eq!(head, "REPOSITORY USER ASKED FOR");
    assert!(row.starts_with("acme/model alice ") && row.ends_with(" the usual files"), "{row}");
    cross(&site, &["acme/model"], "");
    alice.ok("mkdir own; echo {} >own/config.json; hfcache import own --as alice/own");
    let trash = root.ok("hfcache trash ls");
    assert!(!trash.contains("/hf/"), "{trash}");
}

#[test]
#[ignore = "daily clients: starts many clients"]
fn one_bundle_serves_whatever_jobs_ask_for_next() {
    let repos = [
        "acme/whole",
        "acme/formats",
        "acme/part",
        "acme/pinned",
        "acme/many",
        "acme/fixed",
        "datasets/acme/rows",
    ];
    let Some(site) = site("next-files", 1, &repos) else { return };
    let alice = site.login("alice", 0).job(Pins::Hub2);
    let bob = site.login("bob", 0).job(Pins::Hub0);
    let about = bob.json("curl -s $HUB/api/models/acme/pinned");
    let commit = about["sha"].as_str().expect("a commit");
    let jobs = [
        (&alice, "acme/whole".to_owned(), FILES),
        in_turn(&alice, "acme/formats", &FILES[6..7]),
        in_turn(&bob, "ACME/Formats", &FILES[7..]),
        in_turn(&alice, "acme/part", &FILES[4..5]),
        in_turn(&alice, &format!("acme/pinned --revision {commit:.8}"), &FILES[..2]),
        in_turn(&bob, "acme/rows --type dataset", &FILES[1..]),
    ];
    one_trip(&site, &jobs, &["acme/pinned", "acme/rows"], "--compress");

    // The cluster has a part of these now, and the Hub has moved on.
    site.hub.commit("acme/part", &[("m-F16.gguf", Pattern::new(99, 70_000))]);
    let jobs = [
        in_turn(&alice, "acme/part", &FILES[5..6]),
        in_turn(&bob, "acme/part", &FILES[..2]),
        (&alice, "acme/formats".to_owned(), FILES),
    ];
    one_trip(&site, &jobs, &["model.safetensors", "acme/formats/tree"], "");

    // These end long before they have asked for each quantisation, and the second one asks for no list.
    let names = Vec::from_iter((10..40).map(|bits| format!("m-Q{bits}_K.gguf")));
    let mut files = FILES.to_vec();
    files.extend(names.iter().zip(100..).map(|(name, seed)| (name.as_str(), Pattern::new(seed, 70_000))));
    for repo in ["acme/many", "acme/fixed"] {
        site.hub.commit(repo, &files);
    }
    site.login("root", 0).ok("HF_ENDPOINT=$HUB hfcache bundle create acme/many acme/fixed --download \
                              --exclude '*_K.gguf' --all-formats -o some; hfcache bundle import some --unsigned");
    let fixed = format!("acme/fixed --revision {}", bob.ok("cat /hf/hub/models--acme--fixed/refs/main"));
    let jobs = [(&alice, "acme/many".to_owned(), files.as_slice()), (&alice, fixed, files.as_slice())];
    one_trip(&site, &jobs, &["acme/many/tree", "acme/fixed/tree"], "");
}

#[test]
#[ignore = "daily clients: sends more than a thousand requests"]
fn a_crowd_loses_no_request_and_a_flood_only_its_own() {
    let Some(site) = site("many-requests", 2, &["acme/model"]) else { return };
    let ask = |user, node, path: &str| {
        site.login(user, node).start(&format!("curl -sZI 'http://127.0.0.1:8610/acme/{path}' >/dev/null"))
    };
    let root = site.login("root", 0);
    let count = |word: &str| export(&site).matches(word).count();
    // The second time, the nodes must not take them for recorded.
    for _ in 0..2 {
        root.ok("hfcache wanted --clear --yes");
        let ranks = [(0, "1-100"), (1, "51-150")]
            .map(|(node, steps)| ask("alice", node, &format!("model/resolve/step[{steps}]/config.json")));
        for mut rank in ranks {
            assert!(rank.wait().expect("run curl").success());
        }
        site.settle();
        assert_eq!(count("@step"), 150);
    }
    for path in ["flood[1-1010]/resolve/main/config.json", "model/resolve/main/config.json"] {
        assert!(ask("bob", 0, path).wait().expect("run curl").success());
    }
    site.settle();
    // The list is full after 997 of the flood. It then keeps the newest 950, and 13 more follow.
    assert_eq!([count("flood"), count("@step")], [963, 150]);

    root.ok("HF_ENDPOINT=$HUB hfcache bundle create acme/model --download --include '*.json' -o disk; \
             hfcache bundle import disk --unsigned");
    assert!(export(&site).lines().any(|line| line == "acme/model"), "the job would still lack its weights");
}

const SAVE: &str = "\
import sys, transformers
config = transformers.GPT2Config(vocab_size=999, n_embd=32, n_layer=1, n_head=2, n_positions=999)
transformers.GPT2Model(config).save_pretrained(sys.argv[1], max_shard_size=150_000)";
const LOAD: &str = r#"python -c '
from transformers import AutoConfig, AutoModel
for load in (
    lambda: AutoModel.from_pretrained("acme/sharded").config,
    lambda: AutoConfig.from_pretrained("acme/custom", trust_remote_code=True),
):
    try:
        print(load().model_type)
    except OSError:
        print("failed")'"#;
const ROWS: &str = r#"python -c 'import datasets; print(datasets.load_dataset("acme/rows")["test"][0])'"#;

#[test]
#[ignore = "daily clients: needs torch"]
fn transformers_and_datasets_load_after_one_bundle() {
    let publish = |repos: &Path| {
        let mut save = std::process::Command::new(Pins::Torch.program("python"));
        hf::successful_output(
            &save.args(["-c", SAVE]).arg(repos.join("acme/sharded")).output().expect("save a model"),
        );
        Hub::put(repos, "acme/sharded", &FILES[6..7]);
        let custom = json!({ "model_type": "own", "auto_map": { "AutoConfig": "acme/code--own.Own" } });
        let code = "import transformers\nclass Own(transformers.PretrainedConfig): model_type = 'own'";
        for (repo, path, text) in [
            ("acme/custom", "config.json", custom.to_string().as_str()),
            ("acme/code", "own.py", code),
            ("datasets/acme/rows", "train.csv", "word\nfirst\n"),
            ("datasets/acme/rows", "test.csv", "word\nsecond\n"),
        ] {
            std::fs::create_dir_all(repos.join(repo)).expect("create a repository");
            std::fs::write(repos.join(repo).join(path), text).expect("write a file");
        }
    };
    let Some(site) = Site::new("loaders", 1, publish) else { return };
    site.start("");
    let alice = site.login("alice", 0).job(Pins::Torch);
    let bob = site.login("bob", 0).job(Pins::Data);
    assert_eq!(alice.ok(LOAD), "failed\nfailed");
    bob.refused(ROWS, "hfcache wanted");
    cross(&site, &["acme/custom", "acme/rows"], "");
    assert_eq!(alice.ok(LOAD), "gpt2\nown");
    bob.sees(ROWS, "second");
    assert_eq!(site.hub.count("BYTES acme/sharded/pytorch_model.bin"), 0);
}

#[test]
#[ignore = "release clients: installs llama.cpp"]
fn llama_cpp_loads_after_one_bundle() {
    let programs = std::env::var("HFCACHE_LLAMA").expect("HFCACHE_LLAMA names the programs of llama.cpp");
    let publish = |repos: &Path| {
        Hub::put(repos, "acme/both", FILES);
        let file = repos.join("acme/both/m-F32.gguf");
        hf::successful_output(
            &hf::script(Pins::Gguf, "tiny_gguf.py").arg(file).output().expect("write a model"),
        );
    };
    let Some(site) = Site::new("llama-trip", 1, publish) else { return };
    site.start("");
    let alice = site.login("alice", 0).after("eval \"$(hfcache env)\"");
    let job = format!("{programs}/llama-completion -hf acme/both:F32 -t 1 -p hello -n 4 -no-cnv >/dev/null");
    // llama.cpp does not wait for the thread that prints its errors, so its exit is delayed.
    let delayed = "strace -o /dev/null -e trace=exit_group -e inject=exit_group:delay_enter=2s";
    alice.refused(&format!("{delayed} {job}"), "hfcache wanted");
    cross(&site, &["acme/both"], "");
    alice.ok(&job);
}
