//! A cluster without a gateway gets the datasets and the small repositories that jobs need, in few trips, and no
//! job gets a part of its rows.

use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use std::path::Path;

const SHARDS: &hf::Files<'_> = &[
    ("README.md", Pattern::new(1, 70)),
    ("train-00000-of-00002.bin", Pattern::new(2, 70_000)),
    ("train-00001-of-00002.bin", Pattern::new(3, 70_000)),
];
const CARD: &str = "---\nconfigs:\n- config_name: default\n  data_files: full/*\n\
                    - config_name: sample\n  data_files: sample/*\n---\n";

fn site(name: &str, publish: impl FnOnce(&Path)) -> Option<Site> {
    let site = Site::new(name, 1, publish)?;
    site.start("");
    Some(site)
}

/// Carries a bundle with what `hfcache wanted` lists.
fn trip(site: &Site) {
    site.settle();
    site.login("root", 0).ok("hfcache wanted --export list; rm -rf disk
         HF_ENDPOINT=$HUB hfcache bundle create --from list -o disk; hfcache bundle import disk --unsigned");
}

/// Repeats a job until it succeeds, and returns the number of trips with its output.
fn after_trips(site: &Site, user: &Login<'_>, job: &str) -> (usize, String) {
    for trips in 0..4 {
        let output = user.run(job);
        if output.status.success() {
            return (trips, String::from_utf8_lossy(&output.stdout).trim_end().to_owned());
        }
        trip(site);
    }
    (4, user.ok(job))
}

/// Each shard has one row with its own path. The list of files gives those in `full` 100 GiB each.
fn web_site(name: &str, repos: &[&str]) -> Option<Site> {
    let site = site(name, |top| {
        for repo in repos.iter().map(|repo| top.join("datasets/acme").join(repo)) {
            for (dir, count) in [("sample", 3), ("full", 20)] {
                std::fs::create_dir_all(repo.join(dir)).expect("create a directory");
                for path in (0..count).map(|number| format!("{dir}/{number:03}_00000.jsonl")) {
                    std::fs::write(repo.join(&path), format!("{{\"text\": \"{path}\"}}\n"))
                        .expect("write a shard");
                }
            }
            std::fs::write(repo.join("README.md"), CARD).expect("write a card");
        }
    })?;
    for repo in repos {
        site.hub.get(&format!(
            "/_size?repo=datasets/acme/{repo}&from=full/001&to=full/999&bytes={}",
            100_u64 << 30
        ));
    }
    Some(site)
}

/// The files of a dataset of which the Hub has sent content.
fn sent(site: &Site, repo: &str) -> String {
    let (counts, start) = (site.hub.counts(), format!("BYTES datasets/acme/{repo}/"));
    let names = counts.as_object().expect("counters").keys();
    let mut paths = Vec::from_iter(names.filter_map(|name| name.strip_prefix(&start)));
    paths.sort_unstable();
    paths.join(" ")
}

const SAMPLE: &str = "README.md sample/000_00000.jsonl sample/001_00000.jsonl sample/002_00000.jsonl";

fn rows(arguments: &str) -> String {
    format!(
        "python -c 'import datasets; print(*datasets.load_dataset({arguments}, split=\"train\")[\"text\"])'"
    )
}

#[test]
fn a_small_repository_comes_whole_with_the_second_trip() {
    let files = [("molecules.tar", 1), ("structure.ckpt", 2), ("affinity.ckpt", 3), ("more/steering.npz", 4)]
        .map(|(path, seed)| (path, Pattern::new(seed, 70_000)));
    let Some(site) = site("small-whole", |repos| Hub::put(repos, "acme/fold", &files)) else { return };
    let alice = site.login("alice", 0).job(Pins::Hub2);
    let args = files.iter().fold("acme/fold".to_owned(), |args, (path, _)| format!("{args} --file {path}"));
    let job = format!("python $TESTS/fetch.py {args}");
    alice.refused(&job, "hfcache wanted");
    trip(&site);
    assert_eq!(site.hub.count("BYTES acme/fold/affinity.ckpt"), 0);
    alice.refused(&job, "hfcache wanted");
    site.settle();
    alice.sees("hfcache wanted", "structure.ckpt and all other files");
    trip(&site);
    alice.fetches(&args, &files);
    alice.sees("hfcache wanted", "Nothing is missing");
}

#[test]
fn a_download_by_pattern_brings_only_its_part_of_a_large_dataset() {
    let Some(site) = web_site("by-pattern", &["web"]) else { return };
    let alice = site.login("alice", 0).job(Pins::Hub2);
    let job = "top=$(python -c 'from huggingface_hub import *
print(snapshot_download(\"acme/web\", repo_type=\"dataset\", allow_patterns=\"sample/*\", max_workers=1))')
cat $top/sample/*";
    let (trips, text) = after_trips(&site, &alice, job);
    let wanted = [0, 1, 2].map(|number| format!("{{\"text\": \"sample/00{number}_00000.jsonl\"}}"));
    assert_eq!((trips, text, sent(&site, "web")), (2, wanted.join("\n"), SAMPLE.to_owned()));
    alice.sees("hfcache wanted", "Nothing is missing");
}

#[test]
fn a_part_of_a_dataset_never_passes_for_all_of_it() {
    let names = ["packed", "copied"];
    let publish = |repos: &Path| {
        names.iter().for_each(|name| Hub::put(repos, &format!("datasets/acme/{name}"), SHARDS))
    };
    let Some(site) = site("no-part", publish) else { return };
    let root = site.login("root", 0).using(Pins::Hub2);
    let connected = root.outside(Pins::Hub2);
    for name in names {
        let args = format!("acme/{name} --type dataset --file README.md --file {}", SHARDS[1].0);
        connected.after(&format!("export HF_HUB_CACHE={name}")).fetches(&args, &SHARDS[..2]);
    }
    // The Hub's list counts for more than the user's word.
    connected.refused(
        "hfcache bundle create --all --complete --cache packed -o packed.bundle",
        &format!("the bundle lacks {}", SHARDS[2].0),
    );
    root.ok("hfcache bundle import packed.bundle --unsigned");
    root.refused(
        "HF_ENDPOINT=http://127.0.0.1:1 hfcache bundle create --all --cache copied -o outage.bundle",
        "datasets/acme/copied: the Hub has not sent its list",
    );
    let offline = root.after("export HF_HUB_OFFLINE=1");
    offline.sees("hfcache bundle create --all --cache copied -o unlisted.bundle", "has no list of the files");
    offline.refused("hfcache bundle create --all --complete --cache copied -o wrong.bundle", "other shards");
    root.refused("hfcache import copied datasets/acme/copied --complete --public", "other shards");
    root.sees("hfcache import copied --public", "hfcache bundle create");

    let alice = site.login("alice", 0).job(Pins::Hub2);
    alice.refused("python $TESTS/fetch.py acme/packed --type dataset", "has not been downloaded");
    let path = "/hf/hub/.by-name/datasets/acme/copied";
    alice.refused(&format!("ls {path}/"), "Input/output error");
    alice.sees(&format!("hfcache why {path}"), "can be read. The cluster does not know which files");
    root.sees("hfcache verify datasets/acme/copied", "files may be missing");
    alice.sees("hfcache wanted", "acme/copied");
    alice.refused("python $TESTS/fetch.py acme/copied --type dataset", "does not know which files");
    trip(&site);
    for name in names {
        alice.fetches(&format!("acme/{name} --type dataset"), SHARDS);
    }
    alice.ok(&format!("ls {path}/"));
}

#[test]
#[ignore = "daily clients: needs datasets"]
fn load_dataset_gets_its_rows_after_a_trial_run() {
    let Some(site) = web_site("trial-rows", &["packed", "copied"]) else { return };
    let root = site.login("root", 0);
    let [alice, bob] = ["alice", "bob"].map(|user| site.login(user, 0).job(Pins::Data));
    let tried = |name: &str, arguments: &str| {
        let caches = format!("export HF_HUB_CACHE={name} HF_DATASETS_CACHE={name}.prepared");
        root.outside(Pins::Data).after(&caches).ok(&rows(arguments))
    };
    let all = "sample/000_00000.jsonl sample/001_00000.jsonl sample/002_00000.jsonl";

    let one_shard = r#""acme/packed", data_files="sample/000_00000.jsonl""#;
    let first = tried("packed", one_shard);
    root.ok("HF_ENDPOINT=$HUB hfcache bundle create --all --partial --cache packed -o trial.bundle
         hfcache bundle import trial.bundle --unsigned");
    assert_eq!(alice.ok(&rows(one_shard)), first);
    assert_eq!(after_trips(&site, &bob, &rows(r#""acme/packed", "sample""#)), (1, all.to_owned()));

    let sample = r#""acme/copied", "sample""#;
    assert_eq!(tried("copied", sample), all);
    root.ok("hfcache import copied --public");
    alice.refused(&rows(sample), "Ask an administrator for a bundle");
    trip(&site);
    assert_eq!(alice.ok(&rows(sample)), all);
    assert_eq!([sent(&site, "packed"), sent(&site, "copied")], [SAMPLE; 2]);
}

#[test]
#[ignore = "daily clients: needs datasets"]
fn load_dataset_gets_a_sample_of_terabytes_in_two_trips() {
    let Some(site) = web_site("sample-rows", &["config", "shard"]) else { return };
    let alice = site.login("alice", 0).job(Pins::Data);
    for (repo, part, files) in [
        ("config", r#""sample""#, SAMPLE),
        ("shard", r#"data_files="full/000_00000.jsonl""#, "README.md full/000_00000.jsonl"),
    ] {
        let job = rows(&format!("\"acme/{repo}\", {part}"));
        let (trips, got) = after_trips(&site, &alice, &job);
        assert_eq!((trips, sent(&site, repo).as_str()), (2, files));
        assert_eq!(got, site.login("carol", 0).outside(Pins::Data).ok(&job));
    }
}

#[test]
#[ignore = "daily clients: needs huggingface_hub 1"]
fn no_client_blames_the_network_for_a_missing_list() {
    let files = [("config.json", Pattern::new(1, 70)), ("model.safetensors", Pattern::new(2, 70_000))];
    let Some(site) = site("no-blame", |repos| Hub::put(repos, "acme/model", &files)) else { return };
    let root = site.login("root", 0);
    root.outside(Pins::Hub2).fetches("acme/model --file config.json --file model.safetensors", &files);
    root.ok("hfcache import .cache/huggingface/hub --public");
    for pins in [Pins::Hub1, Pins::Hub2] {
        let alice = site.login("alice", 0).job(pins);
        alice.fetches("acme/model", &files);
        let failed = alice.run("HF_HUB_CACHE=own python $TESTS/fetch.py acme/model");
        let error = String::from_utf8_lossy(&failed.stderr);
        assert!(!failed.status.success() && error.contains("does not know which files"), "{error}");
        assert!(!error.contains("internet") && !error.contains("Server error"), "{error}");
    }
}
