//! What others have fetched of a commit, or what was evicted, never changes what a job sees of it.

use hfcache_tests::hf::{Files, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks};
use std::path::Path;

const TOP: &str = "/hf/hub/.by-name";
const SHARDS: [&str; 2] = ["model-00001-of-00002.bin", "model-00002-of-00002.bin"];
const MODELS: [&str; 9] =
    ["warmed", "copied", "viewed", "begun", "evicted", "old", "settings", "closed", "offline"];
const ROWS: &str = "datasets/acme/rows";
const SPLITS: &str = "datasets/acme/splits";
/// More than one page of a listing has.
const ROW_FILES: u64 = 700;
/// A gateway stores no list of so many files by itself.
const MANY_FILES: u64 = 4_100;

/// No two models share a file, so that none can come from another one.
fn model(name: &str) -> [(&'static str, Pattern); 7] {
    let seed = 10 * MODELS.iter().position(|other| *other == name).expect("a known model") as u64;
    [
        ("1_Pooling/deep/config.json", Pattern::new(seed + 1, 60)),
        ("config.json", Pattern::new(seed + 3, 70)),
        ("logo.png", Pattern::new(seed + 2, 40)),
        (SHARDS[0], Pattern::new(seed + 4, 100_000)),
        (SHARDS[1], Pattern::new(seed + 5, 100_000)),
        ("model.safetensors", Pattern::new(seed + 6, 200_000)),
        ("tokenizer.json", Pattern::new(seed + 7, 9_000)),
    ]
}

fn publish(repos: &Path) {
    for name in MODELS {
        Hub::put(repos, &format!("acme/{name}"), &model(name));
    }
    Hub::put(repos, "acme/settings", &[("generation_config.json", Pattern::new(100, 50))]);
    Hub::put(repos, SPLITS, &[("README.md", Pattern::new(103, 30)), ("rows.txt", Pattern::new(104, 30))]);
    for number in 0..MANY_FILES {
        Hub::put(
            repos,
            "datasets/acme/many",
            &[(&format!("data/{number}.txt"), Pattern::new(10_000 + number, 20))],
        );
    }
    for number in 0..ROW_FILES {
        Hub::put(repos, ROWS, &[(&format!("data/{number}.txt"), Pattern::new(1_000 + number, 20))]);
    }
}

fn job<'a>(site: &'a Site, user: &'static str) -> Login<'a> {
    site.login(user, 1).job(Pins::Hub2)
}

fn python(code: &str) -> String {
    format!("python -c 'import os; from huggingface_hub import *; {code}'")
}

fn files_in(login: &Login<'_>, dir: &str) -> Vec<String> {
    login
        .ok(&format!("cd {dir}; find -L . -type f -printf '%P\\n' | LC_ALL=C sort"))
        .lines()
        .map(Into::into)
        .collect()
}

fn names(files: &Files<'_>) -> Vec<String> {
    files.iter().map(|(path, _)| (*path).to_owned()).collect()
}

fn sent(site: &Site, name: &str, path: &str) -> u64 {
    site.hub.count(&format!("BYTES acme/{name}/{path}"))
}

fn evict(site: &Site, name: &str) {
    let root = site.login("root", 0);
    site.settle();
    root.ok(&format!("cd /hf/hub/models--acme--{name}; touch -c -d '9 days ago' blobs/* .origins/*"));
    root.sees("hfcache evict --unused-for 8d --yes", &format!("acme/{name}"));
    site.settle();
}

fn a_path_has_all_files_and_only_opening_brings_them(site: &Site) {
    job(site, "bob").ok("hf download acme/copied config.json");
    let (alice, files) = (site.login("alice", 1), model("copied"));
    for path in [format!("{TOP}/acme/copied"), "/hf/hub/models--acme--copied/snapshots/*".into()] {
        assert_eq!(files_in(&alice, &path), names(&files));
        assert_eq!(alice.ok(&format!("stat -Lc %s {path}/model.safetensors")), "200000");
    }
    alice.ok("cp -a /hf/hub/models--acme--copied stored; du -shL /hf/hub/models--acme--copied");
    assert_eq!(alice.ok("cd stored/snapshots/*; find . ! -type d"), "./config.json");
    job(site, "alice").ok(&python("scan_cache_dir(\"/hf/hub\"); scan_cache_dir()"));
    assert!(files.iter().all(|(path, _)| *path == "config.json" || sent(site, "copied", path) == 0));
    // The working directory is stored with its first file.
    alice.ok(&format!(
        "cd {TOP}/acme/copied/1_Pooling/deep; cat config.json >/dev/null; ls $PWD; env -u PWD pwd -P"
    ));
    alice.ok(&format!("cp -rL {TOP}/acme/copied copy"));
    for (path, content) in &files {
        assert_eq!(alice.ok(&format!("sha256sum <copy/{path} | cut -c -64")), content.sha256());
    }
    assert_eq!(sent(site, "copied", "model.safetensors"), 200_000);
}

fn a_view_has_the_settings_of_a_model(site: &Site) {
    job(site, "bob").ok("hf download acme/viewed config.json model.safetensors");
    let alice = job(site, "alice");
    let shown = ["1_Pooling/deep/config.json", "config.json", "model.safetensors", "tokenizer.json"];
    assert_eq!(files_in(&alice, "$HF_HUB_CACHE/models--acme--viewed/snapshots/*"), shown);
    let offline = "hf_hub_download(\"acme/viewed\", \"tokenizer.json\", local_files_only=True)";
    assert_eq!(alice.ok(&python(&format!("print(len(open({offline}, \"rb\").read()))"))), "9000");
    assert_eq!(sent(site, "viewed", shown[0]), 0);
    alice.ok(&format!("hf download acme/viewed {}", shown[0]));
    assert_eq!(sent(site, "viewed", shown[0]), 60);
}

fn a_view_has_all_shards_of_a_set_or_none(site: &Site) {
    site.hub.get(&format!("/_trouble?file=acme/begun/{}&kind=status404&times=1000", SHARDS[1]));
    job(site, "bob").ok(&format!("hf download acme/begun {}", SHARDS[0]));
    site.settle();
    let server = "import glob; folder = os.path.dirname(hf_hub_download(\"acme/begun\", \"config.json\")); \
                  print([len(open(path, \"rb\").read()) for path in glob.glob(folder + \"/*.bin\")])";
    job(site, "alice").refused(&python(server), SHARDS[1]);
    site.hub.get(&format!("/_trouble?file=acme/begun/{}&kind=status404&times=0", SHARDS[1]));
    hfcache_tests::eventually("the last shard comes", || {
        job(site, "alice").run(&python(server)).status.success()
    });
    assert_eq!(job(site, "alice").ok(&python(server)), "[100000, 100000]");
}

fn a_view_has_all_of_a_dataset_until_its_owner_chooses(site: &Site) {
    let (alice, bob) = (job(site, "alice"), job(site, "bob"));
    let choose = "hf download acme/rows --repo-type dataset --include data/7.txt";
    let view = "$HF_HUB_CACHE/datasets--acme--rows/snapshots/*";
    bob.ok(choose);
    assert_eq!(files_in(&bob, view), ["data/7.txt"]);
    for path in [view, &format!("{TOP}/{ROWS}")] {
        let mut found = files_in(&alice, path);
        assert_eq!(found.len() as u64, ROW_FILES);
        found.dedup();
        assert_eq!(found.len() as u64, ROW_FILES);
    }
    alice.ok(choose);
    assert_eq!(files_in(&alice, view), ["data/7.txt"]);
    assert_eq!(
        site.login("root", 0).json("hfcache ls datasets/acme/rows --json")[0]["revisions"][0]["missing"],
        ROW_FILES - 1
    );
}

fn a_download_brings_what_was_evicted(site: &Site) {
    let alice = job(site, "alice");
    let commit = alice.ok("basename $(hf download -q acme/evicted)");
    let old_python = Pins::Hub0.program("python").display().to_string();
    let downloads = [
        "hf download acme/evicted".to_owned(),
        format!("hf download acme/evicted model.safetensors --revision {commit}"),
        python(&format!("snapshot_download(\"acme/evicted\", revision=\"{commit}\")")),
        python("snapshot_download(\"acme/evicted\")").replacen("python", &old_python, 1),
    ];
    for (done, download) in (1..).zip(downloads) {
        evict(site, "evicted");
        alice.ok(
            "hf download acme/evicted --dry-run; ls -lL $HF_HUB_CACHE/models--acme--evicted/snapshots/*/",
        );
        assert_eq!(sent(site, "evicted", "model.safetensors"), done * 200_000, "before {download}");
        alice.ok(&download);
        assert_eq!(sent(site, "evicted", "model.safetensors"), (done + 1) * 200_000, "{download}");
    }
}

fn an_evicted_commit_is_listed_beside_a_stored_one(site: &Site) {
    let (root, alice) = (site.login("root", 0), job(site, "alice"));
    root.ok("hfcache pull acme/old");
    let old = root.ok("ls /hf/hub/models--acme--old/snapshots");
    evict(site, "old");
    site.hub.commit("acme/old", &[("config.json", Pattern::new(101, 99))]);
    root.ok("hfcache pull acme/old");
    let cached = format!("try_to_load_from_cache(\"acme/old\", \"config.json\", revision=\"{old}\")");
    assert_eq!(alice.ok(&python(&format!("print(len(open({cached}, \"rb\").read()))"))), "70");
}

fn weights_are_refused_while_their_settings_cannot_come(site: &Site) {
    let (root, alice) = (site.login("root", 0), site.login("alice", 1));
    root.ok("hfcache pull acme/settings");
    let old = root.ok(&format!("realpath {TOP}/acme/settings"));
    evict(site, "settings");
    Hub::put(
        &site.dir("upstream").join("repos"),
        "acme/settings",
        &[("generation_config.json", Pattern::new(102, 51))],
    );
    site.hub.get("/_reload?repo=acme/settings&squash=1");
    root.ok("hfcache pull acme/settings");
    alice.ok(&format!("test -f {old}/generation_config.json"));
    for path in ["generation_config.json", "model.safetensors"] {
        alice.refused(&format!("cat {old}/{path}"), "Input/output error");
    }
    alice.sees(&format!("hfcache why {old}/model.safetensors"), "generation_config.json");
    assert_eq!(alice.ok(&format!("wc -c <{TOP}/acme/settings/model.safetensors")), "200000");
}

/// `datasets` goes on without a card that does not exist, and then guesses the splits.
fn the_card_of_a_dataset_is_not_optional(site: &Site) {
    site.hub.get(&format!("/_trouble?file={SPLITS}/README.md&kind=status404&times=1000"));
    job(site, "bob").ok("hf download acme/splits rows.txt --repo-type dataset");
    let load = "from huggingface_hub.errors import EntryNotFoundError\n\
                try: hf_hub_download(\"acme/splits\", \"README.md\", repo_type=\"dataset\")\n\
                except EntryNotFoundError: pass";
    job(site, "alice").refused(&python(load), "README.md of acme/splits has not been downloaded");
}

fn warm_and_tar_take_the_files_of_a_path(site: &Site) {
    job(site, "bob").ok("hf download acme/warmed config.json");
    let alice = site.login("alice", 1);
    alice.sees(&format!("hfcache warm {TOP}/acme/warmed/1_Pooling"), "60 B are on");
    assert_eq!(sent(site, "warmed", "model.safetensors"), 0);
    alice.ok(&format!("hfcache warm {TOP}/acme/warmed"));
    assert_eq!(sent(site, "warmed", "model.safetensors"), 200_000);
    alice.ok(&format!("tar -chf all.tar -C {TOP}/acme warmed; tar -tf all.tar | grep logo.png"));
}

fn a_path_gets_the_list_of_a_very_large_repository(site: &Site) {
    job(site, "bob").ok("hf download acme/many data/7.txt --repo-type dataset");
    let root = site.login("root", 1);
    root.ok("hfcache ls datasets/acme/many; ! ls /hf/hub/datasets--acme--many/trees/*");
    let count = root.ok("ls -f /hf/hub/datasets--acme--many/snapshots/*/data | grep -c txt");
    assert_eq!(count, MANY_FILES.to_string());
    assert_eq!(site.login("alice", 1).ok(&format!("wc -c <{TOP}/datasets/acme/many/data/8.txt")), "20");
}

fn a_list_gives_no_access(site: &Site) {
    let root = site.login("root", 0);
    root.ok("hfcache pull acme/closed --include config.json; hfcache share set /hf/hub/models--acme--closed --group lab");
    let path = format!("{TOP}/acme/closed");
    let alice = site.login("alice", 1);
    alice.ok(&format!("ls -lL {path}/1_Pooling/deep"));
    alice.refused(&format!("hfcache why {path}/tokenizer.json"), "has not been downloaded yet");
    for look in ["ls", "cat"] {
        site.login("bob", 1)
            .refused(&format!("{look} {path}/1_Pooling/deep/config.json"), "Permission denied");
    }
    root.ok("rm -r /hf/hub/models--acme--closed; test ! -e /hf/hub/models--acme--closed");
    assert_eq!(sent(site, "closed", "1_Pooling/deep/config.json"), 0);
}

fn an_offline_job_loses_no_file_by_reading_weights(site: &Site) {
    job(site, "bob").ok(&python("hf_hub_download(\"acme/offline\", \"config.json\")"));
    site.settle();
    let read = format!(
        "import glob; [at] = glob.glob(os.environ[\"HF_HUB_CACHE\"] + \"/models--acme--offline/snapshots/*\"); \
         open(at + \"/model.safetensors\", \"rb\").read(); print(len(open(at + \"/{}\", \"rb\").read()))",
        SHARDS[0]
    );
    assert_eq!(job(site, "alice").after("export HF_HUB_OFFLINE=1").ok(&python(&read)), "100000");
    // Now the snapshot has weights.
    let offline = job(site, "carol").after("export HF_HUB_OFFLINE=1");
    assert_eq!(
        files_in(&offline, "$HF_HUB_CACHE/models--acme--offline/snapshots/*"),
        names(&model("offline"))
    );
}

const CHECKS: &[Check<Site>] = &[
    ("a_path_has_all_files_and_only_opening_brings_them", a_path_has_all_files_and_only_opening_brings_them),
    ("a_view_has_the_settings_of_a_model", a_view_has_the_settings_of_a_model),
    ("a_view_has_all_shards_of_a_set_or_none", a_view_has_all_shards_of_a_set_or_none),
    (
        "a_view_has_all_of_a_dataset_until_its_owner_chooses",
        a_view_has_all_of_a_dataset_until_its_owner_chooses,
    ),
    ("a_download_brings_what_was_evicted", a_download_brings_what_was_evicted),
    ("an_evicted_commit_is_listed_beside_a_stored_one", an_evicted_commit_is_listed_beside_a_stored_one),
    (
        "weights_are_refused_while_their_settings_cannot_come",
        weights_are_refused_while_their_settings_cannot_come,
    ),
    ("the_card_of_a_dataset_is_not_optional", the_card_of_a_dataset_is_not_optional),
    ("warm_and_tar_take_the_files_of_a_path", warm_and_tar_take_the_files_of_a_path),
    ("a_path_gets_the_list_of_a_very_large_repository", a_path_gets_the_list_of_a_very_large_repository),
    ("an_offline_job_loses_no_file_by_reading_weights", an_offline_job_loses_no_file_by_reading_weights),
    ("a_list_gives_no_access", a_list_gives_no_access),
];

#[test]
fn a_commit_is_whole_whatever_is_stored() {
    let Some(site) = Site::new("whole", 2, publish) else { return };
    site.start("--upstream $HUB");
    Checks::run_all(&site, CHECKS);
}
