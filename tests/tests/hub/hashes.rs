//! Repositories whose commits have 64 digits, and large files that have a Xet hash and no sha256.

use hfcache_tests::hf::{Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::Site;
use hfcache_tests::{Check, Checks, eventually};

const MODELS: [&str; 2] = ["acme/long", "acme/xet"];
const SIZE: u64 = 300_000;
const LOCAL: &str = "--cache .cache/huggingface/hub";

fn files(repo: &str) -> [(&'static str, Pattern); 2] {
    let seed = repo.len() as u64;
    [("config.json", Pattern::new(seed, 70)), ("model.bin", Pattern::new(seed, SIZE))]
}

fn sent(site: &Site, repo: &str) -> u64 {
    site.hub.count(&format!("BYTES {repo}/model.bin"))
}

/// Root removes a repository and brings it back. Then it loads without a download, and is right.
fn returns_by(site: &Site, repo: &str, command: &str) {
    let (root, before) = (site.login("root", 0), sent(site, repo));
    root.ok(&format!("hfcache rm {repo} --yes --force; {command}"));
    site.login("bob", 0).job(Pins::Hub2).fetches(repo, &files(repo));
    let verified = root.json(&format!("hfcache verify {repo} --json"));
    assert!(verified["files"] == 2 && verified["unknown"] == 0, "{command}: {verified}");
    assert_eq!(sent(site, repo), before, "{command}");
}

fn they_are_checked_and_downloaded_once(site: &Site) {
    for repo in MODELS {
        let before = sent(site, repo);
        site.hub.get(&format!("/_trouble?file={repo}/model.bin&kind=corrupt&times=1"));
        site.login("alice", 0).job(Pins::Hub2).after("export SLURM_JOB_ID=7").fetches(repo, &files(repo));
        let carol = site.login("carol", 0).using(Pins::Hub2);
        carol.after("export HF_ENDPOINT=http://127.0.0.1:8610 HF_HOME=$PWD/own").fetches(repo, &files(repo));
        carol.sees(&format!("hfcache pull {repo}; hfcache verify {repo}"), "Everything is right");
        assert_eq!(sent(site, repo) - before, 2 * SIZE, "{repo} was damaged once");
    }
}

fn a_lock_file_from_the_record_of_use_works(site: &Site) {
    let alice = site.login("alice", 0);
    site.settle();
    let lock = alice.ok("hfcache usage --job 7 --lock | tee models.lock");
    assert!(lock.contains(&alice.ok("ls /hf/hub/models--acme--long/snapshots")), "{lock}");
    let locked = alice.using(Pins::Hub2).after("eval \"$(hfcache env --lock models.lock)\"");
    for repo in MODELS {
        locked.fetches(repo, &files(repo));
        locked.after("export HF_HUB_OFFLINE=1").fetches(repo, &files(repo));
    }
}

fn evicted_files_come_back(site: &Site) {
    let root = site.login("root", 0);
    let paths = MODELS.map(|repo| site.login("bob", 0).job(Pins::Hub2).fetches(repo, &files(repo)));
    eventually("all is evicted", || {
        root.ok("hfcache evict --unused-for 1s --yes >/dev/null 2>&1 || true; hfcache ls --quiet").is_empty()
    });
    for (repo, path) in MODELS.into_iter().zip(paths) {
        for (name, content) in files(repo) {
            site.login("bob", 0).sees(&format!("sha256sum {path}/{name}"), &content.sha256());
        }
    }
}

fn bundles_and_imports_bring_them(site: &Site) {
    for repo in MODELS {
        let outside = site.login("root", 0).outside(Pins::Hub2);
        let pack = |options: &str| {
            outside.ok(&format!(
                "rm -rf b; hfcache bundle create {repo} {options} -o b; hfcache bundle verify b"
            ));
            returns_by(site, repo, "hfcache bundle import b --unsigned");
        };
        // This client names the weights by their pointer.
        outside.ok("rm -rf .cache/huggingface/hub");
        outside.fetches(repo, &files(repo));
        outside.sees(&format!("hfcache verify {LOCAL}"), "Everything is right");
        returns_by(site, repo, "hfcache import .cache/huggingface/hub --public");
        pack(LOCAL);
        outside.ok("rm -rf .cache/huggingface/hub");
        pack(&format!("{LOCAL} --download"));
        // Without a list, only the content tells what kind its name is.
        outside.sees(
            &format!("rm -r .cache/huggingface/hub/*/trees; hfcache verify {LOCAL}"),
            "Everything is right",
        );
        pack(&format!("{LOCAL} --complete"));
        returns_by(site, repo, "hfcache import .cache/huggingface/hub --public");
    }
}

fn what_only_has_the_name_of_a_pointer_is_unchecked(site: &Site) {
    let root = site.login("root", 0);
    root.ok(
        "R=old/models--acme--old; C=$(printf %040d 1); B=$(printf %040d 2); mkdir -p $R/blobs $R/snapshots/$C; \
         truncate -s 11M $R/blobs/$B; ln -s ../../blobs/$B $R/snapshots/$C/model.bin",
    );
    root.sees("hfcache verify --cache old", "1 file has no known hash");
    root.sees("hfcache import old --public; hfcache ls acme/old", "1 file without a known hash");
    root.sees("hfcache verify acme/old", "1 file has no known hash");
}

const CHECKS: &[Check<Site>] = &[
    ("they_are_checked_and_downloaded_once", they_are_checked_and_downloaded_once),
    ("a_lock_file_from_the_record_of_use_works", a_lock_file_from_the_record_of_use_works),
    ("evicted_files_come_back", evicted_files_come_back),
    ("bundles_and_imports_bring_them", bundles_and_imports_bring_them),
    ("what_only_has_the_name_of_a_pointer_is_unchecked", what_only_has_the_name_of_a_pointer_is_unchecked),
];

#[test]
fn all_kinds_of_hashes_load() {
    let publish =
        |repos: &std::path::Path| MODELS.into_iter().for_each(|repo| Hub::put(repos, repo, &files(repo)));
    let Some(site) = Site::new("hashes", 1, publish) else { return };
    let xet = site.login("root", 0).using(Pins::Hub2).ok("curl -sfO $HUB/acme/xet/resolve/main/model.bin; \
         python -c 'import hf_xet; print(hf_xet.hash_files([\"model.bin\"])[0].hash)'");
    site.hub.get(&format!("/_xet?repo=acme/xet&file=model.bin&hash={xet}"));
    site.hub.get("/_sha256?repo=acme/long");
    site.start("--upstream $HUB");
    Checks::run_all(&site, CHECKS);
}
