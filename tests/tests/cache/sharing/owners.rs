//! Users own their space: uploads count for them, and they get it back without an administrator.

use hfcache_tests::hf::Pins;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks, eventually, wait};
use std::time::Duration;

const PUSH: &str = "python $TESTS/checkpoints.py";
const OWN_QUOTA: &str = "hfcache quota get --uid $(id -u) --json";

/// A number of bytes that a command prints, in whole MiB.
fn mebibytes(user: &Login<'_>, command: &str, pointer: &str) -> u64 {
    user.json(command).pointer(pointer).and_then(|bytes| bytes.as_u64()).expect("a size") >> 20
}

fn titles(user: &Login<'_>, repo: &str) -> Vec<String> {
    let log = user.json(&format!("hfcache log {repo} --json"));
    log.as_array()
        .expect("a list")
        .iter()
        .map(|entry| entry["title"].as_str().expect("a title").to_owned())
        .collect()
}

fn checkpoints_go_on_within_a_limit(site: &Site) {
    let alice = site.login("alice", 0).job(Pins::Hub2);
    let with_xet = format!("HF_HUB_DISABLE_XET=0 {PUSH}");
    alice.ok(&format!("{with_xet} alice/run 2 1 2"));
    assert_eq!(mebibytes(&alice, OWN_QUOTA, "/bytes/used"), 4);
    assert_eq!(mebibytes(&alice, OWN_QUOTA, "/bytes/limit"), 5);
    let figures = "needs 2.0 MiB more, and you use 4.0 MiB of 5.0 MiB";
    alice.refused(&format!("{with_xet} alice/run 2 3"), figures);
    alice.refused(&format!("{PUSH} alice/run 2 3"), figures);
    alice.refused(&format!("{with_xet} lab/other 2 3"), figures);
    alice.refused(
        &format!("{PUSH} alice/run 2 3"),
        "old commits with `hfcache prune`, or ask for a larger quota",
    );
    alice.refused(
        "head -c 6M /dev/urandom >large.bin; hf upload alice/large large.bin",
        "so ask for a larger one. The repository stays empty; `hfcache rm alice/large` removes it",
    );
    assert_eq!(
        alice.json("hfcache space --json")["owners"][0]["bytes"],
        alice.json(OWN_QUOTA)["bytes"]["used"]
    );
    alice.refused("dd if=model.bin of=$HF_ASSETS_CACHE/copy bs=1M conv=fsync", "Disk quota exceeded");
    alice.ok(": >$HF_ASSETS_CACHE/copy");
    assert_eq!(
        mebibytes(&alice, "hfcache du /hf/hub/models--alice--run --json", "/0/bytes"),
        4,
        "no parts stay"
    );

    alice.ok(&format!("{PUSH} alice/run 2 prune 3 squash"));
    assert_eq!(titles(&alice, "alice/run").len(), 1);
    alice.ok(&format!("{with_xet} alice/run 2 4 prune 5 squash"));
    assert_eq!(titles(&alice, "alice/run").len(), 1);
    alice.ok("cmp model.bin /hf/hub/models--alice--run/snapshots/*/model.bin");
    assert_eq!(mebibytes(&alice, OWN_QUOTA, "/trash_bytes"), 2);
    alice.sees("hfcache trash ls", "models--alice--run/blobs");
    alice.ok("hfcache trash empty --yes");
}

fn deleting_makes_room(site: &Site) {
    let alice = site.login("alice", 0).job(Pins::Hub2).after("cd $HF_ASSETS_CACHE");
    let bob = site.login("bob", 0).job(Pins::Hub2).after("cd $HF_DATASETS_CACHE");
    let write = |name: &str| format!("dd if=/dev/urandom of={name} bs=1M count=3 conv=fsync");
    alice.ok("echo mine >notes; rm notes");
    bob.ok("echo new >newest");
    bob.ok(&write("first"));
    bob.refused(&write("second"), "Disk quota exceeded");
    bob.ok("rm first second");
    // The trash orders its entries by time.
    wait::let_pass(Duration::from_millis(1));
    bob.ok(&format!("rm newest; {}", write("third")));
    bob.ok("hfcache trash restore newest; rm newest; : >third; hfcache trash empty --yes");
    assert_eq!(bob.json("hfcache trash ls --json")["entries"], 0);
    alice.ok("hfcache trash restore notes");
    eventually("only the last checkpoint is stored", || {
        mebibytes(&site.login("root", 0), "hfcache status --json || true", "/totals/bytes") == 2
    });
}

fn pruning_keeps_what_is_needed(site: &Site) {
    site.login("root", 0).ok("hfcache quota set --uid carol --bytes 1GiB");
    let carol = site.login("carol", 0).job(Pins::Hub1);
    let bob = site.login("bob", 1).job(Pins::Hub2);
    // The client remembers that it has sent the first one.
    carol.ok(&format!("{PUSH} lab/run 1 1 2 prune 1 3 4 5"));
    assert_eq!(titles(&bob, "lab/run"), ["step 5", "step 4", "step 3", "step 1", "step 2"]);
    assert_eq!(mebibytes(&carol, "hfcache quota get --gid lab --json", "/bytes/used"), 6);
    let log = bob.json("hfcache log lab/run --json");
    assert_eq!(log[1]["unique_bytes"], 1 << 20);
    let commit = |index: usize| log[index]["commit"].as_str().expect("a commit");
    let api = "from huggingface_hub import HfApi; api = HfApi(token=\"hf_any\")";
    carol.ok(&format!(
        "python -c '{api}; api.create_tag(\"lab/run\", tag=\"best\", revision=\"{}\")'",
        commit(4)
    ));
    bob.ok(&format!("hfcache pin lab/run@{}", commit(3)));

    bob.refused("hfcache prune lab/run --keep 1 --yes", "only root and curators");
    carol.refused("hfcache prune lab/run --keep 0", "at least 1");
    carol.refused("hfcache prune lab/run --keep 1", "Add --yes");
    carol.sees("hfcache prune lab/run --older-than 1h", "no uploaded commits to remove");
    carol.sees("hfcache prune lab/run --older-than 2200-01-01 --dry-run", "Would remove 2 commits (2.0 MiB)");
    let left_over = format!("/hf/hub/models--lab--run/blobs/{}", "a".repeat(63));
    site.login("root", 0).ok(&format!("touch -d '2 hours ago' {left_over}0; touch {left_over}1"));
    let pruned = carol.json("hfcache prune lab/run --keep 1 --yes --json");
    assert_eq!(pruned["kept"][commit(4)], "tag");
    assert_eq!(pruned["kept"][commit(3)], "pinned");
    carol.ok(&format!("test ! -e {left_over}0; test -e {left_over}1"));
    assert_eq!(titles(&bob, "lab/run"), ["step 5", "step 1", "step 2"]);
    assert_eq!(bob.ok(&format!("python -c '{api}; print(len(api.list_repo_commits(\"lab/run\")))'")), "1");
    site.login("root", 0).ok(&format!("rm {left_over}1"));

    bob.ok(&format!(
        "hfcache unpin lab/run; sha256sum /hf/hub/models--lab--run/snapshots/{}/model.bin",
        commit(3)
    ));
    eventually("the use is recorded", || {
        carol.json("hfcache prune lab/run --keep 1 --dry-run --json")["kept"][commit(3)] == "in use"
    });
    carol.ok(&format!("{PUSH} lab/run 1 prune"));
    carol.refused(&format!("{PUSH} lab/run 1 squash"), "is in use, so nothing was deleted");
    assert_eq!(titles(&bob, "lab/run"), ["step 5", "step 1", "step 2"]);
    carol.ok("hfcache verify lab/run");
}

fn an_import_counts_once(site: &Site) {
    let bob = site.login("bob", 0).job(Pins::Hub2);
    bob.ok("hfcache trash empty --yes; mkdir big; head -c 3M /dev/urandom >big/model.bin; hfcache import big --as bob/big");
    eventually("only the import counts", || mebibytes(&bob, OWN_QUOTA, "/bytes/used") == 3);
}

const CHECKS: &[Check<Site>] = &[
    ("checkpoints go on within a limit", checkpoints_go_on_within_a_limit),
    ("deleting makes room", deleting_makes_room),
    ("an import counts once", an_import_counts_once),
];

#[test]
fn users_own_their_space() {
    let Some(site) = Site::new("owners", 1, |_| ()) else { return };
    site.start("");
    site.login("root", 0).sees("hfcache quota set --default --bytes 5MiB", "each user");
    Checks::run_all(&site, CHECKS);
}

#[test]
fn users_prune_their_checkpoints() {
    let Some(site) = Site::new("pruning", 2, |_| ()) else { return };
    site.start("");
    site.login("root", 0).ok("hfcache quota set --default --bytes 5MiB");
    pruning_keeps_what_is_needed(&site);
}
