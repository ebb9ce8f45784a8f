//! What `datasets` has prepared follows the lock files and the withdrawals, and is recorded under its real name.

use super::LOCK;
use hfcache_tests::hf::Pins;
use hfcache_tests::site::Site;
use std::path::Path;

const REPO: &str = "datasets/acme/OpenRows";

fn publish(repos: &Path, text: &str) {
    std::fs::create_dir_all(repos.join(REPO)).expect("create a repository");
    std::fs::write(repos.join(REPO).join("train.jsonl"), format!("{{\"text\": \"{text}\"}}\n"))
        .expect("write the rows");
}

fn rows(arguments: &str) -> String {
    format!(
        r#"python -c 'import datasets; print(datasets.load_dataset({arguments}, split="train")[0]["text"])'"#
    )
}

#[test]
#[ignore = "daily clients: needs datasets"]
fn prepared_data_belongs_to_its_commit() {
    let Some(site) = Site::new("prepared", 1, |repos| publish(repos, "first")) else { return };
    site.start("--upstream $HUB");
    let alice = site.login("alice", 0).job(Pins::Data);
    let by_name = rows(r#""acme/OpenRows""#);
    let by_address = rows(&format!(r#""json", data_files="hf://{REPO}/train.jsonl""#));
    assert_eq!(alice.ok(&format!("HFCACHE_JOB=monday {by_name}")), "first");
    assert_eq!(alice.ok(&format!("HFCACHE_JOB=tuesday HF_HUB_OFFLINE=1 {by_name}")), "first");
    alice.sees(&format!("hfcache usage {REPO} --by job"), "tuesday");
    alice.ok("hfcache usage --job monday --lock >models.lock; hfcache pull --lock models.lock");

    publish(&site.dir("upstream").join("repos"), "second");
    site.hub.get(&format!("/_reload?repo={REPO}"));
    alice.ok(&format!("hfcache pull {REPO}"));
    for load in [&by_name, &by_address] {
        assert_eq!(alice.ok(load), "second");
        assert_eq!(alice.after(LOCK).ok(load), "first");
    }

    site.hub.get(&format!("/_move?old=datasets/lab/rows&new={REPO}"));
    let by_old_name = rows(r#""lab/rows""#);
    assert_eq!(alice.ok(&by_old_name), "second");
    site.login("root", 0).ok("hfcache withdraw datasets/lab/rows --reason 'it has personal data'");
    alice.refused(&by_old_name, "Error");
    alice.refused(&format!("HF_HUB_OFFLINE=1 {by_name}"), "Error");
}
